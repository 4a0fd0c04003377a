"""Mutations that disable safety rules in real nodes, to show that the checkers detect the anomalies.

The production code has no support for this. `hook/sitecustomize.py` is put first on the Python path of the node's
processes, and applies the patch before their own code starts.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from importlib import import_module
from pathlib import Path
from typing import Any

MUTATION_ENV_VAR = "CHAOS_MUTATION"

_HOOK_DIR = Path(__file__).with_name("hook")
_SOURCE_ROOT = Path(__file__).resolve().parents[2]


@dataclass(frozen=True, slots=True)
class NodeMutation:
    """A mutation. `patch` runs in the node's fork server, and `rule` describes the rule that it disables."""

    rule: str
    patch: Callable[[], None]


def _unconfirmed_reads() -> None:
    from node.metadata.lease_reads import LeaseReader, ReadMode, ReadTrace

    async def read_unconfirmed(reader: LeaseReader[Any], query: Callable[[Any], Any]) -> Any:
        """Read locally, without a lease or a read index."""
        result = reader._run_query(query)
        reader._record(ReadTrace(ReadMode.LEASE))
        return result.unwrap()

    LeaseReader.read = read_unconfirmed  # type: ignore[method-assign,assignment]


def _write_before_stable() -> None:
    from consensus.leases.service import LeaseService

    async def skip_wait(_: LeaseService, index: int) -> None:
        """Return without waiting, so that a result is sent as soon as it is applied locally."""

    LeaseService.stable_at = skip_wait  # type: ignore[method-assign,assignment]


def _read_before_stable() -> None:
    from node.metadata.lease_reads import LeaseReader, ReadMode, ReadTrace, _QueryResult

    async def return_immediately(
        reader: LeaseReader[Any], result: _QueryResult[Any], mode: ReadMode, _: float, read_index_seconds: float = 0.0
    ) -> Any:
        """Return the result without waiting for it to become stable."""
        reader._record(ReadTrace(mode, read_index_seconds))
        return result.unwrap()

    LeaseReader._return_once_stable = return_immediately  # type: ignore[method-assign,assignment]


def _ignore_old_leases() -> None:
    from consensus.leases.grantor import Grantor

    def wait_only_for_confirmation(grantor: Grantor, _: float) -> bool:
        """Wait only for the first leadership confirmation, not for the leases of earlier terms."""
        return grantor._leader_proof is None

    Grantor.is_waiting_for_old_leases = wait_only_for_confirmation  # type: ignore[method-assign,assignment]


def _ignore_lease_expiry() -> None:
    from consensus.leases import read_rules
    from consensus.leases.shared_status import LeaseStatus, LeaseStatusReader

    original_read = LeaseStatusReader.read

    def read_without_expiry(reader: LeaseStatusReader) -> LeaseStatus | None:
        """Report any lease as unexpired, whichever incarnation obtained it."""
        status = original_read(reader)
        return status and replace(status, lease_until=float("inf") if status.lease_until > 0 else status.lease_until)

    LeaseStatusReader.read = read_without_expiry  # type: ignore[method-assign,assignment]
    read_rules.txn_matches_status = lambda *_: True


MUTATIONS: Mapping[str, NodeMutation] = {
    "unconfirmed-reads": NodeMutation(
        "a read waits until all acknowledged writes are applied locally", _unconfirmed_reads
    ),
    "write-before-stable": NodeMutation("rule 1: a write's result is returned once it is stable", _write_before_stable),
    "read-before-stable": NodeMutation("rule 2: a read's result is returned once it is stable", _read_before_stable),
    "ignore-old-leases": NodeMutation(
        "rule 7: a new grantor waits for the leases of earlier terms", _ignore_old_leases
    ),
    "ignore-lease-expiry": NodeMutation("rule 2: the lease status shows an unexpired lease", _ignore_lease_expiry),
}


def _retention_keeps_oldest() -> None:
    from node.features.lifecycle.retention import decisions

    newest = decisions._newest
    decisions._newest = lambda tags, ranks, count: newest(tags[::-1], ranks, count)


def _quota_off_by_one() -> None:
    from consensus.state.read.rules import quotas

    excess = quotas.excess

    def allow_one_more_tag(name: str, quota: Any, before: quotas.Usage, after: quotas.Usage) -> Any:
        return excess(name, quota, before._replace(tags=before.tags - 1), after._replace(tags=after.tags - 1))

    quotas.excess = allow_one_more_tag


def _promotion_skips_admission() -> None:
    from node.registry.checks import ContentChecks

    async def admit_all(*_: object) -> dict[Any, str]:
        return {}

    ContentChecks._admit_copies = admit_all  # type: ignore[method-assign,assignment]


def _backup_ignores_residency() -> None:
    from node.features.operations.backup.source import BackupSource

    authorize = BackupSource.authorize

    async def authorize_own_region(source: BackupSource, _: object, *arguments: Any) -> Any:
        return await authorize(source, [source.config.node.region], *arguments)

    BackupSource.authorize = authorize_own_region  # type: ignore[method-assign,assignment]


def _webhook_never_retries() -> None:
    # The feature is removable, so no module may import it statically.
    controller = import_module("node.features.lifecycle.webhooks.controller")

    async def deliver_once(sender: Any, endpoint: Any, event: Any) -> bool:
        await sender._attempt(endpoint, event, is_brief=False)
        return True

    controller._Sender._deliver = deliver_once


# Only the whole-system test uses these features.
FEATURE_MUTATIONS: Mapping[str, NodeMutation] = {
    "retention-keeps-oldest": NodeMutation("keep_last keeps the newest tags in log order", _retention_keeps_oldest),
    "quota-off-by-one": NodeMutation("a quota counts the tag that is being pushed", _quota_off_by_one),
    "promotion-skips-admission": NodeMutation("a promotion obeys the target's policies", _promotion_skips_admission),
    "backup-ignores-residency": NodeMutation("residency applies to a backup's destination", _backup_ignores_residency),
    "webhook-never-retries": NodeMutation("a webhook gets each event at least once", _webhook_never_retries),
}
ALL_MUTATIONS = {**MUTATIONS, **FEATURE_MUTATIONS}


def mutation_environment(mutation: str) -> dict[str, str]:
    """Return the environment variables that enable a mutation in a node, or none if `mutation` is empty.

    Raises:
        KeyError: the mutation is unknown.
    """
    if not mutation:
        return {}
    assert ALL_MUTATIONS[mutation]
    return {"PYTHONPATH": f"{_HOOK_DIR}:{_SOURCE_ROOT}", MUTATION_ENV_VAR: mutation}


def apply_mutation(mutation: str, command: list[str]) -> None:
    """Apply a mutation if `command`, this process's command line, is that of the fork server.

    Errors from the patch propagate, so a patch that no longer fits the code fails visibly.
    """
    if "node.supervisor.forkserver" in command:
        ALL_MUTATIONS[mutation].patch()

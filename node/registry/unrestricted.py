"""The repositories in which no rule can refuse a blob, so that the requests of an upload need no query.

That is the usual case: the region is allowed, the project has no quota on bytes, and its other limits are far away. The
answer is dropped as soon as any resource changes. Usage changes with every push, so an answer also expires after
KEEP_SECONDS, in which no project can use up the margins. The state machine checks the limits exactly.
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from consensus.model.caches import make_room
from consensus.model.names import RepositoryName
from consensus.model.project_limits import ADVISORY_REPOSITORY
from consensus.model.projects import project_of
from consensus.state.read.lookup_cache import CachedLookup
from consensus.state.read.rules import quotas
from consensus.state.read.rules.limits import QuotaState
from consensus.state.read.view import ReadTxn, StateReader
from consensus.system import clock
from node.errors import RuleViolated
from node.metadata.consistency import Consistency
from node.registry.rules import limits_of, require_project
from replication.placement.rules import denied_regions

KEEP_SECONDS = 1.0
MARGIN_REPOSITORIES = 1000
MARGIN_METADATA_BYTES = 64 * 1024 * 1024
MAX_ENTRIES = 4096


class _Answer(NamedTuple):
    is_unrestricted: bool
    mod_index: int  # Of the rules that it depends on.
    expires_at: float


class UnrestrictedRepositories:
    """One gateway's answers for `region`. Methods raise sqlite.Error or StateRejected if the state cannot be read."""

    def __init__(self, views: StateReader, consistency: Consistency, region: str) -> None:
        self._views = views
        self._consistency = consistency
        self._region = region
        self._answers: dict[tuple[str, str], _Answer] = {}  # By repository and account.
        self._resources_version: object = None

    def includes(self, repository: RepositoryName, account: str, *, linearizable: bool) -> bool:
        """Return whether the account may add any blob to the repository. False means that a full check must decide.

        With `linearizable`, a true result reflects every rule that was acknowledged before the call.
        """
        if not linearizable:
            return self._look_up(repository, account).value is True
        if self._consistency.try_fast_read(partial(self._look_up, repository, account)) is not True:
            return False
        self._consistency.record_fast_read()
        return True

    def is_current(self, repository: RepositoryName, account: str) -> bool:
        """Return whether the local state is known to have every acknowledged rule for the repository."""
        return self._consistency.try_fast_read(partial(self._look_up, repository, account)) is not None

    def _look_up(self, repository: RepositoryName, account: str) -> CachedLookup[bool]:
        position = self._views.position()
        if position.resources_version != self._resources_version:
            self._answers.clear()
            self._resources_version = position.resources_version

        key = repository.value, account
        answer = self._answers.get(key)
        if answer is None or answer.expires_at <= clock.monotonic():
            make_room(self._answers, MAX_ENTRIES, lambda key, _: project_of(key[0]))
            answer = self._answers[key] = self._views.read_blocking(partial(self._decide, repository, account))
        return CachedLookup(answer.is_unrestricted, position.applied, position.generation, answer.mod_index)

    def _decide(self, repository: RepositoryName, account: str, txn: ReadTxn) -> _Answer:
        is_allowed = self._region not in denied_regions(txn.policy().policy, repository.value)
        try:
            require_project(txn, repository)
        except RuleViolated:
            is_allowed = False
        mod_index = txn.mod_index  # Usage has no mod index, and a linearizable read of it would wait for all regions.

        has_room = all(map(_has_ample_room, limits_of(txn, repository.value, account)))
        is_unrestricted = is_allowed and has_room and repository.value != ADVISORY_REPOSITORY
        return _Answer(is_unrestricted, mod_index, clock.monotonic() + KEEP_SECONDS)


def _has_ample_room(quota: QuotaState) -> bool:
    usage = quota.usage
    grown = usage._replace(
        repositories=usage.repositories + MARGIN_REPOSITORIES,
        metadata_bytes=usage.metadata_bytes + MARGIN_METADATA_BYTES,
    )
    return quota.limits.max_bytes is None and quotas.excess(quota.name, quota.limits, usage, grown) is None

"""The plan of a retention run: the decisions about all repositories, as rows for people and as batches for the log.

A large plan takes seconds of CPU time. It is made in a process of its own, because a thread would compete with pulls
for the global interpreter lock. That process runs this module, and exchanges JSON over its standard streams.
"""

from __future__ import annotations

import hashlib
import os
import sys
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Literal

import msgspec

from consensus.model.names import Digest, RepositoryName
from consensus.model.rules import PINS, RETENTION_KIND, pinned_until_ms
from consensus.state.read.repository_names import name_times
from consensus.state.read.view import ReadTxn, StateReader
from node.features.lifecycle.retention import queries
from node.features.lifecycle.retention.decisions import Circumstances, Decisions
from node.features.lifecycle.retention.graph import ImageGraph, Item
from node.features.lifecycle.retention.kinds import retention_policies
from node.features.lifecycle.retention.timeline import Timeline
from node.schemas.api import Time
from node.schemas.base import Schema
from node.telemetry.logs import timestamp

BATCH_STEPS = 100  # A batch ends at the next image after this many steps. Larger batches would delay pushes.
MAX_BATCH_STEPS = 500


class RetentionRow(Schema, frozen=True, gc=False):
    """The decision about one tag or, if `tag` is empty, about a manifest that no remaining tag points to."""

    repository: str
    tag: str
    digest: str
    action: Literal["keep", "remove"]
    reason: str
    last_pulled: Time | None


class RepositoryRemovals(Schema, frozen=True):
    """The totals of a repository from which something is removed.

    Attributes:
        size_bytes: The size of the blobs that the repository no longer needs. Other repositories may still do.
        policies: The policies that apply to the repository.
        unusual: The reason why these removals need confirmation, or "".
        misnamed_tags: The number of the tags that a tag rule would not let an undo create again.
    """

    repository: str
    tags: int
    manifests: int
    size_bytes: int
    policies: tuple[str, ...]
    unusual: str
    misnamed_tags: int = 0


class PlanInputs(msgspec.Struct, frozen=True, kw_only=True):
    """The inputs of a plan, besides the state. `Circumstances` describes most fields.

    Attributes:
        active: The policies that may remove things, or None for all.
        pulls: The last-pull times that are not in the log yet, by repository and digest.
        show, limit: The rows to return, and their maximum number.
    """

    repositories: list[str]
    index: int
    now_ms: int
    active: frozenset[str] | None = None
    pulls: dict[str, dict[str, int]] = {}
    unknown_regions: list[str] = []
    show: Literal["all", "remove"] = "all"
    limit: int = 0


class RetentionPlan(msgspec.Struct, kw_only=True):
    """A plan. Its bulky parts stay encoded, so that the process that requested it does little work.

    Attributes:
        rows: A JSON array of `RetentionRow`. `total_rows` includes those beyond the limit.
        batches: Repositories, each with a JSON array of steps. A step is a tag or null, and a digest.
        checksum: A hash of all steps.
        undated_tags: The number of tags that stay because they have no usable time.
    """

    policy_version: int
    repositories: list[RepositoryRemovals] = []
    rows: msgspec.Raw = msgspec.Raw(b"[]")
    total_rows: int = 0
    batches: list[tuple[str, msgspec.Raw]] = []
    checksum: str = ""
    undated_tags: int = 0


def make_plan(request: PlanInputs, txn: ReadTxn) -> RetentionPlan:
    """Decide about the requested repositories. The time taken is proportional to their content."""
    plan = RetentionPlan(policy_version=txn.kind_mod_index(RETENTION_KIND))
    rows = list[RetentionRow]()
    checksum = hashlib.sha256()
    timeline = Timeline(txn, request.now_ms)

    for name in request.repositories:
        repository = txn.repository_id(RepositoryName(name))
        if repository is None:
            continue
        circumstances = circumstances_of(request, txn, timeline, name, repository)
        if circumstances is None:
            continue
        graph = ImageGraph(txn, repository)
        decisions = Decisions(graph, circumstances)

        shown = list(decisions.removed)
        if request.show == "all":
            shown += _kept_items(graph, decisions)
        free_rows = request.limit - len(rows)
        rows += [_row(name, graph, decisions, item) for item in shown[:free_rows]]
        plan.total_rows += len(shown)
        plan.undated_tags += len(decisions.undated)

        for batch in _batches(graph, decisions):
            plan.batches.append((name, msgspec.Raw(batch)))
            checksum.update(name.encode() + batch)

        if decisions.removed:
            contents = [graph.manifests[item].content for item in decisions.removed if isinstance(item, bytes)]
            removals = RepositoryRemovals(
                repository=name,
                tags=len(decisions.removed) - len(contents),
                manifests=len(contents),
                size_bytes=queries.released_bytes(txn, repository, contents),
                policies=tuple(circumstances.policies),
                unusual=decisions.unusual,
                misnamed_tags=_count_misnamed(txn, name, graph, decisions),
            )
            plan.repositories.append(removals)

    plan.rows = msgspec.Raw(msgspec.json.encode(rows))
    plan.checksum = checksum.hexdigest()[:16]
    return plan


def circumstances_of(
    request: PlanInputs, txn: ReadTxn, timeline: Timeline, name: str, repository: int, *, new_name: str = ""
) -> Circumstances | None:
    """Return the circumstances of a repository, or None if no active policy applies to it.

    With `new_name`, the policies and the tag rules are those that would apply after a rename.
    """
    selected_as = new_name or name
    policies = retention_policies(txn).of(selected_as)
    active = policies.keys() if request.active is None else policies.keys() & request.active
    if not active:
        return None

    pins = txn.indexed(PINS)
    has_rules = bool(txn.rules().all)

    def protecting_rule(tag: str) -> str:
        violation = txn.check_tag(selected_as, tag, "delete") if has_rules else None
        return violation.rule if violation else ""

    return Circumstances(
        policies=policies,
        active=active,
        index=request.index,
        now_ms=request.now_ms,
        timeline=timeline,
        tracked_since_ms=timeline.tracked_since_ms,
        pulls=_pending_pulls(txn, request, name),
        unknown_regions=request.unknown_regions,
        is_pinned=lambda digest: pinned_until_ms(pins, name, digest) > request.now_ms,
        protecting_rule=protecting_rule,
        deleted_ms=partial(queries.deleted_ms, txn, repository),
        is_stored=partial(queries.is_in_any_repository, txn),
        gap=timeline.last_gap,
    )


def _count_misnamed(txn: ReadTxn, name: str, graph: ImageGraph, decisions: Decisions) -> int:
    """Count the removed tags whose undo a rule refuses. Those of attachments come back with their subjects."""
    if not txn.rules().of(name):
        return 0
    tags = [item for item in decisions.removed if isinstance(item, str) and item not in graph.subjects]
    return sum(1 for tag in tags if txn.check_tag(name, tag, "create", Digest.from_bytes(graph.digest_of(tag))))


def _kept_items(graph: ImageGraph, decisions: Decisions) -> list[Item]:
    tags = [name for name in graph.tags if name not in decisions.removed]
    tagged = {graph.tags[name].digest for name in tags}
    untagged = [digest for digest in graph.manifests if digest not in tagged and digest not in decisions.removed]
    return [*tags, *untagged]


def _row(repository: str, graph: ImageGraph, decisions: Decisions, item: Item) -> RetentionRow:
    packed = graph.digest_of(item)
    removal = decisions.removed.get(item)
    pulled_ms = decisions.pulled_ms(packed)
    return RetentionRow(
        repository=repository,
        tag=item if isinstance(item, str) else "",
        digest=str(Digest.from_bytes(packed)),
        action="remove" if removal else "keep",
        reason=removal or decisions.reason_to_keep(item),
        last_pulled=timestamp(pulled_ms) if pulled_ms else None,
    )


def _batches(graph: ImageGraph, decisions: Decisions) -> Iterator[bytes]:
    """Yield the steps in batches. An image is rarely split, so an interrupted run leaves no parts of it behind."""
    steps: list[tuple[str | None, str]] = []
    for item in decisions.removed:
        starts_image = item not in graph.referenced_by
        max_steps = BATCH_STEPS if starts_image else MAX_BATCH_STEPS
        if len(steps) >= max_steps:
            yield msgspec.json.encode(steps)
            steps = []

        tag = item if isinstance(item, str) else None
        digest = Digest.from_bytes(graph.digest_of(item))
        steps.append((tag, str(digest)))
    if steps:
        yield msgspec.json.encode(steps)


def main() -> None:
    """Read `PlanInputs` from standard input, and print the plan for the state directory given as the argument."""
    os.nice(19)
    request = msgspec.json.decode(sys.stdin.buffer.read(), type=PlanInputs)
    with closing(StateReader(Path(sys.argv[1]))) as reader:
        plan = reader.read_blocking(partial(make_plan, request))
        sys.stdout.buffer.write(msgspec.json.encode(plan))


def _pending_pulls(txn: ReadTxn, request: PlanInputs, repository: str) -> dict[bytes, int]:
    """Return the last pulls by packed digest. Members report them under the name that the repository had then."""
    pulls: dict[bytes, int] = {}
    for name, _, until_ms in name_times(txn, repository):
        for text, time_ms in request.pulls.get(name, {}).items():
            packed = Digest.parse(text).packed
            own_ms = min(time_ms, until_ms)  # A pull from the name's next repository can have replaced the time.
            pulls[packed] = max(own_ms, pulls.get(packed, 0))
    return pulls

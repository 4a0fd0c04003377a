"""The operations that preview, start, list and undo retention runs."""

from __future__ import annotations

from functools import partial
from itertools import groupby
from typing import Annotated, Any, Literal, cast

from msgspec import Meta

from consensus.model import globs
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.state import events
from consensus.state.commands import RemovalStep, RestoreImages
from consensus.state.view import ReadTxn
from consensus.system import clock
from node.access import ALL_REPOSITORIES, Action
from node.errors import Conflict, NotFound
from node.features.lifecycle.retention import runs
from node.features.lifecycle.retention.planner import (
    BATCH_STEPS,
    PlanInputs,
    RepositoryRemovals,
    RetentionPlan,
    RetentionRow,
)
from node.features.lifecycle.retention.pulls import ClusterPulls, collect_pulls
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.metadata.background_reads import throttle
from node.metadata.outcomes import propose
from node.registry.checks import ROLLBACK_ACTIONS
from node.registry.purposes import Purpose
from node.registry.rules import Addition
from node.schemas.api import ApiRequest, Page
from node.schemas.base import Schema

MAX_ROWS = 250_000

_Repositories = Annotated[globs.RepositoryGlob, Meta(description="A glob that limits the repositories.")]
_CONFIRM = "Check the preview, and confirm the run with --yes"
_REMOVALS = (
    "SELECT cursor, repository, tag, digest FROM events WHERE cursor > ? AND detail = ? ORDER BY cursor LIMIT 2000"
)


class RetentionQuery(ApiRequest, frozen=True):
    """A request for a preview. `show` selects the rows, and `limit` is their maximum number."""

    repositories: _Repositories = ALL_REPOSITORIES
    show: Literal["all", "remove"] = "all"
    limit: Annotated[int, Meta(ge=0, le=MAX_ROWS)] = 1000


class RetentionPreview(Schema, frozen=True):
    """The effect that a run would have now.

    Attributes:
        plan: A token with which a run removes exactly this, or less.
        repositories: The totals of each repository from which something would be removed.
        unknown_regions: The regions that have not reported their pulls. Last-pull rules remove nothing until they do.
        items: The decisions by repository, with its removals first. `total_items` includes those beyond the limit.
        undated_tags: The number of tags that stay because they were imported without a usable time.
    """

    plan: str
    repositories: tuple[RepositoryRemovals, ...]
    unknown_regions: tuple[str, ...]
    items: tuple[RetentionRow, ...]
    total_items: int
    undated_tags: int = 0


class RetentionRequest(ApiRequest, frozen=True):
    """A request to run all policies now.

    Attributes:
        plan: The `plan` of a preview of the same repositories. The run then fails if it would remove anything else.
        confirm: Whether to proceed even if an unusual share of a repository would be removed.
    """

    repositories: _Repositories = ALL_REPOSITORIES
    plan: Annotated[str, Meta(pattern=f"^([0-9]{{1,18}}-[0-9]{{1,14}}-[0-9a-f]{{16}})?{globs.END}")] = ""
    confirm: bool = False


class UndoRequest(ApiRequest, frozen=True):
    """A request to undo a run."""

    run: Annotated[int, Meta(ge=1, le=10**18, description="The id of the run.")]
    repositories: _Repositories = ALL_REPOSITORIES


class UndoResult(Schema, frozen=True):
    """The numbers of tags and manifests that were restored. `skipped` counts those that exist again or have expired."""

    tags: int
    manifests: int
    skipped: int


@operation("GET", "/retention/preview", Action.DELETE, Conflict, delegated=Action.DELETE)
async def preview_retention(services: Services, query: RetentionQuery) -> RetentionPreview:
    """Show what the retention policies would remove and keep, with a reason for each tag and manifest.

    The preview covers the repositories in which the caller may pull and delete.
    """
    request, plan = await _plan(services, query.repositories, show=query.show, limit=query.limit)
    return RetentionPreview(
        plan=f"{request.index}-{request.now_ms}-{plan.checksum}",
        repositories=tuple(plan.repositories),
        unknown_regions=tuple(request.unknown_regions),
        items=cast("Any", plan.rows),  # The encoder copies this JSON into the response.
        total_items=plan.total_rows,
        undated_tags=plan.undated_tags,
    )


@operation("POST", "/retention/runs", Action.DELETE, Conflict, delegated=Action.DELETE)
async def run_retention(services: Services, request: RetentionRequest) -> runs.RetentionRun:
    """Run the retention policies on the repositories in which the caller may pull and delete, and wait for the end.

    Without `confirm`, nothing is removed if any repository would lose an unusual share of its content.
    """
    *position, checksum = request.plan.split("-")
    planned, plan = await _plan(services, request.repositories, position=[*map(int, position)], show="remove")
    if checksum not in ("", plan.checksum):
        raise Conflict("the repositories have changed since the preview, so nothing was removed; preview again")
    if not request.confirm and (unusual := next((each for each in plan.repositories if each.unusual), None)):
        raise Conflict(f"in {unusual.repository}, {unusual.unusual}. Nothing was removed. {_CONFIRM}")
    return await runs.execute(services.proposer, services.this_member.read, planned, plan, is_confirmed=True)


@operation("GET", "/retention/runs", Action.INSPECT)
async def list_retention_runs(services: Services, _: ApiRequest) -> Page[runs.RetentionRun]:
    """List the last 100 runs that removed something or needed confirmation, newest first, in one page."""
    return Page(items=tuple(await services.read(runs.recorded_runs)), next=None)


@operation("POST", "/retention/undo", Action.DELETE, NotFound, Conflict, delegated=Action.DELETE)
async def undo_retention_run(services: Services, request: UndoRequest) -> UndoResult:
    """Restore what a run removed from the repositories in which the caller may pull, push and delete.

    Manifests can be restored within the rollback window. A tag that exists again is left alone. Quotas and tag rules
    apply: if one refuses a batch, the earlier batches stay restored, and the request can be repeated.
    """
    first_cursor = await services.read(events.latest_cursor) + 1
    is_wanted = partial(_is_wanted, services, request.repositories, ROLLBACK_ACTIONS)
    requester = services.requester(Purpose.ROLLBACK)
    cursor = request.run - 1
    found = 0
    total = 0
    reason = f"undo of {runs.reason_of(request.run)}"
    while rows := await services.this_member.read(partial(_removals, request.run, cursor)):
        cursor = rows[-1][0]
        found = found + len(rows)
        for name, group in groupby((row for row in rows if is_wanted(row[1])), key=lambda row: row[1]):
            steps = [RemovalStep(Tag(tag) if tag else None, Digest.from_bytes(packed)) for _, _, tag, packed in group]
            total += len(steps)
            await services.registry.checks.authorize_add(requester, Addition(RepositoryName(name)))
            for start in range(0, len(steps), BATCH_STEPS):
                started = clock.monotonic()
                batch = tuple(steps[start : start + BATCH_STEPS])
                is_cached = services.registry.upstreams.is_cached(RepositoryName(name))
                sparse = services.config.registry.sparse_indexes or is_cached
                async with services.registry.checks.recording_refusal(requester, [RepositoryName(name)]):
                    await propose(services.proposer, RestoreImages(RepositoryName(name), batch, reason, sparse))
                await throttle(started)
    if not total:
        raise NotFound(f"retention run {request.run} not found, or it removed nothing that you may restore")
    if total == found:
        await runs.mark_undone(services.proposer, services.this_member.read, request.run)
    counts = await services.this_member.read(partial(runs.count_events, first_cursor, reason))
    tags = counts.get(events.EventType.TAG_SET, 0)
    manifests = counts.get(events.EventType.MANIFEST_RESTORED, 0)
    return UndoResult(tags, manifests, max(total - tags - manifests, 0))


async def _plan(
    services: Services, glob: str, *, position: list[int] | None = None, **rows: Any
) -> tuple[PlanInputs, RetentionPlan]:
    """Make a plan for the present, or for `position`, which is an earlier log index and time."""
    is_wanted = partial(_is_wanted, services, glob, (Action.PULL, Action.DELETE))
    selection = await read_in_background(services, partial(runs.select, is_wanted))
    reported = (
        await collect_pulls(services.cluster) if selection.uses_time else ClusterPulls({}, [], clock.cluster_ms())
    )
    index = await services.read(lambda txn: txn.applied)
    now_ms = reported.now_ms
    if position:  # A forged token must not make anything look older than it is.
        index = min(index, position[0])
        now_ms = min(now_ms, position[1])
    known = reported._replace(now_ms=now_ms)._asdict()
    request = PlanInputs(repositories=selection.repositories, index=index, **known, **rows)
    return request, await runs.compute_plan(
        services.this_member.state_dir, services.this_member.read, request, selection.size
    )


def _is_wanted(services: Services, glob: str, actions: tuple[Action, ...], repository: str) -> bool:
    is_selected = glob == ALL_REPOSITORIES or globs.matches((glob,), repository)
    return is_selected and all(services.caller.allows(action, repository) for action in actions)


def _removals(run_id: int, after: int, txn: ReadTxn) -> list[tuple[int, str, str, bytes]]:
    return txn.query(_REMOVALS, after, runs.reason_of(run_id))

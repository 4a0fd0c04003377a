"""The operations that preview, start, list and undo retention runs."""

from __future__ import annotations

from collections import Counter
from datetime import datetime
from functools import cache, partial
from itertools import groupby
from typing import Annotated, Any, Literal, NamedTuple, cast

from msgspec import Meta

from consensus.model import globs
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.projects import project_of
from consensus.state.commands.base import ResultReason, ResultStatus
from consensus.state.commands.images import LastPull, RecordPulls, RemovalStep, RestoreImages
from consensus.state.read import events
from consensus.system import clock
from node.access import ALL_REPOSITORIES, Action
from node.errors import Conflict, NotFound
from node.features.content.history.rollback import require_restorable
from node.features.lifecycle.retention import queries, runs
from node.features.lifecycle.retention.planner import (
    BATCH_STEPS,
    PlanInputs,
    RepositoryRemovals,
    RetentionPlan,
    RetentionRow,
)
from node.features.lifecycle.retention.pulls import BATCH_SIZE, ClusterPulls, collect_pulls
from node.management.operation import operation
from node.management.projects import allows_in_project, authorize_in_project
from node.management.reads import read_in_background
from node.management.services import Services
from node.metadata.background_reads import throttle
from node.metadata.outcomes import error_for_result
from node.registry.checks import ROLLBACK_ACTIONS
from node.registry.purposes import Purpose
from node.registry.rules import Addition
from node.schemas.api import ApiRequest, Page, Repository
from node.schemas.base import Schema
from node.schemas.resources import ProjectRequest
from node.units import format_count

MAX_ROWS = 250_000

_Repositories = Annotated[globs.RepositoryGlob, Meta(description="A glob that limits the repositories.")]
_CONFIRM = "Check the preview, and confirm the run (add --yes)"


class RetentionQuery(ApiRequest, frozen=True):
    """A request for a preview. `show` selects the rows, and `limit` is their maximum number."""

    repositories: _Repositories = ALL_REPOSITORIES
    show: Literal["all", "remove"] = "all"
    limit: Annotated[int, Meta(ge=0, le=MAX_ROWS)] = 1000


class ImportedPull(ApiRequest, frozen=True):
    """The last pull of a manifest from another registry. `time` is null if it was never pulled there."""

    digest: Annotated[str, Meta(max_length=160)]
    time: Annotated[datetime, Meta(tz=True)] | None = None


class PullTimesRequest(ApiRequest, frozen=True):
    """The last pulls of some of a repository's manifests from the registry from which they were imported."""

    repository: Repository
    pulls: Annotated[tuple[ImportedPull, ...], Meta(max_length=BATCH_SIZE)]


class PullTimesResult(Schema, frozen=True):
    """The log index at which the pull times were recorded."""

    index: int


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

    @property
    def undo_warning(self) -> str:
        """A sentence about the removals whose undo would be refused, or ""."""
        count = sum(removals.misnamed_tags for removals in self.repositories)
        return f"A TagRule refuses {format_count(count, 'tag')}, so it must change before an undo." if count else ""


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


class _PlanToken(NamedTuple):
    """The log index, the time and the checksum of a previewed plan."""

    log_index: int
    now_ms: int
    checksum: str

    @classmethod
    def parse(cls, text: str) -> _PlanToken:
        log_index, now_ms, checksum = text.split("-")
        return cls(int(log_index), int(now_ms), checksum)

    def __str__(self) -> str:
        return f"{self.log_index}-{self.now_ms}-{self.checksum}"


@operation("GET", "/retention/preview", Action.DELETE, Conflict, delegated=Action.DELETE)
async def preview_retention(services: Services, query: RetentionQuery) -> RetentionPreview:
    """Show what the retention policies would remove and keep, with a reason for each tag and manifest.

    The preview covers the repositories in which the caller may pull and delete.
    """
    inputs, plan = await _plan(services, query.repositories, show=query.show, limit=query.limit)
    return RetentionPreview(
        plan=str(_PlanToken(inputs.index, inputs.now_ms, plan.checksum)),
        repositories=tuple(plan.repositories),
        unknown_regions=tuple(inputs.unknown_regions),
        items=cast("Any", plan.rows),  # The encoder copies this JSON into the response.
        total_items=plan.total_rows,
        undated_tags=plan.undated_tags,
    )


@operation("POST", "/retention/runs", Action.DELETE, Conflict, delegated=Action.DELETE)
async def run_retention(services: Services, request: RetentionRequest) -> runs.RetentionRun:
    """Run the retention policies on the repositories in which the caller may pull and delete, and wait for the end.

    Without `confirm`, nothing is removed if any repository would lose an unusual share of its content.
    """
    previewed = _PlanToken.parse(request.plan) if request.plan else None
    inputs, plan = await _plan(services, request.repositories, show="remove", previewed=previewed)
    if previewed and previewed.checksum != plan.checksum:
        raise Conflict("the repositories have changed since the preview, so nothing was removed; preview again")

    for removals in plan.repositories:
        if removals.unusual and not request.confirm:
            raise Conflict(f"in {removals.repository}, {removals.unusual}. Nothing was removed. {_CONFIRM}")

    is_delegated = "/" in globs.literal_prefix(request.repositories) or not services.caller.allows(Action.MANAGE)
    read_local = services.read_local
    return await runs.execute(services.proposer, read_local, inputs, plan, is_confirmed=True, is_delegated=is_delegated)


@operation("GET", "/retention/runs", Action.INSPECT, delegated=Action.GRANT)
async def list_retention_runs(services: Services, request: ProjectRequest) -> Page[runs.RetentionRun]:
    """List the last runs that removed something or needed confirmation, newest first, in one page.

    It has up to 100 cluster-wide runs, and up to 100 that were limited to a project, which keeps its last 20. With
    `project`, and for a maintainer, each run has only the part that concerns that project or the maintainer's projects.
    """
    caller = services.caller
    if request.project:
        authorize_in_project(caller, Action.INSPECT, request.project)

    @cache
    def is_wanted(project: str) -> bool:
        return request.project in ("", project) and allows_in_project(caller, Action.INSPECT, project)

    sees_all = not request.project and caller.allows(Action.INSPECT)
    read = runs.recorded_runs if sees_all else partial(runs.runs_within, is_wanted)
    visible = await read_in_background(services, read)
    of_projects = [run for run in visible if run.project][: runs.MAX_RUNS]
    shown = of_projects + [run for run in visible if not run.project]
    return Page(items=tuple(sorted(shown, key=lambda run: run.id or 0, reverse=True)), next=None)


@operation("POST", "/retention/undo", Action.DELETE, NotFound, Conflict, delegated=Action.DELETE)
async def undo_retention_run(services: Services, request: UndoRequest) -> UndoResult:
    """Restore what a run removed from the repositories in which the caller may pull, push and delete.

    Manifests can be restored within the rollback window. A tag that exists again is left alone. If a tag rule
    or twice a quota refuses a batch, the earlier batches stay restored, and the request can be repeated.
    """
    first_cursor = await services.read(events.latest_cursor) + 1
    is_wanted = partial(_is_wanted, services, request.repositories, ROLLBACK_ACTIONS)
    read_removals = partial(queries.removal_events, detail=runs.reason_of(request.run))
    reason = f"undo of {runs.reason_of(request.run)}"

    cursor = request.run - 1
    found = Counter[str]()  # By project.
    attempted = Counter[str]()
    while removals := await read_in_background(services, partial(read_removals, after=cursor)):
        cursor = removals[-1].cursor
        found.update(project_of(removal.repository) for removal in removals)
        wanted = [removal async for removal in services.in_slices(removals) if is_wanted(removal.repository)]
        for repository, group in groupby(wanted, key=lambda removal: removal.repository):
            steps = [_step(removal) for removal in group]
            attempted[project_of(repository)] += len(steps)
            await undo_removals(services, RepositoryName(repository), steps, reason)

    if not attempted:
        raise NotFound(f"retention run {request.run} not found, or it removed nothing that you may restore")

    read_local = services.read_local
    complete = {project for project in attempted if attempted[project] == found[project]}
    await runs.mark_undone(services.proposer, read_local, request.run, complete, is_whole=attempted == found)

    counts = await read_local(partial(queries.count_events, detail=reason, first_cursor=first_cursor))
    tags = counts[events.EventType.TAG_SET].total()
    manifests = counts[events.EventType.MANIFEST_RESTORED].total()
    return UndoResult(tags, manifests, skipped=max(attempted.total() - tags - manifests, 0))


async def undo_removals(services: Services, repository: RepositoryName, steps: list[RemovalStep], reason: str) -> None:
    """Authorize additions to a repository, and undo removals from it in batches."""
    requester = services.requester(Purpose.ROLLBACK)
    await services.registry.checks.authorize_add(requester, Addition(repository))
    await require_restorable(services, repository, {step.digest for step in steps if step.tag})

    batches = [tuple(steps[start : start + BATCH_STEPS]) for start in range(0, len(steps), BATCH_STEPS)]
    while batches:
        started = clock.monotonic()
        batch = batches.pop(0)
        is_cached = services.registry.upstreams.is_cached(repository)
        sparse = services.config.registry.sparse_indexes or is_cached
        command = RestoreImages(repository, batch, reason, sparse)
        async with services.registry.checks.recording_refusal(requester, [repository]):
            result = await services.proposer.propose(command)
            if result.status is not ResultStatus.DONE and result.reason is not ResultReason.TOO_MANY_REFERENCES:
                raise error_for_result(command, result)

        if result.reason is ResultReason.UNFINISHED:
            batches.insert(0, batch)
        elif result.reason is ResultReason.TOO_MANY_REFERENCES and len(batch) > 1:
            middle = len(batch) // 2
            batches = [batch[:middle], batch[middle:], *batches]
        await throttle(started)


async def _plan(
    services: Services,
    glob: str,
    *,
    show: Literal["all", "remove"],
    limit: int = 0,
    previewed: _PlanToken | None = None,
) -> tuple[PlanInputs, RetentionPlan]:
    """Make a plan for the present, or for the log index and the time of an earlier preview."""
    is_wanted = partial(_is_wanted, services, glob, (Action.PULL, Action.DELETE))
    prefix = globs.literal_prefix(glob)
    if not services.caller.allows(Action.PULL, f"{prefix}**"):
        prefix = ""  # Otherwise the time taken would reveal whether hidden repositories have the prefix.
    selection = await read_in_background(services, partial(runs.select, is_wanted, prefix))
    if selection.uses_time:
        reported = await collect_pulls(services.cluster)
    else:
        reported = ClusterPulls(pulls={}, unknown_regions=[], now_ms=clock.cluster_ms())

    index = await services.read(lambda txn: txn.applied)
    now_ms = reported.now_ms
    if previewed:  # A forged token must not make anything look older than it is.
        index = min(index, previewed.log_index)
        now_ms = min(now_ms, previewed.now_ms)

    inputs = PlanInputs(
        repositories=selection.repositories,
        index=index,
        now_ms=now_ms,
        pulls=reported.pulls,
        unknown_regions=reported.unknown_regions,
        show=show,
        limit=limit,
    )
    read = partial(read_in_background, services)  # Even a small plan scans all events.
    plan = await runs.compute_plan(services.this_member.state_dir, read, inputs, selection.size)
    return inputs, plan


def _is_wanted(services: Services, glob: str, actions: tuple[Action, ...], repository: str) -> bool:
    is_selected = glob == ALL_REPOSITORIES or globs.matches((glob,), repository)
    return is_selected and all(services.caller.allows(action, repository) for action in actions)


def _step(removal: queries.RemovalEvent) -> RemovalStep:
    tag = Tag(removal.tag) if removal.tag else None
    return RemovalStep(tag, Digest.from_bytes(removal.digest))


@operation("POST", "/pull-times/{repository}", Action.MANAGE)
async def import_pull_times(services: Services, request: PullTimesRequest) -> PullTimesResult:
    """Record when imported manifests were last pulled from their source. A later pull is never replaced.

    Their tags then no longer count as pulled at the import, so retention can remove them sooner.
    """
    repository = RepositoryName.parse(request.repository)
    now_ms = clock.cluster_ms()
    pulls = []
    for pull in request.pulls:
        time_ms = round(1000 * pull.time.timestamp()) if pull.time else 0
        pulls.append(LastPull(repository, Digest.parse(pull.digest), max(0, min(time_ms, now_ms))))

    result = await services.proposer.propose(RecordPulls(tuple(pulls)))
    return PullTimesResult(index=result.index)

"""Retention runs: preparing a plan, applying it, and the records of past runs."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Container, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from pathlib import Path
from typing import NamedTuple
from weakref import WeakValueDictionary

import msgspec
from msgspec.structs import replace

from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.projects import NO_PROJECT, project_of
from consensus.proposer import Proposer, current_actor
from consensus.state.commands.base import ResultStatus
from consensus.state.commands.images import RemovalStep, RemoveImages
from consensus.state.commands.resources import WriteResources
from consensus.state.read import events
from consensus.state.read.internal_kinds import InternalKind
from consensus.state.read.resources import get_resource
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.features.lifecycle.retention import queries
from node.features.lifecycle.retention.kinds import retention_policies
from node.features.lifecycle.retention.planner import PlanInputs, RepositoryRemovals, RetentionPlan, make_plan
from node.features.security.advisories.feeds import REPOSITORY as ADVISORY_REPOSITORY
from node.metadata.background_reads import LocalReader, throttle
from node.schemas.api import Time
from node.schemas.base import Schema
from node.telemetry.logs import timestamp

RUN_REASON = "retention run"  # The start of the detail of a run's events.
# The owner of a record is the project against whose limit it counts.
MAX_RUNS = 100
MAX_RUNS_PER_PROJECT = 20
MAX_HELD = 20
MAX_ATTEMPTS = 8
MAX_SHARES_BYTES = 200_000  # A record must fit in one command. Only its totals include any further projects.
# Tags and manifests. A larger plan is made in a process of its own, whose start costs more than a plan of this size.
MAX_IN_THREAD = 10_000
PLAN_TIMEOUT_SECONDS = 600.0

_PLANNER = "from node.features.lifecycle.retention.planner import main; main()"
_planning = WeakValueDictionary[str, asyncio.Lock]()  # By project.


class RetentionRun(Schema, frozen=True):
    """The record of a run.

    Attributes:
        id: The id that undoes the run. It is null if there was nothing to remove.
        tags, manifests: The numbers that were removed.
        skipped: The number of planned removals that were not made, because something changed during the run.
        held: Up to 20 repositories that a scheduled run left alone, because their removals need confirmation.
        held_policies: The policies that apply to any such repository.
        unknown_regions: The regions that had not reported their pulls, so that last-pull rules removed nothing.
        finished: Whether the run has ended. It stays false if the run was interrupted.
        undone: Whether the run has been undone in all of its repositories.
        project: The project to which the run was limited, or "".
    """

    id: int | None
    started: Time
    actor: str
    policies: tuple[str, ...]
    tags: int = 0
    manifests: int = 0
    skipped: int = 0
    held: tuple[RepositoryRemovals, ...] = ()
    held_policies: tuple[str, ...] = ()
    unknown_regions: tuple[str, ...] = ()
    finished: bool = False
    undone: bool = False
    project: str = NO_PROJECT


class ProjectShare(msgspec.Struct, frozen=True, array_like=True):
    """The part of a run that concerns one project. The fields are those of `RetentionRun`."""

    policies: tuple[str, ...]
    tags: int = 0
    manifests: int = 0
    skipped: int = 0
    undone: bool = False

    @property
    def is_restorable(self) -> bool:
        """Whether the run has removed something from the project that has not been restored."""
        return bool(self.tags or self.manifests) and not self.undone


class RunRecord(RetentionRun, frozen=True):
    """A run as it is stored. `shares` is by project, and is empty in the records of earlier releases."""

    shares: dict[str, ProjectShare] = {}  # noqa: RUF012

    def whole(self) -> RetentionRun:
        """Return the run without its shares."""
        return RetentionRun(**{field: getattr(self, field) for field in RetentionRun.__struct_fields__})

    def within(self, is_wanted: Callable[[str], bool]) -> RetentionRun | None:
        """Return the part of the run in some projects, which reveals nothing about the others, or None."""
        if self.project:
            return self.whole() if is_wanted(self.project) else None
        shares = [share for project, share in self.shares.items() if is_wanted(project)]
        if not shares:
            return None

        policies = {name for share in shares for name in share.policies}
        held = tuple(removals for removals in self.held if is_wanted(project_of(removals.repository)))
        held_policies = {name for removals in held for name in removals.policies}
        return replace(
            self.whole(),
            policies=tuple(sorted(policies)),
            tags=sum(share.tags for share in shares),
            manifests=sum(share.manifests for share in shares),
            skipped=sum(share.skipped for share in shares),
            held=held,
            held_policies=tuple(name for name in self.held_policies if name in held_policies),
            undone=self.undone or _are_undone(shares),
        )


RETENTION_RUNS = InternalKind("RetentionRun", RunRecord)  # By the id of the run, padded with zeros.


def _are_undone(shares: Collection[ProjectShare]) -> bool:
    return any(share.undone for share in shares) and not any(share.is_restorable for share in shares)


class Selection(NamedTuple):
    """The repositories of a run, their number of tags and manifests, and whether any of their rules depends on time."""

    repositories: list[str]
    size: int
    uses_time: bool


def select(is_wanted: Callable[[str], bool], prefix: str, txn: ReadTxn) -> Selection:
    """Return the wanted repositories to which a policy applies. This examines all that start with `prefix`."""
    policies = retention_policies(txn)
    # The content of the advisory repository is in use for as long as its feeds exist.
    sizes = queries.repository_sizes(txn, prefix, excluded=ADVISORY_REPOSITORY.value)
    if not policies.all:
        return Selection(repositories=[], size=0, uses_time=False)

    def uses_time(repository: str) -> bool:
        return any(policy.uses_time for policy in policies.of(repository).values())

    selected = [name for name in sizes if is_wanted(name) and policies.of(name)]
    return Selection(selected, size=sum(sizes[name] for name in selected), uses_time=any(map(uses_time, selected)))


async def compute_plan(state_dir: Path, read_local: LocalReader, request: PlanInputs, size: int) -> RetentionPlan:
    """Make a plan for repositories that have `size` tags and manifests. A process makes one large plan at a time.

    The projects take turns, because each has at most one plan in the queue.

    Raises:
        OSError: the planning process failed.
    """
    if size <= MAX_IN_THREAD:
        return await read_local(partial(make_plan, request))
    async with _planning.setdefault(project_of(request.repositories[0]), asyncio.Lock()):
        return await asyncio.get_running_loop().run_in_executor(_executor(), _plan_in_process, state_dir, request)


def _plan_in_process(state_dir: Path, request: PlanInputs) -> RetentionPlan:
    command = [sys.executable, "-P", "-c", _PLANNER, str(state_dir)]
    try:
        done = subprocess.run(  # noqa: S603
            command,
            input=msgspec.json.encode(request),
            stdout=subprocess.PIPE,
            timeout=PLAN_TIMEOUT_SECONDS,
            check=True,
        )
    except subprocess.SubprocessError as error:
        raise OSError(f"the process that plans a retention run failed: {error}") from error
    return msgspec.json.decode(done.stdout, type=RetentionPlan)


@cache
def _executor() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(1, thread_name_prefix="retention")


async def execute(
    proposer: Proposer,
    read_local: LocalReader,
    request: PlanInputs,
    plan: RetentionPlan,
    *,
    is_confirmed: bool,
    is_delegated: bool = False,
) -> RetentionRun:
    """Apply a plan and record the run. Unless it `is_confirmed`, repositories with unusual removals are left alone.

    The run ends early in a project if one of the retention policies that apply there changes. If it `is_delegated`,
    its record displaces only those of a project that it changes.
    """
    held = {removals.repository: removals for removals in plan.repositories if removals.unusual and not is_confirmed}
    run = RunRecord(
        id=None,
        started=timestamp(clock.cluster_ms()),
        actor=current_actor.get().name,
        policies=_policies_of(plan.repositories, request),
        held=tuple(held.values())[:MAX_HELD],
        held_policies=_policies_of([*held.values()], request),
        unknown_regions=tuple(request.unknown_regions),
        shares=_planned_shares(plan, request),
    )
    if not plan.batches:
        return replace(run.whole(), finished=True)

    projects = sorted({project_of(removals.repository) for removals in plan.repositories})
    owner = projects[0] if is_delegated else NO_PROJECT
    if is_delegated and len(projects) == 1:
        run = replace(run, project=owner)

    run_id = 0
    is_recorded = False
    while not is_recorded:  # Another run may take the id first.
        latest_cursor = await read_local(events.latest_cursor)
        run_id = max(latest_cursor, run_id) + 1
        run = replace(run, id=run_id)
        is_recorded = await _record(proposer, read_local, run, owner, expected=0)

    reason = reason_of(run_id)
    await _apply_batches(proposer, request, plan, held, reason)

    counts = await read_local(partial(queries.count_events, detail=reason, first_cursor=run_id))
    run = _finished(run, [removals for removals in plan.repositories if removals.repository not in held], counts)
    await _record(proposer, read_local, run, owner, expected=None)
    return run.whole()


def _planned_shares(plan: RetentionPlan, request: PlanInputs) -> dict[str, ProjectShare]:
    by_project = defaultdict[str, list[RepositoryRemovals]](list)
    for removals in plan.repositories:
        by_project[project_of(removals.repository)].append(removals)

    shares = {}
    size_bytes = 0
    for project, repositories in by_project.items():
        share = ProjectShare(_policies_of(repositories, request))
        size_bytes += len(msgspec.json.encode({project: share}))
        if size_bytes > MAX_SHARES_BYTES:
            break
        shares[project] = share
    return shares


def _finished(run: RunRecord, applied: Sequence[RepositoryRemovals], counts: dict[str, Counter[str]]) -> RunRecord:
    """Return the record with the outcome of the planned removals, for which `counts` has the events."""
    tags = counts[events.EventType.TAG_DELETED]
    manifests = counts[events.EventType.MANIFEST_DELETED]
    skipped = Counter[str]()
    for removals in applied:
        skipped[project_of(removals.repository)] += removals.tags + removals.manifests
    skipped.subtract(tags + manifests)

    shares = {
        project: replace(share, tags=tags[project], manifests=manifests[project], skipped=skipped[project])
        for project, share in run.shares.items()
    }
    return replace(
        run, tags=tags.total(), manifests=manifests.total(), skipped=skipped.total(), finished=True, shares=shares
    )


async def _apply_batches(
    proposer: Proposer, request: PlanInputs, plan: RetentionPlan, held: Container[str], reason: str
) -> None:
    """Propose the removals from the repositories that are not held, until a batch of their project is rejected."""
    stopped_projects = set()
    for repository, batch in plan.batches:
        if repository in held or project_of(repository) in stopped_projects:
            continue

        started = clock.monotonic()
        command = RemoveImages(
            repository=RepositoryName(repository),
            steps=_steps(batch),
            planned_index=request.index,
            planned_ms=request.now_ms,
            policy_version=plan.policy_version,
            reason=reason,
        )
        result = await proposer.propose(command)
        if result.status is not ResultStatus.DONE:
            stopped_projects.add(project_of(repository))
        await throttle(started)


def reason_of(run_id: int) -> str:
    """Return the detail of a run's events. None of them has a cursor below the run's id."""
    return f"{RUN_REASON} {run_id}"


def recorded_runs(txn: ReadTxn) -> list[RetentionRun]:
    """Return the records of the last runs, newest first."""
    return [record.whole() for record in reversed(RETENTION_RUNS.list(txn).values())]


def runs_within(is_wanted: Callable[[str], bool], txn: ReadTxn) -> list[RetentionRun]:
    """Return the parts of the last runs that concern some projects, newest first."""
    records = reversed(RETENTION_RUNS.list(txn).values())
    parts = (record.within(is_wanted) for record in records)
    return [part for part in parts if part]


async def mark_undone(
    proposer: Proposer, read_local: LocalReader, run_id: int, projects: Container[str], *, is_whole: bool
) -> None:
    """Record that a run has been undone in some projects, or as a whole, if its record is still kept."""
    for _ in range(MAX_ATTEMPTS):  # The maintainers of other projects may be undoing their parts.
        stored = await read_local(lambda txn: get_resource(txn, RETENTION_RUNS.name, _record_name(run_id)))
        if stored is None:
            return

        run = RETENTION_RUNS.decode(stored.spec)
        shares = {name: replace(share, undone=share.undone or name in projects) for name, share in run.shares.items()}
        in_shares = sum(share.tags + share.manifests for share in shares.values())
        has_all_shares = run.finished and in_shares == run.tags + run.manifests
        is_undone = run.undone or is_whole or (has_all_shares and _are_undone(shares.values()))
        updated = replace(run, shares=shares, undone=is_undone)
        if updated == run or await _record(proposer, read_local, updated, stored.owner, expected=stored.version):
            return


def _record_name(run_id: int | None) -> str:
    return f"{run_id:018d}"


async def _record(
    proposer: Proposer, read_local: LocalReader, run: RunRecord, owner: str, expected: int | None
) -> bool:
    """Store a run's record if it has the expected version, and delete its owner's oldest. Return whether it had."""
    name = _record_name(run.id)
    records = await read_local(lambda txn: queries.owned_specs(txn, RETENTION_RUNS.name, owner))
    others = [record for record in records if record != name]
    kept_others = (MAX_RUNS_PER_PROJECT if owner else MAX_RUNS) - 1
    deletions = [RETENTION_RUNS.write(oldest, None) for oldest in others[:-kept_others]]

    write = RETENTION_RUNS.write(name, run, expected, owner)
    result = await proposer.propose(WriteResources((write, *deletions)))
    return result.status is ResultStatus.DONE


def _policies_of(repositories: Sequence[RepositoryRemovals], request: PlanInputs) -> tuple[str, ...]:
    names = {name for removals in repositories for name in removals.policies}
    return tuple(sorted(names if request.active is None else names & request.active))


def _steps(batch: msgspec.Raw) -> tuple[RemovalStep, ...]:
    steps = msgspec.json.decode(batch, type=list[tuple[str | None, str]])
    return tuple(RemovalStep(Tag(tag) if tag else None, Digest.parse(digest)) for tag, digest in steps)

"""The controller that runs the jobs that are assigned to its member."""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Container, Mapping, Set
from functools import partial
from itertools import product
from typing import NamedTuple

from consensus.errors import ConsensusError
from consensus.model.projects import project_of
from consensus.state.commands.scans import FinishJob, Job, JobKind, JobPriority
from consensus.state.read.cluster import get_membership
from consensus.state.read.view import ReadTxn
from consensus.system import clock, sqlite
from consensus.system.tasks import task_group
from consensus.system.turns import Turns
from node.cluster.settings import ScannerSettings
from node.config.capacity import memory_limit_bytes, usable_cpus
from node.errors import RegistryError
from node.features.security.scanning import queries
from node.features.security.scanning.assignment import NO_MEMBER
from node.features.security.scanning.jobs import JobRun
from node.features.security.scanning.planner import JOB_QUEUE
from node.management.controllers import Controller, ControllerContext
from node.registry.rules import limits_of
from node.runtime.disk_space import SpaceLimit, missing_bytes
from replication.stores import StoreError

MAX_RETRY_SECONDS = 60.0
FULL_DISK_RETRY_SECONDS = 5.0
LOOKAHEAD = 4  # The jobs of each project, kind and priority to read beyond those that are running or have failed.
BACKLOG_TURN = 4  # One start in this many goes to the backlog or to a retry, so that urgent jobs cannot stop those.
RESULTS_FACTOR = 2  # A result is never refused, so no job runs while the metadata exceeds its limit by this factor.
GIVE_UP_SECONDS = 3600.0  # A job that has kept failing for this long gets a failure as its result.
CPUS_PER_SCAN = 4
NODE_MEMORY_BYTES = 2 * 1024**3  # For everything but scans.
EXTRA_SLOTS = 2  # `JobScheduler` adds one for an idle project and one for a request.

log = logging.getLogger(__name__)


def scan_slots(cpus: int, memory_bytes: int | None) -> int:
    """Return the number of regular slots, so that all scans fit in memory at their default limit. It is at least 1."""
    slots = cpus // CPUS_PER_SCAN
    if memory_bytes is not None:
        fitting = (memory_bytes - NODE_MEMORY_BYTES) // ScannerSettings().max_memory_bytes
        slots = min(slots, fitting - EXTRA_SLOTS)
    return max(1, slots)


_SCAN_SLOTS = scan_slots(usable_cpus(), memory_limit_bytes())
CONCURRENCY = {JobKind.SCAN: _SCAN_SLOTS, JobKind.SIGNATURE: 2, JobKind.EXTERNAL: 4}


class _Failure(NamedTuple):
    """The monotonic times of a job's first failed attempt and of its next attempt."""

    since: float
    retry_at: float


class JobScheduler:
    """The choice of the next job of one kind. Projects take turns, and each runs its own jobs by priority and age.

    A project without a running job may use one slot beyond the concurrency, so that it need not wait for long jobs.
    While a job of the backlog runs, another slot is reserved for a requested job.
    """

    def __init__(self, kind: JobKind) -> None:
        self._kind = kind
        self._turns = Turns()
        self._started = 0
        self._running_backlog: set[Job] = set()
        self._in_reserved_slot: Job | None = None

    def choose(self, waiting: Mapping[Job, JobPriority], running: Set[Job], failed: Container[Job]) -> Job | None:
        """Return the job to start now, or None. `waiting` has the oldest jobs of each project first."""
        self._running_backlog.intersection_update(running)
        if self._in_reserved_slot not in running:
            self._in_reserved_slot = None

        job = self._choose_by_turn(waiting, running - {self._in_reserved_slot}, failed)
        if job is None and self._running_backlog and self._in_reserved_slot is None:
            job = self._in_reserved_slot = self._choose_request(waiting, failed)
        if job is None:
            return None

        self._started += 1
        self._turns.record(_project_of_job(job))
        if waiting[job] is JobPriority.BACKLOG:
            self._running_backlog.add(job)
        return job

    def _choose_request(self, waiting: Mapping[Job, JobPriority], failed: Container[Job]) -> Job | None:
        requests = [job for job in waiting if waiting[job] is JobPriority.REQUEST and job not in failed]
        return min(requests, key=lambda job: self._turns.last_turn(_project_of_job(job)), default=None)

    def _choose_by_turn(
        self, waiting: Mapping[Job, JobPriority], running: Set[Job], failed: Container[Job]
    ) -> Job | None:
        busy = Counter(_project_of_job(job) for job in running if job.kind is self._kind)
        if busy.total() > CONCURRENCY[self._kind]:
            return None

        has_free_slot = busy.total() < CONCURRENCY[self._kind]
        candidates = [job for job in waiting if has_free_slot or not busy[_project_of_job(job)]]
        prefers_backlog = self._started % BACKLOG_TURN == BACKLOG_TURN - 1

        def order(job: Job) -> tuple[bool, int, int, bool, int]:
            project = _project_of_job(job)
            is_backlog = waiting[job] is JobPriority.BACKLOG or job in failed  # Failing jobs must not hold up others.
            return (
                is_backlog != prefers_backlog,
                busy[project],
                self._turns.last_turn(project),
                job in failed,
                waiting[job],
            )

        return min(candidates, key=order, default=None)


class _Worker:
    def __init__(self, context: ControllerContext) -> None:
        self._context = context
        self._changes = context.watch(JOB_QUEUE)
        self._running: set[Job] = set()
        self._failed: dict[Job, _Failure] = {}
        self._schedulers = {kind: JobScheduler(kind) for kind in JobKind}

    async def run(self) -> None:
        async with task_group() as group:
            while True:
                taken = Counter(map(_project_of_job, {*self._failed, *self._running}))
                queued = await self._context.read_local(partial(self._queued, taken))
                self._failed = {job: self._failed[job] for job in queued if job in self._failed}

                now = clock.monotonic()
                self._start_due_jobs(group, queued, now)

                retry_delays = [failure.retry_at - now for failure in self._failed.values() if failure.retry_at > now]
                await self._changes.wait(min(retry_delays, default=math.inf))

    def _start_due_jobs(self, group: asyncio.TaskGroup, queued: dict[Job, JobPriority], now: float) -> None:
        for kind, scheduler in self._schedulers.items():
            waiting = {job: priority for job, priority in queued.items() if job.kind is kind and self._is_due(job, now)}
            while job := scheduler.choose(waiting, self._running, self._failed):
                del waiting[job]
                self._running.add(job)
                group.create_task(self._attempt(job))

    def _is_due(self, job: Job, now: float) -> bool:
        return job not in self._running and (job not in self._failed or self._failed[job].retry_at <= now)

    def _queued(self, taken: Counter[str], txn: ReadTxn) -> dict[Job, JobPriority]:
        """Return the next jobs of each project. `taken` counts each project's jobs that are running or have failed."""
        member = self._context.config.node.name if get_membership(txn) else NO_MEMBER
        queued = {}
        for kind, priority in product(JobKind, JobPriority):
            for job in queries.next_jobs(txn, member, kind, priority, lambda project: taken[project] + LOOKAHEAD):
                queued[job] = priority
        return queued

    async def _attempt(self, job: Job) -> None:
        failing_since = self._failed[job].since if job in self._failed else clock.monotonic()
        is_last_attempt = clock.monotonic() > failing_since + GIVE_UP_SECONDS
        try:
            if await asyncio.to_thread(missing_bytes, self._context.config, SpaceLimit.GROWTH):
                failing_since = clock.monotonic()  # A full disk is no fault of the image, so the job keeps waiting.
                self._failed[job] = _Failure(failing_since, retry_at=failing_since + FULL_DISK_RETRY_SECONDS)
                return
            if await self._context.read_local(partial(_is_far_above_limit, job)):
                log.warning("scan_job_dropped", extra={"repository": job.repository.value, "digest": str(job.digest)})
                await self._context.propose_or_raise(FinishJob(job, None))
                return
            await JobRun(self._context, job).run(is_last_attempt=is_last_attempt)
        except Exception as error:
            is_expected = isinstance(error, ConsensusError | RegistryError | StoreError | sqlite.Error | OSError)
            fields = {"kind": job.kind.value, "repository": job.repository.value, "digest": str(job.digest)}
            log.warning("scan_job_postponed", extra={**fields, "reason": str(error)}, exc_info=not is_expected)

            now = clock.monotonic()
            delay_seconds = min(1 + (now - failing_since) / 4, MAX_RETRY_SECONDS)
            self._failed[job] = _Failure(failing_since, retry_at=now + delay_seconds)
        finally:
            self._running.remove(job)
            self._changes.wake()


def _project_of_job(job: Job) -> str:
    return project_of(job.repository.value)


def _is_far_above_limit(job: Job, txn: ReadTxn) -> bool:
    """Return whether results have taken the job's project to RESULTS_FACTOR times its limit on metadata."""
    repository = job.repository.value
    for _, limits, usage in limits_of(txn, repository):
        if limits.max_metadata_bytes is not None and usage.metadata_bytes > RESULTS_FACTOR * limits.max_metadata_bytes:
            return True
    return False


async def run_jobs(context: ControllerContext) -> None:
    """Run this member's jobs until cancelled. Running a job twice is harmless."""
    await _Worker(context).run()


CONTROLLER = Controller("scanner", run_jobs, on_every_member=True)

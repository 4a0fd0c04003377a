"""The controller that runs the jobs that are assigned to its member."""

from __future__ import annotations

import asyncio
import logging
import math
import os
import sqlite3
from collections import Counter
from functools import partial
from typing import NamedTuple

from consensus.errors import ConsensusError
from consensus.state.cluster import get_membership
from consensus.state.scans.commands import Job, JobKind
from consensus.state.view import ReadTxn
from consensus.system import clock
from consensus.system.tasks import task_group
from node.errors import RegistryError
from node.features.security.scanning import queries
from node.features.security.scanning.assignment import NO_MEMBER
from node.features.security.scanning.jobs import JobRun
from node.features.security.scanning.planner import JOB_QUEUE
from node.management.controllers import Controller, ControllerContext
from node.runtime.disk_space import SpaceLimit, missing_bytes
from replication.stores import StoreError

CONCURRENCY = {JobKind.SCAN: max(1, (os.cpu_count() or 1) // 4), JobKind.SIGNATURE: 2, JobKind.EXTERNAL: 4}
MAX_RETRY_SECONDS = 60.0
FULL_DISK_RETRY_SECONDS = 5.0
LOOKAHEAD = 4  # The jobs of each kind to read in addition to those that are running or have failed.
GIVE_UP_SECONDS = 3600.0  # A job that has kept failing for this long gets a failure as its result.


log = logging.getLogger(__name__)


class _Failure(NamedTuple):
    """The monotonic times of a job's first failed attempt and of its next attempt."""

    since: float
    retry_at: float


class _Worker:
    def __init__(self, context: ControllerContext) -> None:
        self._context = context
        self._changes = context.watch(JOB_QUEUE)
        self._running: set[Job] = set()
        self._failed: dict[Job, _Failure] = {}

    async def run(self) -> None:
        async with task_group() as group:
            while True:
                limit = len(self._failed) + len(self._running) + LOOKAHEAD
                queued = await self._context.read(partial(self._queued, limit))
                self._failed = {job: self._failed[job] for job in queued if job in self._failed}

                now = clock.monotonic()
                self._start_due_jobs(group, queued, now)

                retry_delays = [failure.retry_at - now for failure in self._failed.values() if failure.retry_at > now]
                await self._changes.wait(min(retry_delays, default=math.inf))

    def _start_due_jobs(self, group: asyncio.TaskGroup, queued: list[Job], now: float) -> None:
        first_attempts = [job for job in queued if job not in self._failed]
        retries = [job for job in queued if job in self._failed and self._failed[job].retry_at <= now]

        busy = Counter(job.kind for job in self._running)
        for job in first_attempts + retries:  # Failing jobs must not hold up others.
            if job not in self._running and busy[job.kind] < CONCURRENCY[job.kind]:
                busy[job.kind] += 1
                self._running.add(job)
                group.create_task(self._attempt(job))

    def _queued(self, limit: int, txn: ReadTxn) -> list[Job]:
        member = self._context.config.node.name if get_membership(txn) else NO_MEMBER
        jobs = []
        for kind in JobKind:
            jobs += queries.next_jobs(txn, member, kind, limit)
        return jobs

    async def _attempt(self, job: Job) -> None:
        failing_since = self._failed[job].since if job in self._failed else clock.monotonic()
        is_last_attempt = clock.monotonic() > failing_since + GIVE_UP_SECONDS
        try:
            if await asyncio.to_thread(missing_bytes, self._context.config, SpaceLimit.GROWTH):
                failing_since = clock.monotonic()  # A full disk is no fault of the image, so the job keeps waiting.
                self._failed[job] = _Failure(failing_since, retry_at=failing_since + FULL_DISK_RETRY_SECONDS)
                return
            await JobRun(self._context, job).run(is_last_attempt=is_last_attempt)
        except Exception as error:
            is_expected = isinstance(error, ConsensusError | RegistryError | StoreError | sqlite3.Error | OSError)
            fields = {"kind": job.kind.value, "repository": job.repository.value, "digest": str(job.digest)}
            log.warning("scan_job_postponed", extra={**fields, "reason": str(error)}, exc_info=not is_expected)

            now = clock.monotonic()
            delay_seconds = min(1 + (now - failing_since) / 4, MAX_RETRY_SECONDS)
            self._failed[job] = _Failure(failing_since, retry_at=now + delay_seconds)
        finally:
            self._running.remove(job)
            self._changes.wake()


async def run_jobs(context: ControllerContext) -> None:
    """Run this member's jobs until cancelled. Running a job twice is harmless."""
    await _Worker(context).run()


CONTROLLER = Controller("scanner", run_jobs, on_every_member=True)

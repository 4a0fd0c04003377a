"""The controller that runs the jobs that are assigned to its member."""

from __future__ import annotations

import asyncio
import logging
import math
import os
import sqlite3
from collections import Counter
from functools import partial

from consensus.errors import ConsensusError
from consensus.state.cluster import get_membership
from consensus.state.scans.commands import Job, JobKind
from consensus.state.view import ReadTxn
from consensus.system import clock
from node.errors import RegistryError
from node.features.security.scanning.assignment import NO_MEMBER
from node.features.security.scanning.jobs import JobRun
from node.features.security.scanning.planner import JOB_QUEUE, decode_job
from node.management.controllers import Controller, ControllerContext
from replication.stores import StoreError

CONCURRENCY = {JobKind.SCAN: max(1, (os.cpu_count() or 1) // 4), JobKind.SIGNATURE: 2, JobKind.EXTERNAL: 4}
MAX_RETRY_SECONDS = 60.0
GIVE_UP_SECONDS = 3600.0  # A job that has kept failing for this long gets a failure as its result.

_JOBS = (
    "SELECT kind, repository, digest, scanner FROM jobs WHERE member = ? AND kind = ?"
    " ORDER BY priority, time_ms LIMIT ?"
)

log = logging.getLogger(__name__)


class _Worker:
    def __init__(self, context: ControllerContext) -> None:
        self._context = context
        self._changes = context.watch(JOB_QUEUE)
        self._running = set[Job]()
        self._failed: dict[Job, tuple[float, float]] = {}  # The times of the first failure and of the next attempt.

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            while True:
                queued = await self._context.read(partial(self._queued, len(self._failed) + len(self._running) + 4))
                self._failed = {job: self._failed[job] for job in queued if job in self._failed}
                now = clock.monotonic()
                busy = Counter(job.kind for job in self._running)
                for job in sorted(queued, key=self._failed.__contains__):  # Failing jobs must not hold up others.
                    is_due = job not in self._running and self._failed.get(job, (0, 0))[1] <= now
                    if is_due and busy[job.kind] < CONCURRENCY[job.kind]:
                        busy[job.kind] += 1
                        self._running.add(job)
                        group.create_task(self._attempt(job))

                retry_delays = [retry_at - now for _, retry_at in self._failed.values() if retry_at > now]
                await self._changes.wait(min(retry_delays, default=math.inf))

    def _queued(self, limit: int, txn: ReadTxn) -> list[Job]:
        member = self._context.config.node.name if get_membership(txn) else NO_MEMBER
        return [decode_job(*row) for kind in JobKind for row in txn.query(_JOBS, member, kind.value, limit)]

    async def _attempt(self, job: Job) -> None:
        failing_since = self._failed.get(job, (clock.monotonic(), 0))[0]
        try:
            await JobRun(self._context, job).run(is_last_attempt=clock.monotonic() > failing_since + GIVE_UP_SECONDS)
        except Exception as error:
            is_expected = isinstance(error, ConsensusError | RegistryError | StoreError | sqlite3.Error | OSError)
            fields = {"kind": job.kind.value, "repository": job.repository.value, "digest": str(job.digest)}
            log.warning("scan_job_postponed", extra={**fields, "reason": str(error)}, exc_info=not is_expected)
            now = clock.monotonic()
            self._failed[job] = failing_since, now + min(1 + (now - failing_since) / 4, MAX_RETRY_SECONDS)
        finally:
            self._running.remove(job)
            self._changes.wake()


async def run_jobs(context: ControllerContext) -> None:
    """Run this member's jobs until cancelled. Running a job twice is harmless."""
    await _Worker(context).run()


CONTROLLER = Controller("scanner", run_jobs, on_every_member=True)

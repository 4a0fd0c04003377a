"""Restarting a background job after an error. Controllers and the jobs of the replicator all use this."""

from __future__ import annotations

import asyncio
import logging
import sqlite3
from collections.abc import Awaitable, Callable

from consensus.errors import ConsensusError
from consensus.system import clock, tracing
from consensus.system.backoff import Backoff
from consensus.system.tasks import cancellation_requests
from node.errors import RegistryError
from node.telemetry import metrics
from replication.stores import StoreError

MIN_RESTART_SECONDS = 1.0
MAX_RESTART_SECONDS = 60.0

# Errors of the environment. Any other error is a bug, and is logged with its traceback.
EXPECTED_ERRORS = (ConsensusError, RegistryError, StoreError, sqlite3.Error, OSError)

log = logging.getLogger(__name__)


async def run_with_restarts(name: str, job: Callable[[], Awaitable[None]]) -> None:
    """Run `job` until it returns. After any error, log and count it under `name`, and start the job again.

    The delay doubles with each failure, and is reset once the job has run for MAX_RESTART_SECONDS. Cancelling the
    caller ends the job for good, even if the job's cleanup raises an error. Any other cancellation is a failure.
    """

    async def attempt() -> None:
        with tracing.background_job(name):
            await job()

    backoff = Backoff(MIN_RESTART_SECONDS, MAX_RESTART_SECONDS)
    while True:
        started_at = clock.monotonic()
        try:
            # In a task of its own, the job cannot change the count of this task's cancellations.
            return await asyncio.create_task(attempt(), name=name)
        except (Exception, asyncio.CancelledError) as error:
            if cancellation_requests():
                raise asyncio.CancelledError from error
            _report_failure(name, error)

        if clock.monotonic() - started_at > MAX_RESTART_SECONDS:
            backoff.reset()
        await asyncio.sleep(backoff.next_delay())


def _report_failure(name: str, error: BaseException) -> None:
    if isinstance(error, EXPECTED_ERRORS):
        log.warning("controller_failed", extra={"controller": name, "reason": str(error)})
    else:
        log.warning("controller_failed", extra={"controller": name, "reason": repr(error)}, exc_info=error)
    metrics.metrics().controller_failures.labels(name).inc()

"""Restarting a background job after an error. Controllers and the jobs of the replicator all use this."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from consensus.errors import ConsensusError, LogUnavailable
from consensus.system import clock, sqlite, tracing
from consensus.system.backoff import Backoff
from consensus.system.tasks import cancellation_requests
from node.errors import RegistryError
from node.health.checks import PASSED, Outcome
from node.telemetry import metrics
from replication.stores import StoreError

MIN_RESTART_SECONDS = 1.0
MAX_RESTART_SECONDS = 60.0

# Errors of the environment. Any other error is a bug, and is logged with its traceback.
EXPECTED_ERRORS = (ConsensusError, RegistryError, StoreError, sqlite.Error, OSError)

log = logging.getLogger(__name__)

_problems: dict[str, tuple[float, str]] = {}  # By job: the expiry on the monotonic clock, and the reason.


def report_problem(job: str, reason: str, retry_seconds: float = 0.0) -> None:
    """Show in this process's `jobs` check that a job does not work, until a minute after its next attempt starts."""
    _problems[job] = (clock.monotonic() + retry_seconds + MAX_RESTART_SECONDS, reason)


def jobs_outcome() -> Outcome:
    """Return the result of the `jobs` check. It is at most a warning, because clients do not wait for these jobs."""
    now = clock.monotonic()
    for job in [job for job, (expires_at, _) in _problems.items() if expires_at < now]:
        del _problems[job]
    if not _problems:
        return PASSED

    cause = "; ".join(f"the job {job} does not work: {reason}" for job, (_, reason) in sorted(_problems.items()))
    return Outcome("warning", cause, "Remove that cause. This warning ends a minute after the job works again.")


async def run_with_restarts(name: str, job: Callable[[], Awaitable[None]]) -> None:
    """Run `job` until it returns. After any error, log and count it under `name`, and start the job again.

    The delay doubles with each failure, and is reset once the job has run for MAX_RESTART_SECONDS. Cancelling the
    caller ends the job for good, even if the job's cleanup raises an error. Any other cancellation is a failure.
    A job that fails again soon after its restart is shown in the `jobs` check.
    """

    async def attempt() -> None:
        with tracing.background_job(name):
            await job()

    backoff = Backoff(MIN_RESTART_SECONDS, MAX_RESTART_SECONDS)
    is_restart = False
    while True:
        started_at = clock.monotonic()
        try:
            # In a task of its own, the job cannot change the count of this task's cancellations.
            return await asyncio.create_task(attempt(), name=name)
        except (Exception, asyncio.CancelledError) as error:
            if cancellation_requests():
                raise asyncio.CancelledError from error
            _report_failure(name, error)
            reason = str(error) or repr(error)
            lacks_quorum = isinstance(error, LogUnavailable)  # Other checks report that.

        has_run_long = clock.monotonic() - started_at > MAX_RESTART_SECONDS
        if has_run_long:
            backoff.reset()
        delay_seconds = backoff.next_delay()
        if is_restart and not has_run_long and not lacks_quorum:
            report_problem(name, reason, delay_seconds)
        is_restart = True
        await asyncio.sleep(delay_seconds)


def _report_failure(name: str, error: BaseException) -> None:
    if isinstance(error, EXPECTED_ERRORS):
        log.warning("controller_failed", extra={"controller": name, "reason": str(error)})
    else:
        log.warning("controller_failed", extra={"controller": name, "reason": repr(error)}, exc_info=error)
    metrics.CONTROLLER_FAILURES.labels(name).inc()

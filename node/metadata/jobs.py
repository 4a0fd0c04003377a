"""Restarting a background job after an error. Controllers and the jobs of the replicator all use this."""

from __future__ import annotations

import asyncio
import logging
import sqlite3
from collections.abc import Awaitable, Callable

from consensus.errors import ConsensusError
from consensus.system import clock, tracing
from consensus.system.backoff import Backoff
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

    The delay doubles with each failure, and is reset once the job has run for MAX_RESTART_SECONDS.
    """
    backoff = Backoff(MIN_RESTART_SECONDS, MAX_RESTART_SECONDS)
    while True:
        started_at = clock.monotonic()
        try:
            with tracing.background_job(name):
                return await job()
        except EXPECTED_ERRORS as error:
            log.warning("controller_failed", extra={"controller": name, "reason": str(error)})
        except Exception as error:
            log.warning("controller_failed", extra={"controller": name, "reason": repr(error)}, exc_info=error)
        metrics.metrics().controller_failures.labels(name).inc()

        if clock.monotonic() - started_at > MAX_RESTART_SECONDS:
            backoff.reset()
        await asyncio.sleep(backoff.next_delay())

"""Runs the health checks that do I/O, such as the one that writes and reads an object in the store.

Every gateway runs `keep_probing`, but only the one that reported last makes the check. Another gateway takes over when
the reports stop, so a hung gateway does not fail the check.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable

from consensus.system import clock
from node.health.checks import PASSED, Check, Outcome
from node.health.table import HealthTable

PROBE_TIMEOUT_SECONDS = 4.0  # A probe must return an outcome within about this time, also if its I/O hangs.
INTERVAL_SECONDS = 3.0
CONFIRM_SECONDS = 0.5  # The pause before the probe that confirms a change of state.
TAKEOVER_SECONDS = 10.0
VALID_SECONDS = 30.0

Probe = Callable[[], Awaitable[Outcome]]

log = logging.getLogger(__name__)


async def keep_probing(table: HealthTable, check: Check, probe: Probe) -> None:
    """Report the outcomes of `probe` until cancelled. The state changes only after two probes in a row differ from it.

    An exception from `probe` counts as a failed outcome.
    """
    is_confirming = False
    while True:
        record = table.record(check)
        is_probed_elsewhere = (
            record is not None
            and record.pid != os.getpid()
            and clock.monotonic() - record.reported_at < TAKEOVER_SECONDS
        )
        if is_probed_elsewhere:
            is_confirming = False
            await asyncio.sleep(INTERVAL_SECONDS)
            continue

        published = record.outcome if record else PASSED
        observed = await _run(check, probe)
        has_changed = observed.state != published.state
        is_confirming = has_changed and not is_confirming
        if has_changed and not is_confirming:
            log_change(check, observed)

        table.report(check, published if is_confirming else observed, valid_seconds=VALID_SECONDS)
        await asyncio.sleep(CONFIRM_SECONDS if is_confirming else INTERVAL_SECONDS)


async def probe_now(table: HealthTable, check: Check, probe: Probe) -> None:
    """Report the outcome of one probe without confirming it, for a check whose result is needed from the start."""
    outcome = await _run(check, probe)
    if outcome != PASSED:
        log_change(check, outcome)
    table.report(check, outcome, valid_seconds=VALID_SECONDS)


async def _run(check: Check, probe: Probe) -> Outcome:
    try:
        return await probe()
    except Exception as error:
        log.exception("health_probe_failed", extra={"check": check.value})
        return Outcome("failed", f"the {check} check raised {error!r}", "Read the log of the node.")


def log_change(check: Check, outcome: Outcome) -> None:
    """Log that the state of a check has changed."""
    level = logging.INFO if outcome.state == "ok" else logging.WARNING
    log.log(level, "health_changed", extra={"check": check.value, "state": outcome.state, "reason": outcome.cause})

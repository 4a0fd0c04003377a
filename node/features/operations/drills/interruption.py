"""Ends a drill whose runner has died or stopped reporting."""

from __future__ import annotations

import logging
from functools import partial

from consensus.system import clock
from node.features.operations.drills.runs import RUN_KIND, commit, interruption_change, running_run
from node.features.operations.drills.schemas import DrillRun
from node.features.operations.faults.member import clear_faults_of
from node.management.controllers import Controller, ControllerContext
from node.management.services import Services
from node.telemetry.audit import AuditType

ACTOR = "system:drill-timeout"

log = logging.getLogger(__name__)


async def interrupt(context: Services | ControllerContext, run: DrillRun, reason: str) -> None:
    """Clear the faults of a run, end its drains and mark it as interrupted.

    The faults come first, because they can be the reason why this member has no quorum.
    """
    for description in await clear_faults_of(run.runner, run.progress.regions, context.config, context.cluster):
        context.audit(AuditType.FAULT_CLEARED, ACTOR, "", detail=description)

    read = context.read if isinstance(context, Services) else context.read_local
    ended = await commit(read, context.proposer, partial(interruption_change, run.id, reason))
    if ended.state == "interrupted":
        log.warning("drill_interrupted", extra={"run": run.id, "reason": reason})


async def interrupt_silent_runs(context: ControllerContext) -> None:
    """Interrupt a run whose progress has not changed for its timeout.

    Each leader measures that time anew, so neither a wrong clock nor a time without a leader ends a run.
    """
    changes = context.watch(RUN_KIND)
    last_seen = None
    deadline = 0.0
    while True:
        run = await context.read_local(running_run)
        if run is None:
            await changes.wait()
            continue

        timeout_seconds = run.progress.timeout_seconds
        if last_seen != (run.id, run.progress):
            last_seen = (run.id, run.progress)
            deadline = clock.monotonic() + timeout_seconds

        if clock.monotonic() < deadline:
            await changes.wait(deadline - clock.monotonic())
        else:
            await interrupt(context, run, f"the runner has not reported for {timeout_seconds:g} s")


CONTROLLER = Controller("drill-timeout", interrupt_silent_runs, needs_store=False)

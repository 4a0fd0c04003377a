"""A live drill that the cluster starts from a schedule, and whose fault the other clients suffer too."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator

from chaos.checkers.finding import Finding
from chaos.system.client import SystemClient
from chaos.system.recorder import PATIENCE_SECONDS, eventually
from chaos.system.scenario import Json, resource

_EVERY_MINUTE = "* * * * *"
_NEXT_LEAP_DAY = "0 0 29 2 *"
# On a saturated machine, a drill reaches its own limits: 120 s for the failback, 40 s for the pushes in flight and 60 s
# for the cleanup. The fault and the checks of the pushes come on top of those.
_END_SECONDS = PATIENCE_SECONDS + 220


@contextlib.asynccontextmanager
async def scheduled_drill(client: SystemClient, region: str) -> AsyncIterator[None]:
    """Schedule a drill, enter once it has taken a region offline, and wait for its end. Raises Stalled.

    The drill may miss its recovery times, because it shares the machine with the workload. It must lose no tag.
    """
    await _apply_schedule(client, region, _EVERY_MINUTE)

    async def run_with_fault() -> Json | None:
        faults = await client.try_manage("/faults")
        runs = await client.try_manage("/drill-runs")
        if not faults or not faults["faults"] or not runs:
            return None
        return next((run for run in runs["items"] if run["state"] == "running"), None)

    run = await eventually(f"a scheduled drill to take {region} offline", run_with_fault)
    await _apply_schedule(client, region, _NEXT_LEAP_DAY)
    yield

    async def ended_run() -> Json | None:
        current = await client.try_manage(f"/drill-runs/{run['id']}")
        return current if current and current["state"] != "running" else None

    run = await eventually("the end of the drill", ended_run, _END_SECONDS)
    report = run["progress"]["report"]
    client.recorder.effects[f"drill {run['state']}"] += 1
    if report and report["lost_tags"]:
        client.recorder.report(Finding("lost-write", f"drill {run['id']}", str(report)))


async def _apply_schedule(client: SystemClient, region: str, times: str) -> None:
    schedule = resource("DrillSchedule", "regular", drill="region-loss", schedule=times, regions=[region])
    await client.manage("/apply", {"resources": [schedule]})

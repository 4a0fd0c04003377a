"""The controller that runs each retention policy at its interval, and deletes expired pins."""

from __future__ import annotations

import logging
import math
from datetime import datetime
from functools import partial
from typing import NamedTuple

from consensus.model.rules import RETENTION_KIND
from consensus.state.resources import list_resources
from consensus.state.view import ReadTxn
from consensus.system import clock
from node.features.lifecycle.retention import runs
from node.features.lifecycle.retention.kinds import retention_policies
from node.features.lifecycle.retention.metrics import RETENTION_HELD
from node.features.lifecycle.retention.pins import expired_pins
from node.features.lifecycle.retention.planner import PlanInputs
from node.features.lifecycle.retention.pulls import collect_pulls
from node.management.controllers import Controller, ControllerContext

MIN_PAUSE_SECONDS = 2.0  # Limits the attempts to run an overdue policy while the clock is not confirmed.
PIN_CLEANUP_SECONDS = 3600.0

log = logging.getLogger(__name__)


class PolicyState(NamedTuple):
    """A policy's interval, the time of its last change or recorded run, and whether that run held a repository."""

    interval_seconds: int
    last_ms: int
    is_held: bool


def policy_states(txn: ReadTxn) -> dict[str, PolicyState]:
    """Return the state of each policy. Only scheduled runs postpone the next one, and any run can end a hold."""
    specs = retention_policies(txn).all
    states = {}
    recorded = [(each, _time_ms(each.started)) for each in (runs.recorded_runs(txn) if specs else ())]
    recorded = [(run, time_ms) for run, time_ms in recorded if not clock.is_future(time_ms, clock.cluster_ms())]
    for stored in list_resources(txn, RETENTION_KIND):
        later = [
            (run, time_ms) for run, time_ms in recorded if time_ms >= stored.time_ms and stored.name in run.policies
        ]
        scheduled = (time_ms for run, time_ms in later if run.actor == f"system:{CONTROLLER.name}" and run.finished)
        is_held = bool(later) and stored.name in later[0][0].held_policies
        states[stored.name] = PolicyState(specs[stored.name].interval_seconds, next(scheduled, stored.time_ms), is_held)
    return states


async def run_policies(context: ControllerContext) -> None:
    """Run the policies that are due, until cancelled. A new leader may repeat a run that had nothing to remove."""
    gauge = RETENTION_HELD
    cleaned_at = clock.monotonic()
    ran: dict[str, tuple[int, bool]] = {}  # The time of each policy's last run here, and whether it removed nothing.
    noticed: dict[int, int] = {}
    changes = context.watch(RETENTION_KIND, runs.RUN_KIND)
    try:
        while True:
            states, now_ms = await context.read(policy_states), clock.cluster_ms()
            states = _without_future_times(states, noticed, now_ms)
            ran = {name: last for name, last in ran.items() if not clock.is_future(last[0], now_ms)}
            ran = {name: last for name, last in ran.items() if name in states and last[0] >= states[name].last_ms}
            held = {name: each.is_held and not ran.get(name, (0, False))[1] for name, each in states.items()}
            gauge.replace_series(held)

            due_ms = _due_times(states, ran)
            due = frozenset(name for name, time_ms in due_ms.items() if time_ms <= now_ms)
            if due and await context.is_clock_in_sync():
                affected = await _run(context, due, {name for name, is_held in held.items() if is_held})
                ran |= {name: (now_ms, name not in affected) for name in due}
            if clock.monotonic() - cleaned_at > PIN_CLEANUP_SECONDS:
                cleaned_at = clock.monotonic()
                command = await context.read(partial(expired_pins, now_ms))
                if command and await context.is_clock_in_sync():
                    await context.proposer.propose(command)

            idle_ms = min(due_ms.values(), default=math.inf) - clock.cluster_ms()
            await changes.wait(max(idle_ms / 1000, MIN_PAUSE_SECONDS))
    finally:
        gauge.replace_series({})  # The next leader reports the policies.


def _due_times(states: dict[str, PolicyState], ran: dict[str, tuple[int, bool]]) -> dict[str, int]:
    """Return the Unix time in milliseconds of the next run of each policy that has an interval."""
    last_run_ms = {name: time_ms for name, (time_ms, _) in ran.items()}
    return {
        name: last_run_ms.get(name, state.last_ms) + 1000 * state.interval_seconds
        for name, state in states.items()
        if state.interval_seconds
    }


def _without_future_times(
    states: dict[str, PolicyState], noticed: dict[int, int], now_ms: int
) -> dict[str, PolicyState]:
    """Replace each time from a fast clock with the time at which it was first noticed, which `noticed` remembers."""
    corrected = dict(states)
    for name, state in states.items():
        if clock.is_future(state.last_ms, now_ms):
            corrected[name] = state._replace(last_ms=noticed.setdefault(state.last_ms, now_ms))
    return corrected


async def _run(context: ControllerContext, due: frozenset[str], held: set[str]) -> set[str]:
    """Run the policies that are due, and return those of the repositories that had something to remove."""
    reported = await collect_pulls(context.cluster)
    await context.metadata.sync()
    policies = await context.read(retention_policies)
    selection = await context.read(partial(runs.select, lambda name: not due.isdisjoint(policies.of(name))))
    index = await context.read(lambda txn: txn.applied)
    request = PlanInputs(repositories=selection.repositories, index=index, active=due, **reported._asdict())
    plan = await runs.compute_plan(context.config.data / "state", context.read, request, selection.size)
    affected = {name for each in plan.repositories for name in each.policies} & due
    if affected - held or not all(each.unusual for each in plan.repositories):  # Otherwise the last record is current.
        run = await runs.execute(context.proposer, context.read, request, plan, is_confirmed=False)
        fields = {"run": run.id, "tags": run.tags, "manifests": run.manifests, "held": len(run.held)}
        log.log(logging.WARNING if run.held else logging.INFO, "retention_completed", extra=fields)
    return affected


def _time_ms(text: str) -> int:
    return round(1000 * datetime.fromisoformat(text).timestamp())


CONTROLLER = Controller("retention", run_policies)

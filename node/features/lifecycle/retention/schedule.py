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


class _OwnRun(NamedTuple):
    """This leader's last run of a policy. A run that finds nothing to remove leaves no other record."""

    time_ms: int
    found_nothing: bool


def policy_states(txn: ReadTxn) -> dict[str, PolicyState]:
    """Return the state of each policy. Only scheduled runs postpone the next one, and any run can end a hold."""
    specs = retention_policies(txn).all
    recorded = runs.recorded_runs(txn) if specs else []
    past_runs = [run for run in recorded if not clock.is_future(_started_ms(run), clock.cluster_ms())]

    states = {}
    for policy in list_resources(txn, RETENTION_KIND):
        since_change = [run for run in past_runs if policy.name in run.policies and _started_ms(run) >= policy.time_ms]
        scheduled = [run for run in since_change if run.actor == f"system:{CONTROLLER.name}" and run.finished]
        states[policy.name] = PolicyState(
            interval_seconds=specs[policy.name].interval_seconds,
            last_ms=_started_ms(scheduled[0]) if scheduled else policy.time_ms,
            is_held=bool(since_change) and policy.name in since_change[0].held_policies,
        )
    return states


async def run_policies(context: ControllerContext) -> None:
    """Run the policies that are due, until cancelled. A new leader may repeat a run that had nothing to remove."""
    cleaned_at = clock.monotonic()
    own_runs: dict[str, _OwnRun] = {}
    noticed: dict[int, int] = {}
    changes = context.watch(RETENTION_KIND, runs.RUN_KIND)
    try:
        while True:
            states = await context.read(policy_states)
            now_ms = clock.cluster_ms()
            states = _without_future_times(states, noticed, now_ms)
            own_runs = {name: run for name, run in own_runs.items() if _is_current(run, states.get(name), now_ms)}

            released = {name for name, run in own_runs.items() if run.found_nothing}
            held = {name for name, state in states.items() if state.is_held} - released
            RETENTION_HELD.replace_series({name: name in held for name in states})

            due_ms = _due_times(states, own_runs)
            due = frozenset(name for name, time_ms in due_ms.items() if time_ms <= now_ms)
            if due and await context.is_clock_in_sync():
                affected = await _run(context, due, held)
                own_runs |= {name: _OwnRun(now_ms, found_nothing=name not in affected) for name in due}

            if clock.monotonic() - cleaned_at > PIN_CLEANUP_SECONDS:
                cleaned_at = clock.monotonic()
                command = await context.read(partial(expired_pins, now_ms))
                if command and await context.is_clock_in_sync():
                    await context.proposer.propose(command)

            idle_ms = min(due_ms.values(), default=math.inf) - clock.cluster_ms()
            await changes.wait(max(idle_ms / 1000, MIN_PAUSE_SECONDS))
    finally:
        RETENTION_HELD.replace_series({})  # The next leader reports the policies.


def _is_current(run: _OwnRun, state: PolicyState | None, now_ms: int) -> bool:
    """Return whether a run is not in the future, and its policy exists and has had no change or recorded run since."""
    return state is not None and run.time_ms >= state.last_ms and not clock.is_future(run.time_ms, now_ms)


def _due_times(states: dict[str, PolicyState], own_runs: dict[str, _OwnRun]) -> dict[str, int]:
    """Return the Unix time in milliseconds of the next run of each policy that has an interval."""
    last_run_ms = {name: run.time_ms for name, run in own_runs.items()}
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
    request = PlanInputs(
        repositories=selection.repositories,
        index=index,
        active=due,
        now_ms=reported.now_ms,
        pulls=reported.pulls,
        unknown_regions=reported.unknown_regions,
    )
    plan = await runs.compute_plan(context.config.data / "state", context.read, request, selection.size)

    affected = {name for removals in plan.repositories for name in removals.policies} & due
    is_last_record_current = affected <= held and all(removals.unusual for removals in plan.repositories)
    if not is_last_record_current:
        run = await runs.execute(context.proposer, context.read, request, plan, is_confirmed=False)
        fields = {"run": run.id, "tags": run.tags, "manifests": run.manifests, "held": len(run.held)}
        log.log(logging.WARNING if run.held else logging.INFO, "retention_completed", extra=fields)
    return affected


def _started_ms(run: runs.RetentionRun) -> int:
    return round(1000 * datetime.fromisoformat(run.started).timestamp())


CONTROLLER = Controller("retention", run_policies)

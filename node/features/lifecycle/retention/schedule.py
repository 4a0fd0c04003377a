"""The controller that runs each retention policy at its interval, and deletes expired pins.

The cluster-wide policies and those of each project run apart from each other. Several projects run at once, and the one
that has waited longest is next, so neither a large project nor a short interval delays the others.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import defaultdict
from datetime import datetime
from functools import partial
from typing import NamedTuple

from consensus.model.projects import NO_PROJECT, split_name
from consensus.model.rules import RETENTION_KIND
from consensus.state.read.resources import list_resources
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.features.lifecycle.retention import runs
from node.features.lifecycle.retention.kinds import retention_policies
from node.features.lifecycle.retention.metrics import RETENTION_HELD
from node.features.lifecycle.retention.pins import expired_pins
from node.features.lifecycle.retention.planner import PlanInputs
from node.features.lifecycle.retention.pulls import collect_pulls
from node.management.controllers import Controller, ControllerContext
from node.management.scheduler import ScheduledJob
from node.metadata.background_reads import throttle
from node.metadata.jobs import report_problem

MIN_PAUSE_SECONDS = 2.0  # Limits the attempts to run an overdue policy while the clock is not confirmed.
PIN_CLEANUP_SECONDS = 3600.0
MAX_RUNNING_PROJECTS = 4
RETRY_SECONDS = 30.0  # After a project's run has failed.
_HELD_REASON = "an unusual run needs confirmation, as the last runs of retention show (`meridian retention history`)"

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

    runs_by_policy = defaultdict[str, list[runs.RetentionRun]](list)
    for run in past_runs:
        for name in run.policies:
            runs_by_policy[name].append(run)

    states = {}
    for policy in list_resources(txn, RETENTION_KIND):
        since_change = [run for run in runs_by_policy[policy.name] if _started_ms(run) >= policy.time_ms]
        scheduled = [run for run in since_change if run.actor == f"system:{CONTROLLER.name}" and run.finished]
        states[policy.name] = PolicyState(
            interval_seconds=specs[policy.name].interval_seconds,
            last_ms=_started_ms(scheduled[0]) if scheduled else policy.time_ms,
            is_held=bool(since_change) and policy.name in since_change[0].held_policies,
        )
    return states


class RetentionJob(ScheduledJob):
    """Starts the policies that are due. A new leader may repeat a run that had nothing to remove.

    The project of the cluster-wide policies is NO_PROJECT.
    """

    topics = (RETENTION_KIND, runs.RETENTION_RUNS.name)

    def __init__(self, context: ControllerContext, group: asyncio.TaskGroup) -> None:
        super().__init__(context, group)
        self._own_runs: dict[str, _OwnRun] = {}
        self._noticed: dict[int, int] = {}
        self._running: set[str] = set()
        self._cleaned_at = clock.monotonic()

    async def step(self) -> float:
        """See `ScheduledJob.step`."""
        started = clock.monotonic()
        was_running = set(self._running)  # The states may lack the record of a run that ends meanwhile.
        states = await self.context.read_local(policy_states)
        now_ms = clock.cluster_ms()
        states = _without_future_times(states, self._noticed, now_ms)
        self._own_runs = {
            name: run for name, run in self._own_runs.items() if _is_current(run, states.get(name), now_ms)
        }
        held = self._report_held(states)

        due_ms = _due_times(states, self._own_runs)
        due = _due_by_project(due_ms, now_ms, was_running)
        if due and await self.context.is_clock_in_sync():
            self._start_projects(due, held, now_ms)
        await self._delete_expired_pins(now_ms)

        await throttle(started)
        next_due_ms = min(due_ms.values(), default=math.inf)
        return max(next_due_ms, clock.cluster_ms() + 1000 * MIN_PAUSE_SECONDS)

    def close(self) -> None:
        """See `ScheduledJob.close`."""
        RETENTION_HELD.replace_series({})

    def _report_held(self, states: dict[str, PolicyState]) -> set[str]:
        """Report the policies whose last run needs confirmation, and return their names."""
        released = {name for name, run in self._own_runs.items() if run.found_nothing}
        held = {name for name, state in states.items() if state.is_held} - released
        RETENTION_HELD.replace_series({name: name in held for name in states if "/" not in name})
        for name in held:
            if "/" not in name:  # A project's maintainers confirm the runs of its own policies.
                report_problem(f"{RETENTION_KIND} {name}", _HELD_REASON)
        return held

    def _start_projects(self, due: dict[str, set[str]], held: set[str], now_ms: int) -> None:
        for project, names in due.items():
            has_room = len(self._running - {NO_PROJECT}) < MAX_RUNNING_PROJECTS
            if has_room or project == NO_PROJECT:
                self._running.add(project)
                self.start(self._run_project(project, frozenset(names), held, now_ms))

    async def _run_project(self, project: str, due: frozenset[str], held: set[str], now_ms: int) -> None:
        try:
            affected = await _run(self.context, project, due, held)
        except Exception as error:  # The failure of one project must not end the runs of the others.
            if project == NO_PROJECT:
                raise
            log.warning("retention_failed", extra={"project": project, "reason": str(error)})
            report_problem(f"retention in project {project}", str(error), RETRY_SECONDS)
            await asyncio.sleep(RETRY_SECONDS)
        else:
            self._own_runs |= {name: _OwnRun(now_ms, found_nothing=name not in affected) for name in due}

        self._running.remove(project)

    async def _delete_expired_pins(self, now_ms: int) -> None:
        if clock.monotonic() - self._cleaned_at > PIN_CLEANUP_SECONDS:
            self._cleaned_at = clock.monotonic()
            command = await self.context.read_local(partial(expired_pins, now_ms))
            if command and await self.context.is_clock_in_sync():
                await self.context.proposer.propose(command)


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


def _due_by_project(due_ms: dict[str, int], now_ms: int, running: set[str]) -> dict[str, set[str]]:
    """Return the due policies of the projects that are not running, starting with the longest overdue."""
    due = defaultdict[str, set[str]](set)
    for name in sorted(due_ms, key=due_ms.__getitem__):
        project, _ = split_name(name)
        if due_ms[name] <= now_ms and project not in running:
            due[project].add(name)
    return due


def _without_future_times(
    states: dict[str, PolicyState], noticed: dict[int, int], now_ms: int
) -> dict[str, PolicyState]:
    """Replace each time from a fast clock with the time at which it was first noticed, which `noticed` remembers."""
    corrected = dict(states)
    for name, state in states.items():
        if clock.is_future(state.last_ms, now_ms):
            corrected[name] = state._replace(last_ms=noticed.setdefault(state.last_ms, now_ms))
    return corrected


async def _run(context: ControllerContext, project: str, due: frozenset[str], held: set[str]) -> set[str]:
    """Run a project's due policies, and return those of the repositories that had something to remove."""
    reported = await collect_pulls(context.cluster)
    await context.metadata.sync()
    policies = await context.read_local(retention_policies)
    prefix = f"{project}/" if project else ""
    selection = await context.read_local(
        partial(runs.select, lambda name: not due.isdisjoint(policies.of(name)), prefix)
    )

    index = await context.read_local(lambda txn: txn.applied)
    request = PlanInputs(
        repositories=selection.repositories,
        index=index,
        active=due,
        now_ms=reported.now_ms,
        pulls=reported.pulls,
        unknown_regions=reported.unknown_regions,
    )
    plan = await runs.compute_plan(context.config.data / "state", context.read_local, request, selection.size)

    affected = {name for removals in plan.repositories for name in removals.policies} & due
    is_last_record_current = affected <= held and all(removals.unusual for removals in plan.repositories)
    if not is_last_record_current:
        run = await runs.execute(
            context.proposer, context.read_local, request, plan, is_confirmed=False, is_delegated=bool(project)
        )
        fields = {"run": run.id, "tags": run.tags, "manifests": run.manifests, "held": len(run.held)}
        log.log(logging.WARNING if run.held else logging.INFO, "retention_completed", extra=fields)
    return affected


def _started_ms(run: runs.RetentionRun) -> int:
    return round(1000 * datetime.fromisoformat(run.started).timestamp())


CONTROLLER = Controller("retention", RetentionJob.run)

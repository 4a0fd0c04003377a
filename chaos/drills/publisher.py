"""Keeps a drill's run in the cluster up to date, and aborts the drill when the cluster asks for that (decision 67)."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

import click
from msgspec.structs import replace

from chaos.drills.plan import DrillPlan
from chaos.drills.probes import KINDS, Prober
from chaos.drills.runner import FAILURES, DrillRunner
from chaos.drills.spec import ClusterNotReady
from chaos.drills.targets import Target
from chaos.drills.timeline import Timeline, probe_name
from consensus.system.clock import monotonic
from node.client.api import ApiError
from node.features.operations.drills.api import DrillProgressRequest, DrillRunId, get_drill_run, put_drill_progress
from node.features.operations.drills.schemas import (
    MAX_ERROR_LENGTH,
    TIMEOUT_SECONDS,
    DrillProgress,
    DrillRun,
    DrillSummary,
)
from node.features.operations.members.api import get_status
from node.schemas.api import ApiRequest

POLL_SECONDS = 1.0
LEADER_POLL_SECONDS = 0.5
HEARTBEAT_SECONDS = 5.0
FINISH_SECONDS = 15.0
LONG_TIMEOUT_SECONDS = 300


class RunPublisher:
    """The connection between one runner and its run in the cluster.

    Attributes:
        is_finished: Whether the cluster has recorded the end of the run.
    """

    def __init__(self, plan: DrillPlan, target: Target, run_id: str) -> None:
        self.plan = plan
        self.target = target
        self.timeline = Timeline(monotonic())
        self.is_finished = False
        self._id = run_id
        self._runner: DrillRunner | None = None
        self._prober: Prober | None = None
        self._abort_reason = ""
        self._sent = _initial_progress(plan, target)
        self._is_interrupted = False
        self._tasks: list[asyncio.Task[None]] = []

    async def begin(self) -> None:
        """Begin the run, and keep sending its progress. Raises ClusterNotReady if another drill is running."""
        try:
            await self._send(self._sent)
        except click.ClickException as error:
            raise ClusterNotReady(error.message) from error
        self._tasks = [asyncio.create_task(self._keep_sending()), asyncio.create_task(self._watch_leader())]

    def follow(self, runner: DrillRunner, prober: Prober) -> None:
        """Add the probes' results to the timeline from now on, and pass any request to abort to the runner."""
        self._runner = runner
        self._prober = prober
        if self._abort_reason:
            runner.abort(self._abort_reason)

    def interrupt(self, reason: str) -> None:
        """Abort the drill, because this process must exit."""
        self._is_interrupted = True
        self._abort(reason)

    async def finish(self, report: DrillSummary | None, error: str = "") -> str:
        """End the run with a report or an error. Return the reason why that was not recorded, or ""."""
        for task in self._tasks:
            task.cancel()

        progress = replace(self._progress(), report=report, error=error[:MAX_ERROR_LENGTH])
        request = DrillProgressRequest(id=self._id, progress=progress)
        try:
            run = await self.target.call_within(FINISH_SECONDS, put_drill_progress, request)
        except TimeoutError:
            return f"no response within {FINISH_SECONDS:g} s"
        except FAILURES as failure:
            return str(failure)
        self.is_finished = True
        return "" if bool(run.progress.report) == bool(report) else run.progress.error

    def _abort(self, reason: str) -> None:
        if not self._abort_reason:
            self._abort_reason = reason
            if self._runner:
                self._runner.abort(reason)

    def _progress(self) -> DrillProgress:
        now = monotonic()
        if self._runner and self._prober and self._prober.attempts:
            for client in self._prober.clients:
                self.timeline.observe_attempts(client.site.name, self._prober.attempts, self._runner.record, now)
                self.timeline.observe_moves(client.site.name, client.moves)

        seconds = round(now - self.timeline.start, 2)
        return replace(self._sent, seconds=seconds, timeline=self.timeline.events, interrupted=self._is_interrupted)

    async def _send(self, progress: DrillProgress) -> DrillRun:
        run = await self.target.call(put_drill_progress, DrillProgressRequest(id=self._id, progress=progress))
        self._sent = progress
        return run

    async def _exchange(self) -> DrillRun:
        """Return the run. Write to the log only if there is a new event or a heartbeat is due."""
        progress = self._progress()
        if progress.timeline != self._sent.timeline or progress.seconds - self._sent.seconds >= HEARTBEAT_SECONDS:
            return await self._send(progress)
        return await self.target.call(get_drill_run, DrillRunId(id=self._id))

    async def _keep_sending(self) -> None:
        while True:
            await asyncio.sleep(POLL_SECONDS)
            try:
                run = await self._exchange()
            except click.ClickException as error:  # A fault can make the cluster unavailable for a while.
                if isinstance(error, ApiError) and error.problems[0].code in ("UNAUTHORIZED", "DENIED"):
                    self.interrupt("the runner has lost its login or a permission")
                continue

            if run.state != "running":
                self.interrupt("the cluster has ended the run")
            elif run.stopped_by:
                self._abort(f"{run.stopped_by} stopped the drill")

    async def _watch_leader(self) -> None:
        regions = {row.member: row.region for row in self.plan.cluster.members}
        leader = next((row.member for row in self.plan.cluster.members if row.role == "leader"), "")
        term = 0
        while True:
            await asyncio.sleep(LEADER_POLL_SECONDS)
            try:
                status = await self.target.call(get_status, ApiRequest())
            except click.ClickException:
                continue

            # A member that has just returned can still name the leader of an earlier term.
            if status.leader and status.term and status.term > term:
                if status.leader != leader:
                    region = regions.get(status.leader, "unknown")
                    self.timeline.add(monotonic(), "leader", f"the new leader is {status.leader} in region {region}")
                leader = status.leader
                term = status.term


def _initial_progress(plan: DrillPlan, target: Target) -> DrillProgress:
    regions = set[str]()
    for step in plan.steps:
        regions.update(step.regions)
    probes = []
    for site in plan.sites:
        probes += [probe_name(site.name, kind) for kind in KINDS]

    # Such a runner may reach the cluster again only after the DNS failover, or after the end of its fault.
    depends_on_dns = target.kind == "live" and bool(plan.sites[0].global_url)
    may_be_cut_off = depends_on_dns or any(step.fault.action == "hook" for step in plan.steps)
    timeout_seconds = LONG_TIMEOUT_SECONDS if may_be_cut_off else TIMEOUT_SECONDS
    return DrillProgress(plan.drill.name, tuple(sorted(regions)), probes=tuple(probes), timeout_seconds=timeout_seconds)


@contextlib.asynccontextmanager
async def published_run(plan: DrillPlan, target: Target, run_id: str) -> AsyncIterator[RunPublisher]:
    """Begin a run, which the block must finish. If the block raises an exception, the run ends with that error.

    Raises:
        ClusterNotReady: another drill is running.
    """
    publisher = RunPublisher(plan, target, run_id)
    await publisher.begin()
    try:
        yield publisher
    except (Exception, asyncio.CancelledError) as error:
        reason = str(error) if isinstance(error, FAILURES) else ""
        await publisher.finish(None, reason or f"the runner has ended with {type(error).__name__}")
        raise

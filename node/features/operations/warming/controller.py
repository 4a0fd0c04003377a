"""Runs the warming jobs on the leader. A new leader plans again, and finds what the region has by then.

A job ends with a plan in which nothing is missing, so its success is observed under the rules of that moment.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict, deque
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

import msgspec
from msgspec.structs import replace

from consensus.model.resource_index import StoredResource
from consensus.state.commands.base import ResultStatus
from consensus.state.commands.resources import WriteResources
from consensus.state.read.resources import get_resource
from consensus.state.read.view import ReadTxn
from consensus.system import atomic_file, clock
from consensus.system.tasks import run_all
from consensus.version import SCHEDULED_DRILLS_VERSION
from node.cluster import calls
from node.cluster.client import UnreachableMember
from node.cluster.keeping import request_copies
from node.cluster.members import read_layout
from node.cluster.roles import full_regions
from node.features.operations.regions.backlog import rule_backlog
from node.features.operations.warming.jobs import (
    WARMINGS,
    progress_file,
    remove_progress_files,
    write_job,
)
from node.features.operations.warming.plan import Copy, WarmingPlan, is_denied
from node.features.operations.warming.pulls import PullStatistics
from node.features.operations.warming.schemas import Warming, WarmingProgress
from node.features.operations.warming.survey import RegionUnreachable, Survey, summarize
from node.management.controllers import Controller, ControllerContext
from node.metadata.drains import DRAINS
from node.schemas.replication import MAX_DIGESTS, DigestsRequest
from node.units import format_count
from replication.copies.messages import CopyPriority, KeepRequest, KeepResponse
from replication.peers.messages import TransferCause
from replication.placement.eta import EtaEstimator
from replication.placement.planner import ClusterMember

POLL_SECONDS = 1.0
STALL_SECONDS = 20.0  # Requested blobs of which nothing arrives for this long are left to the next plan.
GIVE_UP_SECONDS = 120.0  # A job fails if the region responds, but receives nothing for this long.
STATISTICS_SECONDS = 30.0  # A member that restarts gets this long to supply its pulls.
UNREACHABLE_SECONDS = 3600.0  # A job fails if its region does not respond for this long.
MAX_PLANS = 20  # Of those whose copies all arrived. More are needed only if the region keeps losing them.
# Few blobs are requested at a time, so that the most used arrive first, and little follows a cancellation.
MIN_REQUESTED_BYTES = 4 * 1024**2
MIN_REQUESTED_BLOBS = 2
MAX_REQUESTED_BLOBS = 128
REQUESTED_ROUNDS = 8  # The requested bytes are this multiple of those that arrived in the last round.

log = logging.getLogger(__name__)


class WarmingRun:
    """One leader's work on a job."""

    def __init__(self, context: ControllerContext, stored: StoredResource) -> None:
        self._context = context
        self._version = stored.version
        self._job = WARMINGS.decode(stored.spec)
        self._survey = Survey(context.config, context.cluster, self._job.region, self._job.like, self._job.since_ms)
        self._file = progress_file(context.config.data, stored.version)
        self._progress = WarmingProgress(images=0, size_bytes=0, missing_bytes=0)
        self._eta = EtaEstimator(clock.monotonic())
        self._copied_bytes = 0
        self._stalled_seconds = 0.0  # The time for which requests have been in vain since something last arrived.
        self._rule_bytes = 0  # What the replication rules lacked at the last stall.

    async def run(self) -> None:
        """Carry out the job unless it has ended, and record its result."""
        if self._job.state != "running":
            return
        try:
            problems, warnings = await self._warm()
            await self._finish(problems, warnings)
        finally:
            self._file.unlink(missing_ok=True)

    async def _warm(self) -> tuple[Sequence[str], Sequence[str]]:
        """Plan and copy until nothing is missing. Return the problems and the warnings."""
        statistics = await self._survey.pulls()
        has_asked_again = False
        complete_plans = 0
        while True:
            try:
                plan = await self._next_plan(statistics)
            except RegionUnreachable as error:
                return [str(error)], []

            summary = summarize(self._job.region, statistics, plan)
            has_given_up = self._stalled_seconds > GIVE_UP_SECONDS or complete_plans == MAX_PLANS
            if plan.copies and has_given_up:
                return [*summary.problems, await self._describe_failure(plan.copies)], summary.warnings
            if plan.copies:
                complete_plans += await self._copy(plan)
            elif statistics.unavailable and not has_asked_again:
                statistics = await self._pulls_of_all()
                has_asked_again = True
            else:
                return [*summary.problems, *self._problems_of_empty_plan(plan)], summary.warnings

    def _problems_of_empty_plan(self, plan: WarmingPlan) -> list[str]:
        """A region must not take clients because it was warmed like one that had none."""
        job = self._job
        if job.like is None or job.drain_version is None or plan.images or plan.denied_images:
            return []
        return [f"the pulls of region {job.like} select no image. Choose another region or a longer time"]

    async def _pulls_of_all(self) -> PullStatistics:
        """Collect the pulls until all members have supplied theirs, or STATISTICS_SECONDS have passed."""
        await self._report(waiting_for="the pull statistics of all members")
        deadline = clock.monotonic() + STATISTICS_SECONDS
        statistics = await self._survey.pulls()
        while statistics.unavailable and clock.monotonic() < deadline:
            await asyncio.sleep(POLL_SECONDS)
            statistics = await self._survey.pulls()
        return statistics

    async def _next_plan(self, statistics: PullStatistics) -> WarmingPlan:
        """Return a plan once the region responds. Raises RegionUnreachable if it is gone, or takes too long."""
        region = self._job.region
        deadline = clock.monotonic() + UNREACHABLE_SECONDS
        while True:
            if region not in await self._context.read_local(full_regions):
                raise RegionUnreachable(f"region {region} no longer has a voter or a learner")
            try:
                plan = await self._survey.plan(statistics)
            except RegionUnreachable:
                if clock.monotonic() > deadline:
                    raise
                await self._report(waiting_for=f"a response from region {region}")
                await asyncio.sleep(POLL_SECONDS)
            else:
                self._progress = WarmingProgress(plan.images, plan.size_bytes, plan.missing_bytes)
                await self._report()
                return plan

    async def _copy(self, plan: WarmingPlan) -> bool:
        """Request the copies in their order, and return whether all have arrived.

        It returns early when the plan is outdated: a rule has changed, or a member does not respond.
        """
        for start in range(0, len(plan.present), MAX_DIGESTS):  # A confirmed blob is the last to be evicted.
            await self._request(plan.present[start : start + MAX_DIGESTS], "none")

        queue = deque(plan.copies)
        requested: list[Copy] = []
        arrived_bytes = 0
        received_bytes = 0  # Of the requested blobs that are incomplete.
        changed_at = clock.monotonic()
        is_complete = True
        while queue or requested:
            _fill(requested, queue, max(MIN_REQUESTED_BYTES, REQUESTED_ROUNDS * arrived_bytes))
            if await self._context.read_local(partial(_has_denied, requested)):
                return False
            replies = await self._request(requested, "background")
            if replies is None:
                await asyncio.sleep(POLL_SECONDS)
                self._stalled_seconds += POLL_SECONDS
                return False

            stored = {digest for reply in replies for digest in reply.stored}
            stored_bytes = sum(copy.blob.size_bytes for copy in requested if str(copy.blob.digest) in stored)
            requested = [copy for copy in requested if str(copy.blob.digest) not in stored]
            received_before = received_bytes
            received_bytes = sum(reply.received_bytes for reply in replies)
            arrived_bytes = max(0, stored_bytes + received_bytes - received_before)
            await self._add_progress(arrived_bytes)

            if stored or arrived_bytes:
                changed_at = clock.monotonic()
                self._stalled_seconds = 0.0
            elif clock.monotonic() - changed_at > STALL_SECONDS:
                waited_seconds = clock.monotonic() - changed_at
                changed_at = clock.monotonic()
                if await self._is_behind_rules():
                    continue
                self._stalled_seconds += waited_seconds
                if self._stalled_seconds > GIVE_UP_SECONDS:
                    return False
                requested = []
                received_bytes = 0
                is_complete = False
        return is_complete

    async def _request(self, copies: Sequence[Copy], priority: CopyPriority) -> list[KeepResponse] | None:
        """Ask the members for the copies. Return None if one does not respond, or takes no copies any more."""
        sizes = defaultdict[ClusterMember, list[tuple[str, int]]](list)
        for copy in copies:
            sizes[copy.member].append((str(copy.blob.digest), copy.blob.size_bytes))

        replies = await run_all(
            request_copies(
                self._context.cluster,
                member,
                KeepRequest(tuple(blobs), priority, wait_seconds=POLL_SECONDS, cause=TransferCause.WARMING),
            )
            for member, blobs in sizes.items()
        )
        accepted = [reply for reply in replies if isinstance(reply, KeepResponse) and not reply.denied]
        return accepted if len(accepted) == len(replies) else None

    async def _is_behind_rules(self) -> bool:
        """Return whether the region is busy with the copies for replication rules, which go first."""
        before = self._rule_bytes
        self._rule_bytes = (await rule_backlog(self._context.cluster, self._job.region)).missing_bytes
        is_busy = self._rule_bytes != before
        await self._report(waiting_for="the copies that replication rules require" if is_busy else "a source")
        return is_busy

    async def _describe_failure(self, copies: Sequence[Copy]) -> str:
        member, repository, blob = copies[0]
        (reply,) = await self._context.cluster.call_each([member.name], calls.blob_presence, DigestsRequest(()))
        failures = () if isinstance(reply, UnreachableMember) else reply.failures
        reasons = [failure.reason for failure in failures if failure.digest == str(blob.digest)]
        reason = reasons[0] if reasons else f"see `meridian image show {blob.digest}`"
        return f"{format_count(len(copies), 'blob')} could not be copied, such as {repository}@{blob.digest}: {reason}"

    async def _add_progress(self, arrived_bytes: int) -> None:
        self._copied_bytes += arrived_bytes
        self._eta.sample(clock.monotonic(), self._copied_bytes, is_done=False)
        missing_bytes = max(0, self._progress.missing_bytes - arrived_bytes)
        eta_seconds = self._eta.eta_seconds(missing_bytes)
        self._progress = replace(self._progress, missing_bytes=missing_bytes, eta_seconds=eta_seconds)
        await self._report(waiting_for="" if arrived_bytes else self._progress.waiting_for)

    async def _report(self, waiting_for: str = "") -> None:
        self._progress = replace(self._progress, waiting_for=waiting_for)
        with suppress(OSError):  # A full disk on the leader must not stop the job.
            await asyncio.to_thread(atomic_file.put, self._file, msgspec.json.encode(self._progress))

    async def _finish(self, problems: Sequence[str], warnings: Sequence[str]) -> None:
        """Record the result. The same command ends the drain, so a job that was cancelled meanwhile ends none."""
        backlog = await rule_backlog(self._context.cluster, self._job.region)
        job = replace(
            self._job,
            state="failed" if problems else "succeeded",
            ended_ms=clock.cluster_ms(),
            progress=replace(self._progress, eta_seconds=None, waiting_for=""),
            problems=tuple(problems),
            warnings=(*warnings, *([] if backlog.is_met else [backlog.describe(self._job.region)])),
        )
        while command := await self._context.read_local(partial(_finish_command, job, self._version)):
            result = await self._context.proposer.propose(command)
            if result.status is ResultStatus.DONE:
                log.info("warming_finished", extra={"target": job.region, "state": job.state, "problems": problems})
                return
            await asyncio.sleep(POLL_SECONDS)


def _fill(requested: list[Copy], queue: deque[Copy], max_bytes: int) -> None:
    """Move the next copies from the queue to those that are requested."""
    size_bytes = sum(copy.blob.size_bytes for copy in requested)
    while queue and len(requested) < MAX_REQUESTED_BLOBS:
        if size_bytes >= max_bytes and len(requested) >= MIN_REQUESTED_BLOBS:
            return
        size_bytes += queue[0].blob.size_bytes
        requested.append(queue.popleft())


def _has_denied(copies: Sequence[Copy], txn: ReadTxn) -> bool:
    layout = read_layout({}, txn)
    return any(is_denied(layout, copy.member, copy.repository) for copy in copies)


def _finish_command(job: Warming, version: int, txn: ReadTxn) -> WriteResources | None:
    """Return the command that ends a job, or None if it has been cancelled or replaced."""
    stored = get_resource(txn, WARMINGS.name, job.region)
    if stored is None or stored.version != version:
        return None

    drain = get_resource(txn, DRAINS.name, job.region)
    if drain is None or job.drain_version is None or job.state != "succeeded":
        return WriteResources((write_job(job, version),))
    if drain.version != job.drain_version:
        warning = f"region {job.region} stays drained, because it was drained again after the job began"
        return WriteResources((write_job(replace(job, warnings=(*job.warnings, warning)), version),))
    undrain = DRAINS.write(job.region, None, drain.version)
    return WriteResources((write_job(replace(job, undrained=True), version), undrain))


async def run_jobs(context: ControllerContext) -> None:
    """Run each region's job until cancelled."""
    await asyncio.to_thread(remove_progress_files, context.config.data)
    await context.for_each(WARMINGS.name, lambda stored: WarmingRun(context, stored).run())


CONTROLLER = Controller("warming", run_jobs, since=SCHEDULED_DRILLS_VERSION)

"""The controller that keeps enough copies of every blob, and the one that reports the blobs at risk.

New blobs are found through an index, within a fraction of a second. Older blobs are examined when the members or the
rules change, and otherwise rarely. Nothing is saved, because a new leader starts with a scan.
"""

import asyncio
import logging
import math
from contextlib import aclosing
from functools import partial

from consensus.model.policy import POLICY_KINDS
from consensus.state.read.cluster import get_membership
from consensus.state.read.events import EventType, latest_cursor
from consensus.system import clock
from consensus.system.tasks import run_all
from node import pace
from node.cluster.copy_records import CopyRecorder
from node.cluster.members import MEMBER_STORES, STORE_OUTAGES, Probes, read_layout
from node.cluster.roles import edge_names
from node.cluster.settings import SETTINGS_KIND
from node.features.placement.copies.api import assess
from node.features.placement.copies.copier import BATCH_SIZE, STEP_SIZE, Copier
from node.features.placement.copies.counts import BlobCounts, current_counts, save_counts
from node.features.placement.copies.metrics import SINGLE_COPY_AGE_SECONDS, SINGLE_COPY_BYTES
from node.features.placement.copies.queries import BlobGroup, blob_ids_in_projects, changed_blobs, last_blob_change
from node.features.placement.copies.unrecorded import without_copied_blobs
from node.management.controllers import Controller, ControllerContext
from node.metadata.drains import DRAINS
from node.metadata.watch import MEMBERSHIP
from node.telemetry import metrics
from replication.placement.planner import Layout
from replication.timing import FULL_SCAN_SECONDS, RECHECK_SECONDS, TICK_SECONDS

SURVEY_SECONDS = 3.0
REPORT_SECONDS = 5.0
MAX_REQUESTS_PER_SECOND = 2  # From one member to all others together, for its reports.
MAX_FULLY_QUERIED_PEERS = 4  # With more, a report asks only about the missing blobs that some member advertises.
RETRY_SECONDS = 30.0  # The pause between scans while some blobs cannot be copied.
MAX_PAUSE_SECONDS = 120.0  # After a slow report, the gauges must still change before an alert on them fires.
SMALL_BLOB_BYTES = 256 * 1024  # A scan queues more blobs at a time if their average size is at most this.
MAX_PENDING = 4096  # Further changed blobs, of the projects that have the most, are left to a scan.

log = logging.getLogger(__name__)


async def keep_blobs_safe(context: ControllerContext) -> None:
    """Run until cancelled. A standalone node has nothing to do."""
    if not context.config.is_member:
        return
    await context.until(get_membership, MEMBERSHIP)
    probes = await context.cluster.probe()
    layout = await context.read_local(partial(read_layout, probes))
    async with aclosing(CopyRecorder(context.proposer)) as recorder:
        await _CopyController(context, Copier(context, recorder), probes, layout).run()


async def report_blobs(context: ControllerContext) -> None:
    """Keep the shared counts up to date, and on a member also the gauges, until cancelled."""
    reporter = _Reporter(context)
    changes = context.watch(MEMBERSHIP)
    while True:
        await reporter.report()
        await changes.wait(report_seconds(reporter.peers, is_urgent=reporter.missing_blobs > 0))


def report_seconds(peers: int, *, is_urgent: bool) -> float:
    """Return the pause between two reports. Each member surveys all others, so a large cluster does that less often."""
    return max(TICK_SECONDS if is_urgent else REPORT_SECONDS, peers / MAX_REQUESTS_PER_SECOND)


class _Reporter:
    """Sets the gauges of the reachable members and of the blobs at risk."""

    def __init__(self, context: ControllerContext) -> None:
        self._context = context
        self._counts = BlobCounts()
        self._layout: Layout | None = None
        self._ended_at = -math.inf
        self._cpu_seconds = 0.0  # Of the last report. A busy machine makes it take longer, but not cost more.
        self._lost_blobs = 0
        self.missing_blobs = 0
        self.peers = 0

    async def report(self) -> None:
        layout = await self._survey() if self._context.config.is_member else None
        report_pace = pace.COPIES_REPORT if layout == self._layout else pace.COPIES_REPORT_AFTER_CHANGE
        pause_seconds = min(report_pace.pause_after(self._cpu_seconds), MAX_PAUSE_SECONDS)
        if clock.monotonic() < self._ended_at + pause_seconds:
            return

        cpu_before = clock.process_cpu_seconds()
        counts = await self._counts.updated(self._context.read_local)
        if counts.cursor != self._counts.cursor:
            await asyncio.to_thread(save_counts, self._context.config, counts)
        self._counts = counts
        if layout:
            await self._set_gauges(layout)

        self._layout = layout
        self._ended_at = clock.monotonic()
        self._cpu_seconds = clock.process_cpu_seconds() - cpu_before

    async def _survey(self) -> Layout:
        probes = await self._context.cluster.probe()
        others = list(self._context.cluster.others)
        self.peers = len(others)
        edges = await self._context.read_local(edge_names)  # An edge may be switched off.
        reachable = {name: name in probes for name in others if name not in edges}
        metrics.PEER_REACHABLE.replace_series(reachable)
        return await self._context.read_local(partial(read_layout, probes))

    async def _set_gauges(self, layout: Layout) -> None:
        # Every member reports, so asking all members about every missing blob grows with the square of their number.
        inventory = self._context.inventory if self.peers > MAX_FULLY_QUERIED_PEERS else None
        counts = await without_copied_blobs(self._context.config, self._context.read_local, layout, self._counts)
        safety = await assess(self._context.read_local, self._context.cluster, layout, counts, inventory=inventory)
        if safety.lost_blobs > self._lost_blobs:
            log.error("images_lost", extra={"blobs": safety.lost_blobs, "images": len(safety.images)})
        self._lost_blobs = safety.lost_blobs
        self.missing_blobs = safety.lost_blobs + safety.unreachable_blobs

        metrics.LOST_BLOBS.set(self.missing_blobs)  # The replicator adds the files that this node has lost.
        SINGLE_COPY_BYTES.set(safety.single_copy_bytes)
        SINGLE_COPY_AGE_SECONDS.set(safety.oldest_seconds or 0)


class _CopyController:
    """The loops that survey the members, copy blobs, and search the older blobs."""

    def __init__(self, context: ControllerContext, copier: Copier, probes: Probes, layout: Layout) -> None:
        self._context = context
        self._probes = probes
        self._layout = layout
        self._copier = copier
        self._copy_needed = context.watch(
            last_blob_change,
            MEMBERSHIP,
            MEMBER_STORES.name,
            STORE_OUTAGES.name,
            DRAINS.name,
            *POLICY_KINDS,
            SETTINGS_KIND,
        )
        self._stepped = asyncio.Event()  # Set after each step of the copier, of which each survey causes one.

    async def run(self) -> None:
        cursor = await self._context.read_local(lambda txn: txn.applied)
        await run_all([self._survey(), self._copy(cursor), self._scan(), self._follow_renames()])

    async def _follow_renames(self) -> None:
        """Request a scan after a rename, because the new name can need more copies."""
        cursor = await self._context.read_local(latest_cursor)
        async for batch in self._context.events(EventType.REPOSITORY_RENAMED, cursor=cursor):
            if batch.events:
                self._copier.has_skipped = True

    async def _survey(self) -> None:
        changes = self._context.watch(MEMBERSHIP, MEMBER_STORES.name)
        while True:
            await changes.wait(SURVEY_SECONDS)
            self._probes = await self._context.cluster.probe()
            self._copy_needed.wake()

    async def _copy(self, cursor: int) -> None:
        while True:
            self._layout = await self._context.read_local(partial(read_layout, self._probes))
            cursor, changed = await self._context.read_local(partial(changed_blobs, after=cursor, limit=MAX_PENDING))
            self._copier.add_changed(dict(changed), MAX_PENDING)
            if len(changed) == MAX_PENDING:
                self._copier.has_skipped = True

            await self._copier.step(self._layout)
            self._stepped.set()
            step_seconds = max(RECHECK_SECONDS, self._context.state_watch.interval_seconds)
            await self._copy_needed.wait(step_seconds if self._copier.pending else math.inf)

    async def _scan(self) -> None:
        while True:
            layout = self._layout
            self._copier.has_skipped = False
            started_at = clock.monotonic()
            await self._queue_older_blobs()

            ended_at = clock.monotonic()
            retry_seconds = max(RETRY_SECONDS, ended_at - started_at)
            while self._layout.without_project_rules == layout.without_project_rules:
                pause_seconds = retry_seconds if self._copier.has_skipped else FULL_SCAN_SECONDS
                if self._layout.policy.project_durability != layout.policy.project_durability:
                    # The pause keeps a project from causing one scan after another.
                    pause_seconds = min(retry_seconds, pace.COPIES_REPORT.pause_after(ended_at - started_at))
                if clock.monotonic() > ended_at + pause_seconds:
                    break
                await self._next_step()

    async def _queue_older_blobs(self) -> None:
        counts = await current_counts(self._context.config, self._context.read_local)
        async for group in counts.find(self._context.read_local, self._may_need_copy):
            ids = await self._ids_to_examine(group)
            max_blobs = STEP_SIZE if group.size_bytes <= SMALL_BLOB_BYTES * group.blobs else BATCH_SIZE
            for start in range(0, len(ids), BATCH_SIZE):
                while self._copier.older_blobs >= max_blobs:
                    await self._next_step()
                self._copier.add(ids[start : start + BATCH_SIZE])
                self._copy_needed.wake()

    async def _ids_to_examine(self, group: BlobGroup) -> list[int]:
        """Return the blobs of a group that may need a copy. A project's rule adds only the blobs of that project."""
        if self._layout.without_project_rules.may_need_copy(group.stores):
            return group.ids
        projects = self._layout.projects_needing_copy(group.stores)
        return await self._context.read_local(partial(blob_ids_in_projects, projects=projects, ids=group.ids))

    def _may_need_copy(self, stores: frozenset[str]) -> bool:
        return self._layout.may_need_copy(stores)  # The layout can change during a scan.

    async def _next_step(self) -> None:
        self._stepped.clear()
        await self._stepped.wait()


CONTROLLER = Controller("blob-safety", keep_blobs_safe)
REPORTER = Controller("blob-report", report_blobs, on_every_member=True)

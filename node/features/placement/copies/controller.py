"""The controller that records the members' stores and keeps enough copies of every blob.

New blobs are found through an index, within a fraction of a second. All blobs are scanned only when the members or the
rules change, and otherwise rarely. Nothing is saved, because a new leader starts with a scan.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial

from consensus.state.cluster import get_membership
from consensus.system import clock
from node.features.placement.copies.api import assess
from node.features.placement.copies.copier import BATCH_SIZE, Copier
from node.features.placement.copies.metrics import SINGLE_COPY_AGE_SECONDS, SINGLE_COPY_BYTES
from node.features.placement.copies.queries import changed_blobs, scan
from node.features.placement.copies.survey import Replies, read_layout, record_stores, survey
from node.management.controllers import POLL_SECONDS, Controller, ControllerContext
from node.telemetry import metrics

SURVEY_SECONDS = 3.0
REPORT_SECONDS = 5.0
RETRY_SECONDS = 30.0  # The pause between scans while some blobs cannot be copied.
SCAN_SECONDS = 3600.0
PAUSE_FACTOR = 10.0  # A repeated scan also pauses for this multiple of the time that it took.
MAX_PENDING = 4096  # Further changed blobs are left to a scan.

log = logging.getLogger(__name__)


async def keep_blobs_safe(context: ControllerContext) -> None:
    """Run until cancelled. A standalone node has nothing to do."""
    if not context.config.cluster.members:
        return
    while await context.read(get_membership) is None:  # noqa: ASYNC110
        await asyncio.sleep(POLL_SECONDS)
    try:
        await _Run(context, await survey(context.cluster)).run()
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from failures


async def report_blobs(context: ControllerContext) -> None:
    """Set the gauges of the reachable members and of the blobs at risk, until cancelled. Only a member has any."""
    gauges = metrics.metrics()
    lost = 0
    while context.config.cluster.members:
        replies = await survey(context.cluster)
        reachable = {name: reply is not None for name, reply in replies.items() if name != context.config.node.name}
        metrics.replace_series(gauges.peer_reachable, reachable)
        layout = await context.read(partial(read_layout, context.config, replies))
        started_at = clock.monotonic()
        safety = await assess(context.read, context.cluster, layout)
        gauges.lost_blobs.set(missing := safety.lost_blobs + safety.unreachable_blobs)
        SINGLE_COPY_BYTES.set(safety.single_copy_bytes)
        SINGLE_COPY_AGE_SECONDS.set(safety.oldest_seconds or 0)
        if safety.lost_blobs > lost:
            log.error("images_lost", extra={"blobs": safety.lost_blobs, "images": len(safety.images)})
        lost = safety.lost_blobs
        seconds = max(1.0 if missing else REPORT_SECONDS, PAUSE_FACTOR * (clock.monotonic() - started_at))
        await _pause(seconds, lambda: {*context.cluster.others})


class _Run:
    """The state that the controller's loops share."""

    def __init__(self, context: ControllerContext, replies: Replies) -> None:
        self._context = context
        self._replies = replies
        self._copier = Copier(context)

    async def run(self) -> None:
        self._layout = await self._context.read(partial(read_layout, self._context.config, self._replies))
        cursor = await self._context.read(lambda txn: txn.applied)
        async with asyncio.TaskGroup() as group:
            for loop in self._survey(), self._copy(cursor), self._scan():
                group.create_task(loop)

    async def _survey(self) -> None:
        context = self._context
        while True:
            if command := await context.read(partial(record_stores, self._replies)):
                await context.proposer.propose(command)
            is_complete = all(each.store for each in self._layout.holders)
            await _pause(SURVEY_SECONDS if is_complete else 1.0, lambda: {*context.cluster.others})
            self._replies = await survey(context.cluster)

    async def _copy(self, cursor: int) -> None:
        context = self._context
        copier = self._copier
        while True:
            self._layout = await context.read(partial(read_layout, context.config, self._replies))
            room = max(1, MAX_PENDING - len(copier.pending))
            cursor, changed = await context.read(partial(changed_blobs, after=cursor, limit=room))
            copier.add(changed[: room - 1])
            copier.has_skipped |= len(changed) == room
            await copier.step(self._layout)
            await asyncio.sleep(POLL_SECONDS)

    async def _scan(self) -> None:
        copier = self._copier
        while True:
            layout = self._layout
            copier.has_skipped = False
            started_at = clock.monotonic()
            async for group in scan(self._context.read):
                ids = group.ids if self._layout.may_need_copy(group.stores) else []
                for start in range(0, len(ids), BATCH_SIZE):
                    while len(copier.pending) >= BATCH_SIZE:  # noqa: ASYNC110
                        await asyncio.sleep(POLL_SECONDS)
                    copier.add(ids[start : start + BATCH_SIZE])
            ended_at = clock.monotonic()
            retry_seconds = max(RETRY_SECONDS, ended_at - started_at)
            while self._layout == layout:
                if clock.monotonic() - ended_at > (retry_seconds if copier.has_skipped else SCAN_SECONDS):
                    break
                await asyncio.sleep(POLL_SECONDS)


async def _pause(seconds: float, watched: Callable[[], object]) -> None:
    """Sleep until `seconds` have passed or the result of `watched` has changed."""
    deadline = clock.monotonic() + seconds
    before = watched()
    while clock.monotonic() < deadline and watched() == before:  # noqa: ASYNC110
        await asyncio.sleep(POLL_SECONDS)


CONTROLLER = Controller("blob-safety", keep_blobs_safe)
REPORTER = Controller("blob-report", report_blobs, on_every_member=True)

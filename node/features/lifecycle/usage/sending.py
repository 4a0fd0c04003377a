"""The way of a member's counts from its file to the log: every few minutes, and before a report."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

from consensus.errors import ConsensusError
from consensus.proposer import Proposer, current_actor
from consensus.state.commands.base import Actor
from consensus.state.commands.usage import DAY_MS, MAX_COUNTS, RecordUsage, UsageCount
from consensus.system import clock, sqlite
from consensus.system.tasks import run_all
from node.cluster.calls import peer_call
from node.cluster.client import ClusterClient, UnreachableMember
from node.cluster.members import members
from node.cluster.this_member import ThisMember
from node.errors import RegistryError
from node.features.identity.pulls.file import wait_for_gateways
from node.features.lifecycle.usage import queries
from node.features.lifecycle.usage.blob_reads import BlobReadsRequest, list_blob_reads
from node.features.lifecycle.usage.history import first_kept_day
from node.features.lifecycle.usage.stored import measure_store
from node.features.lifecycle.usage.traffic import incoming_counts
from node.features.lifecycle.usage.usage_file import UsageFile
from node.management.controllers import Controller, ControllerContext
from node.management.services import Services
from node.metadata.outcomes import propose_or_raise
from node.replicator.incoming import IncomingChange
from node.runtime import threads
from node.schemas.base import NoArguments, Schema

FIRST_SEND_SECONDS = 60.0
SEND_INTERVAL_SECONDS = 300.0
MEASURE_INTERVAL_SECONDS = 6 * 3600.0  # The stored bytes are a daily figure.
FLUSH_INTERVAL_MS = 1000  # However many reports are requested, they make a member send only this often.
FLUSH_TIMEOUT_SECONDS = 3.0
READS_TIMEOUT_SECONDS = 1.0  # For the other members of the region. The next round gets the rest of their reads.
POLL_SECONDS = 0.1  # While another process is sending.
MAX_LINKS_MEASURED_FOR_REPORT = 5000  # A larger registry is measured only by the maintenance process.

log = logging.getLogger(__name__)


class UsageFlush(Schema, frozen=True):
    """A member's reply to `flush_usage`. `is_current` means that the log now has its counts."""

    member: str
    region: str
    is_current: bool


class UsageSender:
    """Moves counts from a member's file to the log. Several processes of the member may do that at once."""

    def __init__(self, file: UsageFile, worker: ThreadPoolExecutor, member: ThisMember, proposer: Proposer) -> None:
        self._file = file
        self._worker = worker
        self._member = member
        self._proposer = proposer

    async def add_stored_bytes(self, inventory: Path | None) -> bool:
        """Measure the store, and add the figures that have changed to the file. Return False if that is too early."""
        counts = await measure_store(self._member, inventory)
        await threads.run(self._worker, partial(self._file.add, counts or []))
        return counts is not None

    async def add_incoming(self, cluster: ClusterClient) -> None:
        """Add the counts of the blobs that have arrived from other regions, or that the region has pulled since."""
        member = self._member
        listed = await member.read_local(members)
        neighbors = [other.name for other in listed if other.region == member.region and other.name != member.member]
        with suppress(TimeoutError):
            async with asyncio.timeout(READS_TIMEOUT_SECONDS):
                await run_all(self._add_reads_of(cluster, name) for name in neighbors)

        since_ms = first_kept_day(clock.cluster_ms() // DAY_MS) * DAY_MS
        has_more = True
        while has_more:
            has_more = await threads.run(self._worker, partial(self._file.count_incoming, self._counts_of, since_ms))

    async def _add_reads_of(self, cluster: ClusterClient, name: str) -> None:
        while True:
            after = await threads.run(self._worker, partial(self._file.read_cursor, name))
            reply = await cluster.call(name, list_blob_reads, BlobReadsRequest(after))
            if isinstance(reply, UnreachableMember) or reply.last_id == after:
                return
            await threads.run(self._worker, partial(self._file.add_reads, name, reply.reads, reply.last_id))

    def _counts_of(self, changes: list[IncomingChange]) -> list[UsageCount]:
        region = self._member.region
        return self._member.read_blocking(
            lambda txn: [count for change in changes for count in incoming_counts(txn, region, change)]
        )

    async def send(self) -> None:
        """Send all counts that the file has now, in at least one batch.

        Raises:
            sqlite.Error, ConsensusError: the file or the log is unavailable. The counts stay in the file.
        """
        member = self._member
        mark = await threads.run(self._worker, self._file.mark)
        while True:
            batch = await threads.run(self._worker, partial(self._file.next_batch, mark))
            sender = (batch.source, batch.sequence, member.member, member.region, member.store_id)
            await propose_or_raise(self._proposer, RecordUsage(*sender, batch.since_ms, batch.until_ms, batch.counts))
            await threads.run(self._worker, partial(self._file.acknowledge, batch))
            if batch.until_ms == mark.time_ms and len(batch.counts) < MAX_COUNTS:
                return

    async def send_for_report(self, inventory: Path | None, cluster: ClusterClient) -> None:
        """Return once the log has the counts that the file has now, with the errors of `send`.

        Concurrent reports share one round of sending, and a round without new counts writes nothing to the log.
        """
        requested_ms = clock.cluster_ms()
        while not await threads.run(self._worker, partial(self._file.claim_flush, FLUSH_INTERVAL_MS)):
            await asyncio.sleep(POLL_SECONDS)
            if requested_ms <= await threads.run(self._worker, self._file.sent_until_ms) <= clock.cluster_ms():
                return

        is_large = await self._member.read_local(
            partial(queries.has_more_links_than, count=MAX_LINKS_MEASURED_FOR_REPORT)
        )
        if not is_large:
            await self.add_stored_bytes(inventory)
        await self.add_incoming(cluster)
        if not await threads.run(self._worker, self._file.confirm_if_empty):
            await self.send()


@asynccontextmanager
async def open_sender(member: ThisMember, proposer: Proposer) -> AsyncIterator[UsageSender]:
    """Open the member's file for sending. Raises sqlite.Error if that fails."""
    worker = ThreadPoolExecutor(1, thread_name_prefix="usage")
    try:
        open_file = partial(UsageFile, member.state_dir.parent, is_synced=True)
        file = await threads.acquire(worker, open_file, UsageFile.close)
        try:
            yield UsageSender(file, worker, member, proposer)
        finally:
            worker.submit(file.close)
    finally:
        worker.shutdown(wait=False)


@peer_call("usage/flush", processing_seconds=lambda _: 1.0)
async def flush_usage(services: Services, request: NoArguments) -> UsageFlush:
    """Move the counts that the member has collected until now to the log."""
    member = services.this_member
    await wait_for_gateways()
    current_actor.set(Actor(f"system:{CONTROLLER.name}"))

    is_current = False
    try:
        async with asyncio.timeout(FLUSH_TIMEOUT_SECONDS), open_sender(member, services.proposer) as sender:
            await sender.send_for_report(services.inventory, services.cluster)
            is_current = True
    except (TimeoutError, sqlite.Error, ConsensusError, RegistryError) as error:
        log.info("usage_not_sent", extra={"reason": str(error) or "timeout"})
    return UsageFlush(member.member, member.region, is_current)


async def flush_all(services: Services) -> set[str]:
    """Have every member send its counts, and return the names of those whose counts the log has now."""
    request = NoArguments()
    own, others = await asyncio.gather(
        flush_usage.handler(services, request), services.cluster.call_others(flush_usage, request)
    )
    return {reply.member for reply in (own, *others) if not isinstance(reply, UnreachableMember) and reply.is_current}


async def send_usage(context: ControllerContext) -> None:
    """Send this member's counts every SEND_INTERVAL_SECONDS, and sometimes measure its store, until cancelled."""
    pause_seconds = FIRST_SEND_SECONDS
    measured_at = -math.inf
    while True:
        await asyncio.sleep(pause_seconds)
        pause_seconds = SEND_INTERVAL_SECONDS

        async with open_sender(context.this_member, context.proposer) as sender:
            is_due = clock.monotonic() >= measured_at + MEASURE_INTERVAL_SECONDS
            if is_due and await sender.add_stored_bytes(context.inventory):
                measured_at = clock.monotonic()
            await sender.add_incoming(context.cluster)
            await sender.send()


CONTROLLER = Controller("usage", send_usage, on_every_member=True)

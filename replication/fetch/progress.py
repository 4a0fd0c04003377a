"""Download progress, as seen by the readers waiting for a blob."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable

from consensus.system import clock
from replication.fetch.sources import TransferError
from replication.peers.directory import PeerError
from replication.stores import Download, StoreError
from replication.timing import RECHECK_SECONDS, UPDATE_SECONDS

UPDATE_INTERVAL_PER_READER_SECONDS = 0.0002  # Added for each reader, so that the total update rate stays bounded.
MAX_NEEDED_OFFSETS = 64
COALESCE_BYTES = 256 * 1024


class TransferProgress:
    """The progress of a download, or the reason why it ended."""

    def __init__(self) -> None:
        self.is_queued = False  # The download waits for its turn.
        self.has_backlog = False  # Many other downloads are running or queued, so CPU time matters more than latency.
        self.download: Download | None = None
        self.resumed_bytes = 0  # Bytes that were already present when the download was opened.
        self.verified = False  # The blob is stored.
        self.streams_unverified = False  # Readers get all but the last byte of their range before `matches_digest`.
        self.matches_digest = False
        self.failure: TransferError | StoreError | None = None
        self.subscriptions: set[RangeSubscription] = set()
        self.changed = asyncio.Event()

    @property
    def download_id(self) -> str:
        """The ID of the download, or "" if there is none."""
        return self.download.download_id if self.download else ""

    def notify(self) -> None:
        """Wake the tasks that are waiting for the progress to change."""
        changed = self.changed
        self.changed = asyncio.Event()
        changed.set()

    def readable_end(self, position: int, stop: int) -> int:
        """Return the offset up to which a reader may read, if it has got to `position` and ends at `stop`."""
        if self.verified or self.matches_digest:
            return stop
        if self.download is None:
            return position
        if self.streams_unverified:
            return max(position, min(self.download.pieces.received_extent(position), stop - 1))
        return max(position, min(self.download.pieces.verified_extent(position), stop))

    def needed_offsets(self, download: Download) -> list[int]:
        """Return offsets in the first missing spans that the readers are waiting for."""
        offsets: dict[int, None] = {}
        pieces = download.pieces
        for subscription in self.subscriptions:
            first_unverified = pieces.verified_extent(subscription.limit)
            if first_unverified < subscription.stop:  # A part becomes readable only when all of it has been received.
                piece = pieces.index_at(first_unverified)
                offset = download.spans.received_extent(pieces.verified_end(piece))
                stop = min(pieces.start(pieces.index_at(offset) + 1), pieces.size_bytes)
                offsets.update(dict.fromkeys(range(offset, stop, download.spans.piece_bytes)))
            if len(offsets) >= MAX_NEEDED_OFFSETS:
                break
        return [*offsets]

    async def coalesce(self, chunks: AsyncIterator[bytes]) -> AsyncGenerator[bytes]:
        """Yield the same bytes, merging chunks that arrive close together, unless a reader needs them at once.

        A distant source delivers one TLS record at a time, and passing each record to a thread costs more than writing
        it. A PeerError is raised after the bytes that preceded it. A cancellation loses the buffered bytes.
        """
        buffer = bytearray()
        flush_at = 0.0
        try:
            async for chunk in chunks:
                has_room = len(buffer) + len(chunk) < COALESCE_BYTES
                may_wait = self.has_backlog or not self.subscriptions
                if may_wait and has_room and clock.monotonic() < flush_at:
                    buffer += chunk
                    continue
                yield b"".join((buffer, chunk)) if buffer else chunk
                buffer = bytearray()
                flush_at = clock.monotonic() + RECHECK_SECONDS
        except PeerError:
            if buffer:
                yield bytes(buffer)
            raise
        if buffer:
            yield bytes(buffer)


class RangeSubscription:
    """One reader's subscription to a range of a blob that is being downloaded.

    `limit` is the offset up to which the reader has been allowed to read. End the subscription with `unsubscribe`,
    which calls `on_end`.
    """

    def __init__(self, transfer: TransferProgress, start: int, stop: int) -> None:
        self.transfer = transfer
        self.limit = start
        self.stop = stop
        self.on_end: Callable[[], None] = lambda: None

    async def updates(self) -> AsyncIterator[int]:
        """Yield the offset up to which the blob is readable, until the whole range is readable.

        The first value is yielded when the download has been opened. Raises TransferError and StoreError.
        """
        transfer = self.transfer
        start = self.limit
        has_yielded = False
        while not transfer.verified:
            changed = transfer.changed
            limit = transfer.readable_end(self.limit, self.stop)
            if transfer.download and (limit > self.limit or not has_yielded):
                should_throttle = has_yielded
                has_yielded = True
                self.limit = limit
                yield limit
                if start < limit == self.stop:
                    return
                if should_throttle:
                    readers = len(transfer.subscriptions)
                    await asyncio.sleep(UPDATE_SECONDS + UPDATE_INTERVAL_PER_READER_SECONDS * readers)
                continue

            if transfer.failure:
                raise transfer.failure
            await changed.wait()

    def unsubscribe(self) -> None:
        """End the subscription. This is idempotent."""
        if self in self.transfer.subscriptions:
            self.transfer.subscriptions.discard(self)
            self.on_end()

"""The calls from a node's gateways to its replicator (see `node.runtime.ipc_calls`).

`subscribe`, `acquire_bandwidth`, `until_inventory_changed` and `ping` are streams, because they have no deadline and
must end when the caller gives up.

`subscribe` sends only progress. Gateways read the blob's bytes directly from the partial download on disk. A
subscription is silent while it waits, so any message on the connection shows that the replicator is working.
"""

# ruff: noqa: D102  The methods of the client document the calls.

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from consensus.errors import InvalidCommand
from consensus.model.names import Digest, StoreId
from consensus.model.parts import valid_part_digests
from consensus.system import clock
from consensus.system.tasks import first_result
from node.metadata.rpc import STATUS_TIMEOUT_SECONDS
from node.replicator.silence import SilenceTimer
from node.runtime.ipc import IpcClient
from node.runtime.ipc_calls import CallRequest, StreamRequest, ipc_call, ipc_stream
from replication import stores
from replication.copies import receiving
from replication.copies.follower import UploadFollower
from replication.copies.receiving import CopyProgress
from replication.fetch import sources
from replication.fetch.fetcher import Fetcher, FetcherStatus
from replication.fetch.sources import BlobRequest, Priority, ReplicatorUnavailable, TransferError, message_batches
from replication.peers.messages import RemoteUpload
from replication.reports import PullStatsReport, ReplicatorReport
from replication.timing import TICK_SECONDS

CONNECT_TIMEOUT_SECONDS = 6.0  # Long enough for a crashed replicator to be restarted.
SILENCE_SECONDS = 15.0  # After this silence, the subscriptions that the replicator has answered fail too.
UNRESPONSIVE_SECONDS = 3.5  # After this silence, the replicator is considered hung or dead.
_NO_RESPONSE = "the replicator process is not responding; retry shortly"
MAX_PREFETCH_BLOBS = 256  # Per call.

BlobRead = tuple[str, Digest]  # A repository and a blob that was read from it.

_FETCH_ERRORS = (
    sources.TransferError,
    sources.BlobLost,
    sources.SourcesUnreachable,
    sources.TooManyTransfers,
    sources.TransferAborted,
    sources.TransferCorrupt,
    stores.StoreError,
    stores.BlobDenied,
    stores.BlobNotFound,
    stores.StoreFailed,
    stores.StoreFull,
    stores.StoreUnavailable,
    stores.UploadBusy,
    stores.UploadNotFound,
)


class RangeProgress(NamedTuple):
    """A range is readable up to `limit` in this download. The ID is "" while it is queued, or if it was stored."""

    download_id: str
    limit: int
    is_complete: bool = False


@dataclass(frozen=True, slots=True)
class ReplicatorService:
    """The replicator's side of the calls, for `serve_calls`."""

    fetcher: Fetcher
    follower: UploadFollower
    build_report: Callable[[], ReplicatorReport]
    on_reads: Callable[[Sequence[BlobRead]], Awaitable[None]]
    pull_stats_of: Callable[[str], list[PullStatsReport]]
    until_changed: Callable[[int], Awaitable[None]]

    @ipc_stream(raises=_FETCH_ERRORS)
    async def subscribe(self, request: BlobRequest, start: int, stop: int) -> AsyncGenerator[RangeProgress]:
        _check_parts(request)
        subscription = self.fetcher.subscribe(request, start, stop)
        transfer = subscription.transfer
        try:
            if transfer.is_queued:
                yield RangeProgress("", start)
            async for limit in subscription.updates():
                yield RangeProgress(transfer.download_id, limit)
            yield RangeProgress(transfer.download_id, stop, is_complete=True)
        finally:
            subscription.unsubscribe()

    @ipc_stream()
    async def ping(self) -> AsyncGenerator[bool]:
        yield True

    @ipc_stream()
    async def acquire_bandwidth(self, store: StoreId, count: int) -> AsyncGenerator[bool]:
        yield await self.fetcher.limiter.acquire_for_passthrough(store, count)

    @ipc_stream()
    async def until_inventory_changed(self, sequence: int) -> AsyncGenerator[bool]:
        await self.until_changed(sequence)
        yield True

    @ipc_call()
    async def enqueue(self, requests: list[BlobRequest]) -> bool:
        _check_parts(*requests)
        self.fetcher.enqueue(requests[:MAX_PREFETCH_BLOBS])
        return True

    @ipc_stream()
    async def fetch_copies(self, requests: list[BlobRequest]) -> AsyncGenerator[CopyProgress]:
        _check_parts(*requests)
        async with aclosing(receiving.fetch_copies(self.fetcher, requests)) as updates:
            async for progress in updates:
                yield progress

    @ipc_stream()
    async def follow_upload(self, upload: RemoteUpload) -> AsyncGenerator[int]:
        if followed := self.follower.start(upload):
            async for received_bytes in followed.progress():
                yield received_bytes

    @ipc_call()
    async def adopt_upload(self, upload: RemoteUpload, blob: BlobRequest) -> bool:
        self.follower.finish(upload, blob)
        return True

    @ipc_call()
    async def locate_followed_upload(self, upload: RemoteUpload) -> str:
        followed = self.follower.start(upload, Priority.ON_DEMAND)
        return followed.upload_id if followed else ""

    @ipc_call()
    async def record_reads(self, reads: list[BlobRead]) -> bool:
        await self.on_reads(reads)
        return True

    @ipc_call()
    async def pull_stats(self, repository: str) -> list[PullStatsReport]:
        return self.pull_stats_of(repository)

    @ipc_call()
    async def status(self) -> FetcherStatus:
        return self.fetcher.status

    @ipc_call()
    async def report(self) -> ReplicatorReport:
        return self.build_report()


class ReplicatorClient:
    """A gateway's client, which reconnects. `is_unresponsive` lasts from `until_unresponsive` to the next response."""

    def __init__(self, socket: Path) -> None:
        self.is_unresponsive = False
        self._silence = SilenceTimer(self._ping)
        self._ipc = IpcClient(socket)
        self._unlimited_until: dict[StoreId, float] = {}

    async def subscribe(self, request: BlobRequest, start: int, stop: int) -> AsyncGenerator[RangeProgress]:
        """Yield the progress of a range. The caller must stop when it is complete. Raises TransferError, StoreError."""
        call = ReplicatorService.subscribe.request(request, start, stop)
        try:
            async with aclosing(self._stream_unless_silent(call, SILENCE_SECONDS)) as responses:
                async for progress in responses:
                    yield progress
        except TransferError as error:
            error.digest = request.digest
            raise
        raise ReplicatorUnavailable(_NO_RESPONSE, request.digest)

    def fetch_copies(self, requests: list[BlobRequest]) -> AsyncGenerator[CopyProgress]:
        """Run `replication.copies.receiving.fetch_copies`. Raises ReplicatorUnavailable."""
        return self._stream_unless_silent(ReplicatorService.fetch_copies.request(requests), CONNECT_TIMEOUT_SECONDS)

    def follow_upload(self, upload: RemoteUpload) -> AsyncGenerator[int]:
        """Follow an upload on another member, and yield the bytes that have arrived. Raises ReplicatorUnavailable."""
        return self._stream(ReplicatorService.follow_upload.request(upload), wait_for_server=False)

    async def enqueue(self, requests: Sequence[BlobRequest]) -> bool:
        """Queue blobs that will probably be requested soon. Return False, without raising, if the call fails."""
        for batch in message_batches(requests[:MAX_PREFETCH_BLOBS]):
            if not await self._try_send(ReplicatorService.enqueue.request(batch)):
                return False
        return True

    async def acquire_bandwidth(self, store: StoreId, count: int) -> None:
        """Wait until the bandwidth limits allow `count` bytes of pass-through traffic from the store.

        This returns immediately if there was no limit a moment ago. The limits do not apply while the replicator is
        unresponsive, which takes a few seconds to find out.
        """
        if self.is_unresponsive or clock.monotonic() < self._unlimited_until.get(store, 0.0):
            return
        acquiring = self._first(ReplicatorService.acquire_bandwidth.request(store, count), wait_for_server=False)
        is_limited = await first_result(acquiring, self.until_unresponsive())
        if not is_limited:
            self._unlimited_until[store] = clock.monotonic() + TICK_SECONDS

    async def until_inventory_changed(self, sequence: int) -> None:
        """Wait until this node's inventory has a change after `sequence`, or the replicator is not running."""
        await self._first(ReplicatorService.until_inventory_changed.request(sequence), wait_for_server=False)

    async def until_unresponsive(self) -> None:
        """Return once the replicator has sent nothing for UNRESPONSIVE_SECONDS, although it was asked to."""
        if self.is_unresponsive:
            return
        with suppress(TimeoutError):
            async with self._silence.limit(UNRESPONSIVE_SECONDS):
                await asyncio.Event().wait()
        self.is_unresponsive = True

    async def adopt_upload(self, upload: RemoteUpload, blob: BlobRequest) -> None:
        """Stop following an upload, so that a fetch of its blob can continue from its data. This never raises."""
        await self._try_send(ReplicatorService.adopt_upload.request(upload, blob))

    async def locate_followed_upload(self, upload: RemoteUpload) -> str:
        """Follow an upload for a client, and return the ID of the local copy, or "" before that exists."""
        return await self._try_send(ReplicatorService.locate_followed_upload.request(upload)) or ""

    async def record_reads(self, blobs: Sequence[BlobRead]) -> bool:
        """Report recent client reads. Return False, without raising, if the call fails."""
        return await self._try_send(ReplicatorService.record_reads.request(list(blobs))) or False

    async def pull_stats(self, repository: str) -> list[PullStatsReport]:
        """Return the repository's pull statistics, or an empty list after STATUS_TIMEOUT_SECONDS without a response."""
        return await self._try_send(ReplicatorService.pull_stats.request(repository), wait_for_server=True) or []

    async def status(self) -> FetcherStatus | None:
        """Return the replicator's status, or None if there is no response in STATUS_TIMEOUT_SECONDS."""
        return await self._try_send(ReplicatorService.status.request(), wait_for_server=True)

    async def report(self) -> ReplicatorReport | None:
        """Return the replicator's full report, or None if there is no response in STATUS_TIMEOUT_SECONDS."""
        return await self._try_send(ReplicatorService.report.request(), wait_for_server=True)

    async def close(self) -> None:
        """Close the connection, which fails the calls in progress."""
        self._silence.stop()
        await self._ipc.close()

    async def _ping(self) -> None:
        await self._first(ReplicatorService.ping.request())

    async def _stream[T](self, request: StreamRequest[T], *, wait_for_server: bool = True) -> AsyncGenerator[T]:
        try:
            async with aclosing(request.send(self._ipc, wait_for_server=wait_for_server)) as responses:
                async for response in responses:
                    self._record_response()
                    yield response
        except (OSError, InvalidCommand) as error:
            raise ReplicatorUnavailable(_NO_RESPONSE) from error

    async def _stream_unless_silent[T](self, request: StreamRequest[T], later_seconds: float) -> AsyncGenerator[T]:
        """Fail if no caller gets a message for CONNECT_TIMEOUT_SECONDS, or for `later_seconds` after a response."""
        seconds = CONNECT_TIMEOUT_SECONDS
        async with aclosing(self._stream(request)) as responses:
            while True:
                try:
                    async with self._silence.limit(seconds):
                        response = await anext(responses, None)
                except TimeoutError as error:
                    raise ReplicatorUnavailable(_NO_RESPONSE) from error
                if response is None:
                    return
                seconds = later_seconds
                yield response

    async def _first[T](self, request: StreamRequest[T], *, wait_for_server: bool = True) -> T | None:
        """Return the first response of a stream, or None if the call fails."""
        with suppress(ReplicatorUnavailable):
            async with aclosing(self._stream(request, wait_for_server=wait_for_server)) as responses:
                return await anext(responses, None)
        return None

    def _record_response(self) -> None:
        self.is_unresponsive = False
        self._silence.record_response()

    async def _try_send[T](self, request: CallRequest[T], *, wait_for_server: bool = False) -> T | None:
        """Return the result of a call, or None if it fails or takes longer than STATUS_TIMEOUT_SECONDS."""
        try:
            result = await request.send(self._ipc, STATUS_TIMEOUT_SECONDS, wait_for_server=wait_for_server)
        except OSError, InvalidCommand:
            return None
        self._record_response()
        return result


def _check_parts(*requests: BlobRequest) -> None:
    if not all(valid_part_digests(request.parts, request.size_bytes) for request in requests):
        raise InvalidCommand("invalid blob request: the part digests do not match the blob's size")

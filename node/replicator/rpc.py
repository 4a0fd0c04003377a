"""The calls from a node's gateways to its replicator (see `node.runtime.ipc_calls`).

`subscribe`, `acquire_bandwidth`, `until_inventory_changed` and `ping` are streams, because they have no deadline and
must end when the caller gives up.

`subscribe` sends only progress. Gateways read the blob's bytes directly from the partial download on disk. A
subscription is silent while it waits, so any message on the connection shows that the replicator is working.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import astuple, dataclass
from pathlib import Path
from typing import Protocol

import msgspec

from consensus.errors import InvalidCommand
from consensus.model.names import Digest, StoreId
from consensus.model.parts import valid_part_digests
from consensus.system import clock
from consensus.system.tasks import first_result
from node.metadata.rpc import STATUS_TIMEOUT_SECONDS
from node.replicator.silence import SilenceTimer
from node.runtime.ipc import IpcClient
from node.runtime.ipc_calls import CallRequest, ipc_call, ipc_stream, serve_calls
from replication import stores
from replication.durability.upload_prefetch import UploadPrefetcher
from replication.fetch import sources
from replication.fetch.fetcher import Fetcher
from replication.fetch.sources import BlobRequest, ReplicatorUnavailable, TransferError
from replication.peers.directory import PeerDirectory
from replication.peers.messages import RemoteUpload
from replication.reports import MemberReport, PullStatsReport, ReplicatorReport

CONNECT_TIMEOUT_SECONDS = 6.0  # Long enough for a crashed replicator to be restarted.
SILENCE_SECONDS = 15.0  # After this silence, the subscriptions that the replicator has answered fail too.
UNLIMITED_CACHE_SECONDS = 1.0  # How long not to ask for bandwidth after finding no limit or getting no response.
UNRESPONSIVE_SECONDS = 3.5  # After this silence, the replicator is considered hung or dead.
MAX_PREFETCH_BLOBS = 256  # Per call.
MAX_PREFETCH_PARTS_BYTES = 256 * 1024  # Bytes of part digests per message.

ExtendReport = Callable[[ReplicatorReport], ReplicatorReport]
UntilChanged = Callable[[int], Awaitable[None]]  # Waits for a change to the inventory after a sequence number.
BlobRead = tuple[str, Digest]  # A repository and a blob that was read from it.

_FETCH_ERRORS = (
    sources.TransferError,
    sources.BlobLost,
    sources.HoldersUnreachable,
    sources.ReplicatorUnavailable,
    sources.SourcesUnreachable,
    sources.TooManyTransfers,
    sources.TransferAborted,
    sources.TransferCorrupt,
    stores.StoreError,
    stores.BlobDenied,
    stores.BlobNotFound,
    stores.InvalidStore,
    stores.StoreFailed,
    stores.StoreFull,
    stores.StoreUnavailable,
    stores.UploadBusy,
    stores.UploadNotFound,
)


class RangeQueued(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The blob waits for its turn until the next message."""


class DownloadStarted(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The data is in the download with this ID, and the range is readable up to the offset `limit`."""

    download_id: str
    limit: int


class RangeReadable(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The range is readable up to the offset `limit`, which is the same as before or higher."""

    limit: int


class RangeComplete(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The whole range is verified. `download_id` is "" if the blob was already present."""

    download_id: str


RangeProgress = RangeQueued | DownloadStarted | RangeReadable | RangeComplete


@dataclass(frozen=True, slots=True)
class ReplicatorStatus:
    """The replicator's process ID, followed by the fields of FetcherStatus."""

    pid: int
    transfers: int
    subscriptions: int
    requests_in_flight: int
    waiting: int


class ReadTracker(Protocol):
    """Records the blobs that clients read, and reports the resulting pull statistics."""

    async def record_reads(self, blobs: Sequence[BlobRead]) -> None:
        """Record that clients have read these blobs recently."""

    def pull_stats(self, repository: str) -> list[PullStatsReport]:
        """Return the pull statistics of the repository."""


class _Service:
    def __init__(
        self,
        fetcher: Fetcher,
        directory: PeerDirectory | None,
        extend_report: ExtendReport,
        upload_prefetcher: UploadPrefetcher | None,
        read_tracker: ReadTracker | None,
        *,
        until_changed: UntilChanged | None,
    ) -> None:
        self._until_changed = until_changed
        self._fetcher = fetcher
        self._upload_prefetcher = upload_prefetcher
        self._directory = directory
        self._extend_report = extend_report
        self._read_tracker = read_tracker

    @ipc_stream(raises=_FETCH_ERRORS)
    async def subscribe(self, request: BlobRequest, start: int, stop: int) -> AsyncGenerator[RangeProgress]:
        _check_parts(request)
        subscription = self._fetcher.subscribe(request, start, stop)
        transfer = subscription.transfer
        id_sent = False
        try:
            if transfer.is_queued:
                yield RangeQueued()
            async for limit in subscription.updates():
                if id_sent or transfer.download is None:
                    yield RangeReadable(limit)
                else:
                    id_sent = True
                    yield DownloadStarted(transfer.download.download_id, limit)
            yield RangeComplete(transfer.download.download_id if transfer.download else "")
        finally:
            subscription.unsubscribe()

    @ipc_stream()
    async def ping(self) -> AsyncGenerator[bool]:
        yield True

    @ipc_stream()
    async def acquire_bandwidth(self, store: StoreId, count: int) -> AsyncGenerator[bool]:
        yield await self._fetcher.acquire_bandwidth(store, count)

    @ipc_stream()
    async def until_inventory_changed(self, sequence: int) -> AsyncGenerator[bool]:
        if self._until_changed:
            await self._until_changed(sequence)
        yield True

    @ipc_call()
    async def prefetch(self, requests: list[BlobRequest]) -> bool:
        for request in requests:
            _check_parts(request)
        self._fetcher.prefetch(requests[:MAX_PREFETCH_BLOBS])
        return True

    @ipc_call()
    async def prefetch_upload(self, upload: RemoteUpload, blob: BlobRequest | None) -> int | None:
        if self._upload_prefetcher is None:
            return None
        if blob is None:
            is_prefetching = self._upload_prefetcher.start(upload)
            return self._upload_prefetcher.received_bytes_of(upload) if is_prefetching else None
        _check_parts(blob)
        self._upload_prefetcher.finish(upload, blob)
        return 0

    @ipc_call()
    async def locate_prefetched_upload(self, upload: RemoteUpload) -> str:
        if self._upload_prefetcher and self._upload_prefetcher.start(upload, has_readers=True):
            return self._upload_prefetcher.local_upload_id(upload)
        return ""

    @ipc_call()
    async def record_reads(self, reads: list[BlobRead]) -> bool:
        if self._read_tracker:
            await self._read_tracker.record_reads(reads)
        return True

    @ipc_call()
    async def pull_stats(self, repository: str) -> list[PullStatsReport]:
        return self._read_tracker.pull_stats(repository) if self._read_tracker else []

    @ipc_call()
    async def status(self) -> ReplicatorStatus:
        return ReplicatorStatus(os.getpid(), *astuple(self._fetcher.status))

    @ipc_call()
    async def report(self) -> ReplicatorReport:
        identities = self._directory.last_known.values() if self._directory else ()
        members = [
            MemberReport(member=identity.member, region=identity.region, store=identity.store_id)
            for identity in identities
        ]
        return self._extend_report(self._fetcher.report(os.getpid(), members))


@asynccontextmanager
async def serve_replicator(
    fetcher: Fetcher,
    socket: Path,
    *,
    directory: PeerDirectory | None = None,
    extend_report: ExtendReport = lambda report: report,
    upload_prefetcher: UploadPrefetcher | None = None,
    read_tracker: ReadTracker | None = None,
    until_inventory_changed: UntilChanged | None = None,
) -> AsyncIterator[None]:
    """Serve the gateways' calls for the duration of the block.

    `directory` provides the other members for the report, and `extend_report` adds the fields that the fetcher does not
    know. `upload_prefetcher` prefetches uploads, and `read_tracker` receives the client reads.

    Raises:
        OSError: the socket could not be bound.
    """
    service = _Service(
        fetcher, directory, extend_report, upload_prefetcher, read_tracker, until_changed=until_inventory_changed
    )
    async with serve_calls(service, socket):
        yield


class ReplicatorClient:
    """A gateway's client for the replicator. It reconnects automatically.

    `is_unresponsive` is true from the end of `until_unresponsive` to the next response.
    """

    def __init__(self, socket: Path) -> None:
        self.is_unresponsive = False
        self._silence = SilenceTimer(self._ping)
        self._ipc = IpcClient(socket)
        self._unlimited_until: dict[StoreId, float] = {}

    async def subscribe(self, request: BlobRequest, start: int, stop: int) -> AsyncGenerator[RangeProgress]:
        """Request a range of a blob, and yield its progress. The caller must stop at RangeComplete.

        Raises:
            TransferError, StoreError: the replicator could not fetch or store the blob.
            ReplicatorUnavailable: the replicator disconnected, or sent nothing to any caller for SILENCE_SECONDS.
                Before the first message of this call, the limit is CONNECT_TIMEOUT_SECONDS.
        """
        responses = _Service.subscribe.request(request, start, stop).send(self._ipc)
        seconds = CONNECT_TIMEOUT_SECONDS
        try:
            while True:
                async with self._silence.limit(seconds):
                    progress = await anext(responses)
                seconds = SILENCE_SECONDS
                self._record_response()
                yield progress
        except TransferError as error:
            error.digest = request.digest
            raise
        except StopAsyncIteration:
            raise ReplicatorUnavailable("the replicator process disconnected; retry shortly", request.digest) from None
        except (OSError, InvalidCommand) as error:  # TimeoutError is an OSError.
            raise ReplicatorUnavailable(
                "the replicator process is not responding; retry shortly", request.digest
            ) from error
        finally:
            await responses.aclose()

    async def fetch(self, request: BlobRequest) -> None:
        """Return when a blob is verified and durable in the store. The errors are those of `subscribe`."""
        # An empty range at the end of the blob completes only then.
        async with aclosing(self.subscribe(request, request.size_bytes, request.size_bytes)) as messages:
            async for message in messages:
                if isinstance(message, RangeComplete):
                    return

    async def prefetch(self, requests: Sequence[BlobRequest]) -> bool:
        """Queue blobs that will probably be requested soon. Return False, without raising, if the call fails."""
        for batch in _batches(requests[:MAX_PREFETCH_BLOBS]):
            if not await self._try_send(_Service.prefetch.request(batch)):
                return False
        return True

    async def acquire_bandwidth(self, store: StoreId, count: int) -> None:
        """Wait until the bandwidth limits allow `count` bytes of pass-through traffic from the store.

        This returns immediately if there was no limit a moment ago. The limits do not apply while the replicator is
        unresponsive, which takes a few seconds to find out.
        """
        if self.is_unresponsive or clock.monotonic() < self._unlimited_until.get(store, 0.0):
            return
        is_limited = False
        with suppress(OSError, InvalidCommand):
            is_limited = await self._call_acquire(store, count)
        if not is_limited:
            self._unlimited_until[store] = clock.monotonic() + UNLIMITED_CACHE_SECONDS

    async def _call_acquire(self, store: StoreId, count: int) -> bool:
        """Wait for bandwidth, and return whether a limit applies.

        Raises:
            OSError: the replicator is not running.
        """

        async def acquire() -> bool:
            responses = _Service.acquire_bandwidth.request(store, count).send(self._ipc, wait_for_server=False)
            async with aclosing(responses):
                return await anext(responses)

        return bool(await first_result(acquire(), self.until_unresponsive()))

    async def until_inventory_changed(self, sequence: int) -> None:
        """Wait until this node's inventory has a change after `sequence`, or the replicator is not running."""
        responses = _Service.until_inventory_changed.request(sequence).send(self._ipc, wait_for_server=False)
        with suppress(OSError, InvalidCommand):
            async with aclosing(responses):
                await anext(responses, None)

    async def until_unresponsive(self) -> None:
        """Return once the replicator has sent nothing for UNRESPONSIVE_SECONDS, although it was asked to."""
        if self.is_unresponsive:
            return
        with suppress(TimeoutError):
            async with self._silence.limit(UNRESPONSIVE_SECONDS):
                await asyncio.Event().wait()
        self.is_unresponsive = True

    async def prefetch_upload(self, upload: RemoteUpload, blob: BlobRequest | None) -> int | None:
        """Prefetch an upload on another member, or finish the prefetch if the upload was committed as `blob`.

        Return the bytes received so far or, without raising, None if the upload is not prefetched.
        """
        return await self._try_send(_Service.prefetch_upload.request(upload, blob))

    async def locate_prefetched_upload(self, upload: RemoteUpload) -> str:
        """Prefetch an upload on another member, and return the ID of the local copy, or "" if there is none yet."""
        return await self._try_send(_Service.locate_prefetched_upload.request(upload)) or ""

    async def record_reads(self, blobs: Sequence[BlobRead]) -> bool:
        """Report recent client reads. Return False, without raising, if the call fails."""
        return await self._try_send(_Service.record_reads.request(list(blobs))) or False

    async def pull_stats(self, repository: str) -> list[PullStatsReport]:
        """Return the repository's pull statistics, or an empty list after STATUS_TIMEOUT_SECONDS without a response."""
        return await self._try_send(_Service.pull_stats.request(repository), wait_for_server=True) or []

    async def status(self) -> ReplicatorStatus | None:
        """Return the replicator's status, or None if there is no response in STATUS_TIMEOUT_SECONDS."""
        return await self._try_send(_Service.status.request(), wait_for_server=True)

    async def report(self) -> ReplicatorReport | None:
        """Return the replicator's full report, or None if there is no response in STATUS_TIMEOUT_SECONDS."""
        return await self._try_send(_Service.report.request(), wait_for_server=True)

    async def close(self) -> None:
        """Close the connection, which fails the calls in progress."""
        self._silence.stop()
        await self._ipc.close()

    async def _ping(self) -> None:
        with suppress(OSError, InvalidCommand):
            async with aclosing(_Service.ping.request().send(self._ipc)) as responses:
                async for _ in responses:
                    self._record_response()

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


def _batches(blob_requests: Sequence[BlobRequest]) -> Iterator[list[BlobRequest]]:
    """Split the requests into batches with at most twice MAX_PREFETCH_PARTS_BYTES of part digests each."""
    batch: list[BlobRequest] = []
    for blob_request in blob_requests:
        batch.append(blob_request)
        if sum(len(entry.parts) for entry in batch) >= MAX_PREFETCH_PARTS_BYTES:
            yield batch
            batch = []
    if batch:
        yield batch


def _check_parts(request: BlobRequest) -> None:
    if not valid_part_digests(request.parts, request.size_bytes):
        raise InvalidCommand("invalid blob request: the part digests do not match the blob's size")

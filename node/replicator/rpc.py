"""RPC from a node's gateways to its replicator, using msgpack over `node.runtime.ipc`.

A request is `[name, arguments...]`, as in `node.metadata.rpc`. `Subscribe` and `Acquire` are streams, because they have
no deadline and must end when the caller gives up.

`Subscribe` sends only small tuples. Gateways read the blob's bytes directly from the partial download on disk. The
first message is sent immediately, and further messages follow at least every few seconds:

    ("wait",)               the request was accepted
    ("download", id, n)     the data is in the download with this ID; the range is readable up to offset n
    ("limit", n)            the range is readable up to offset n, which is the same as before or higher
    ("complete", id)        the whole range is verified; the ID is "" if the blob was already present
    ("failed", kind, text)  the class name and message of a TransferError or StoreError
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import astuple, dataclass
from pathlib import Path
from typing import Any, Protocol, TypeVar

import msgspec

from consensus.errors import DECODE_ERRORS, InvalidCommand, InvalidName
from consensus.model.names import Digest, StoreId
from consensus.model.parts import valid_part_digests
from consensus.system import clock
from node.metadata.rpc import STATUS_TIMEOUT_SECONDS, pack, unpack
from node.runtime.ipc import IpcClient, serve_ipc
from replication import stores
from replication.durability.upload_prefetch import UploadPrefetcher
from replication.fetch import sources
from replication.fetch.fetcher import Fetcher
from replication.fetch.progress import HEARTBEAT_SECONDS
from replication.fetch.sources import BlobRequest, Priority, ReplicatorUnavailable, TransferError
from replication.peers.directory import PeerDirectory
from replication.peers.messages import RemoteUpload
from replication.reports import MemberReport, PullStatsReport, ReplicatorReport
from replication.stores import StoreError

CONNECT_TIMEOUT_SECONDS = 6.0  # Long enough for a crashed replicator to be restarted.
SILENCE_SECONDS = 3 * HEARTBEAT_SECONDS
UNLIMITED_CACHE_SECONDS = 1.0  # How long to skip `Acquire` calls after finding no limit or getting no response.
# After this many failed status checks, the replicator is considered hung. Each check, and each interval between checks,
# takes STATUS_TIMEOUT_SECONDS.
MAX_FAILED_CHECKS = 3
TIMEOUT_STEPS = 6  # The number of steps into which `_timeout_in_steps` divides a timeout.
MAX_PREFETCH_BLOBS = 256  # Per call.
MAX_PREFETCH_PARTS_BYTES = 256 * 1024  # Bytes of part digests per message.

ExtendReport = Callable[[ReplicatorReport], ReplicatorReport]
BlobRead = tuple[str, Digest]  # A repository and a blob that was read from it.
T = TypeVar("T")

_ERROR_TYPES: dict[str, type[TransferError | StoreError]] = {
    kind.__name__: kind
    for module, root in ((sources, TransferError), (stores, StoreError))
    for kind in vars(module).values()
    if isinstance(kind, type) and issubclass(kind, root) and kind is not stores.DigestMismatch
}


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
    ) -> None:
        self._fetcher = fetcher
        self._upload_prefetcher = upload_prefetcher
        self._directory = directory
        self._extend_report = extend_report
        self._read_tracker = read_tracker
        self._calls: dict[str, Callable[..., Awaitable[object]]] = {
            "Prefetch": self._prefetch,
            "MirrorUpload": self._prefetch_upload,
            "LocateMirror": self._locate_prefetched_upload,
            "RecordReads": self._record_reads,
            "PullStats": self._pull_stats,
            "Report": self._report,
            "Status": self._status,
        }
        self._streams: dict[str, Callable[..., AsyncGenerator[bytes, None]]] = {
            "Subscribe": self._subscribe,
            "Acquire": self._acquire,
        }

    async def handle_call(self, request: bytes) -> bytes:
        name, *arguments = unpack(request)
        return msgspec.msgpack.encode(await self._calls[name](*arguments))

    def handle_stream(self, request: bytes) -> AsyncGenerator[bytes, None]:
        name, *arguments = unpack(request)
        return self._streams[name](*arguments)

    async def _subscribe(self, blob: object, start: int, stop: int) -> AsyncGenerator[bytes, None]:
        blob_request = _decode(blob)
        yield pack(("wait",))
        try:
            async with aclosing(self._messages(blob_request, start, stop)) as messages:
                async for message in messages:
                    yield pack(message)
        except (TransferError, StoreError) as error:
            kind = next(base.__name__ for base in type(error).__mro__ if base.__name__ in _ERROR_TYPES)
            yield pack(("failed", kind, str(error)))

    async def _messages(
        self, blob_request: BlobRequest, start: int, stop: int
    ) -> AsyncGenerator[tuple[object, ...], None]:
        subscription = self._fetcher.subscribe(blob_request, start, stop)
        transfer = subscription.transfer
        id_sent = False
        try:
            async for limit in subscription.updates():
                if id_sent or transfer.download is None:
                    yield ("limit", limit)
                else:
                    id_sent = True
                    yield ("download", transfer.download.download_id, limit)
            yield ("complete", transfer.download.download_id if transfer.download else "")
        finally:
            subscription.unsubscribe()

    async def _acquire(self, store: StoreId, count: int) -> AsyncGenerator[bytes, None]:
        yield pack((await self._fetcher.acquire_bandwidth(store, count),))

    async def _prefetch(self, *blobs: object) -> bool:
        self._fetcher.prefetch([_decode(blob) for blob in blobs[:MAX_PREFETCH_BLOBS]])
        return True

    async def _prefetch_upload(self, upload: tuple[str, str, str], blob: object) -> bool:
        if self._upload_prefetcher is None:
            return False
        if blob is None:
            return self._upload_prefetcher.start(RemoteUpload(*upload))
        self._upload_prefetcher.finish(RemoteUpload(*upload), _decode(blob))
        return True

    async def _locate_prefetched_upload(self, upload: tuple[str, str, str]) -> str:
        prefetch = self._upload_prefetcher
        remote = RemoteUpload(*upload)
        return prefetch.local_upload_id(remote) if prefetch and prefetch.start(remote) else ""

    async def _record_reads(self, *reads: tuple[str, bytes]) -> bool:
        if self._read_tracker:
            await self._read_tracker.record_reads([(name, Digest.from_bytes(packed)) for name, packed in reads])
        return True

    async def _pull_stats(self, repository: str) -> list[PullStatsReport]:
        return self._read_tracker.pull_stats(repository) if self._read_tracker else []

    async def _status(self) -> ReplicatorStatus:
        return ReplicatorStatus(os.getpid(), *astuple(self._fetcher.status))

    async def _report(self) -> ReplicatorReport:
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
) -> AsyncIterator[None]:
    """Serve the gateways' calls for the duration of the block.

    `directory` provides the other members for the report, and `extend_report` adds the fields that the fetcher does not
    know. `upload_prefetcher` prefetches uploads, and `read_tracker` receives the client reads.

    Raises:
        OSError: the socket could not be bound.
    """
    service = _Service(fetcher, directory, extend_report, upload_prefetcher, read_tracker)
    async with serve_ipc(service.handle_call, socket, stop_seconds=0, stream_handler=service.handle_stream):
        yield


class ReplicatorClient:
    """A gateway's client for the replicator. It reconnects automatically."""

    def __init__(self, socket: Path) -> None:
        self._ipc = IpcClient(socket)
        self._unlimited_until: dict[StoreId, float] = {}

    async def subscribe(self, request: BlobRequest, start: int, stop: int) -> AsyncGenerator[tuple[Any, ...], None]:
        """Request a range of a blob, and yield the progress messages other than "wait" and "failed".

        Raises:
            TransferError, StoreError: the replicator sent a "failed" message.
            ReplicatorUnavailable: the replicator did not respond within CONNECT_TIMEOUT_SECONDS, disconnected, or sent
                nothing for SILENCE_SECONDS.
        """
        responses = self._ipc.stream(pack(("Subscribe", _encode(request), start, stop)))
        seconds = CONNECT_TIMEOUT_SECONDS
        try:
            while True:
                async with _timeout_in_steps(seconds):
                    payload = await anext(responses, None)
                if payload is None:
                    raise ReplicatorUnavailable("the replicator process disconnected; retry shortly", request.digest)
                seconds = SILENCE_SECONDS
                match message := unpack(payload):
                    case ("failed", kind, text):
                        raise _error(kind, text, request.digest)
                    case ("wait",):
                        pass
                    case _:
                        yield message
        except (OSError, InvalidCommand) as error:  # TimeoutError is an OSError.
            raise ReplicatorUnavailable(
                "the replicator process is not responding; retry shortly", request.digest
            ) from error
        finally:
            await responses.aclose()

    async def prefetch(self, requests: Sequence[BlobRequest]) -> bool:
        """Queue blobs that will probably be requested soon. Return False, without raising, if the call fails."""
        for batch in _batches(requests[:MAX_PREFETCH_BLOBS]):
            if not await self._call(bool, "Prefetch", *map(_encode, batch)):
                return False
        return True

    async def acquire_bandwidth(self, store: StoreId, count: int) -> None:
        """Wait until the bandwidth limits allow `count` bytes of pass-through traffic from the store.

        This returns immediately if there was no limit a moment ago, and within a few seconds if the replicator does not
        respond.
        """
        if clock.monotonic() < self._unlimited_until.get(store, 0.0):
            return
        is_limited = False
        with suppress(OSError, InvalidCommand):
            is_limited = await self._call_acquire(store, count)
        if not is_limited:
            self._unlimited_until[store] = clock.monotonic() + UNLIMITED_CACHE_SECONDS

    async def _call_acquire(self, store: StoreId, count: int) -> bool:
        """Call `Acquire`, and return whether a limit applies.

        Raises:
            OSError: the replicator is not running, or is hung.
        """

        async def acquire() -> bool:
            responses = self._ipc.stream(pack(("Acquire", store, count)), wait_for_server=False)
            async with aclosing(responses):
                return bool(unpack(await anext(responses))[0])

        task = asyncio.get_running_loop().create_task(acquire())
        failed_checks = 0
        try:
            while failed_checks < MAX_FAILED_CHECKS:
                if (await asyncio.wait({task}, timeout=STATUS_TIMEOUT_SECONDS))[0]:
                    return task.result()
                failed_checks = 0 if await self.status() else failed_checks + 1
            raise TimeoutError
        finally:
            task.cancel()

    async def prefetch_upload(self, upload: RemoteUpload, blob: BlobRequest | None) -> bool:
        """Prefetch an upload on another member, or finish the prefetch if the upload was committed as `blob`.

        Return False, without raising, if the upload is not prefetched.
        """
        return bool(await self._call(bool, "MirrorUpload", astuple(upload), _encode(blob) if blob else None))

    async def locate_prefetched_upload(self, upload: RemoteUpload) -> str:
        """Prefetch an upload on another member, and return the ID of the local copy, or "" if there is none yet."""
        return await self._call(str, "LocateMirror", astuple(upload)) or ""

    async def record_reads(self, blobs: Sequence[BlobRead]) -> bool:
        """Report recent client reads. Return False, without raising, if the call fails."""
        return bool(await self._call(bool, "RecordReads", *((name, digest.packed) for name, digest in blobs)))

    async def pull_stats(self, repository: str) -> list[PullStatsReport]:
        """Return the repository's pull statistics, or an empty list after STATUS_TIMEOUT_SECONDS without a response."""
        return await self._call(list[PullStatsReport], "PullStats", repository, wait_for_server=True) or []

    async def status(self) -> ReplicatorStatus | None:
        """Return the replicator's status, or None if there is no response in STATUS_TIMEOUT_SECONDS."""
        return await self._call(ReplicatorStatus, "Status", wait_for_server=True)

    async def report(self) -> ReplicatorReport | None:
        """Return the replicator's full report, or None if there is no response in STATUS_TIMEOUT_SECONDS."""
        return await self._call(ReplicatorReport, "Report", wait_for_server=True)

    async def close(self) -> None:
        """Close the connection, which fails the calls in progress."""
        await self._ipc.close()

    async def _call(self, result_type: type[T], *request: object, wait_for_server: bool = False) -> T | None:
        """Return the result of a call, or None if it fails or takes longer than STATUS_TIMEOUT_SECONDS."""
        try:
            response = await self._ipc.call(pack(request), STATUS_TIMEOUT_SECONDS, wait_for_server=wait_for_server)
            return msgspec.msgpack.decode(response, type=result_type)
        except (OSError, *DECODE_ERRORS):
            return None


@asynccontextmanager
async def _timeout_in_steps(seconds: float) -> AsyncIterator[None]:
    """Like `asyncio.timeout`, but tolerate a pause of this process or its machine.

    The timeout is divided into steps. A pause of any length uses up only one step, so the process still has time to
    read a message that arrived during the pause.
    """

    async def expire() -> None:
        for _ in range(TIMEOUT_STEPS):
            await asyncio.sleep(seconds / TIMEOUT_STEPS)
        timeout.reschedule(0)

    async with asyncio.timeout(None) as timeout:
        timer = asyncio.create_task(expire())
        try:
            yield
        finally:
            timer.cancel()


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


def _encode(blob_request: BlobRequest) -> tuple[object, ...]:
    return (
        str(blob_request.digest),
        blob_request.size_bytes,
        blob_request.sources,
        blob_request.parts,
        blob_request.pushed_ms,
        int(blob_request.priority),
        blob_request.traceparent,
    )


def _decode(blob: Any) -> BlobRequest:
    """Decode a blob request.

    Raises:
        InvalidCommand: the request is malformed.
    """
    try:
        name, size_bytes, sources, parts, pushed_ms, priority, traceparent = blob
        sources = tuple(StoreId(source) for source in sources)
        blob_request = BlobRequest(
            Digest.parse(name), int(size_bytes), sources, bytes(parts), int(pushed_ms), Priority(priority), traceparent
        )
        if not valid_part_digests(blob_request.parts, blob_request.size_bytes):
            raise InvalidCommand("invalid blob request: the part digests do not match the blob's size")
    except (InvalidName, TypeError, ValueError) as error:
        raise InvalidCommand(f"invalid blob request: {error}") from error
    return blob_request


def _error(kind: str, text: str, digest: Digest) -> TransferError | StoreError:
    error_type = _ERROR_TYPES.get(kind, TransferError)
    return error_type(text, digest) if issubclass(error_type, TransferError) else error_type(text)

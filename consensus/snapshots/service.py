"""Snapshot transfer between nodes: one server-streaming gRPC call that can resume at any chunk.

    Read: [cluster id, name, offset, after]  ->  ["ok", metadata, offset], chunk, chunk ...
                                                 ["none" | "busy" | "refused" | "invalid", text]

In the request, `name` and `offset` describe what the receiver already has. The response header describes the chunks
that follow. If the requested snapshot is no longer stored, they belong to another snapshot and start at offset 0.
`after` is the receiver's applied index, and only a newer snapshot is sent.

A node whose state is damaged refuses every request. An empty request therefore shows whether a node could send a
snapshot, without making it take one: such a node responds with "invalid".

Messages are at most 1 MiB. Headers are msgpack, and chunks are raw bytes. A larger chunk takes several messages.
Each stream occupies one of the gRPC server's threads, so the number of streams is limited and each must have a
deadline.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from typing import Any, Literal

import grpc
import msgpack

from consensus.db.snapshot import CHUNK_BYTES, SnapshotMeta, is_name
from consensus.errors import SnapshotDamaged, SnapshotRejected, SnapshotUnavailable
from consensus.snapshots.download import PartialSnapshot
from consensus.snapshots.store import SnapshotReader, SnapshotStore
from consensus.system import clock
from consensus.system.backoff import backoff_seconds
from consensus.transport.handshake import NO_IDS, MemberIds, StreamRejected

SERVICE = "meridian.Snapshots"
MAX_STREAMS = 4
MAX_STREAM_SECONDS = 300.0
STREAM_SECONDS = 30.0  # Deadline per stream. It ends a stalled transfer, and a healthy one resumes in a new stream.

_MAX_REQUEST_BYTES = 4096
_SAME_SENDER_ATTEMPTS = 3  # Retry first, because another sender has a different snapshot and progress would be lost.
_MIN_BACKOFF_SECONDS = 0.1
_MAX_BACKOFF_SECONDS = 2.0

StreamStatus = Literal["ok", "none", "busy", "refused", "invalid"]

_logger = logging.getLogger(__name__)


class SnapshotService:
    """The gRPC service that serves the snapshots in a `SnapshotStore`. It is thread-safe.

    If no stored snapshot is new enough for a receiver, `on_needed` is called in a server thread with the receiver's
    applied index, so that the node can take a new snapshot. `authenticate` raises StreamRejected if the caller is not
    a member. `first_index` returns the index at which this node's log begins. A new transfer never uses a snapshot
    that leaves a gap before that index, because the receiver would need another snapshot right away.
    `is_damaged` returns whether this node's state is known to be damaged.
    """

    def __init__(
        self,
        store: SnapshotStore,
        cluster_id: str,
        on_needed: Callable[[int], None] = lambda _: None,
        authenticate: Callable[[grpc.ServicerContext], object] = lambda _: None,
        first_index: Callable[[], int] = lambda: 1,
        *,
        is_damaged: Callable[[], bool] = lambda: False,
    ) -> None:
        self._is_damaged = is_damaged
        self._store = store
        self._cluster_id = cluster_id
        self._on_needed = on_needed
        self._authenticate = authenticate
        self._first_index = first_index
        self._streams = threading.BoundedSemaphore(MAX_STREAMS)

    def handler(self) -> grpc.GenericRpcHandler[bytes, bytes]:
        """Return the handler to pass to `add_generic_rpc_handlers` of a synchronous gRPC server."""
        methods = {"Read": grpc.unary_stream_rpc_method_handler(self._read)}
        return grpc.method_handlers_generic_handler(SERVICE, methods)

    def _read(self, request: bytes, context: grpc.ServicerContext) -> Iterator[bytes]:
        try:
            self._authenticate(context)
        except StreamRejected as error:
            yield _header("refused", str(error))
            return

        if self._is_damaged():
            yield _header("refused", "its state is damaged")
            return

        seconds = context.time_remaining()
        fields = _parse_request(request)
        if fields is None or seconds is None or seconds > MAX_STREAM_SECONDS:
            yield _header("invalid", "the snapshot request is malformed, or its deadline is missing or too long")
            return

        cluster_id, name, offset, after = fields
        if cluster_id != self._cluster_id:
            yield _header("refused", "this node belongs to another cluster")
            return
        if not self._streams.acquire(blocking=False):
            yield _header("busy", f"this node is already sending {MAX_STREAMS} snapshots")
            return

        try:
            with suppress(StreamRejected):  # The receiver detects that the stream ended early.
                for message in self._send(name, offset, after):
                    self._authenticate(context)  # This blocks while a drill has cut the link.
                    yield message
        finally:
            self._streams.release()

    def _send(self, name: str, offset: int, after: int) -> Iterator[bytes]:
        newest = self._store.newest
        if newest is not None and newest.name != name and newest.applied + 1 < self._first_index():
            after = max(after, newest.applied)
        if newest is None or newest.applied <= after:
            self._on_needed(after)
            yield _header("none", f"this node has no snapshot newer than entry {after}")
            return

        try:
            reader, start = self._store.read(name, offset)
        except SnapshotUnavailable as error:
            yield _header("none", str(error))
            return

        with closing(reader):
            yield _header("ok", reader.metadata.encode(), start)
            yield from _split_chunks(reader, start)


def _split_chunks(reader: SnapshotReader, start: int) -> Iterator[bytes]:
    """Yield the snapshot from `start` on, as messages."""
    offset = start
    try:
        while chunk := reader.chunk(offset):
            for position in range(0, len(chunk), CHUNK_BYTES):
                yield chunk[position : position + CHUNK_BYTES]
            offset += len(chunk)
    except SnapshotDamaged, OSError:
        # The receiver detects that the stream ended early.
        _logger.exception("snapshot_unreadable", extra={"snapshot": reader.metadata.name})


def _join_chunks(messages: Iterator[bytes], metadata: SnapshotMeta, start: int) -> Iterator[bytes]:
    """Yield the unverified chunks in the messages from `_split_chunks`."""
    offset = start
    chunk = bytearray()
    for message in messages:
        chunk += message
        if len(chunk) >= min(metadata.chunk_bytes, metadata.size_bytes - offset):
            yield bytes(chunk)
            offset += len(chunk)
            chunk.clear()


def probe_sender(sender: grpc.Channel, seconds: float, own_ids: MemberIds = NO_IDS) -> str:
    """Return the reason why a node cannot send a snapshot, or "" if it is running and knows of no damage.

    The call blocks for at most `seconds`.
    """
    read = sender.unary_stream(f"/{SERVICE}/Read", None, None)
    call: Any = read(b"", timeout=seconds, metadata=own_ids.metadata)
    try:
        header = next(iter(call), b"")
    except grpc.RpcError:
        return "it has halted or is unreachable"
    finally:
        call.cancel()

    match _unpack(header):
        case ["invalid", _]:
            return ""
        case [_, text]:
            return str(text)[:200]
    return "its response is malformed"


class SnapshotFetcher:
    """A client that downloads one snapshot into a `PartialSnapshot`.

    One thread calls `fetch`, and any other thread may call `cancel`. `is_cut` returning True also cancels it.
    A sender refuses the request if `own_ids` are not those of a member of its cluster.
    """

    def __init__(
        self,
        partial: PartialSnapshot,
        cluster_id: str,
        *,
        after: int,
        own_ids: MemberIds = NO_IDS,
        stream_seconds: float = STREAM_SECONDS,
        is_cut: Callable[[], bool] = lambda: False,
    ) -> None:
        self._is_cut = is_cut
        self._partial = partial
        self._cluster_id = cluster_id
        self._own_ids = own_ids
        self._after = after
        self._stream_seconds = min(stream_seconds, MAX_STREAM_SECONDS)
        self._cancelled = threading.Event()
        self._lock = threading.Lock()
        self._call: Any = None

    def fetch(self, senders: Sequence[grpc.Channel], *, seconds: float) -> None:
        """Download until a snapshot newer than entry `after` is complete.

        An interrupted stream resumes at its last chunk. The same sender is used while it makes progress, and then the
        next one is tried. After an error the downloaded chunks are kept, unless the disk is full.

        Raises:
            SnapshotUnavailable: the download did not finish within `seconds`, or was cancelled.
            SnapshotRejected: a sender belongs to another cluster.
            SnapshotFull: there is not enough disk space.
        """
        if self._partial.applied <= self._after:
            self._partial.discard()
        deadline = clock.monotonic() + seconds
        sender = 0
        stalled_attempts = 0
        reason = "no sender"
        while not self._partial.complete:
            remaining = deadline - clock.monotonic()
            if remaining <= 0 or not senders:
                raise SnapshotUnavailable(f"could not download a snapshot within {seconds:.0f} s: {reason}")
            before = (self._partial.name, self._partial.offset)
            try:
                self._receive(senders[sender % len(senders)], min(remaining, self._stream_seconds))
            except (SnapshotUnavailable, SnapshotDamaged) as error:
                reason = str(error)
            progressed = self._partial.offset > 0 and before != (self._partial.name, self._partial.offset)
            stalled_attempts = 0 if progressed else stalled_attempts + 1
            if stalled_attempts:
                if stalled_attempts % _SAME_SENDER_ATTEMPTS == 0 or not self._partial.offset:
                    sender += 1
                backoff = backoff_seconds(stalled_attempts, _MIN_BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS)
                self._cancelled.wait(max(0.0, min(backoff, deadline - clock.monotonic())))
            self._raise_if_cancelled()

    def cancel(self) -> None:
        """Make current and future calls to `fetch` raise `SnapshotUnavailable` promptly. This is idempotent."""
        self._cancelled.set()
        with self._lock:
            if self._call is not None:
                self._call.cancel()

    def _receive(self, sender: grpc.Channel, seconds: float) -> None:
        read = sender.unary_stream(f"/{SERVICE}/Read", None, None)
        request = msgpack.packb((self._cluster_id, self._partial.name, self._partial.offset, self._after))
        with self._lock:
            self._raise_if_cancelled()
            call: Any = read(request, timeout=seconds, metadata=self._own_ids.metadata)
            self._call = call

        try:
            metadata = self._begin(next(iter(call), b""))
            for chunk in _join_chunks(call, metadata, self._partial.offset):
                self._raise_if_cancelled()
                self._partial.add(chunk)
            if not self._partial.complete:
                raise SnapshotUnavailable("the sender ended the stream before the snapshot was complete")
        except grpc.RpcError as error:
            raise SnapshotUnavailable(f"the snapshot stream failed: {_reason(error)}") from error
        finally:
            call.cancel()
            with self._lock:
                self._call = None

    def _begin(self, header: bytes) -> SnapshotMeta:
        match _unpack(header):
            case ["ok", bytes(encoded), int(offset)]:
                metadata = SnapshotMeta.decode(encoded)
            case ["refused", text]:
                raise SnapshotRejected(f"the sender rejected the snapshot request: {str(text)[:200]}")
            case ["none" | "busy" | "invalid", text]:
                raise SnapshotUnavailable(f"the sender cannot provide a snapshot: {str(text)[:200]}")
            case _:
                raise SnapshotDamaged("the sender's response header is malformed")
        if metadata.cluster_id != self._cluster_id:
            raise SnapshotRejected(f"the sender's snapshot belongs to cluster {metadata.cluster_id[:64]}")
        if metadata.applied <= self._after:
            raise SnapshotUnavailable(f"the sender's snapshot is too old: it ends at entry {metadata.applied}")

        self._partial.begin(metadata)
        if offset != self._partial.offset:
            raise SnapshotUnavailable(f"the sender resumed at offset {offset} instead of {self._partial.offset}")
        return metadata

    def _raise_if_cancelled(self) -> None:
        if self._cancelled.is_set() or self._is_cut():
            raise SnapshotUnavailable("the transfer was cancelled")


def _header(status: StreamStatus, *values: object) -> bytes:
    packed: bytes = msgpack.packb((status, *values))
    return packed


def _unpack(data: bytes) -> Any:
    try:
        return msgpack.unpackb(data)
    except ValueError, msgpack.UnpackException:
        return None


def _parse_request(data: bytes) -> tuple[str, str, int, int] | None:
    match _unpack(data) if len(data) <= _MAX_REQUEST_BYTES else None:
        case [str(cluster_id), str(name), int(offset), int(after)] if not name or is_name(name):
            return cluster_id, name, offset, after
    return None


def _reason(error: grpc.RpcError) -> str:
    details = getattr(error, "details", None)
    return str(details() if details else error)[:200]

"""The sources of a blob, the request to fetch it, and the errors that a transfer can raise."""

import logging
import math
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import Protocol

from cachetools import TTLCache

from consensus.model.names import Digest, StoreId
from consensus.system import clock, tracing
from consensus.system.backoff import backoff_seconds
from replication.fetch.verify import PartDigests
from replication.peers.directory import PeerProtocolError
from replication.peers.messages import NO_REASON, RangeResponse, TransferReason
from replication.timing import RECHECK_SECONDS

MAX_LOOKUP_SECONDS = 2.0
MAX_MESSAGE_PARTS_BYTES = 256 * 1024
BLOCK_SECONDS = 60.0
MAX_ENTRIES = 4096

log = logging.getLogger(__name__)


@dataclass(slots=True)
class AdvertisedSources:
    """Extra sources for one transfer, learnt from inventory gossip. The caller passes the time.

    `lookup` returns the currently known sources. After all sources have failed, the transfer waits up to `wait_seconds`
    for a new one. `report_missing` must be called for a store that turns out not to have the blob.
    """

    lookup: Callable[[], Iterable[StoreId]]
    wait_seconds: float
    report_missing: Callable[[StoreId, Digest], None]
    _next_lookup_at: float = -math.inf
    _lookups: int = 0
    _gives_up_at: float = math.inf

    def poll(self, now: float, *, exhausted: bool) -> Iterable[StoreId]:
        """Return the currently known sources, or none if the last lookup was recent and they are not `exhausted`."""
        if not exhausted and now < self._next_lookup_at:
            return ()
        self._lookups += 1
        self._next_lookup_at = now + backoff_seconds(self._lookups, RECHECK_SECONDS, MAX_LOOKUP_SECONDS)
        return self.lookup()

    def has_timed_out(self, now: float, *, exhausted: bool) -> bool:
        """Return whether all sources have been `exhausted` for at least `wait_seconds`."""
        self._gives_up_at = min(self._gives_up_at, now + self.wait_seconds) if exhausted else math.inf
        return now >= self._gives_up_at


class Deliveries:
    """The blob that each store has sent last. It tells a busy store, which serves other blobs, from a broken one."""

    def __init__(self) -> None:
        self._last: dict[StoreId, tuple[Digest, float]] = {}

    def record(self, store: StoreId, digest: Digest, now: float) -> None:
        """Record that bytes of the blob have arrived."""
        self._last[store] = digest, now

    def is_busy(self, store: StoreId, digest: Digest, since: float) -> bool:
        """Return whether the store has sent another blob after the time `since`."""
        last_digest, sent_at = self._last.get(store, (digest, since))
        return last_digest != digest and sent_at > since


class TransferError(Exception):
    """Base class for errors in fetching the blob `digest`."""

    def __init__(self, reason: str, digest: Digest | None = None) -> None:
        super().__init__(reason)
        self.digest = digest


class SourcesUnreachable(TransferError):
    """No store that has the blob is reachable. A later retry may succeed."""


class HoldersUnreachable(SourcesUnreachable):
    """A SourcesUnreachable with a message for clients, which names the members that have the blob."""


class BlobLost(TransferError):
    """Every store that should have the blob reports it missing. The blob is lost, or its disk has been moved."""


class TransferCorrupt(TransferError):
    """The received content does not match the digest."""


class TransferAborted(TransferError):
    """The process that was downloading the blob is stopping or has stopped."""


class TooManyTransfers(TransferError):
    """The queue for transfers is full. A later retry may succeed."""


class ReplicatorUnavailable(TransferError):
    """The replicator process is not running or does not respond. It is restarted automatically."""


class BlobSource(Protocol):
    """A client that reads blobs from other stores."""

    def stream_blob(
        self, store: StoreId, digest: Digest, start: int, stop: int, reason: TransferReason = NO_REASON
    ) -> AbstractAsyncContextManager[RangeResponse]:
        """Stream the bytes from `start` to `stop` (exclusive). Every wait has a timeout. Raises PeerError."""

    def rtt_seconds(self, store: StoreId) -> float:
        """Return the last measured round-trip time to the store, or infinity if it is unknown."""


class Priority(IntEnum):
    """The reason for fetching a blob. Lower values go first."""

    ON_DEMAND = 0  # A reader is waiting for the blob.
    PREFETCH = 1  # The blob will probably be requested soon.
    POLICY = 2
    REPAIR = 3


@dataclass(frozen=True, slots=True)
class BlobRequest:
    """A request to fetch a blob that is recorded in the metadata.

    `sources` lists the other stores that have the blob. `priority` applies while no reader is waiting for it.
    `traceparent` names the span in which the request was created. A transfer belongs to the trace that started it.
    `is_for_cache` means that only the pulls of clients need the blob here. The usage report counts the bytes
    under `reason`.
    `needed_ms` is the time since which this node has needed the blob. Lag starts then, but not before the push.
    """

    digest: Digest
    size_bytes: int
    sources: tuple[StoreId, ...]
    parts: bytes = b""  # The packed part digests, as in BlobDescriptor.
    pushed_ms: int = 0  # The time of the push, or 0 if unknown.
    priority: Priority = Priority.PREFETCH
    is_for_cache: bool = False
    traceparent: str = field(default_factory=tracing.traceparent, compare=False)
    reason: TransferReason = field(default=NO_REASON, compare=False)
    needed_ms: int = field(default_factory=clock.cluster_ms, compare=False)

    @property
    def project(self) -> str:
        """The project whose share the fetch uses. It is empty for a copy that serves all of its projects."""
        return self.reason.project

    @property
    def part_digests(self) -> PartDigests | None:
        """The digests for verifying the blob part by part, or None if that is not possible."""
        return PartDigests.for_blob(self.digest, self.size_bytes, self.parts)

    def with_sources(self, stores: Iterable[StoreId]) -> BlobRequest:
        """Return a copy with `stores` appended to the sources, without duplicates."""
        return replace(self, sources=tuple(dict.fromkeys((*self.sources, *stores))))


class WorkSource(Protocol):
    """A source of blobs to fetch in the background, without a request from any reader."""

    def next(self) -> BlobRequest | None:
        """Return the most urgent blob that is not in flight, or None. Called only when a slot is free."""

    def on_finished(self, digest: Digest, *, stored: bool, tried: bool = True) -> None:
        """Record that a fetch has finished, whether or not this source planned it.

        `stored` is true if the blob is now present. `tried` is false if the fetch was skipped because no store that has
        the blob is reachable.
        """


def message_batches(requests: Iterable[BlobRequest]) -> Iterator[list[BlobRequest]]:
    """Divide requests into batches with at most twice MAX_MESSAGE_PARTS_BYTES of part digests each."""
    batch: list[BlobRequest] = []
    for request in requests:
        batch.append(request)
        if sum(len(entry.parts) for entry in batch) >= MAX_MESSAGE_PARTS_BYTES:
            yield batch
            batch = []
    if batch:
        yield batch


def require_size(stream: RangeResponse, size_bytes: int) -> None:
    """Raise PeerProtocolError unless the source reports this size for the blob."""
    if stream.size_bytes != size_bytes:
        raise PeerProtocolError(f"the source reports a blob size of {stream.size_bytes} bytes, expected {size_bytes}")


class SourceBlocklist:
    """The sources that sent corrupt data, each blocked for that blob for BLOCK_SECONDS."""

    def __init__(self) -> None:
        self._blocked = TTLCache[tuple[StoreId, Digest], None](MAX_ENTRIES, BLOCK_SECONDS, clock.monotonic)

    def block(self, digest: Digest, bad_sources: Collection[StoreId]) -> None:
        """Log `bad_sources`, if there are any, and block them as sources of this blob."""
        if bad_sources:
            log.warning("peer_digest_mismatch", extra={"digest": str(digest), "stores": sorted(bad_sources)})
        self._blocked.update(((store, digest), None) for store in bad_sources)

    def without_blocked(self, request: BlobRequest) -> BlobRequest:
        """Return the request without its blocked sources. Raises SourcesUnreachable if that leaves none."""
        sources = tuple(store for store in request.sources if (store, request.digest) not in self._blocked)
        if not sources and request.sources:
            raise SourcesUnreachable("every store that has the blob recently sent corrupt data", request.digest)
        return replace(request, sources=sources)

"""Runs a `Fetcher` against fake blob sources."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

from consensus.model.names import Digest, StoreId
from consensus.model.parts import PartHasher
from consensus.model.policy import BandwidthLimit
from node.storage.downloads import FilesystemDownloads
from node.storage.filesystem import FilesystemStore
from replication.fetch.fetcher import Fetcher
from replication.fetch.outcomes import TransferRecord
from replication.fetch.ratelimit import BandwidthLimiter
from replication.fetch.sources import BlobRequest, Priority, WorkSource
from replication.fetch.transfer import Transfer
from replication.peers.directory import PeerBlobNotFound, PeerUnreachable
from replication.peers.link import LinkLimit
from replication.peers.messages import NO_REASON, RangeResponse, TransferReason
from tests.support.content import MIB, single_chunk, typed_digest
from tests.support.waiting import until

PIECE = 128 * 1024  # The part size under the `small_parts` fixture.
STORE, OTHER = StoreId("1" * 32), StoreId("2" * 32)
REGION_OF_STORE = {STORE: "eu", OTHER: "ap"}
EU, AP = REGION_OF_STORE


@dataclass
class GatedSource:
    """A blob source that responds only once `open` is set, and whose stores can fail in several ways.

    A store in `corrupt` sends zeros from the offset `corrupt_from` on. A store in `empty` has no blobs. A store in
    `stalls_after` stops sending after that many bytes. A request for a blob in `silent` gets no response.
    """

    contents: dict[Digest, bytes] = field(default_factory=dict)
    open: asyncio.Event = field(default_factory=asyncio.Event)
    corrupt: set[StoreId] = field(default_factory=set)
    empty: set[StoreId] = field(default_factory=set)
    unreachable: set[StoreId] = field(default_factory=set)
    corrupt_from: int = 0
    stalls_after: dict[StoreId, int] = field(default_factory=dict)
    silent: set[Digest] = field(default_factory=set)
    requests: list[tuple[StoreId, Digest]] = field(default_factory=list)

    def add(self, content: bytes, *stores: StoreId) -> BlobRequest:
        """Add a blob, and return a request for it that names these stores, or `STORE` if none are given."""
        digest = typed_digest(content)
        self.contents[digest] = content
        hasher = PartHasher()
        hasher.update(content)
        return BlobRequest(digest, len(content), stores or (STORE,), hasher.digests(len(content)))

    @asynccontextmanager
    async def stream_blob(
        self, store: StoreId, digest: Digest, start: int, stop: int, reason: TransferReason = NO_REASON
    ) -> AsyncIterator[RangeResponse]:
        self.requests.append((store, digest))
        await self.open.wait()
        if digest in self.silent:
            await asyncio.Event().wait()
        if store in self.unreachable:
            raise PeerUnreachable(store)
        if digest not in self.contents or store in self.empty:
            raise PeerBlobNotFound(store)
        content = self.contents[digest]
        sent = content[: self.corrupt_from].ljust(len(content), b"\0") if store in self.corrupt else content
        yield RangeResponse(len(content), _send(sent[start:stop], self.stalls_after.get(store)))

    def rtt_seconds(self, store: StoreId) -> float:
        return int(store[:1]) / 100


async def _send(content: bytes, stall_after: int | None) -> AsyncIterator[bytes]:
    yield content[:stall_after]
    if stall_after is not None and stall_after < len(content):
        await asyncio.Event().wait()


@dataclass
class ZeroSource:
    """A distant source whose only blob is 8 MiB of zeros. It records the length of each requested range."""

    requests: list[int] = field(default_factory=list)

    @asynccontextmanager
    async def stream_blob(
        self, store: StoreId, digest: Digest, start: int, stop: int, reason: TransferReason = NO_REASON
    ) -> AsyncIterator[RangeResponse]:
        self.requests.append(stop - start)
        yield RangeResponse(8 * MIB, single_chunk(bytes(stop - start)))

    def rtt_seconds(self, store: StoreId) -> float:
        return 0.1


@dataclass
class FakeCacheIndex:
    """An index of cached blobs. The test sets `advertised`, and `stored` records the blobs that the fetcher stored."""

    advertised: dict[Digest, list[StoreId]] = field(default_factory=dict)
    stored: list[Digest] = field(default_factory=list)

    def locations(self, digest: Digest) -> list[StoreId]:
        return self.advertised.get(digest, [])

    def record_stored(self, digest: Digest) -> None:
        self.stored.append(digest)

    def report_missing(self, store: StoreId, digest: Digest) -> None:
        self.advertised[digest] = [each for each in self.locations(digest) if each != store]


@dataclass
class FakeConsumer:
    """A consumer of bandwidth."""

    priority: Priority


def bandwidth_limiter(*limits: BandwidthLimit, hour: int = 0) -> BandwidthLimiter:
    """Return the limiter of the region `us`, configured with these limits at that hour of the day."""
    limiter = BandwidthLimiter("us", REGION_OF_STORE.get, defaultdict(LinkLimit).__getitem__)
    limiter.configure(limits, hour * 3_600_000)
    return limiter


def empty_store(directory: Path) -> FilesystemStore:
    """Open a new store for a fetcher to download into."""
    return FilesystemStore.at(directory / "blobs", store_id=StoreId("f" * 32), min_free_bytes=0)


@asynccontextmanager
async def running_fetcher(
    store: FilesystemStore,
    source: GatedSource,
    cache_index: FakeCacheIndex | None = None,
    work_source: WorkSource | None = None,
    check_allowed: Callable[[Digest], None] = lambda _: None,
    *,
    seconds: float = 20,
) -> AsyncIterator[tuple[Fetcher, list[TransferRecord]]]:
    """Yield a fetcher, and the list to which it appends a record of each finished transfer."""
    records: list[TransferRecord] = []
    downloads = FilesystemDownloads(
        store.directory.parent / "downloads", store, incarnation="1", check_allowed=check_allowed
    )
    fetcher = Fetcher(
        source,
        store,
        downloads,
        observe=records.append,
        limiter=bandwidth_limiter(),
        cache_index=cache_index,
        work_sources=[work_source] if work_source else [],
    )
    async with asyncio.timeout(seconds), fetcher:
        yield fetcher, records


async def follow(fetcher: Fetcher, request: BlobRequest) -> None:
    """Subscribe to a whole blob and wait until it has arrived. Raise the transfer's error if it fails."""
    subscription = fetcher.subscribe(request, 0, request.size_bytes)
    try:
        async for _ in subscription.updates():
            pass
    finally:
        subscription.unsubscribe()


async def until_idle(fetcher: Fetcher) -> None:
    """Wait until all transfers have ended. Readers receive the last bytes before the blob is stored."""
    await until(lambda: not fetcher.status.transfers)


def transfers(fetcher: Fetcher) -> list[Transfer]:
    """Return the transfers in progress."""
    return list(fetcher._transfers.values())

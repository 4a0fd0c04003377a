"""Evicts cached blobs when they exceed `storage.cache_max_bytes`, or when the disk needs the space for pushes.

The rules are in `replication.placement.eviction`.

The cache is measured whenever it may have changed, using at most a fifth of a core. The last read time of a cached blob
is recorded on its file, so that it survives a restart.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

from consensus.errors import LogUnavailable
from consensus.model.names import Digest, StoreId
from consensus.state.read.events import latest_cursor
from consensus.state.read.gc_queries import grace_seconds, unlinked_and_unknown_blobs
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node import pace
from node.cluster import calls
from node.cluster.client import call_member
from node.cluster.roles import placement_policy
from node.cluster.settings import current_settings
from node.cluster.store_listing import Shard, StoreListing
from node.config.schema import Config
from node.metadata.background_reads import LocalReader
from node.metadata.consistency import CatchUpStatus
from node.runtime import threads
from node.runtime.disk_space import SpaceLimit, missing_bytes
from node.schemas.replication import DigestsRequest
from node.storage.base import age_cutoff
from node.storage.filesystem import FilesystemStore
from node.telemetry import metrics
from replication.peers.client import PeerClient
from replication.peers.directory import PeerError
from replication.placement.eviction import CachedBlob, bytes_to_evict, is_evictable, least_recently_read
from replication.placement.scan import PolicyScan
from replication.stores import StoreError, StoreFailed
from replication.timing import SCAN_SECONDS

SPACE_CHECK_SECONDS = 5.0  # The time between two checks of the free space, while no scan is needed.
MIN_AGE_SECONDS = 1200.0  # By this age, even a very slow push that found its blob here has recorded that in the log.
MAX_CANDIDATES = 10_000  # Per scan.
BATCH_SIZE = 500

log = logging.getLogger(__name__)


class CacheEvictor:
    """Evicts cached blobs from the store of one node.

    `get_status` reports whether the metadata is caught up, and may raise LogUnavailable. Eviction requires that,
    because a push in another region may be relying on a copy that this node confirmed. `on_required_evicted` is called
    if an evicted blob turns out to be required by a new policy.
    """

    def __init__(
        self,
        region: str,
        listing: StoreListing,
        blobs: FilesystemStore,
        peers: PeerClient,
        config: Config,
        *,
        get_status: Callable[[], Awaitable[CatchUpStatus]],
        on_required_evicted: Callable[[], None],
    ) -> None:
        self._region = region
        self._listing = listing
        self._blobs = blobs
        self._jumps = clock.ClockJumps()
        self._peers = peers
        self._max_bytes = config.storage.cache_max_bytes
        self._config = config
        self._get_status = get_status
        self._on_required_evicted = on_required_evicted
        self._is_over_limit = False  # The last scan could not get the cache below its limit.
        self._measured: object = None  # The shards and the version of the requirements at the last measurement.

    async def run(self, read_local: LocalReader) -> None:
        """Evict blobs until cancelled. A cache without a size limit is scanned only while space is low."""
        while True:
            if not self._max_bytes and not await self._missing_bytes():
                await asyncio.sleep(SPACE_CHECK_SECONDS)
                continue

            started_at = clock.monotonic()
            await self._run_round(read_local)
            settings = await read_local(current_settings)
            await asyncio.sleep(max(settings.capped_by_grace(SCAN_SECONDS), clock.monotonic() - started_at))

    async def record_reads(self, digests: Sequence[Digest]) -> None:
        """Update the last read time of blobs that clients have read recently, the most recent one last."""
        try:
            await threads.run(self._blobs.writers, partial(self._blobs.touch, digests))
        except StoreError as error:
            log.warning("access_time_update_failed", extra={"reason": str(error)})

    async def _missing_bytes(self) -> int:
        with suppress(OSError):  # The disk check reports this.
            return await asyncio.to_thread(missing_bytes, self._config, SpaceLimit.EVICTION)
        return 0

    async def _run_round(self, read_local: LocalReader) -> None:
        started_at = clock.monotonic()
        shards = [shard for shard in await self._listing.shards(read_local, is_urgent=True) if shard.cached]
        inputs = (shards, await read_local(self._requirements_version))
        needed_bytes = await self._missing_bytes()
        if inputs == self._measured and not self._is_over_limit and not needed_bytes:
            return

        cached_bytes, candidates = await self._scan_cache(read_local, shards)
        metrics.CACHE_BYTES.set(cached_bytes)
        over_limit_bytes = bytes_to_evict(cached_bytes, self._max_bytes) if self._max_bytes else 0
        excess_bytes = max(over_limit_bytes, min(needed_bytes, cached_bytes))
        if excess_bytes and await self._is_caught_up():
            excess_bytes -= await self._evict(read_local, candidates, excess_bytes, started_at)

        if excess_bytes > 0 and not self._is_over_limit:
            log.warning("cache_over_limit", extra={"size_bytes": excess_bytes})
        self._is_over_limit = excess_bytes > 0
        self._measured = inputs

    def _requirements_version(self, txn: ReadTxn) -> int | None:
        """Return a value that changes with the blobs that the policy requires here, which depend on tags too."""
        has_rules = self._region in placement_policy(txn, self._config.node.name).policy.target_regions
        return latest_cursor(txn) if has_rules else None

    def _min_age_seconds(self, txn: ReadTxn) -> float:
        settings = current_settings(txn)
        return grace_seconds(txn, settings.capped_by_grace(MIN_AGE_SECONDS))

    async def _is_caught_up(self) -> bool:
        with suppress(LogUnavailable):
            return (await self._get_status()).caught_up
        return False

    async def _scan_cache(self, read_local: LocalReader, shards: list[Shard]) -> tuple[int, list[CachedBlob]]:
        """Return the total size of the blobs that `_cached_only` selects, and the least recently read of them."""
        cached_bytes = 0
        oldest = list[CachedBlob]()
        for shard in shards:
            started_at = clock.monotonic()
            cached = await read_local(partial(self._cached_only, list(shard.cached)))
            files = await threads.run(self._blobs.readers, partial(self._blobs.access_times, cached))
            candidates = [CachedBlob(read_at, digest, size_bytes) for digest, size_bytes, read_at in files]
            cached_bytes += sum(candidate.size_bytes for candidate in candidates)
            oldest = least_recently_read([*oldest, *candidates], MAX_CANDIDATES)
            await asyncio.sleep(pace.EVICTION_SHARD.pause_after(clock.monotonic() - started_at))
        return cached_bytes, oldest

    async def _evict(
        self, read_local: LocalReader, candidates: Sequence[CachedBlob], excess_bytes: int, scanned_at: float
    ) -> int:
        """Evict up to about `excess_bytes`, as far as that is safe, and return the number of bytes removed.

        A blob that was read after the monotonic time `scanned_at` stays, because its place in `candidates` is outdated.
        """
        removed = removed_bytes = 0
        min_age_seconds = await read_local(self._min_age_seconds)
        for start in range(0, len(candidates), BATCH_SIZE):
            cutoff = age_cutoff(self._jumps, min_age_seconds + clock.monotonic() - scanned_at)
            selected = list[Digest]()
            selected_bytes = 0
            for candidate in await self._evictable(read_local, candidates[start : start + BATCH_SIZE]):
                if removed_bytes + selected_bytes < excess_bytes:
                    selected.append(candidate.digest)
                    selected_bytes += candidate.size_bytes

            size_bytes = await self._remove(selected, cutoff)
            still_cached = await read_local(partial(self._cached_only, selected))
            if len(still_cached) < len(selected):  # The policy changed in the meantime.
                self._on_required_evicted()

            removed += len(selected)
            removed_bytes += size_bytes
            if removed_bytes >= excess_bytes:
                break
        if removed_bytes:
            log.info("cache_evicted", extra={"blobs": removed, "size_bytes": removed_bytes})
        return removed_bytes

    async def _remove(self, digests: Sequence[Digest], cutoff: float) -> int:
        """Remove the blobs and return the bytes freed. A blob that cannot be removed does not block the others."""
        remove = partial(self._blobs.remove_older_than, cutoff=cutoff)
        try:
            return await threads.run(self._blobs.writers, partial(remove, digests))
        except StoreFailed as error:
            log.warning("cache_eviction_failed", extra={"reason": str(error)})
        size_bytes = 0
        for digest in digests:
            with suppress(StoreFailed):
                size_bytes += await threads.run(self._blobs.writers, partial(remove, [digest]))
        return size_bytes

    async def _evictable(self, read_local: LocalReader, candidates: Sequence[CachedBlob]) -> list[CachedBlob]:
        """Return the candidates whose presence is confirmed by a store that the metadata records for them."""
        own_store = self._blobs.store_id
        recorded = await read_local(partial(self._recorded_locations, [candidate.digest for candidate in candidates]))
        digests_by_store: defaultdict[StoreId, list[Digest]] = defaultdict(list)
        for digest, stores in recorded.items():
            if own_store in stores:
                continue
            for store in stores:
                digests_by_store[store].append(digest)

        responses = await asyncio.gather(
            *(self._confirm_presence(store, digests) for store, digests in digests_by_store.items())
        )
        confirmed = dict(zip(digests_by_store, responses, strict=True))

        evictable = []
        for candidate in candidates:
            if candidate.digest not in recorded:  # The policy has changed since the scan.
                continue
            confirming = [store for store in confirmed if candidate.digest in confirmed[store]]
            if is_evictable(own_store, recorded[candidate.digest], confirming):
                evictable.append(candidate)
        return evictable

    def _cached_only(self, digests: Sequence[Digest], txn: ReadTxn) -> list[Digest]:
        """Return the known blobs that are neither recorded for this store nor required here by the policy."""
        scan = PolicyScan(placement_policy(txn, self._config.node.name).policy, self._region, self._blobs.contains)
        recorded = txn.blobs_in_store(self._blobs.store_id, digests)
        _, unknown = unlinked_and_unknown_blobs(txn, digests)
        kept = {*recorded, *unknown}
        return [digest for digest in digests if digest not in kept and not scan.requires(txn, digest)]

    def _recorded_locations(self, digests: Sequence[Digest], txn: ReadTxn) -> dict[Digest, list[StoreId]]:
        """Return the recorded locations of those blobs that are only cached here."""
        return {digest: txn.blob_locations(digest) for digest in self._cached_only(digests, txn)}

    async def _confirm_presence(self, store: StoreId, digests: Sequence[Digest]) -> set[Digest]:
        """Return the blobs that the store's member confirms now, or an empty set if it does not respond."""
        member = await self._peers.directory.find_by_store(store)
        query = DigestsRequest(digests=tuple(map(str, digests)), include_report=False)
        with suppress(PeerError):
            presence = await call_member(self._peers, member, calls.blob_presence, query) if member else None
            if presence and presence.store_id == store:
                return {digest for digest in digests if str(digest) in presence.present}
        return set()

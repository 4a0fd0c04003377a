"""Asks other stores for a blob, so that a client is not told that an undeliverable blob exists.

Nothing is recorded. A blob whose holders have lost it or cannot be reached is uploaded again, which adds a location.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from http import HTTPStatus

from consensus.model.names import Digest, StoreId
from consensus.system import clock
from replication.peers.client import BLOBS_PATH, IDENTITY_SECONDS, PeerClient
from replication.peers.directory import PeerError, PeerUnreachable
from replication.peers.messages import PeerRequest

SILENT_SECONDS = 5.0  # How long a timeout is trusted. A refused connection is cheap to try again.


class StoreReachability:
    """One gateway's probes of other stores."""

    def __init__(self, peers: PeerClient) -> None:
        self._peers = peers
        self._silent_until: dict[StoreId, float] = {}
        self._probes: set[asyncio.Task[bool]] = set()

    async def any_delivers(self, stores: Collection[StoreId], digest: Digest, size_bytes: int) -> bool:
        """Return whether one of the stores confirms within IDENTITY_SECONDS that it has the blob, with this size."""
        now = clock.monotonic()
        responsive = [store for store in stores if self._silent_until.get(store, 0.0) <= now]
        pending = {asyncio.create_task(self._probe(store, digest, size_bytes)) for store in responsive}
        for probe in pending:  # The slower ones run to their end, because cancelling a request closes its connection.
            self._probes.add(probe)
            probe.add_done_callback(self._probes.discard)

        while pending:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            if any(probe.result() for probe in done):
                return True
        return False

    async def close(self) -> None:
        """Cancel the probes."""
        for probe in self._probes:
            probe.cancel()
        await asyncio.gather(*self._probes, return_exceptions=True)

    async def _probe(self, store: StoreId, digest: Digest, size_bytes: int) -> bool:
        try:
            async with asyncio.timeout(IDENTITY_SECONDS):
                try:
                    return await self._has_blob(store, digest, size_bytes)
                except PeerUnreachable:  # A pooled connection may have been closed, or another member shares the store.
                    return await self._has_blob(store, digest, size_bytes)
        except TimeoutError:
            directory = self._peers.directory
            directory.invalidate(directory.find_cached_by_store(store) or "")
            self._silent_until[store] = clock.monotonic() + SILENT_SECONDS
            return False
        except PeerError:
            return False

    async def _has_blob(self, store: StoreId, digest: Digest, size_bytes: int) -> bool:
        member = await self._peers.directory.find_by_store(store)
        if member is None:
            raise PeerUnreachable(f"no reachable member has store {store}")

        path = f"{BLOBS_PATH}/{digest}"
        request = PeerRequest("HEAD", path, (), None, expect_continue=False, timeout_seconds=2 * IDENTITY_SECONDS)
        response = await self._peers.request(member, request)
        if response.status == HTTPStatus.FORBIDDEN:  # A residency rule keeps the blob from this region. It is not lost.
            return True
        return response.status == HTTPStatus.OK and ("content-length", str(size_bytes)) in response.headers

"""Checks whether other stores can be reached, so that a client is not told that an undeliverable blob exists."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import suppress

from consensus.model.names import StoreId
from consensus.system import clock
from replication.peers.client import IDENTITY_SECONDS, PeerClient
from replication.peers.directory import PeerError

REACHABLE_SECONDS = 1.0  # How long a response is trusted.
SILENT_SECONDS = 5.0  # How long a timeout is trusted. A refused connection is cheap to try again.


class StoreReachability:
    """One gateway's probes of other stores. Concurrent checks of a store share one request."""

    def __init__(self, peers: PeerClient) -> None:
        self._peers = peers
        self._results: dict[StoreId, tuple[bool, float]] = {}  # Each with the time at which it expires.
        self._probes: dict[StoreId, asyncio.Task[bool]] = {}

    async def any_reachable(self, stores: Collection[StoreId]) -> bool:
        """Return whether a member that uses one of the stores responds within IDENTITY_SECONDS."""
        now = clock.monotonic()
        known = {store: result for store, (result, until) in self._results.items() if store in stores and until > now}
        if any(known.values()):
            return True

        for store in {*stores} - known.keys() - self._probes.keys():
            self._probes[store] = asyncio.create_task(self._probe(store))
        pending = {self._probes[store] for store in stores if store not in known}
        while pending:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            if any(task.result() for task in done):
                return True
        return False

    async def close(self) -> None:
        """Cancel the probes."""
        for task in self._probes.values():
            task.cancel()
        await asyncio.gather(*self._probes.values(), return_exceptions=True)

    async def _probe(self, store: StoreId) -> bool:
        directory = self._peers.directory
        started_at = clock.monotonic()
        is_reachable = False
        member = directory.find_cached_by_store(store)
        try:
            async with asyncio.timeout(IDENTITY_SECONDS):
                if member:
                    with suppress(PeerError):  # The directory then asks all members again.
                        directory.update(await self._peers.identity(member))
                is_reachable = await directory.find_by_store(store) is not None
        except TimeoutError:
            directory.invalidate(member or "")
        finally:
            del self._probes[store]

        now = clock.monotonic()
        if is_reachable or now - started_at > REACHABLE_SECONDS:
            trusted_seconds = REACHABLE_SECONDS if is_reachable else SILENT_SECONDS
            self._results[store] = is_reachable, now + trusted_seconds
        return is_reachable

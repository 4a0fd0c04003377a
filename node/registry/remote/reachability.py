"""Asks other stores for a blob, because neither the log nor the inventories show exactly which of them can deliver it.

Nothing is recorded. A blob that no store can deliver is uploaded again, which adds a location.
"""

import asyncio
from collections.abc import Collection, Coroutine, Iterable
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from typing import Any

from consensus.model.names import Digest, StoreId
from consensus.system import clock
from consensus.system.tasks import TaskSet
from consensus.system.timeouts import wait_in_steps
from replication.peers.client import BLOBS_PATH, PeerClient
from replication.peers.directory import PeerBusy, PeerError, PeerUnreachable
from replication.peers.messages import PeerRequest
from replication.timing import BUSY_SECONDS, LATE_SECONDS

MAX_WAITS = 5  # Of LATE_SECONDS each, for a member that responds to other requests meanwhile.


class StoreReachability:
    """One gateway's probes of other stores."""

    def __init__(self, peers: PeerClient) -> None:
        self._peers = peers
        self._silent_until: dict[str, float] = {}  # By store id or member name.
        self._probes = TaskSet()

    async def any_delivers(self, stores: Collection[StoreId], digest: Digest, size_bytes: int) -> bool:
        """Return whether one of `stores`, or else any other member, confirms that it has the blob with this size."""
        probes = [self._probe(store, digest, size_bytes, is_expected=True) for store in stores]
        store = await self._first_found(probes) or await self.find_source(stores, digest, size_bytes)
        return store is not None

    async def find_source(self, tried: Collection[StoreId], digest: Digest, size_bytes: int) -> StoreId | None:
        """Ask all members at once, and return the first store that has the blob and is not among the `tried` ones."""
        directory = self._peers.directory
        skipped = {member for member, identity in directory.last_known.items() if identity.store_id in tried}
        members = [member for member in directory.members if member not in skipped]
        return await self._first_found(self._probe_member(member, tried, digest, size_bytes) for member in members)

    async def close(self) -> None:
        """Cancel the probes."""
        await self._probes.cancel()

    async def _first_found(self, probes: Iterable[Coroutine[Any, Any, StoreId | None]]) -> StoreId | None:
        # The slower ones run to their end, because cancelling a request closes its connection.
        pending = set(map(self._probes.start, probes))

        while pending:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                if store := task.result():
                    return store
        return None

    async def _probe_member(
        self, member: str, tried: Collection[StoreId], digest: Digest, size_bytes: int
    ) -> StoreId | None:
        if self._is_silent(member):
            return None
        try:
            store = await self._peers.directory.store_of(member)
        except PeerError as error:
            if isinstance(error.__cause__, TimeoutError) and not isinstance(error, PeerBusy):
                self._silent_until[member] = clock.monotonic() + BUSY_SECONDS
            return None
        if store is None or store in tried:
            return None
        return await self._probe(store, digest, size_bytes, is_expected=False)

    async def _probe(self, store: StoreId, digest: Digest, size_bytes: int, *, is_expected: bool) -> StoreId | None:
        """Return the store if it confirms that it has the blob. A member that is busy gets more time."""
        if self._is_silent(store):
            return None
        directory = self._peers.directory
        answer = asyncio.create_task(self._confirms(store, digest, size_bytes, is_expected=is_expected))
        try:
            for _ in range(MAX_WAITS):
                await wait_in_steps(answer, LATE_SECONDS)
                if answer.done():
                    return store if answer.result() else None
                member = directory.find_cached_by_store(store) or ""
                if not self._peers.is_responding(member):
                    break
        finally:
            answer.cancel()

        directory.invalidate(member)
        self._silent_until[store] = clock.monotonic() + BUSY_SECONDS
        return None

    async def _confirms(self, store: StoreId, digest: Digest, size_bytes: int, *, is_expected: bool) -> bool:
        ask = partial(self._has_blob, store, digest, size_bytes, is_expected=is_expected)
        with suppress(PeerError):
            try:
                return await ask()
            except PeerUnreachable:  # A pooled connection may have been closed, or another member shares the store.
                return await ask()
        return False

    def _is_silent(self, store_or_member: str) -> bool:
        return clock.monotonic() < self._silent_until.get(store_or_member, 0.0)

    async def _has_blob(self, store: StoreId, digest: Digest, size_bytes: int, *, is_expected: bool) -> bool:
        member = await self._peers.directory.find_by_store(store)
        if member is None:
            raise PeerUnreachable(f"no reachable member has store {store}")

        request = PeerRequest("HEAD", f"{BLOBS_PATH}/{digest}", (MAX_WAITS + 1) * LATE_SECONDS)
        response = await self._peers.request(member, request)
        if response.status == HTTPStatus.FORBIDDEN:  # A residency rule. Members respond so even without the blob.
            return is_expected
        return response.status == HTTPStatus.OK and ("content-length", str(size_bytes)) in response.headers

"""Maps cluster members to the node and store IDs that they report, and defines the peer errors.

An identity is cached until a request to that member fails. A lookup that finds no match refreshes all identities.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection

from msgspec import Struct

from consensus.model.names import StoreId
from consensus.system import clock
from consensus.system.tasks import cancel_all
from replication.timing import TICK_SECONDS

SLOW_SECONDS = 20.0  # A member whose identity requests have timed out for this long counts as gone, and not as slow.
NEAR_SECONDS = 0.005  # Below this round-trip time, a few requests fill the link, and it needs no limit.
DISTANT_SECONDS = 0.025  # From this round-trip time on, slow start costs more than the extra requests for stripes.

log = logging.getLogger(__name__)


class PeerError(Exception):
    """Base class for errors in requests between nodes."""


class PeerUnreachable(PeerError):
    """The response was missing or incomplete. The request may still have taken effect."""


class PeerBusy(PeerUnreachable):
    """The member was late or refused the request for lack of capacity, but it is working."""


class PeerProtocolError(PeerError):
    """The response was malformed or did not match the request."""


class PeerBlobNotFound(PeerError):
    """The member's store does not have the blob."""


class UploadEnded(PeerError):
    """The upload no longer exists on the member, because it was committed or removed."""


class PeerBlobDenied(PeerError):
    """A residency rule does not allow the blob in this region. This node may not have applied the rule yet."""


class PeerIdentity(Struct, frozen=True, omit_defaults=True):
    """The identity that a member reports. With `shares_store`, others in its region may use the same store."""

    member: str
    node_id: str
    store_id: StoreId
    region: str
    shares_store: bool = False
    cluster_id: str = ""

    def may_share_store_with(self, other: PeerIdentity) -> bool:
        """Return whether this member and `other` are allowed to use the same store."""
        return self.shares_store and other.shares_store and self.region == other.region


FetchIdentity = Callable[[str], Awaitable[PeerIdentity]]


class PeerDirectory:
    """A cache of the identities of `members`, which may change. `fetch_identity` raises PeerError in time."""

    def __init__(self, members: Collection[str], fetch_identity: FetchIdentity) -> None:
        self.members = members
        self._fetch_identity = fetch_identity
        self.last_known: dict[str, PeerIdentity] = {}  # Each member's last identity, kept even after invalidation.
        self._cache: dict[str, PeerIdentity] = {}
        self._requested_at: dict[str, float] = {}
        self._timing_out_since: dict[str, float] = {}
        self._pending: dict[str, asyncio.Task[None]] = {}

    async def find_by_node(self, node_id: str) -> str | None:
        """Return the member with this node ID, or None if no reachable member has it."""
        return await self._find(lambda identity: identity.node_id == node_id)

    def may_be_slow(self, node_id: str) -> bool:
        """Return whether this node is known, and its identity requests began to time out within SLOW_SECONDS."""
        for member, since in self._timing_out_since.items():
            if self.last_known[member].node_id == node_id:
                return clock.monotonic() - since < SLOW_SECONDS
        return False

    async def find_by_store(self, store_id: StoreId) -> str | None:
        """Return a member that uses this store, or None if no reachable member does."""
        return await self._find(lambda identity: identity.store_id == store_id)

    async def store_of(self, member: str) -> StoreId | None:
        """Return the member's store ID, or None if another member has claimed that ID. Raises PeerError."""
        if member not in self._cache:
            self.update(await self._fetch_identity(member))
        identity = self._cache.get(member)
        return identity.store_id if identity else None

    def find_cached_by_store(self, store_id: StoreId) -> str | None:
        """Return a member that uses this store according to the cache, without sending any request."""
        return self._find_cached(lambda identity: identity.store_id == store_id)

    def last_identity(self, store_id: StoreId) -> PeerIdentity | None:
        """Return the identity of a member that has reported the store, even if it has failed since, or None."""
        return next((identity for identity in self.last_known.values() if identity.store_id == store_id), None)

    def update(self, identity: PeerIdentity) -> None:
        """Cache a reported identity. If two members claim a store that they do not share, the first one wins."""
        owner = self.find_cached_by_store(identity.store_id)
        if owner not in {None, identity.member} and not identity.may_share_store_with(self._cache[owner]):
            log.error("duplicate_store_id", extra={"store": identity.store_id, "members": [owner, identity.member]})
            self.invalidate(identity.member)
            return
        self._cache[identity.member] = self.last_known[identity.member] = identity
        self._timing_out_since.pop(identity.member, None)

    def invalidate(self, member: str) -> None:
        """Drop the member's cached identity after a failure, since a different node may respond next time."""
        if self._cache.pop(member, None):
            self._requested_at.pop(member, None)

    def forget_removed(self) -> None:
        """Drop the identities of the nodes that are no longer members."""
        for member in self.last_known.keys() - set(self.members):
            self.invalidate(member)
            del self.last_known[member]
            self._timing_out_since.pop(member, None)

    async def close(self) -> None:
        """Cancel the pending identity requests."""
        await cancel_all(self._pending.values())

    async def _find(self, matches: Callable[[PeerIdentity], bool]) -> str | None:
        member = self._find_cached(matches)
        if member is None:
            self._refresh_all()
        pending = set(self._pending.values())  # Do not wait for requests that other lookups start later.
        while member is None and pending:
            _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            member = self._find_cached(matches)
        return member

    def _find_cached(self, matches: Callable[[PeerIdentity], bool]) -> str | None:
        return next((member for member, identity in self._cache.items() if matches(identity)), None)

    def _refresh_all(self) -> None:
        """Request the identities, but not too often, because any client can name a nonexistent node."""
        now = clock.monotonic()
        for member in self.members:
            requested_at = self._requested_at.get(member, -TICK_SECONDS)
            if member not in self._pending and now - requested_at >= TICK_SECONDS:
                self._requested_at[member] = now
                self._pending[member] = asyncio.get_running_loop().create_task(self._refresh(member))

    async def _refresh(self, member: str) -> None:
        try:
            self.update(await self._fetch_identity(member))
        except PeerError as error:
            if isinstance(error.__cause__, TimeoutError) and member in self.last_known:
                self._timing_out_since.setdefault(member, clock.monotonic())
            else:
                self._timing_out_since.pop(member, None)
        finally:
            del self._pending[member]

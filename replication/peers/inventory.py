"""The inventory gossip protocol, through which nodes advertise their cached blobs. Does no I/O.

A cached blob is one that a node stores although the metadata does not record that location. Each node gives every
change to its inventory a sequence number, and lists each blob under the number of its latest change. A peer requests
the changes after its cursor one page at a time, so lost or repeated pages are harmless. With the parameter `wait`, a
request that finds no changes is held for up to LONG_POLL_SECONDS.

The pages restart from 0 if the node's incarnation has changed, which invalidates its sequence numbers, or if removals
that the peer has not seen were compacted. The peer keeps its old entries until this full resync has finished, and then
drops the entries that were not sent again.

Advertised locations are only hints. A wrong one costs a single request and is then removed with `report_missing`.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated

import msgspec

from consensus.errors import DECODE_ERRORS, InvalidName
from consensus.model.names import Digest, StoreId
from replication.peers.directory import PeerProtocolError

PAGE_ENTRIES = 3072  # Fits in PeerClient's response size limit, even with the longest digests.
PROPAGATION_SECONDS = 1.5  # The time in which a cluster of up to three members learns of a newly cached blob.
LONG_POLL_SECONDS = 8.0  # The health check `peer_api` expects a request from some member within ten seconds.
MAX_ADVERTISED_BLOBS = 1 << 22  # The maximum number of advertised blobs accepted from one node.

INVENTORY_PATH = "/meridian/peer/v1/inventory"

SequenceNumber = Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]
HexId = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{32}\Z")]


class InventoryPage(msgspec.Struct, frozen=True, kw_only=True):
    """The inventory changes with sequence numbers after `begin`, up to and including `end`.

    `added` and `removed` contain packed digests. Removals up to sequence number `compacted` are no longer recorded.
    `more` is true if further changes follow. `scanned` is true if the node has scanned its whole store during this
    incarnation, so that the inventory is complete.
    """

    store_id: HexId
    incarnation: HexId
    begin: SequenceNumber
    end: SequenceNumber
    compacted: SequenceNumber
    more: bool
    scanned: bool
    added: Annotated[tuple[bytes, ...], msgspec.Meta(max_length=PAGE_ENTRIES)]
    removed: Annotated[tuple[bytes, ...], msgspec.Meta(max_length=PAGE_ENTRIES)]

    def encode(self) -> bytes:
        """Encode the page as MessagePack."""
        return msgspec.msgpack.encode(self)

    @classmethod
    def decode(cls, body: bytes) -> InventoryPage:
        """Decode and validate a page. Raises PeerProtocolError."""
        try:
            page = msgspec.msgpack.decode(body, type=cls)
            for packed in (*page.added, *page.removed):
                Digest.from_bytes(packed)
        except (*DECODE_ERRORS, InvalidName) as error:
            raise PeerProtocolError(f"invalid inventory page: {error}"[:300]) from error

        count = len(page.added) + len(page.removed)
        if count > PAGE_ENTRIES or count > page.end - page.begin or (page.more and not count):
            raise PeerProtocolError(
                f"invalid inventory page: {count} changes for sequence numbers {page.begin} to {page.end}"
            )
        return page


@dataclass(frozen=True, slots=True)
class InventoryCursor:
    """The local node's position in one peer's inventory.

    `round` increases with every full resync. `synced` becomes true once the whole resync has been received, at which
    point entries from earlier rounds are dropped. `compacted` is taken from the first page of the round.
    """

    incarnation: str = ""
    position: int = 0
    compacted: int = 0
    round: int = 0
    synced: bool = False

    def advance(self, page: InventoryPage) -> InventoryCursor:
        """Return the cursor after `page`. Raises PeerProtocolError unless the page starts here or at 0."""
        if (page.incarnation, page.begin) == (self.incarnation, self.position):
            compacted = self.compacted
            round_number = self.round
            synced = self.synced
        elif page.begin == 0:
            compacted = page.compacted
            round_number = self.round + 1
            synced = False
        else:
            raise PeerProtocolError(f"the inventory page starts at {page.begin}, expected {self.position}")

        ends_resync = page.scanned and not page.more
        return InventoryCursor(page.incarnation, page.end, compacted, round_number, synced=synced or ends_resync)

    @property
    def query(self) -> str:
        """The query string that requests the next page."""
        return f"incarnation={self.incarnation}&after={self.position}&compacted={self.compacted}"


class CacheIndex:
    """An index of the blobs that are cached on other nodes. Its methods never raise. This base class is empty."""

    def locations(self, digest: Digest) -> Sequence[StoreId]:
        """Return the stores of other nodes that advertise the blob."""
        return ()

    def record_stored(self, digest: Digest) -> None:
        """Record that this node now has a copy of the blob."""

    def report_missing(self, store: StoreId, digest: Digest) -> None:
        """Record that the store does not have the blob, although it was advertised."""

    async def until_changed(self, sequence: int) -> None:
        """Wait until this node's inventory has a change after `sequence`, or cannot be read."""

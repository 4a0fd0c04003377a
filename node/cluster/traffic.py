"""The count of the blob data that a request on the peer API moves between two regions.

The member that answers the request counts, because every kind of transfer ends there, including the parts of one that
fails. A handler that sends or receives blob data calls `count_sent` or `count_received`.
"""

from collections.abc import Callable
from contextvars import ContextVar
from typing import NamedTuple

from consensus.model.names import Digest
from replication.peers.messages import TransferReason


class LinkTraffic(NamedTuple):
    """Blob data on its way between two regions. `blob` is needed only if the reason names no repository."""

    source: str
    destination: str
    reason: TransferReason
    blob: Digest | None = None


TrafficCounter = Callable[[LinkTraffic, int], None]


class PeerLink(NamedTuple):
    """The two different regions at the ends of a request, and the counter of its bytes."""

    own_region: str
    peer_region: str
    counter: TrafficCounter


current_link: ContextVar[PeerLink | None] = ContextVar("current_link", default=None)


def count_sent(reason: TransferReason, size_bytes: int, blob: Digest | None = None) -> None:
    """Count bytes of the response, if the current request is from a member in another region."""
    link = current_link.get()
    if link and size_bytes:
        link.counter(LinkTraffic(link.own_region, link.peer_region, reason, blob), size_bytes)


def count_received(reason: TransferReason, size_bytes: int) -> None:
    """Count bytes of the current request, if it is from a member in another region."""
    link = current_link.get()
    if link and size_bytes:
        link.counter(LinkTraffic(link.peer_region, link.own_region, reason), size_bytes)

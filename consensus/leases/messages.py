"""The lease messages, their encoding, and a filter for redundant renewals.

A message is encoded as a version byte, a kind byte and a msgpack map. Fields added by a later version are ignored.
Messages may be lost, duplicated, delayed and reordered.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

import msgspec

from consensus.errors import DECODE_ERRORS, InvalidMessage
from consensus.transport.connectivity import Connectivity

MAX_MESSAGE_BYTES = 4096

_VERSION = 1

_Count = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
_Seconds = Annotated[float, msgspec.Meta(ge=0, le=86_400)]
_Text = Annotated[str, msgspec.Meta(max_length=255)]


@dataclass(frozen=True, slots=True)
class LeaseRequest:
    """A node's request for a lease, which also reports its applied index.

    Attributes:
        nonce: Increases with each request of an incarnation.
        term: The highest term that the node has seen. It holds no lease from a lower term, and never will again.
        wants_lease: Whether the node requests a lease.
        releases_lease: The node holds no lease at all, and will not accept a grant for an earlier request.
        round_trip: The seconds that the last reply took to arrive.
        is_overloaded: Whether the node has recently lacked CPU time.
        is_distant: The node would request a lease if it were nearer to the leader.
        is_fit_to_lead: False if the node would give up the leadership again, for example because it is drained.
        connectivity: The node's links, or None if it reaches no quorum.
        is_attached: The request only renews a lease, and travels with a heartbeat of the log.
    """

    node: _Text
    incarnation: _Count
    nonce: _Count
    term: _Count
    applied: _Count
    wants_lease: bool
    releases_lease: bool
    round_trip: _Seconds = 0.0
    is_overloaded: bool = False
    is_distant: bool = False
    is_fit_to_lead: bool = True
    connectivity: Connectivity | None = None
    is_attached: bool = False


@dataclass(frozen=True, slots=True)
class LeaseGrant:
    """The grantor's reply to the request with the same nonce.

    Attributes:
        lease_seconds: The lease duration, counted from when the request was sent. None if the lease is denied.
        stable: The stable index, or 0 until the grantor has published one.
        reason: The human-readable reason for a denial.
        must_release: The node must release its current lease immediately (`LeaseHolder.release`).
        others_applied: The same as in `StableIndex`.
        is_attached: The same as in `LeaseRequest`.
    """

    term: _Count
    incarnation: _Count
    nonce: _Count
    lease_seconds: _Seconds | None
    stable: _Count
    commit: _Count
    reason: _Text = ""
    must_release: bool = False
    others_applied: _Count = 0
    is_attached: bool = False


@dataclass(frozen=True, slots=True)
class StableIndex:
    """The stable index, which the grantor sends whenever it advances.

    `others_applied` is an index that every holder except the receiver has applied. It is stable as far as the receiver
    has applied it too.
    """

    term: _Count
    stable: _Count
    commit: _Count
    others_applied: _Count = 0


LeaseMessage = LeaseRequest | LeaseGrant | StableIndex

_KINDS: tuple[type[LeaseMessage], ...] = (LeaseRequest, LeaseGrant, StableIndex)
_PREFIX = {kind: bytes((_VERSION, number)) for number, kind in enumerate(_KINDS)}
_ENCODER = msgspec.msgpack.Encoder()
_DECODERS = {_PREFIX[kind]: msgspec.msgpack.Decoder(kind) for kind in _KINDS}


def encode(message: LeaseMessage) -> bytes:
    """Encode a message.

    The result is at most MAX_MESSAGE_BYTES long if the fields are within their limits.
    """
    return _PREFIX[type(message)] + _ENCODER.encode(message)


def decode(data: bytes) -> LeaseMessage:
    """Decode a message produced by `encode`. Raises InvalidMessage for any other input."""
    decoder = _DECODERS.get(data[:2])
    if decoder is None or len(data) > MAX_MESSAGE_BYTES:
        raise InvalidMessage("the lease message has an unknown version or kind, or is too large")
    try:
        message: LeaseMessage = decoder.decode(memoryview(data)[2:])
    except DECODE_ERRORS as error:
        raise InvalidMessage(f"cannot decode the lease message: {error}") from error
    return message


class RenewalFilter:
    """The grantor's filter for grants that would only extend a lease slightly. It does no I/O.

    Every write makes every node report its applied index, and each report is a lease request. Replying to all of them
    would extend a lease of several seconds by a few milliseconds each time. A holder's report therefore gets a reply
    only once the lease would be extended by `interval_seconds`, or that much time has passed since the last reply.

    Skipping a grant is safe, because the rules allow for lost grants and the stable index is also published separately.
    That publication can be lost too when a stream breaks. A request therefore always gets a reply if it reports no
    progress, or if the request before it never arrived.
    """

    def __init__(self, interval_seconds: float) -> None:
        self._interval_seconds = interval_seconds
        self._last_request: dict[str, LeaseRequest] = {}  # The last request from each node.
        self._last_sent: dict[str, tuple[float, LeaseGrant]] = {}  # (time, last grant sent) for each node.

    def should_send(self, now: float, request: LeaseRequest, grant: LeaseGrant) -> bool:
        """Return whether `grant` should be sent in reply to `request`. If so, record it as sent."""
        previous = self._last_request.get(request.node)
        self._last_request[request.node] = request
        is_report = previous is not None and request.nonce == previous.nonce + 1 and request.applied > previous.applied
        if is_report and self._only_renews(now, grant, *self._last_sent[request.node]):
            return False
        self._last_sent[request.node] = now, grant
        return True

    def _only_renews(self, now: float, grant: LeaseGrant, sent_at: float, sent: LeaseGrant) -> bool:
        if (
            grant.lease_seconds is None
            or sent.lease_seconds is None
            or (grant.term, grant.incarnation) != (sent.term, sent.incarnation)
        ):
            return False
        return now - sent_at + max(0.0, grant.lease_seconds - sent.lease_seconds) < self._interval_seconds

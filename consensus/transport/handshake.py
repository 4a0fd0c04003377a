"""Peer identification, and the handshake that orders a peer's streams from old to new.

A member's certificate contains one DNS name of the form `<member>.<cluster id>.meridian`. That name is the peer's only
identity. Other certificate fields and anything that the peer sends are not used for it.

The handshake is sent as gRPC metadata when a stream is opened. It contains the protocol version, the cluster id, the
incarnation of the peer's process, and the generation of the stream within that process. Every call also carries
the member id, which distinguishes a member from any other node with the same name.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum

from consensus.errors import ConsensusError

PROTOCOL = 3  # The newest protocol that this build accepts.
OLDEST_PROTOCOL = 3  # Streams are opened with this one, because members of the previous release must accept them.
SUFFIX = ".meridian"
MEMBER_ID_KEY = "meridian-member-id"
MEMBER_OF_KEY = "meridian-member-of"

_KEYS = ("meridian-protocol", "meridian-cluster", "meridian-incarnation", "meridian-generation")
_NUMBER = re.compile(r"[0-9]{1,19}", re.ASCII)
_NAME = re.compile(r"([a-z0-9][a-z0-9.-]*)\.([0-9a-f]{32})\.meridian", re.ASCII)


class RejectReason(StrEnum):
    """The reason why a stream was rejected."""

    NO_IDENTITY = "no_identity"
    OTHER_CLUSTER = "other_cluster"
    NOT_A_MEMBER = "not_a_member"
    REMOVED = "removed"
    REVOKED = "revoked"
    OWN_CERTIFICATE = "own_certificate"
    BAD_HANDSHAKE = "bad_handshake"
    OTHER_PROTOCOL = "other_protocol"
    OUTDATED = "outdated"
    TOO_MANY_STREAMS = "too_many_streams"
    BAD_FRAME = "bad_frame"
    CLOSED = "closed"


class StreamRejected(ConsensusError):
    """A peer's certificate, handshake or frame was rejected.

    The message is sent to the peer and has no secrets.
    """

    def __init__(self, reason: RejectReason, message: str) -> None:
        super().__init__(message)
        self.reason = reason

    @classmethod
    def bad_frame(cls, message: str) -> StreamRejected:
        """Return the error for an invalid frame, as opposed to an invalid identity or handshake."""
        return cls(RejectReason.BAD_FRAME, message)


def dns_name(member: str, cluster_id: str) -> str:
    """Return the DNS name that a member's certificate must contain."""
    return f"{member}.{cluster_id}{SUFFIX}"


def member_from_certificate(names: Iterable[bytes], cluster_id: str) -> str:
    """Return the member name from a certificate's subject alternative names.

    Raises:
        StreamRejected: the names do not include exactly one member name, or it belongs to another cluster.
    """
    member_names = [name.decode("ascii", "replace") for name in names if name.endswith(SUFFIX.encode())]
    match = _NAME.fullmatch(member_names[0]) if len(member_names) == 1 else None
    if match is None:
        raise StreamRejected(RejectReason.NO_IDENTITY, "the certificate does not name exactly one member")

    member, member_cluster_id = match.groups()
    if member_cluster_id != cluster_id:
        raise StreamRejected(RejectReason.OTHER_CLUSTER, "the certificate belongs to another cluster")
    return member


@dataclass(frozen=True, slots=True)
class MemberIds:
    """The ids with which a node calls another one. An id is "" if it is unknown.

    Two clusters that were created from one configuration have the same names and certificates. They can even have a
    member id in common, because an empty node asks both to add it. `cluster_id` is that of the node's membership, and
    not the one in its certificate.
    """

    member_id: str = ""
    cluster_id: str = ""

    @property
    def metadata(self) -> tuple[tuple[str, str], ...]:
        """The ids encoded as gRPC metadata."""
        return (MEMBER_ID_KEY, self.member_id), (MEMBER_OF_KEY, self.cluster_id)


NO_IDS = MemberIds()


@dataclass(frozen=True, slots=True)
class Handshake:
    """The handshake that a member sends when it opens a stream.

    `generation` increases with each stream of a process. `incarnation` increases with each process of a member, even
    across reboots.
    """

    cluster_id: str
    incarnation: int
    generation: int

    @property
    def order_key(self) -> tuple[int, int]:
        """The key that orders the streams of one member. A greater key means a newer stream."""
        return self.incarnation, self.generation

    @property
    def metadata(self) -> tuple[tuple[str, str], ...]:
        """The handshake encoded as gRPC metadata."""
        values = (OLDEST_PROTOCOL, self.cluster_id, self.incarnation, self.generation)
        return tuple((key, str(value)) for key, value in zip(_KEYS, values, strict=True))

    @classmethod
    def parse(cls, metadata: Iterable[tuple[str, str | bytes]], cluster_id: str) -> Handshake:
        """Parse a peer's handshake from gRPC metadata.

        Raises:
            StreamRejected: a field is missing, repeated or invalid, or the protocol version or cluster differs.
        """
        pairs = [(key, value) for key, value in metadata if key in _KEYS]
        values = dict(pairs)
        if len(pairs) != len(_KEYS) or len(values) != len(_KEYS):
            raise StreamRejected(RejectReason.BAD_HANDSHAKE, "the handshake has missing or repeated fields")

        protocol, cluster, incarnation, generation = (values[key] for key in _KEYS)
        accepted = [str(number) for number in range(OLDEST_PROTOCOL, PROTOCOL + 1)]
        if protocol not in accepted:
            raise StreamRejected(
                RejectReason.OTHER_PROTOCOL, f"unsupported protocol version: this member uses {OLDEST_PROTOCOL}"
            )
        if cluster != cluster_id:
            raise StreamRejected(RejectReason.OTHER_CLUSTER, "the handshake is for another cluster")
        return cls(cluster_id, _parse_number(incarnation), _parse_number(generation))


def _parse_number(text: str | bytes) -> int:
    if not isinstance(text, str) or not _NUMBER.fullmatch(text):
        raise StreamRejected(RejectReason.BAD_HANDSHAKE, "the handshake's incarnation or generation is not a number")
    return int(text)

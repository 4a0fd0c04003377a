"""The transport port: the interface between the Raft engine and the network.

`consensus.transport.grpc` implements it with gRPC and mutual TLS. A transport delivers messages between authenticated
processes in order and at most once. It does not guarantee delivery and never retransmits, because Raft resends what was
lost.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

Message = dict[str, Any]
"""A message: a dict with string keys and msgpack values. Lists arrive as tuples."""

ReceiveCallback = Callable[[str, Message], None]
LinkCallback = Callable[[str, bool], None]

MAX_FRAME_BYTES = 16 * 1024 * 1024  # The size limit of one encoded message.
MAX_LENGTH = 16384  # The limit on the elements of one list or map in a message.
MAX_ELEMENTS = 262144  # The limit on the elements of all lists and maps in a message together.


class Transport(Protocol):
    """A non-blocking transport for Raft messages.

    Messages are delivered at most once, and in order within each incarnation of the sender. Messages that are queued or
    in flight when a link breaks are lost, and are not resent after reconnecting.
    """

    def start(self, receive: ReceiveCallback, on_link_change: LinkCallback) -> None:
        """Start sending and receiving.

        `receive(peer, message)` and `on_link_change(peer, up)` may be called from any thread and must return promptly.
        Neither is called concurrently with itself for the same peer. A receiver whose queue is full may block in
        `receive` for a fraction of the heartbeat interval, as `consensus.raft.inbox` does. Nothing more is read from
        that peer in the meantime.

        `on_link_change` is called only when the state of the outbound link changes. Messages from a peer may arrive
        while the link to it is down.
        """

    def send(self, peer: str, message: Message) -> bool:
        """Queue a message for `peer`.

        Return False, dropping the message, if there is no link, it is down or its queue is full. The queue is bounded
        in bytes and in messages. The sender must respect MAX_LENGTH and MAX_ELEMENTS, or the receiver rejects the
        stream.

        Raises:
            ValueError, TypeError: the message cannot be encoded within MAX_FRAME_BYTES. A retry will not help.
        """

    def round_trip_seconds(self, peer: str) -> float | None:
        """Return the smoothed round-trip time of the transport's heartbeats.

        Return None before the first reply, and while the link to `peer` or the link from it is down.
        """

    def close(self) -> None:
        """Stop all threads within two seconds. No callback is called after this returns. Idempotent."""

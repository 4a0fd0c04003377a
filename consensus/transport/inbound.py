"""The server side of the transport: the streams that peers open to this member.

Each peer has one active stream. A newer stream replaces the older one, and no further messages from the older one are
delivered. Any node with a valid certificate may open a stream, because it may be asking to join, or may be a member
that this node has not learned of yet.

Any protocol violation ends the stream with a gRPC status and one log line, and has no other effect. Connections that
fail in TLS (no certificate, or another CA) never reach this module, because gRPC closes them.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import grpc
from cryptography import x509

from consensus.model.members import MAX_MEMBERS, Membership
from consensus.system import clock
from consensus.transport.faults import CUT, POLL_SECONDS, LinkDelay, no_delay
from consensus.transport.frames import decode, heartbeat_frame, is_heartbeat
from consensus.transport.handshake import (
    MEMBER_ID_KEY,
    MEMBER_OF_KEY,
    Handshake,
    MemberIds,
    RejectReason,
    StreamRejected,
    member_from_certificate,
)
from consensus.transport.log_throttle import ThrottledLogger
from consensus.transport.outbound import REMOVED_STATUS, SERVICE, STREAM
from consensus.transport.port import Message, ReceiveCallback

MAX_STREAMS_PER_PEER = 8  # Concurrent streams. All but the newest are closing.
ALIVE_SECONDS = 7.0  # An open stream with a frame this recent has a running process. See `CALM_HEARTBEATS`.
ABANDONED_SECONDS = 10.0  # No stream of a process that has ended is delayed for this long.

_MAX_PEERS = 4 * MAX_MEMBERS
_MAX_ORDER_KEY = (2**64, 0)  # Newer than any real stream.

_STATUS = {
    RejectReason.BAD_HANDSHAKE: grpc.StatusCode.INVALID_ARGUMENT,
    RejectReason.OTHER_PROTOCOL: grpc.StatusCode.UNIMPLEMENTED,
    RejectReason.OUTDATED: grpc.StatusCode.ALREADY_EXISTS,
    RejectReason.TOO_MANY_STREAMS: grpc.StatusCode.RESOURCE_EXHAUSTED,
    RejectReason.BAD_FRAME: grpc.StatusCode.INVALID_ARGUMENT,
    RejectReason.REMOVED: REMOVED_STATUS,
    RejectReason.CLOSED: grpc.StatusCode.UNAVAILABLE,
}

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class CallingNode:
    """A node that has called this one. `not_before` is the Unix time at which its certificate became valid."""

    name: str
    member_id: str
    not_before: float


@dataclass(slots=True)
class PeerAuthenticator:
    """The check of the nodes that call this one. Every service on the port uses it.

    `peers` are the names of the other members, and `membership` is the committed membership, from which removals and
    revocations are taken. Any thread may replace either.
    """

    local_name: str
    peers: frozenset[str]
    cluster_id: str
    member_id: str = ""
    membership: Membership | None = None
    link_delay: LinkDelay = no_delay

    def own_ids(self) -> MemberIds:
        """Return the ids with which this node calls the others."""
        membership = self.membership
        return MemberIds(self.member_id, membership.cluster_id if membership else "")

    def authenticate(self, context: grpc.ServicerContext) -> CallingNode:
        """Return the calling member. Those of its `MemberIds` that it has sent must match the membership.

        Raises:
            StreamRejected: the certificate or an id does not belong to another member of this cluster.
        """
        caller = self.identify(context)
        if caller.name not in self.peers:
            raise StreamRejected(RejectReason.NOT_A_MEMBER, "the certificate does not belong to a cluster member")

        membership = self.membership
        if membership is None:
            return caller
        is_same_member = caller.member_id in ("", membership.id_of(caller.name))
        is_same_cluster = _metadata_value(context, MEMBER_OF_KEY) in ("", membership.cluster_id)
        if not is_same_member or not is_same_cluster:
            raise StreamRejected(
                RejectReason.NOT_A_MEMBER,
                f"{self.local_name} knows {caller.name} by other ids, so they may be in different clusters",
            )
        return caller

    def identify(self, context: grpc.ServicerContext) -> CallingNode:
        """Return the calling node, which need not be a member. Its name is taken from its certificate.

        Raises:
            StreamRejected: the certificate is not valid for another node of this cluster, or the caller was removed.
        """
        auth: dict[str, Any] = dict(context.auth_context())
        name = member_from_certificate(auth.get("x509_subject_alternative_name", ()), self.cluster_id)
        member_id = _metadata_value(context, MEMBER_ID_KEY)
        certificate = x509.load_pem_x509_certificate(auth["x509_pem_cert"][0])
        caller = CallingNode(name, member_id[:64], certificate.not_valid_before_utc.timestamp())
        self.check(caller)
        if name == self.local_name:
            raise StreamRejected(RejectReason.OWN_CERTIFICATE, "the caller presented this member's own certificate")
        self.wait_while_cut(name, context)
        return caller

    def wait_while_cut(self, name: str, context: grpc.ServicerContext) -> None:
        """Block while a drill has cut the link to a caller, so that the caller sees a network partition.

        Raises:
            StreamRejected: the call ended during the wait.
        """
        while self.link_delay(name) == CUT:
            time.sleep(POLL_SECONDS)
            if not context.is_active():
                raise StreamRejected(RejectReason.CLOSED, "this member is isolated by a drill")

    def check(self, caller: CallingNode) -> None:
        """Check that a caller is still allowed. A long-lived stream must call this repeatedly.

        Raises:
            StreamRejected: the caller has been removed, or its certificate has been revoked.
        """
        membership = self.membership
        if membership is not None and membership.is_removed(caller.member_id):
            raise StreamRejected(RejectReason.REMOVED, f"member {caller.name} has been removed from the cluster")
        if membership is not None and membership.is_revoked(caller.name, caller.not_before):
            raise StreamRejected(
                RejectReason.REVOKED, f"this certificate was revoked when {caller.name} was removed from the cluster"
            )


def _metadata_value(context: grpc.ServicerContext, name: str) -> str:
    return next((str(value) for key, value in context.invocation_metadata() if key == name), "")


class PeerStream:
    """The active inbound stream of one peer. It also serializes the calls to `receive` for that peer."""

    def __init__(self) -> None:
        self._state_lock = threading.Lock()
        self._receive_lock = threading.Lock()
        self._newest = (-1, -1)
        self._owner: grpc.ServicerContext | None = None
        self._stream_count = 0
        self.last_frame_at = float("-inf")  # On the monotonic clock.

    @property
    def is_idle(self) -> bool:
        """Whether the peer has no open stream."""
        return not self._stream_count

    def attach(self, handshake: Handshake, context: grpc.ServicerContext) -> None:
        """Make this stream the peer's active stream, and cancel the previous one.

        Raises:
            StreamRejected: the stream is not newer than the last one, or the peer has too many open streams.
        """
        with self._state_lock:
            self._check_order(handshake)
            if self._stream_count >= MAX_STREAMS_PER_PEER:
                raise StreamRejected(RejectReason.TOO_MANY_STREAMS, "this peer has too many open streams")
            self._stream_count += 1
            self._newest = handshake.order_key
            self.last_frame_at = clock.monotonic()
            previous = self._owner
            self._owner = context

        if previous is not None:
            cancel: Callable[[], object] = previous.cancel
            cancel()

    def _check_order(self, handshake: Handshake) -> None:
        """Refuse an older stream, and any stream of a second process, such as a clone, while the first one sends."""
        silent_seconds = clock.monotonic() - self.last_frame_at
        is_other_process = handshake.incarnation != self._newest[0]
        # The original of a clone that has gone is the older process.
        is_successor = is_other_process and self._newest != _MAX_ORDER_KEY and silent_seconds > ABANDONED_SECONDS
        if handshake.order_key <= self._newest and not is_successor:
            raise StreamRejected(RejectReason.OUTDATED, "this peer has already opened a newer stream")
        if is_other_process and self._owner is not None and silent_seconds < ALIVE_SECONDS:
            raise StreamRejected(RejectReason.OUTDATED, "another process is running as this member")

    def detach(self, context: grpc.ServicerContext) -> None:
        """Record that the stream has ended."""
        with self._state_lock:
            self._stream_count -= 1
            if self._owner is context:
                self._owner = None

    def deliver(self, context: grpc.ServicerContext, message: Message, receive: ReceiveCallback, peer: str) -> bool:
        """Pass a message to `receive`.

        If another stream has become active, drop the message and return False.
        """
        with self._receive_lock:
            if self._owner is not context:
                return False
            receive(peer, message)
            return True

    def close(self, timeout_seconds: float) -> None:
        """Stop delivering messages and reject all future streams.

        Wait up to `timeout_seconds` for a call to `receive` that is still running.
        """
        with self._state_lock:
            self._owner = None
            self._newest = _MAX_ORDER_KEY
        if self._receive_lock.acquire(timeout=max(0.0, timeout_seconds)):
            self._receive_lock.release()


class InboundStreams:
    """The gRPC service that accepts the Raft streams of all peers. `last_message_at` is on the monotonic clock."""

    def __init__(self, authenticator: PeerAuthenticator) -> None:
        self.last_message_at = float("-inf")
        self._authenticator = authenticator
        self._lock = threading.Lock()
        # The key includes the member id, so that a second node with a member's name cannot displace that member.
        self._peer_streams: dict[tuple[str, str], PeerStream] = {}
        self._receive: ReceiveCallback | None = None
        self._throttled_log = ThrottledLogger(log)

    def handler(self) -> grpc.GenericRpcHandler[bytes, bytes]:
        """Return the handler to register with a gRPC server."""
        method = grpc.stream_stream_rpc_method_handler(self._serve)
        return grpc.method_handlers_generic_handler(SERVICE, {STREAM: method})

    def open(self, receive: ReceiveCallback) -> None:
        """Start accepting streams, and deliver their messages to `receive`."""
        self._receive = receive

    def close(self, timeout_seconds: float) -> None:
        """Stop delivering messages.

        Wait up to `timeout_seconds` for calls to `receive` that are still running.
        """
        deadline = clock.monotonic() + timeout_seconds
        with self._lock:
            self._receive = None
            peer_streams = list(self._peer_streams.values())
        for peer_stream in peer_streams:
            peer_stream.close(deadline - clock.monotonic())

    def silent_seconds(self, peer: str) -> float:
        """Return the time since the last heartbeat or message from `peer`, or infinity if there has been none."""
        with self._lock:
            times = [stream.last_frame_at for (name, _), stream in self._peer_streams.items() if name == peer]
        return clock.monotonic() - max(times, default=float("-inf"))

    def _serve(self, requests: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
        peer = "?"
        try:
            caller = self._authenticator.identify(context)
            peer = caller.name
            yield from self._handle_stream(caller, requests, context)
        except StreamRejected as error:
            self._throttled_log.warning(
                "raft_stream_refused",
                error.reason,
                reason=error.reason,
                detail=str(error),
                peer=peer,
                address=context.peer(),
            )
            if error.reason is RejectReason.REMOVED:
                context.set_trailing_metadata(((MEMBER_OF_KEY, self._former_cluster_id(context)),))
            context.abort(_STATUS.get(error.reason, grpc.StatusCode.PERMISSION_DENIED), str(error))

    def _former_cluster_id(self, context: grpc.ServicerContext) -> str:
        """Return the id of the cluster from which the caller was removed, or "" if it is unknown."""
        membership = self._authenticator.membership
        removals = membership.removed if membership else ()
        member_id = _metadata_value(context, MEMBER_ID_KEY)
        return next((removed.cluster_id for removed in removals if removed.member.id == member_id), "")

    def _attach(self, caller: CallingNode, context: grpc.ServicerContext) -> tuple[PeerStream, ReceiveCallback]:
        handshake = Handshake.parse(context.invocation_metadata(), self._authenticator.cluster_id)
        with self._lock:
            if self._receive is None:
                raise StreamRejected(RejectReason.CLOSED, "this member is shutting down")
            if len(self._peer_streams) >= _MAX_PEERS:
                self._peer_streams = {key: stream for key, stream in self._peer_streams.items() if not stream.is_idle}
            peer_stream = self._peer_streams.setdefault((caller.name, caller.member_id), PeerStream())
            peer_stream.attach(handshake, context)
            return peer_stream, self._receive

    def _handle_stream(
        self, caller: CallingNode, requests: Iterator[bytes], context: grpc.ServicerContext
    ) -> Iterator[bytes]:
        peer_stream, receive = self._attach(caller, context)
        try:
            yield heartbeat_frame(0)
            for frame in requests:
                self._authenticator.wait_while_cut(caller.name, context)
                self._authenticator.check(caller)
                peer_stream.last_frame_at = clock.monotonic()
                if is_heartbeat(frame):
                    yield frame
                    continue
                self.last_message_at = peer_stream.last_frame_at
                if not peer_stream.deliver(context, decode(frame), receive, caller.name):
                    return
        finally:
            peer_stream.detach(context)

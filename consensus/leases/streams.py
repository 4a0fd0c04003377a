"""The gRPC streams for lease messages. Each member keeps one bidirectional stream open to the leader.

A lease stream has its own connection, so that large entries and snapshots do not delay lease messages. The client and
the server treat messages as opaque bytes. They never retransmit, and queue very little. On a slow stream, a newer
message replaces the waiting one or pushes out the oldest, because each message carries the complete state.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress

import grpc
import grpc.aio

from consensus.errors import ConsensusError, InvalidMessage
from consensus.leases.messages import LeaseRequest, decode
from consensus.system.backoff import Backoff
from consensus.transport.handshake import MemberIds, StreamRejected
from consensus.transport.inbound import CallingNode, PeerAuthenticator
from consensus.transport.log_throttle import ThrottledLogger


class LeaseRequestInbox:
    """The lease requests that wait for the grantor's next tick.

    Only the newest request of each member is kept, because it supersedes the earlier ones.
    """

    def __init__(self, on_request: Callable[[], None]) -> None:
        self._on_request = on_request
        self._lock = threading.Lock()
        self._requests: dict[str, LeaseRequest] = {}
        self._newest: dict[str, LeaseRequest] = {}  # Including those that have been taken.

    def put(self, member: str, data: bytes) -> None:
        """Decode and store a member's request. Thread-safe.

        Raises:
            InvalidMessage: `data` is not a lease request from `member`.
        """
        request = decode(data)
        if not isinstance(request, LeaseRequest) or request.node != member:
            raise InvalidMessage("the message is not a lease request from the calling member")
        with self._lock:
            newest = self._newest.get(member)
            # The copy in a heartbeat, or a request on a stream that has been replaced, can arrive late.
            if newest and newest.incarnation == request.incarnation and newest.nonce >= request.nonce:
                return
            self._requests[member] = self._newest[member] = request
        self._on_request()

    def take(self) -> list[LeaseRequest]:
        """Remove and return all stored requests."""
        with self._lock:
            requests = list(self._requests.values())
            self._requests = {}
        return requests


SERVICE = "meridian.Leases"
STREAM = "Stream"
MAX_MESSAGE_BYTES = 4096
MAX_QUEUED_MESSAGES = 64  # Per member.
CONNECT_TIMEOUT_SECONDS = 5.0  # DNS, TCP, TLS and the call take four round trips of up to a second.
REPLY_TIMEOUT_SECONDS = 1.5  # The stream is reopened if the leader sends nothing for this long after a request.
MIN_BACKOFF_SECONDS = 0.05
MAX_BACKOFF_SECONDS = 1.0

MessageCallback = Callable[[str, bytes], None]
"""A callback that receives a member's message.

It raises ConsensusError for an invalid one, which ends the stream.
"""

_PATH = f"/{SERVICE}/{STREAM}"

log = logging.getLogger(__name__)


class LeaseClient:
    """A member's stream to the current leader. It belongs to one event loop.

    `run` keeps the stream open. `on_connected` is called each time that a stream has been opened.
    """

    def __init__(
        self,
        connect: Callable[[str], grpc.aio.Channel],
        on_message: MessageCallback,
        on_connected: Callable[[], None],
        own_ids: Callable[[], MemberIds] = MemberIds,
    ) -> None:
        self._own_ids = own_ids
        self._connect = connect
        self._on_message = on_message
        self._on_connected = on_connected
        self._throttled_log = ThrottledLogger(log)
        self._leader: str | None = None
        self._leader_changed = asyncio.Event()
        self._message: bytes | None = None
        self._message_ready = asyncio.Event()
        self._timeout: asyncio.Timeout | None = None  # The timeout of the stream that is open or being opened.

    def set_leader(self, leader: str | None) -> None:
        """Set the leader to connect to, closing any stream to the previous one. None means no connection."""
        if leader != self._leader:
            self._leader = leader
            self._leader_changed.set()
            if self._timeout is not None and not self._timeout.expired():
                self._timeout.reschedule(0.0)

    def send(self, message: bytes) -> None:
        """Queue a message, replacing any that has not been sent yet.

        The message is lost if no stream is open.
        """
        self._message = message
        self._message_ready.set()
        if self._timeout is not None and self._timeout.when() is None:
            self._timeout.reschedule(asyncio.get_running_loop().time() + REPLY_TIMEOUT_SECONDS)

    async def run(self) -> None:
        """Keep a stream to the leader open until cancelled, reconnecting with exponential back-off."""
        backoff = Backoff(MIN_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS)
        while True:
            self._leader_changed.clear()
            leader = self._leader
            delay = None
            if leader is not None:
                connected = await self._run_connection(leader)
                if connected:
                    backoff.reset()
                delay = backoff.next_delay()
            with suppress(TimeoutError):
                async with asyncio.timeout(delay):
                    await self._leader_changed.wait()

    async def _run_connection(self, leader: str) -> bool:
        """Open a stream to the leader and run it until it ends. Return whether it was ever established."""
        connected = False
        channel = self._connect(leader)
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_SECONDS) as self._timeout:
                self._message_ready.clear()
                call = channel.stream_stream(_PATH, None, None)(None, metadata=self._own_ids().metadata)
                await call.initial_metadata()
                connected = not call.done()
                if connected:  # If the call has already failed, reading from it raises the reason.
                    self._clear_timeout()
                    self._on_connected()
                await self._run_stream(leader, call)
        except TimeoutError:
            if not self._leader_changed.is_set():
                self._log_error(leader, "TIMEOUT", "the leader did not reply in time")
        except grpc.RpcError as error:
            code = error.code() if isinstance(error, grpc.aio.AioRpcError) else None
            self._log_error(leader, code.name if code else "UNKNOWN", str(error.details())[:500] if code else "")
        except ConsensusError as error:
            self._log_error(leader, "REJECTED", str(error))
        finally:
            self._timeout = None
            await channel.close(None)
        return connected

    async def _run_stream(self, leader: str, call: grpc.aio.StreamStreamCall[bytes, bytes]) -> None:
        writer = asyncio.create_task(self._write(call), name="lease-stream")
        try:
            while True:
                message = await call.read()
                if not isinstance(message, bytes):
                    raise StreamRejected.bad_frame("the leader closed the lease stream")
                self._clear_timeout()
                self._on_message(leader, message)
        finally:
            writer.cancel()
            await asyncio.gather(writer, return_exceptions=True)

    async def _write(self, call: grpc.aio.StreamStreamCall[bytes, bytes]) -> None:
        while True:
            await self._message_ready.wait()
            if self._leader_changed.is_set():
                return  # The message is meant for the next leader.
            self._message_ready.clear()
            await call.write(self._message or b"")

    def _clear_timeout(self) -> None:
        assert self._timeout is not None
        if not self._leader_changed.is_set():
            self._timeout.reschedule(None)

    def _log_error(self, leader: str, status: str, detail: str) -> None:
        self._throttled_log.warning("lease_stream_closed", status, peer=leader, status=status, detail=detail)


class LeaseServer:
    """The leader's side of the lease streams. It keeps only the newest stream of each member.

    `on_message` is called from the reader threads of the streams.
    """

    def __init__(self, authenticator: PeerAuthenticator, on_message: MessageCallback) -> None:
        self._authenticator = authenticator
        self._on_message = on_message
        self._throttled_log = ThrottledLogger(log)
        self._lock = threading.Lock()
        self._streams: dict[str, _ReplyQueue] = {}

    def handler(self) -> grpc.GenericRpcHandler[bytes, bytes]:
        """Return the handler to register with a threaded gRPC server."""
        method = grpc.stream_stream_rpc_method_handler(self._serve)
        return grpc.method_handlers_generic_handler(SERVICE, {STREAM: method})

    def send(self, member: str, message: bytes) -> None:
        """Queue a message for a member, or drop it if the member has no stream. Thread-safe and non-blocking."""
        with self._lock:
            replies = self._streams.get(member)
        if replies is not None:
            replies.put(message)

    def _serve(self, messages: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
        try:
            caller = self._authenticator.authenticate(context)
        except StreamRejected as error:
            self._log_error("?", error, context)
            context.abort(grpc.StatusCode.PERMISSION_DENIED, str(error))

        replies = _ReplyQueue()
        context.add_callback(replies.end)
        self._replace_stream(caller.name, replies)
        context.send_initial_metadata(())
        reader = threading.Thread(
            target=self._read,
            args=(caller, replies, messages, context),
            name=f"lease-stream-{caller.name}",
            daemon=True,
        )
        reader.start()
        try:
            yield from replies
        finally:
            replies.end()

    def _replace_stream(self, member: str, replies: _ReplyQueue) -> None:
        with self._lock:
            previous = self._streams.get(member)
            self._streams[member] = replies
        if previous is not None:
            previous.end()

    def _read(
        self, caller: CallingNode, replies: _ReplyQueue, messages: Iterator[bytes], context: grpc.ServicerContext
    ) -> None:
        try:
            for message in messages:
                if len(message) > MAX_MESSAGE_BYTES:
                    raise StreamRejected.bad_frame("the message is too long")
                self._authenticator.wait_while_cut(caller.name, context)
                if replies.ended:
                    return
                self._authenticator.check(caller)
                self._on_message(caller.name, message)
        except ConsensusError as error:
            self._log_error(caller.name, error, context)
        except grpc.RpcError:
            pass  # The client has disconnected. If it is still running, it logs the error itself.
        finally:
            replies.end()

    def _log_error(self, member: str, error: ConsensusError, context: grpc.ServicerContext) -> None:
        self._throttled_log.warning(
            "lease_stream_rejected", type(error).__name__, peer=member, detail=str(error), address=context.peer()
        )


class _ReplyQueue:
    """The messages to send on one stream. Iteration blocks for more messages until `end` is called."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._queue: deque[bytes] = deque(maxlen=MAX_QUEUED_MESSAGES)
        self.ended = False

    def put(self, message: bytes) -> None:
        with self._changed:
            self._queue.append(message)
            self._changed.notify()

    def end(self) -> None:
        with self._changed:
            self.ended = True
            self._changed.notify()

    def __iter__(self) -> Iterator[bytes]:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self.ended or self._queue)
                if self.ended:
                    return
                message = self._queue.popleft()
            yield message

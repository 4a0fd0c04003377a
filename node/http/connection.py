"""A single HTTP/1.1 client connection, with bounded resource use whatever the client sends.

Parsing is done by llhttp, through httptools. Pipelined requests are queued and served in order. Connections have no
timers of their own, which keeps ten thousand idle ones cheap: the server periodically calls `check_timeouts` on each.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from socket import socket
from typing import Any, Protocol, cast

import httptools

from consensus.system import entropy
from node.config.schema import LimitsConfig
from node.http.backlog import SMALL_READ_BYTES, InputBacklog
from node.http.batch import Batch
from node.http.cycle import READ_AHEAD_BYTES, CycleServer, RequestCycle
from node.http.forwarded import Forwarded, TrustedProxies
from node.http.head import (
    BODY_TIMEOUT,
    CLIENT_LIMIT_EXCEEDED,
    CONNECT_UNSUPPORTED,
    HEADER_TIMEOUT,
    HEADERS_TOO_LARGE,
    MALFORMED,
    TOO_MANY_CONNECTIONS,
    Rejection,
    RejectionError,
    RequestHead,
)
from node.http.request import FORWARDED, PEER_CONNECTION, AsgiApp
from node.http.writer import SocketWriter

MAX_PIPELINED = 64
MAX_FAST_BODY_BYTES = 4096
CYCLE_OVERHEAD_BYTES = 1500  # The approximate memory of a queued request, apart from its head.
LARGE_HEAD_BYTES = 16 * 1024  # Larger headers and trailers count as buffered input until the body is complete.
# The minimum rate of a request body, apart from the allowed pauses. Without it, a client could hold a connection
# forever by sending an occasional byte.
MIN_BODY_BYTES_PER_SECOND = 500
LINGER_SECONDS = 5.0
LINGER_BYTES = 16 * 1024 * 1024

log = logging.getLogger(__name__)


class FastPath(Protocol):
    """A handler that is tried before the application, for a request with no others queued before it.

    The request has no body, or is a POST whose short body has arrived together with its head.
    """

    def try_respond(
        self, method: bytes, head: RequestHead, writer: SocketWriter, client: str, date_line: bytes
    ) -> bool:
        """Write the whole response and return True, or write nothing and return False. Must not block."""

    def try_hold(self, cycle: RequestCycle) -> bool:
        """Return True to take over a POST without a body, and later call its `start` or `respond` unless it fails."""


class ConnectionServer(CycleServer, Protocol):
    """The part of `HttpServer` that a connection uses."""

    address: tuple[str, int] | None
    backlog: InputBacklog
    connections: set[HttpConnection]
    extensions: Mapping[str, Any]
    fast_path: FastPath | None
    held: set[HttpConnection]
    large_buffers: set[SocketWriter]
    limits: LimitsConfig
    proxies: TrustedProxies
    scheme: str
    writes: Batch

    def idle_seconds(self, now: float) -> float:
        """Return how long a connection may stay idle between two requests."""

    def app_for(self, connection: HttpConnection) -> AsgiApp | None:
        """Return the application that serves a new connection, or None if the connection must be closed."""

    def reserve(self, connection: HttpConnection, address: str) -> int:
        """Count the connection against the limit of the client at an IP address, and return the excess over it."""

    def release(self, connection: HttpConnection) -> None:
        """Stop counting the connection against its client's limit. Idempotent."""


class HttpConnection(asyncio.BufferedProtocol):
    """The asyncio protocol that parses one connection's requests and runs them in order."""

    transport: asyncio.Transport
    writer: SocketWriter
    app: AsgiApp

    def __init__(self, server: ConnectionServer, loop: asyncio.AbstractEventLoop, accepted: socket) -> None:
        self._socket = accepted
        self.server = server
        self.loop = loop
        self.client_key = ""  # The client whose connection limit this connection counts against.
        self.is_over_limit = False  # The client is over its limit, and the connection is opened only to send a 429.
        self.peer: tuple[str, int] | None = None  # The address of the socket's peer, or from a PROXY protocol header.
        self.is_proxy = False  # The peer is a trusted proxy, whose headers name the client of each request.
        self.is_via_proxy = False  # The peer is a trusted proxy, or has connected through one.
        self.certificate: dict[str, Any] = {}  # The client's verified TLS certificate, if it has one.
        self._parser: Any = None
        self._client: tuple[str, int] | None = None  # The client of the latest request.
        self._cycles: list[RequestCycle] = []  # The first is being served. The last may still be incomplete.
        self._reading_paused = False
        self._discarding_input = False  # Further input is dropped without being parsed.
        self._lingering_until = 0.0
        self._discarded_bytes = 0
        self.opened_at = self._last_activity_at = loop.time()
        # The time at which a body that is sent at the minimum rate would have reached this point.
        self._body_progress_at = self._last_activity_at
        self._head: RequestHead | None = None
        self._upgrade = False
        self._is_postponed = False  # The head is complete, and the fast path may serve it if its body is in this read.
        self._parser_progressed = False
        # Only one request per read may use the fast path. Otherwise thousands of pipelined requests would block all
        # other connections.
        self._used_fast_path = False
        self._unparsed_bytes = 0
        self._framing_bytes = 0  # The part of the last read that was not body data.
        self._backlog_bytes = 0  # Buffered input, as last reported to the server's backlog.

    # Event loop callbacks.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Verify the peer, register the connection, and reject it if a connection limit is exceeded."""
        self.transport = cast(asyncio.Transport, transport)
        self._last_activity_at = self.loop.time()  # A TLS handshake may have taken time since `__init__`.
        self._client = self.peer
        self.certificate = transport.get_extra_info("peercert") or {}
        large_buffers = None if self.certificate else self.server.large_buffers  # Members are few, and trusted.
        self.writer = SocketWriter(self.transport, self._socket, self.server.writes, large_buffers)

        app = self.server.app_for(self)
        if app is None:
            self._discarding_input = True
            self.abort()
            return

        self.app = app
        self.server.connections.add(self)
        if self.is_over_limit or len(self.server.connections) > self.server.limits.connections:
            self._discarding_input = True
            self._write_rejection(CLIENT_LIMIT_EXCEEDED if self.is_over_limit else TOO_MANY_CONNECTIONS)

    def connection_lost(self, exc: Exception | None) -> None:
        """Unregister the connection and fail its outstanding requests."""
        self.server.connections.discard(self)
        self.on_released()
        self.server.backlog.update(self.client_key, self._backlog_bytes, 0)
        self.server.backlog.large_reads.discard(self)
        self.server.release(self)
        self._discarding_input = True
        for cycle in self._cycles:
            cycle.fail()
        self._cycles.clear()
        self.writer.on_connection_lost()
        self._parser = None

    def eof_received(self) -> bool:
        """Handle the client's half-close. Stay open if the request is complete, so that it can get a response."""
        self.on_released()  # `check_timeouts` finds out whether the client has left.
        self.writer.flush()
        self._discarding_input = True
        if not self._cycles or self._lingering_until:
            return False
        return self._cycles[-1].on_client_eof() and self.transport.can_write_eof()  # TLS does not support half-close.

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the server's shared read buffer, which is smaller under memory pressure."""
        is_awaited = bool(self._cycles) and self._cycles[-1].awaits_body
        return self.server.backlog.buffer_for(self.client_key, is_awaited=is_awaited)

    def buffer_updated(self, nbytes: int) -> None:
        """Parse the bytes just read into the shared buffer, and enforce the input limits."""
        data = self.server.backlog.read_buffer[:nbytes]
        if self._discarding_input:
            self._discarded_bytes += len(data)
            if self._discarded_bytes > LINGER_BYTES:
                self.abort()
            return

        self._last_activity_at = self.loop.time()
        if self._cycles:
            self._body_progress_at = min(
                self._last_activity_at, self._body_progress_at + len(data) / MIN_BODY_BYTES_PER_SECOND
            )

        is_large_read = nbytes > SMALL_READ_BYTES and self.server.backlog.is_under_pressure(self.client_key)
        if is_large_read:
            self.server.backlog.large_reads.add(self)

        self._parser_progressed = self._used_fast_path = False
        self._framing_bytes = nbytes
        self._parse(data)
        if self._head and self._head.trailer_bytes is not None:
            self._head.trailer_bytes += self._framing_bytes
        if self._parser_progressed:
            self._unparsed_bytes = 0
        elif not self._discarding_input:
            self._limit_unparsed(len(data))
        if is_large_read or self._backlog_bytes or self._head or len(self._cycles) > 1:
            self._limit_backlog(len(data))

    def pause_writing(self) -> None:
        """Mark the transport's write buffer as full."""
        self.writer.is_full = True

    def resume_writing(self) -> None:
        """Wake the tasks that wait for space in the write buffer."""
        self.writer.resume()

    # Methods called by request cycles.

    def maybe_resume_reading(self) -> None:
        """Resume reading if the limits allow it. Called when the application can take more of the body."""
        if self._backlog_bytes and not self._limit_backlog():
            return
        if self._reading_paused and len(self._cycles) <= 1 and not self.transport.is_closing():
            self._reading_paused = False
            self._body_progress_at = self.loop.time()
            self.transport.resume_reading()

    def write_continue(self) -> None:
        """Send 100 (Continue), so that the client starts sending the body."""
        self._body_progress_at = self.loop.time()
        self.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")

    def abort(self) -> None:
        """Close the connection immediately and drop any unsent data."""
        self.transport.abort()

    def on_released(self) -> None:
        """Have the server check the timeouts again, which it does not while the fast path holds a request."""
        self.server.held.discard(self)

    def on_application_error(self, cycle: RequestCycle, rejection: Rejection) -> None:
        """Send an error, or abort the connection if the response has started so that the client sees the failure."""
        if cycle.aborted or cycle.response_complete:
            return
        if cycle.response_started or self.transport.is_closing():
            self.abort()
            return
        cycle.fail()
        self._cycles.clear()
        self._discarding_input = True
        self._write_rejection(rejection)

    def on_response_complete(self, cycle: RequestCycle) -> None:
        """Move on after the response to the first queued request has been written."""
        self.writer.end_response()
        if self.transport.is_closing() or not self._cycles:
            return
        if cycle.request_complete:
            self._finish_cycle()
        elif cycle.keep_alive and not self._discarding_input:
            self.maybe_resume_reading()  # The rest of the body is read and discarded.
        else:
            self._linger()

    # Parsing.

    def _parse(self, data: bytes | memoryview) -> None:
        if self._parser is None:
            self._parser = httptools.HttpRequestParser(self)
        try:
            self._parser.feed_data(data)
            if self._is_postponed:
                self._queue_request()
        except RejectionError as error:
            self._reject(error.rejection)
        except httptools.HttpParserUpgrade as upgrade:
            self._parse_without_upgrade(bytes(data[upgrade.args[0] :]))
        except httptools.HttpParserError as error:
            if not self._discarding_input:
                reason = error.__context__
                self._reject(reason.rejection if isinstance(reason, RejectionError) else MALFORMED)

    def _parse_without_upgrade(self, rest: bytes) -> None:
        """Ignore an Upgrade request: parse the head again without that header, then parse the remaining bytes."""
        assert self._head
        head = self._head.without_upgrade(self._parser.get_method(), self._parser.get_http_version())
        self._upgrade = False
        self._parse(head + rest)

    def on_message_begin(self) -> None:
        """Start a new request head (httptools callback)."""
        self._parser_progressed = True
        self._head = RequestHead(self.server.limits, self._last_activity_at)
        self._client = self.peer  # A proxy reuses its connections for other clients.

    def on_url(self, url: bytes) -> None:
        """Append to the request target, which may be delivered in pieces (httptools callback)."""
        assert self._head
        self._head.add_url(url)

    def on_header(self, name: bytes, value: bytes) -> None:
        """Record a header or trailer (httptools callback)."""
        assert self._head
        self._head.add_header(name, value)

    def on_headers_complete(self) -> None:
        """Serve the request on the fast path, or queue it for the application (httptools callback)."""
        assert self._head
        self._parser_progressed = True
        head = self._head
        parser = self._parser
        method = parser.get_method()
        if parser.should_upgrade():
            if method == b"CONNECT":
                raise RejectionError(CONNECT_UNSUPPORTED)
            self._upgrade = True
            return

        if self.is_via_proxy:
            head.forwarded = self._identify_client(head)
        keep_alive = self._is_keep_alive()
        has_short_body = method == b"POST" and 0 < (head.body_bytes or 0) <= MAX_FAST_BODY_BYTES
        if keep_alive and has_short_body:
            self._is_postponed = True
        elif not (keep_alive and self._try_fast_path(method, head)):
            self._queue_request()

    def _is_keep_alive(self) -> bool:
        return bool(self._parser.get_http_version() == "1.1" and self._parser.should_keep_alive())

    def _queue_request(self) -> None:
        """Queue the request whose head has just been parsed for the application, or raise RejectionError."""
        assert self._head
        head = self._head
        self._is_postponed = False
        scope = head.close(self._parser.get_method(), self._parser.get_http_version())
        server = self.server
        scope.update(server=server.address, client=self._client, scheme=server.scheme, extensions=server.extensions)
        if head.forwarded is not None:
            scope[FORWARDED] = head.forwarded
        if self.certificate:
            scope[PEER_CONNECTION] = self
        if self.is_proxy and not self._cycles and self._count_against(self._client) > 0:
            raise RejectionError(CLIENT_LIMIT_EXCEEDED)
        self._enqueue(
            RequestCycle(
                self,
                scope,
                keep_alive=self._is_keep_alive(),
                expects_continue=head.expects_continue,
                expected_bytes=head.body_bytes,
                head_bytes=head.memory_bytes,
            )
        )

    def on_chunk_header(self) -> None:
        """Note that trailers may follow, because httptools does not report the chunk's size (httptools callback)."""
        assert self._head
        self._head.trailer_bytes = 0

    def on_body(self, body: bytes) -> None:
        """Buffer a body chunk, and pause reading if too much is buffered (httptools callback)."""
        assert self._head
        self._head.trailer_bytes = None
        self._framing_bytes -= len(body)
        self._parser_progressed = True
        if self._is_postponed and self._serve_postponed(body):
            return
        cycle = self._cycles[-1]
        cycle.feed(body)
        if cycle.buffered_bytes > READ_AHEAD_BYTES:
            self._pause()

    def on_message_complete(self) -> None:
        """Mark the request as fully received (httptools callback)."""
        self._parser_progressed = True
        if self._upgrade:
            return
        self._head = None
        if not self._cycles:  # The fast path served the request.
            return
        cycle = self._cycles[-1]
        cycle.feed_end()
        if not self._parser.should_keep_alive():
            self._discarding_input = True  # Data after the connection's last request is ignored.
            cycle.keep_alive = False  # llhttp also honors `Connection: close` in a trailer.
        if cycle.response_complete:
            self._finish_cycle()

    def _serve_postponed(self, body: bytes) -> bool:
        """Serve a postponed request on the fast path and return True, or else queue it without its body."""
        assert self._head
        self._is_postponed = False
        self._head.body = body
        is_served = self._try_fast_path(b"POST", self._head)
        self._head.body = b""
        if not is_served:
            self._queue_request()
        return is_served

    def _identify_client(self, head: RequestHead) -> Forwarded:
        forwarded = self.server.proxies.resolve(head.headers) if self.is_proxy else Forwarded()
        if forwarded.address:
            self._client = (forwarded.address, 0)
        return forwarded

    def _count_against(self, client: tuple[str, int] | None) -> int:
        """Count a proxy's connection against the client that is using it, and return the excess over its limit."""
        server = self.server
        server.backlog.update(self.client_key, self._backlog_bytes, 0)
        server.release(self)
        excess = server.reserve(self, client[0]) if client else 0
        server.backlog.update(self.client_key, 0, self._backlog_bytes)
        return excess

    def _try_fast_path(self, method: bytes, head: RequestHead) -> bool:
        server = self.server
        if server.fast_path is None or server.draining or self._cycles or self._used_fast_path:
            return False
        if head.is_complete_request and self.writer.is_idle:
            client = self._client[0] if self._client else ""
            try:
                self._used_fast_path = server.fast_path.try_respond(method, head, self.writer, client, server.date_line)
            except Exception:  # Part of the response may already have been sent.
                log.exception("application_failed", extra={"path": head.url.decode("ascii", "replace")})
                self._discarding_input = True
                self.abort()
                raise
        return self._used_fast_path

    def _enqueue(self, cycle: RequestCycle) -> None:
        self._cycles.append(cycle)
        self._body_progress_at = self._last_activity_at
        if len(self._cycles) == 1:
            self._start_or_hold(cycle)
        elif len(self._cycles) > MAX_PIPELINED:
            raise RejectionError(MALFORMED)
        else:
            self._pause()

    def _start_or_hold(self, cycle: RequestCycle) -> None:
        fast_path = self.server.fast_path
        is_empty_post = cycle.expected_bytes == 0 and cycle.scope["method"] == "POST"
        if fast_path and is_empty_post and self.writer.is_idle and fast_path.try_hold(cycle):
            self.server.held.add(self)
            self.writer.release_tls_buffer()
        else:
            cycle.start()

    def _pause(self) -> None:
        if not self._reading_paused:
            self._reading_paused = True
            self.transport.pause_reading()

    def _finish_cycle(self) -> None:
        """Remove the first cycle, whose request and response are both complete, and start the next one."""
        keep_alive = self._cycles.pop(0).keep_alive
        if keep_alive and self._cycles:
            self._cycles[0].start()
        elif self._discarding_input or not keep_alive:
            self._cycles.clear()
            if self._in_head:
                self._linger()
            else:
                self._close()
        else:
            self._last_activity_at = self.loop.time()
            if self.is_proxy:
                self._count_against(None)
        self.maybe_resume_reading()

    @property
    def _in_head(self) -> bool:
        return self._head is not None and self._head.is_open

    # Limits, rejection and shutdown.

    def _limit_unparsed(self, size_bytes: int) -> None:
        """Limit the input that the parser buffers for an unfinished header, chunk extension or trailer."""
        self._unparsed_bytes += size_bytes
        if self._unparsed_bytes > self.server.limits.header_bytes:
            self._reject(HEADERS_TOO_LARGE if self._in_head else MALFORMED)

    def _limit_backlog(self, received_bytes: int = 0) -> bool:
        """Report this connection's buffered input to the backlog, and return whether reading may continue.

        Under pressure, a body is read only as fast as the application consumes it. Over the limit, an unfinished
        head is rejected, and a connection with pipelined requests is aborted. `received_bytes` is the size of the last
        read, which the parser may still be buffering.
        """
        before = self._backlog_bytes
        buffered = sum(cycle.buffered_bytes + cycle.in_use_bytes for cycle in self._cycles)
        buffered += sum(cycle.head_bytes + CYCLE_OVERHEAD_BYTES for cycle in self._cycles[1:])
        header_bytes = self._held_header_bytes(received_bytes)
        buffered += header_bytes
        self._backlog_bytes = buffered
        backlog = self.server.backlog
        is_within_limits = backlog.update(self.client_key, before, buffered)
        if buffered <= SMALL_READ_BYTES:
            backlog.large_reads.discard(self)
            return True

        if len(self._cycles) > 1 and not is_within_limits:
            self.abort()
        elif self._discarding_input:
            return True
        elif header_bytes and not is_within_limits:
            self._reject(CLIENT_LIMIT_EXCEEDED)
        elif not header_bytes and backlog.is_under_pressure(self.client_key):
            self._pause()
        else:
            return True
        return False

    def _held_header_bytes(self, received_bytes: int) -> int:
        """Return the memory of the unfinished request's headers and trailers, which pausing would not free."""
        head = self._head
        if head is None:
            return 0
        if head.is_open:
            return head.memory_bytes + self._unparsed_bytes + received_bytes
        size_bytes = head.memory_bytes + (head.trailer_bytes or 0)
        return size_bytes if size_bytes > LARGE_HEAD_BYTES else 0

    def _reject(self, rejection: Rejection) -> None:
        """Reject the request that is being received. Earlier requests still get their responses."""
        self._discarding_input = True
        incomplete = self._cycles.pop() if self._cycles and not self._cycles[-1].request_complete else None
        if self._cycles:
            self._cycles[-1].keep_alive = False
            return
        if incomplete is None or not incomplete.response_started:
            self._write_rejection(rejection)
        elif incomplete.response_complete:
            self._linger()
        else:
            self.abort()
        if incomplete is not None:
            incomplete.fail()

    def _write_rejection(self, rejection: Rejection) -> None:
        request_id = entropy.token_bytes(16).hex()
        client = self._client[0] if self._client else ""
        fields = {"status": rejection.status, "reason": rejection.message, "client": client, "rejected_id": request_id}
        log.info("request_refused", extra=fields)
        self.writer.flush()
        self.transport.write(rejection.response(request_id))
        self._linger()

    def _linger(self) -> None:
        """Half-close the connection, then read and discard input for a short time.

        Closing a socket with unread data resets the connection, and the client might never see the response.
        """
        self._discarding_input = True
        self._head = None  # Free the buffers of the head and the parser, which may be large.
        self._parser = None
        if not self.transport.can_write_eof():
            self._close()
            return
        self._lingering_until = self.loop.time() + LINGER_SECONDS
        self.transport.write_eof()
        if self._reading_paused:
            self._reading_paused = False
            self.transport.resume_reading()

    def _close(self) -> None:
        self._discarding_input = True
        self.writer.close()

    def check_timeouts(self, now: float, stall_seconds: float) -> None:
        """Close the connection if the client is too slow or has been idle for too long.

        `stall_seconds` is how long the client may go without reading any of its response.
        """
        limits = self.server.limits
        if self.writer.is_stalled(now, stall_seconds):
            self.abort()
            return
        if self.transport.is_closing():
            return
        if self._lingering_until:
            if now > self._lingering_until:
                self.abort()
        elif self._cycles:
            self._cycles[0].probe_client()
            last = self._cycles[-1]
            stalled = last.is_waiting_for_client and not self._reading_paused
            if stalled and now - self._body_progress_at > limits.body_stall_seconds:
                self._reject(BODY_TIMEOUT)
        elif self._head and self._head.is_open:
            if now - self._head.started_at > limits.header_seconds:
                self._reject(HEADER_TIMEOUT)
        elif not self.writer.unsent_bytes and now - self._last_activity_at > self.server.idle_seconds(now):
            self._close()

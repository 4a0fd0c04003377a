"""The ASGI side of a connection: one request and its response.

Both bodies are streamed. Once about READ_AHEAD_BYTES of the request body are buffered for the application, the
connection stops reading. Once the transport's write buffer is full, `send` blocks.
"""

from __future__ import annotations

import asyncio
import http
import logging
from collections.abc import Sequence
from typing import Protocol

from node.http.head import BODY_UNAVAILABLE, INTERNAL_ERROR, Rejection
from node.http.request import DISCONNECTED, SEND_FILE, AsgiApp, Message, Scope
from node.http.writer import SocketWriter, read_file

READ_AHEAD_BYTES = 512 * 1024
MAX_UNREAD_BYTES = 256 * 1024  # Up to this much of an unused request body is read to keep the connection alive.
MAX_PROBES = 4  # Probes of a half-closed client. Go's HTTP client accepts at most five 1xx responses.
MAX_REASON_CHARACTERS = 300  # In a status line.

_DISCONNECT: Message = {"type": "http.disconnect"}
_WITHOUT_BODY = (204, 304)
_JOIN_BYTES = 16 * 1024
_CHUNK_OVERHEAD_BYTES = 64  # Memory overhead per buffered chunk, which dominates in a flood of tiny chunks.
_STATUS_LINES = {status.value: f"HTTP/1.1 {status.value} {status.phrase}".encode() for status in http.HTTPStatus}

log = logging.getLogger(__name__)


class ClientDisconnected(OSError):
    """The client has disconnected, so the response cannot be sent."""


class CycleServer(Protocol):
    """The part of `HttpServer` that a request uses."""

    cycles: set[RequestCycle]
    date_line: bytes

    @property
    def draining(self) -> bool:
        """Whether the server is shutting down."""


class CycleConnection(Protocol):
    """The part of `HttpConnection` that a request uses."""

    app: AsgiApp
    loop: asyncio.AbstractEventLoop
    transport: asyncio.Transport
    writer: SocketWriter

    @property
    def server(self) -> CycleServer:
        """The server that accepted the connection."""

    def maybe_resume_reading(self) -> None:
        """Resume reading if the limits allow it. Called when the application can take more of the body."""

    def write_continue(self) -> None:
        """Send 100 (Continue), so that the client starts sending the body."""

    def abort(self) -> None:
        """Close the connection immediately and drop any unsent data."""

    def on_released(self) -> None:
        """Note that the first queued request is not held by the fast path, or not any more."""

    def on_application_error(self, cycle: RequestCycle, rejection: Rejection) -> None:
        """Send an error, or abort the connection if the response has started."""

    def on_response_complete(self, cycle: RequestCycle) -> None:
        """Move on after the response to the first queued request has been written."""


class RequestCycle:
    """The ASGI `receive` and `send` callables of one request.

    The cycle ends when the response is complete, the client disconnects or the application fails.
    """

    __slots__ = (
        "_chunked",
        "_chunks",
        "_connection",
        "_continue_pending",
        "_disconnect",
        "_end_delivered",
        "_head",
        "_probes_left",
        "_remaining",
        "_task",
        "_waiter",
        "aborted",
        "buffered_bytes",
        "expected_bytes",
        "has_client_eof",
        "head_bytes",
        "in_use_bytes",
        "keep_alive",
        "request_complete",
        "response_complete",
        "response_started",
        "scope",
    )

    def __init__(
        self,
        connection: CycleConnection,
        scope: Scope,
        *,
        keep_alive: bool,
        expects_continue: bool,
        expected_bytes: int | None,
        head_bytes: int,
    ) -> None:
        """Create a cycle for a parsed request head.

        `expects_continue` means that the client sends the body only after 100 (Continue). `expected_bytes` is the
        length of the body, or None if it is unknown. `head_bytes` is the memory that the head uses.
        """
        self.scope = scope
        self.keep_alive = keep_alive
        self.request_complete = False
        self.response_started = False
        self.response_complete = False
        self.aborted = False  # Nothing more can be received or sent.
        self.has_client_eof = False  # The client has closed its side, and has probably left.
        self.buffered_bytes = 0
        self.in_use_bytes = 0  # Bytes given to the application. They count as in use until it calls `receive` again.
        self.expected_bytes = expected_bytes
        self.head_bytes = head_bytes
        self._connection = connection
        self._continue_pending = expects_continue
        self._chunks: list[bytes] = []
        self._waiter: asyncio.Future[None] | None = None
        self._disconnect: asyncio.Future[None] | None = None
        self._end_delivered = False
        self._probes_left = 0
        self._head = b""
        self._chunked = False
        self._remaining = -1  # Response body bytes left to send, or -1 without a Content-Length.
        self._task: asyncio.Task[None] | None = None

    # Methods called by the connection.

    def start(self) -> asyncio.Task[None]:
        """Run the application in a new task."""
        connection = self._connection
        connection.on_released()
        connection.server.cycles.add(self)
        self._task = connection.loop.create_task(self._run())
        return self._task

    def respond(self, status: int, headers: Sequence[tuple[bytes, bytes]], body: bytes) -> None:
        """Send a whole response instead of starting the application."""
        self._connection.on_released()
        self._head = self._make_head(status, headers, "")
        self._write_body(body, more=False)
        self._complete_response()

    def feed(self, chunk: bytes) -> None:
        """Buffer a chunk of the request body."""
        if self.expected_bytes is not None:
            self.expected_bytes -= len(chunk)
        if self.response_complete or self.aborted:
            return
        self._continue_pending = False
        self._chunks.append(chunk)
        self.buffered_bytes += len(chunk) + _CHUNK_OVERHEAD_BYTES
        self._wake()

    def feed_end(self) -> None:
        """Mark the request as fully received."""
        self.request_complete = True
        self._continue_pending = False
        self._wake()

    def on_client_eof(self) -> bool:
        """Handle the client's half-close. Return whether the request is complete and can still get a response."""
        self.keep_alive = False
        self.has_client_eof = True
        self._probes_left = MAX_PROBES
        if not self.request_complete:
            self.fail()
        return self.request_complete

    def probe_client(self) -> None:
        """Detect whether a half-closed client has disconnected. Called periodically while the request is served.

        A disconnected client resets the connection when it receives data, and the next write detects the reset. The
        probe is 100 (Continue) because every HTTP/1.1 client ignores it. Some clients cannot handle other 1xx
        responses, and HTTP/1.0 clients cannot handle any. The first call sends nothing, so that a quick response is
        never preceded by a probe.
        """
        if self._probes_left and not self.response_started:
            self._probes_left -= 1
            if self._probes_left < MAX_PROBES - 1 and self.scope["http_version"] == "1.1":
                self._connection.write_continue()

    def fail(self) -> None:
        """Abort the cycle, so that nothing more is received or sent."""
        if self._disconnect and not self._disconnect.done():
            self._disconnect.set_result(None)
        self.aborted = True
        self._drop_body()

    @property
    def is_waiting_for_client(self) -> bool:
        """Whether the server is waiting for the client to send more of the request."""
        return not (self.request_complete or self._continue_pending)

    @property
    def awaits_body(self) -> bool:
        """Whether the application has consumed all of the body so far, and is waiting for more."""
        return not self.request_complete and self._waiter is not None and not self._waiter.done()

    def cancel(self) -> None:
        """Cancel the application task."""
        if self._task:
            self._task.cancel()

    def _drop_body(self) -> None:
        """Discard the buffered request body, which will never be read."""
        self._chunks.clear()
        self.buffered_bytes = self.in_use_bytes = 0
        self._wake()

    def _wake(self) -> None:
        waiter = self._waiter
        if waiter is not None and not waiter.done():
            waiter.set_result(None)

    # Methods called by the application.

    def disconnected(self) -> asyncio.Future[None]:
        """Return a future that is done once the cycle has been aborted. Unlike `receive`, it leaves the body unread."""
        if self._disconnect is None:
            self._disconnect = self._connection.loop.create_future()
            if self.aborted:
                self._disconnect.set_result(None)
        return self._disconnect

    async def receive(self) -> Message:
        """Return the next part of the request body, or a disconnect message (ASGI `receive`)."""
        if self._continue_pending and not self.response_started:
            self._continue_pending = False
            self._connection.write_continue()
        if self.in_use_bytes and not self._chunks:
            self.in_use_bytes = 0
            self._connection.maybe_resume_reading()

        while not (
            self._chunks
            or self.aborted
            or self.response_complete
            or (self.request_complete and not self._end_delivered)
        ):
            self._waiter = self._connection.loop.create_future()
            await self._waiter
        if self.aborted or self.response_complete:
            return _DISCONNECT

        body = self._take()
        if not self._chunks:  # Wait until the buffer is empty: one read can add far more than was just consumed.
            self._connection.maybe_resume_reading()
        self._end_delivered = self.request_complete and not self._chunks
        return {"type": "http.request", "body": body, "more_body": not self._end_delivered}

    def _take(self) -> bytes:
        """Remove and return buffered body data. Small chunks are joined; a large one is returned without a copy."""
        chunks = self._chunks
        count = len(chunks)
        for index, chunk in enumerate(chunks):
            if len(chunk) > _JOIN_BYTES:
                count = max(1, index)
                break

        body = b"".join(chunks[:count])
        del chunks[:count]
        self.in_use_bytes = len(body) + count * _CHUNK_OVERHEAD_BYTES
        self.buffered_bytes -= self.in_use_bytes
        return body

    async def send(self, message: Message) -> None:
        """Write a response message (ASGI `send`).

        Raises:
            ClientDisconnected: the client has disconnected.
        """
        if self.aborted:
            raise ClientDisconnected("the client disconnected")
        kind = message["type"]
        if kind == "http.response.start" and not (self._head or self.response_started):
            self._head = self._make_head(message["status"], message.get("headers", ()), message.get("reason", ""))
            return
        if kind == SEND_FILE:
            await self._send_file(message["file"], message["offset"], message["count"], message["more_body"])
            return
        if kind != "http.response.body" or not (self._head or self.response_started) or self.response_complete:
            raise RuntimeError(f"unexpected ASGI message {kind} at this stage of the response")

        body = message.get("body", b"")
        more = message.get("more_body", False)
        if more:
            self._connection.writer.on_streaming(len(body))
        self._write_body(body, more=more)
        if not more:
            self._complete_response()
            return

        if self._connection.writer.is_full:
            await self._connection.writer.wait_drained()
        elif len(body) > _JOIN_BYTES:
            # Yield, or a fast client would block all other connections. So would a disconnected client, because a TLS
            # transport discards writes until the event loop has reported the disconnect.
            await asyncio.sleep(0)
        if self.aborted:
            raise ClientDisconnected("the client disconnected")

    def _complete_response(self) -> None:
        self.response_complete = True
        self._drop_body()
        self._connection.on_response_complete(self)

    async def _send_file(self, file: int, offset: int, count: int, more: bool) -> None:
        """Send part of a file that is in the page cache.

        When the socket buffer is full, a small piece is written through the transport instead, because the transport
        can wait for the client.
        """
        if count > self._remaining:
            raise RuntimeError("the response body length does not match Content-Length")
        connection = self._connection
        stop = offset + count
        # `wait_drained` now waits for an empty buffer. With a limit of 0, a TLS transport would pause even when empty.
        connection.transport.set_write_buffer_limits(1)
        while offset < stop:
            if connection.transport.is_closing():
                raise ClientDisconnected("the client disconnected")
            sent = connection.writer.send_file(file, offset, stop - offset) if self.response_started else 0
            self._remaining -= sent
            if not sent:
                piece = read_file(file, min(_JOIN_BYTES, stop - offset), offset)
                await self.send({"type": "http.response.body", "body": piece, "more_body": True})
                sent = len(piece)
            offset += sent
        # Yield, or a fast client would block all other connections. The last part must not, because the client's next
        # request could then arrive before this one has ended, and would miss the fast path.
        if more:
            await asyncio.sleep(0)
        await self.send({"type": "http.response.body", "more_body": more})

    def _make_head(self, status: int, headers: Sequence[tuple[bytes, bytes]], reason: str) -> bytes:
        lines = [*map(b": ".join, headers)]
        by_name = dict(headers)
        is_bodyless = status in _WITHOUT_BODY or self.scope["method"] == "HEAD"
        self._remaining = 0 if is_bodyless else int(by_name.get(b"content-length", -1))
        if self._remaining < 0:
            # The application produces such a body as it is sent, so a client that stops reading need not hold much.
            self._connection.transport.set_write_buffer_limits(_JOIN_BYTES)
            self._chunked = self.scope["http_version"] == "1.1"
            self.keep_alive = self.keep_alive and self._chunked
            if self._chunked:
                lines.append(b"transfer-encoding: chunked")

        if not self._can_keep_alive():
            self.keep_alive = False
            lines.append(b"connection: close")
        lines.append(self._connection.server.date_line)
        head = b"\r\n".join((_status_line(status, reason), *lines, b"\r\n"))
        if head.count(b"\n") != len(lines) + 2 or head.count(b"\r") != len(lines) + 2 or b"\0" in head:
            raise RuntimeError("a response header contains a control character")
        return head

    def _can_keep_alive(self) -> bool:
        """Return whether the connection can be reused, which requires the request body to be complete or short."""
        if not self.keep_alive or self._connection.server.draining:
            return False
        if self.request_complete:
            return True
        return (
            not self._continue_pending and self.expected_bytes is not None and self.expected_bytes <= MAX_UNREAD_BYTES
        )

    def _write_body(self, body: bytes, *, more: bool) -> None:
        head = self._head
        self._head = b""
        if self._chunked:
            body = b"%x\r\n%b\r\n" % (len(body), body) if body else b""
            if not more:
                body += b"0\r\n\r\n"
        elif self.scope["method"] == "HEAD":
            body = b""
        elif self._remaining >= 0:
            self._remaining -= len(body)
            if self._remaining < 0 or (self._remaining and not more):
                raise RuntimeError("the response body length does not match Content-Length")

        self.response_started = True
        transport = self._connection.transport
        if head and len(body) <= _JOIN_BYTES:
            transport.write(head + body)
            return
        if head:
            transport.write(head)
        if body:
            transport.write(body)

    async def _run(self) -> None:
        connection = self._connection
        try:
            # Wait first, or responses would pile up for a client that sends requests but never reads.
            await connection.writer.wait_drained()
            self.scope[DISCONNECTED] = self.disconnected
            await connection.app(self.scope, self.receive, self.send)
            if not (self.response_complete or self.aborted):
                # The application gives up after the head if the source of the body fails.
                connection.on_application_error(self, BODY_UNAVAILABLE if self._head else INTERNAL_ERROR)
        except ClientDisconnected:
            connection.abort()
        except asyncio.CancelledError:
            connection.abort()
            raise
        except Exception:
            log.exception("application_failed", extra={"path": self.scope["path"]})
            connection.on_application_error(self, INTERNAL_ERROR)
        finally:
            self.scope.pop(DISCONNECTED, None)  # It refers back to this object.
            connection.server.cycles.discard(self)


def _status_line(status: int, reason: str) -> bytes:
    """Return the status line, with the start of a reason in printable ASCII (RFC 9112, section 4)."""
    line = _STATUS_LINES.get(status) or b"HTTP/1.1 %d " % status
    if not reason:
        return line

    if len(reason) > MAX_REASON_CHARACTERS:
        reason = reason[: MAX_REASON_CHARACTERS - 3] + "..."
    printable = "".join(character if " " <= character <= "~" else "?" for character in reason)
    return b"%b (%b)" % (line, printable.encode())

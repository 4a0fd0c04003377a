"""Helpers for testing the HTTP server: a small ASGI application and a client that sends raw bytes."""

from __future__ import annotations

import asyncio
import socket
import ssl
import tempfile
from array import array
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import wraps
from typing import Any

import msgspec
import uvloop

from node.config.schema import HttpConfig, LimitsConfig
from node.http.forwarded import TrustedProxies
from node.http.request import SEND_FILE, Receive, Request, Scope, Send
from node.http.response import json_response, send_response
from node.http.server import HttpServer
from node.runtime import event_loop

GET = b"GET /a/b?c=d HTTP/1.1\r\nHost: here\r\n\r\n"
# How long to wait for the server to close a connection. With a longer wait, its default timeouts would close it anyway.
CLOSE_SECONDS = 10.0
CHUNK = b"z" * 65536
# 16 MiB of increasing integers, so that no two ranges have the same content.
FILE = array("Q", range(1 << 21)).tobytes()


def on_uvloop(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Decorate an async test so that it runs on uvloop, the event loop that the gateways use."""

    @wraps(test)
    def run(*args: Any, **kwargs: Any) -> None:
        event_loop.run(test(*args, **kwargs))

    return run


class _ManualClockLoop(event_loop.EventLoop):
    """A uvloop whose `time()` only changes when a test sets `now`. Its timers still run in real time."""

    now = 1000.0

    def time(self) -> float:
        return self.now


def on_manual_clock(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Like `on_uvloop`, but the server's timeouts only expire when the test calls `ServerUnderTest.advance_clock`."""

    @wraps(test)
    def run(*args: Any, **kwargs: Any) -> None:
        uvloop.run(test(*args, **kwargs), loop_factory=_ManualClockLoop)

    return run


def post_request(path: bytes, body: bytes, *headers: bytes) -> bytes:
    lines = [b"POST %b HTTP/1.1" % path, b"Host: here", b"Content-Length: %d" % len(body), *headers]
    return b"\r\n".join([*lines, b"", body])


@dataclass
class EchoApp:
    """An ASGI application that echoes each request as JSON.

    If the path starts with `/<name>` and a method `do_<name>` exists, that method handles the request instead.
    """

    requests: list[tuple[str, str, bytes]] = field(default_factory=list)
    sent_bytes: int = 0
    handler_finished: asyncio.Event = field(default_factory=asyncio.Event)
    resume: asyncio.Event = field(default_factory=asyncio.Event)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        handler = getattr(self, "do_" + scope["path"].strip("/").partition("/")[0], self.do_echo)
        try:
            await handler(scope, receive, send)
        finally:
            self.handler_finished.set()

    async def do_echo(self, scope: Scope, receive: Receive, send: Send) -> None:
        body = b""
        while True:
            message = await receive()
            if message["type"] == "http.disconnect":
                self.requests.append((scope["method"], "disconnect", body))
                return
            body += message["body"]
            if not message["more_body"]:
                break
        self.requests.append((scope["method"], scope["path"], body))
        response_body = msgspec.json.encode(
            {
                "method": scope["method"],
                "path": scope["path"],
                "query": scope["query_string"].decode(),
                "version": scope["http_version"],
                "headers": [[name.decode(), value.decode("latin-1")] for name, value in scope["headers"]],
                "body": body[:1000].decode("latin-1"),
                "length": len(body),
            }
        )
        await send(
            {"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"%d" % len(response_body))]}
        )
        await send({"type": "http.response.body", "body": b"" if scope["method"] == "HEAD" else response_body})

    async def do_client(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Respond with the client's address and the base URL that it requested."""
        request = Request(scope, receive, send)
        await send_response(request, json_response([request.actor.address, request.base_url]))

    async def do_early(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Respond with 401 without reading the request body."""
        await send({"type": "http.response.start", "status": 401, "headers": [(b"content-length", b"2")]})
        await send({"type": "http.response.body", "body": b"no"})

    async def do_wait(self, scope: Scope, receive: Receive, send: Send) -> None:
        await self.resume.wait()
        await self.do_early(scope, receive, send)

    async def do_hold(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Read the first part of the body, wait for the `resume` event, then echo the rest."""
        await receive()
        await self.resume.wait()
        await self.do_echo(scope, receive, send)

    async def do_endless(self, scope: Scope, receive: Receive, send: Send) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": []})
        while True:
            await send({"type": "http.response.body", "body": CHUNK, "more_body": True})
            self.sent_bytes += len(CHUNK)

    async def do_large(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send a 64 KiB body in a single message."""
        length = b"%d" % len(CHUNK)
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", length)]})
        await send({"type": "http.response.body", "body": CHUNK})
        self.sent_bytes += len(CHUNK)

    async def do_file(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send FILE from a temporary file with a SEND_FILE message, followed by three more bytes."""
        with tempfile.TemporaryFile() as file:
            file.write(b"before" + FILE)
            file.flush()
            length = b"%d" % (len(FILE) + 3)
            await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", length)]})
            part = {"type": SEND_FILE, "file": file.fileno(), "offset": 6, "count": len(FILE), "more_body": True}
            await send(part)
            await send({"type": "http.response.body", "body": b"end"})

    async def do_half(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send half of the body, wait for the `resume` event, then send the other half."""
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"8")]})
        await send({"type": "http.response.body", "body": b"half", "more_body": True})
        await self.resume.wait()
        await send({"type": "http.response.body", "body": b"rest"})

    async def do_chunked(self, scope: Scope, receive: Receive, send: Send) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": [(b"x-kind", b"chunked")]})
        for part in (b"one", b"", b"two"):
            await send({"type": "http.response.body", "body": part, "more_body": True})
        await send({"type": "http.response.body", "body": b""})

    async def do_empty(self, scope: Scope, receive: Receive, send: Send) -> None:
        await send({"type": "http.response.start", "status": 204, "headers": []})
        await send({"type": "http.response.body", "body": b""})

    async def do_raise(self, scope: Scope, receive: Receive, send: Send) -> None:
        raise ValueError("on purpose")

    async def do_silent(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Return without sending a response."""

    async def do_inject(self, scope: Scope, receive: Receive, send: Send) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": [(b"x", b"a\r\nset-cookie: b")]})
        await send({"type": "http.response.body", "body": b""})

    async def do_short(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send fewer bytes than Content-Length declares."""
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"10")]})
        await send({"type": "http.response.body", "body": b"four", "more_body": True})

    async def do_long(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send more bytes than Content-Length declares."""
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"2")]})
        await send({"type": "http.response.body", "body": b"four"})


@dataclass
class RawResponse:
    """An HTTP response as it was received."""

    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        return msgspec.json.decode(self.body)


class RawHttpClient:
    """An HTTP client that sends arbitrary bytes on a single connection."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    async def send(self, *parts: bytes) -> None:
        for part in parts:
            self.writer.write(part)
        await self.writer.drain()

    async def read_response(self, *, skip_body: bool = False) -> RawResponse:
        """Read the next response.

        Raises:
            asyncio.IncompleteReadError: the connection closed before the response was complete.
        """
        head = (await self.reader.readuntil(b"\r\n\r\n")).decode("latin-1").split("\r\n")
        headers = {}
        for line in head[1:-2]:
            name, _, value = line.partition(": ")
            assert name.lower() not in headers
            headers[name.lower()] = value
        body = b""
        if not skip_body:
            if headers.get("transfer-encoding") == "chunked":
                body = await self._read_chunked_body()
            elif "content-length" in headers:
                body = await self.reader.readexactly(int(headers["content-length"]))
        return RawResponse(int(head[0].split()[1]), headers, body)

    async def _read_chunked_body(self) -> bytes:
        body = b""
        while size := int(await self.reader.readline(), 16):
            body += await self.reader.readexactly(size)
            assert await self.reader.readline() == b"\r\n"
        assert await self.reader.readline() == b"\r\n"
        return body

    async def read_until_closed(self) -> bytes:
        """Return all bytes received until the server closes the connection, or none if it resets it."""
        try:
            return await self.reader.read()
        except ConnectionResetError:
            return b""

    async def is_reset(self) -> bool:
        try:
            while await self.reader.read(65536):
                pass
        except ConnectionResetError:
            return True
        return False

    def close(self) -> None:
        self.writer.transport.abort()


@dataclass
class ServerUnderTest:
    """A running HTTP server, with its application and what a client needs to connect to it."""

    server: HttpServer
    application: EchoApp
    address: tuple[str, int]
    tls: ssl.SSLContext | None

    @asynccontextmanager
    async def client(self, source: str = "127.0.0.1") -> AsyncIterator[RawHttpClient]:
        client = RawHttpClient(*await asyncio.open_connection(*self.address, ssl=self.tls, local_addr=(source, 0)))
        try:
            yield client
        finally:
            client.close()

    async def request(self, *parts: bytes) -> RawResponse:
        """Send one request on a new connection and return the response."""
        async with self.client() as client:
            await client.send(*parts)
            return await client.read_response()

    async def advance_clock(self, seconds: float) -> None:
        """Let the event loop poll its sockets, then advance the manual clock and check the connections' timeouts."""
        loop = asyncio.get_running_loop()
        assert isinstance(loop, _ManualClockLoop), "the test needs @on_manual_clock"
        await asyncio.sleep(0.005)
        loop.now += seconds
        self.server._check_connections()

    async def run_clock_until(self, condition: Callable[[], object]) -> None:
        """Advance the manual clock in small steps until `condition` is true. Fail after CLOSE_SECONDS on that clock."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + CLOSE_SECONDS
        while not condition():
            assert loop.time() < deadline, f"the condition was not met within {CLOSE_SECONDS:g} s on the manual clock"
            await self.advance_clock(0.05)

    async def run_clock_during[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Advance the manual clock until `coroutine` finishes, and return its result."""
        task = asyncio.create_task(coroutine)
        await self.run_clock_until(task.done)
        return task.result()


@asynccontextmanager
async def running_http_server(
    limits: LimitsConfig | None = None,
    *,
    tls: ssl.SSLContext | None = None,
    client_tls: ssl.SSLContext | None = None,
    http: HttpConfig | None = None,
) -> AsyncIterator[ServerUnderTest]:
    """Run an HTTP server on a free port, and close it and its connections on exit."""
    application = EchoApp()
    listener = socket.create_server(("127.0.0.1", 0), backlog=1024)
    server = HttpServer(application, limits or LimitsConfig(), tls=tls, proxies=TrustedProxies(http or HttpConfig()))
    await server.start(listener)
    assert server.address
    try:
        async with asyncio.timeout(30):
            yield ServerUnderTest(server, application, server.address, client_tls)
    finally:
        await server.drain(0)

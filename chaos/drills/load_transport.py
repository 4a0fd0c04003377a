"""The HTTP/1.1 connections of one simulated machine.

A load generator may share its cores with the registry. With aiohttp, a request would cost it about as much as it costs
the registry. This client does less: it follows no redirect, and uses no proxy.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Mapping
from typing import Protocol, cast
from urllib.parse import urlsplit

import httptools
import msgspec

from chaos.drills.load_images import LoadBlob
from consensus.system import clock

_CONNECT_SECONDS = 10.0  # Both clients allow this much for the TLS handshake.
_PIECE_BYTES = 256 * 1024
_SLOW_PIECE_SECONDS = 0.25
_READ_HEADERS = {
    name.encode(): name for name in ("connection", "location", "retry-after", "warning", "www-authenticate")
}


class Request(msgspec.Struct, frozen=True, gc=False):
    """A request to a URL of the registry, or to its path.

    Attributes:
        body: A blob is sent in chunks, unless the headers have its `Content-Length`.
        subject: What the request is about: "ping", "token", "blob", "upload" or "manifest".
        header_seconds: The time that the response's headers may take after the last byte of the request.
    """

    subject: str
    method: str
    target: str
    headers: Mapping[str, str] = {}
    body: bytes | LoadBlob | None = None
    header_seconds: float | None = None


class Response(msgspec.Struct, frozen=True, gc=False):
    """A response, which came `wait_seconds` after the last byte of its request.

    It has only the headers that a client reads, by their names in lower case. The body of a blob is only counted.
    """

    status: int
    headers: Mapping[str, str] = {}
    body: bytes = b""
    size_bytes: int = 0
    wait_seconds: float = 0.0


class NoResponse(Exception):
    """The connection failed or broke, or the response came too late."""


class Transport(Protocol):
    """Sends requests to one registry."""

    async def send(self, request: Request) -> Response:
        """Send a request once, and read the whole response. Raises NoResponse."""


class _Connection(asyncio.Protocol):
    """One connection, which carries one request at a time. The methods `on_*` are the callbacks of the parser."""

    def __init__(self) -> None:
        self.is_reusable = False
        self._is_closed = False
        self._may_write = True
        self._loop = asyncio.get_running_loop()
        self._changed = self._loop.create_future()
        self._expect(Request("ping", "GET", "/"))

    def _expect(self, request: Request) -> None:
        self._request = request
        self._parser = httptools.HttpResponseParser(self)
        self._status = 0
        self._headers: dict[str, str] = {}
        self._body = b""
        self._size_bytes = 0
        self._is_complete = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def connection_lost(self, _: Exception | None) -> None:
        self._is_closed = True
        self.is_reusable = False
        self._wake()

    def pause_writing(self) -> None:
        self._may_write = False

    def resume_writing(self) -> None:
        self._may_write = True
        self._wake()

    def data_received(self, data: bytes) -> None:
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserError:
            self.close()

    def on_header(self, name: bytes, value: bytes) -> None:
        if known_name := _READ_HEADERS.get(name.lower()):
            self._headers[known_name] = value.decode("latin-1")

    def on_headers_complete(self) -> None:
        self._status = self._parser.get_status_code()
        self._is_complete = self._request.method == "HEAD"
        self._wake()

    def on_body(self, data: bytes) -> None:
        self._size_bytes += len(data)
        if self._request.subject != "blob" or self._status != 200:
            self._body += data

    def on_message_complete(self) -> None:
        self._is_complete = True
        self._wake()

    def close(self) -> None:
        self._transport.abort()

    async def exchange(self, request: Request, head: bytes, upload_rate: int) -> Response:
        self.is_reusable = False
        self._expect(request)
        is_sent = True
        if isinstance(request.body, LoadBlob):
            self._transport.write(head)
            is_sent = await self._upload(request.body, upload_rate)
        else:
            self._transport.write(head + (request.body or b""))

        sent_at = clock.monotonic()
        timer = self._loop.call_later(request.header_seconds, self._expire) if request.header_seconds else None
        try:
            await self._wait_until(lambda: self._status > 0)
        finally:
            if timer:
                timer.cancel()
        wait_seconds = clock.monotonic() - sent_at

        await self._wait_until(lambda: self._is_complete)
        self.is_reusable = is_sent and not self._is_closed and self._headers.get("connection") != "close"
        return Response(self._status, self._headers, self._body, self._size_bytes, wait_seconds)

    async def _upload(self, blob: LoadBlob, upload_rate: int) -> bool:
        """Send a blob. Return False if a response or the end of the connection has interrupted it."""
        is_chunked = "Content-Length" not in self._request.headers
        for piece in blob.pieces(int(upload_rate * _SLOW_PIECE_SECONDS) or _PIECE_BYTES):
            if upload_rate:
                await asyncio.sleep(_SLOW_PIECE_SECONDS)
            await self._wait_until(lambda: self._may_write or self._status > 0)
            if self._status or self._transport.is_closing():
                return False
            self._transport.write(b"%x\r\n%b\r\n" % (len(piece), piece) if is_chunked else piece)
        if is_chunked and not self._transport.is_closing():
            self._transport.write(b"0\r\n\r\n")
        return True

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            if self._is_closed:
                raise NoResponse("the connection was closed")
            self._changed = self._loop.create_future()
            await self._changed

    def _wake(self) -> None:
        if not self._changed.done():
            self._changed.set_result(None)

    def _expire(self) -> None:
        if not (self._status or self._changed.done()):
            self._changed.set_exception(NoResponse(f"no headers within {self._request.header_seconds} s"))


class HttpTransport:
    """Connections to the registry at `url`, which the caller must close. It connects to no other host.

    Args:
        tls: The context for HTTPS.
        source: The IP address from which it connects. By default, the system chooses one.
        upload_rate: The bytes per second at which each blob is sent. By default, there is no limit.
    """

    def __init__(self, url: str, tls: ssl.SSLContext, *, source: str = "", upload_rate: int = 0) -> None:
        self.uploads = 0  # The requests with a blob that are in progress.
        self._url = urlsplit(url)
        self._origin = f"{self._url.scheme}://{self._url.netloc}"
        self._tls = tls if self._url.scheme == "https" else None
        self._source = (source, 0) if source else None
        self._upload_rate = upload_rate
        self._idle: list[_Connection] = []

    def close(self) -> None:
        """Close the idle connections. A request that is cancelled closes its own."""
        while self._idle:
            self._idle.pop().close()

    async def send(self, request: Request) -> Response:
        """Send a request once, and read the whole response. Raises NoResponse."""
        head = self._format_head(request)
        connection = await self._connection()
        is_upload = isinstance(request.body, LoadBlob)
        self.uploads += is_upload
        try:
            return await connection.exchange(request, head, self._upload_rate)
        finally:
            self.uploads -= is_upload
            if connection.is_reusable:
                self._idle.append(connection)
            else:
                connection.close()

    async def _connection(self) -> _Connection:
        while self._idle:
            connection = self._idle.pop()
            if connection.is_reusable:
                return connection
            connection.close()

        port = self._url.port or (443 if self._tls else 80)
        try:
            async with asyncio.timeout(_CONNECT_SECONDS):
                _, connection = await asyncio.get_running_loop().create_connection(
                    _Connection, self._url.hostname or "", port, ssl=self._tls, local_addr=self._source
                )
        except OSError as error:
            raise NoResponse(f"cannot connect: {error!r}") from error
        return connection

    def _format_head(self, request: Request) -> bytes:
        path = request.target.removeprefix(self._origin)
        if not path.startswith("/"):
            raise NoResponse(f"{request.target} is not a URL of the registry")

        headers = {"Host": self._url.netloc, **request.headers}
        if isinstance(request.body, LoadBlob):
            if "Content-Length" not in headers:
                headers["Transfer-Encoding"] = "chunked"
        elif request.method in ("POST", "PUT"):
            headers["Content-Length"] = str(len(request.body or b""))
        lines = "\r\n".join(map(": ".join, headers.items()))
        return f"{request.method} {path} HTTP/1.1\r\n{lines}\r\n\r\n".encode()

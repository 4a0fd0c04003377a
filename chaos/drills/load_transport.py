"""The HTTP connections of one simulated machine."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass, field
from typing import Protocol

import aiohttp

from chaos.drills.load_images import LoadBlob

_CONNECT_SECONDS = 10.0  # Both clients allow this much for the TLS handshake.
_PIECE_BYTES = 256 * 1024
_SLOW_PIECE_SECONDS = 0.25


@dataclass(frozen=True, slots=True)
class Request:
    """A request to a URL, or to a path of the registry.

    Attributes:
        subject: What the request is about: "ping", "token", "blob", "upload" or "manifest".
        header_seconds: The time that the response's headers may take after the last byte of the request.
    """

    subject: str
    method: str
    target: str
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes | LoadBlob | None = None
    header_seconds: float | None = None


@dataclass(frozen=True, slots=True)
class Response:
    """A response, which came `wait_seconds` after the last byte of its request. The body of a blob is only counted."""

    status: int
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes = b""
    size_bytes: int = 0
    wait_seconds: float = 0.0


class NoResponse(Exception):
    """The connection failed or broke, or the response came too late."""


class Transport(Protocol):
    """Sends requests to one registry."""

    async def send(self, request: Request) -> Response:
        """Send a request once, and read the whole response. Raises NoResponse."""


class HttpTransport:
    """Connections to the registry at `url`, which the caller must close.

    Args:
        tls: The context for HTTPS.
        source: The IP address from which it connects. By default, the system chooses one.
        keeps_connections: Whether a connection carries more than one request.
        upload_rate: The bytes per second at which each blob is sent. By default, there is no limit.
    """

    def __init__(
        self, url: str, tls: ssl.SSLContext, *, source: str = "", keeps_connections: bool = True, upload_rate: int = 0
    ) -> None:
        self.uploads = 0  # The requests with a blob that are in progress.
        self._url = url
        self._upload_rate = upload_rate
        local_address = (source, 0) if source else None
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=tls, local_addr=local_address, force_close=not keeps_connections),
            timeout=aiohttp.ClientTimeout(connect=_CONNECT_SECONDS),
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=False,
            read_bufsize=_PIECE_BYTES,
        )

    async def close(self) -> None:
        """Close all connections."""
        await self._session.close()

    async def send(self, request: Request) -> Response:
        """Send a request once, and read the whole response. Raises NoResponse."""
        is_upload = isinstance(request.body, LoadBlob)
        self.uploads += is_upload
        try:
            return await self._exchange(request)
        except (aiohttp.ClientError, OSError) as error:
            is_late = type(error) is TimeoutError
            raise NoResponse(f"no headers within {request.header_seconds} s" if is_late else repr(error)) from error
        finally:
            self.uploads -= is_upload

    async def _exchange(self, request: Request) -> Response:
        loop = asyncio.get_running_loop()
        url = self._url + request.target if request.target.startswith("/") else request.target
        sent_at = loop.time()
        has_headers = False

        async def stream(blob: LoadBlob) -> AsyncIterator[bytes]:
            nonlocal sent_at
            patience.reschedule(None)
            for piece in blob.pieces(int(self._upload_rate * _SLOW_PIECE_SECONDS) or _PIECE_BYTES):
                yield piece
                if self._upload_rate:
                    await asyncio.sleep(_SLOW_PIECE_SECONDS)
            sent_at = loop.time()
            if request.header_seconds and not has_headers:
                patience.reschedule(sent_at + request.header_seconds)

        data = stream(request.body) if isinstance(request.body, LoadBlob) else request.body
        async with asyncio.timeout(request.header_seconds) as patience:
            response = await self._session.request(request.method, url, headers=request.headers, data=data)
        has_headers = True
        wait_seconds = loop.time() - sent_at

        async with response:
            if request.subject != "blob" or response.status != 200:
                body = await response.read()
                return Response(response.status, response.headers, body, len(body), wait_seconds)

            size_bytes = 0
            async for piece in response.content.iter_any():
                size_bytes += len(piece)
            return Response(response.status, response.headers, b"", size_bytes, wait_seconds)

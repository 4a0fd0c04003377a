"""An HTTP client that sends requests exactly as they are written, which client libraries refuse to do."""

from __future__ import annotations

import socket
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from http.client import HTTPException, HTTPResponse
from typing import Any
from urllib.parse import urlsplit

TIMEOUT_SECONDS = 120
MAX_REDIRECTS = 3


@dataclass(frozen=True)
class Request:
    """A request, and the facts that mutations need. Its Host and Content-Length headers are added when it is sent."""

    method: str
    path: str
    query: str = ""
    headers: tuple[tuple[str, str], ...] = ()
    body: bytes = b""
    chunked: bool = False
    edits: tuple[tuple[bytes, bytes], ...] = ()  # Replacements in the encoded request. Each is made once.
    times: int = 1  # How often the request is sent.

    digest: str = ""  # The digest of the content that the request is about.
    offset: int = 0  # The offset of the body in its blob.
    first_url: str = ""  # The first Location of the upload.
    document: Any = None  # The manifest in the body.

    def with_header(self, name: str, *values: str) -> Request:
        """Return a copy that has one line of this header for each value."""
        others = tuple(header for header in self.headers if header[0] != name)
        return replace(self, headers=(*others, *((name, value) for value in values)))

    def at(self, url: str) -> Request:
        """Return a copy with the path and query of a URL."""
        parts = urlsplit(url)
        return replace(self, path=parts.path, query=parts.query)

    def with_parameters(self, query: str) -> Request:
        """Return a copy with more query parameters."""
        return replace(self, query="&".join(filter(None, (self.query, query))))

    def encode(self, address: str) -> bytes:
        """Return the bytes to send."""
        lines = [f"{self.method} {self.path}{'?' if self.query else ''}{self.query} HTTP/1.1", f"Host: {address}"]
        lines += [f"{name}: {value}" for name, value in self.headers]
        body = self.body
        if self.chunked:
            lines.append("Transfer-Encoding: chunked")
            body = (b"%x\r\n%b\r\n" % (len(body), body) if body else b"") + b"0\r\n\r\n"
        elif body or self.method in ("POST", "PUT", "PATCH"):
            lines.append(f"Content-Length: {len(body)}")
        encoded = "\r\n".join([*lines, "", ""]).encode("latin-1") + body
        for old, new in self.edits:
            encoded = encoded.replace(old, new, 1)
        return encoded


@dataclass(frozen=True)
class Response:
    """A response, with header names in lower case. The status is 0 if no complete response was received."""

    status: int
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes = b""

    @property
    def is_accepted(self) -> bool:
        """Whether the request succeeded."""
        return 200 <= self.status < 300 or self.status == 304


def send(address: str, request: Request) -> Response:
    """Send a request, and follow redirects with the same method and body."""
    for _ in range(MAX_REDIRECTS):
        response = _exchange(address, request)
        if response.status not in (301, 302, 307, 308):
            break
        request = request.at(response.headers["location"])
    if request.method == "HEAD" and response.status >= 400:  # Only a GET returns the error message.
        return replace(response, body=_exchange(address, replace(request, method="GET")).body)
    return response


def _exchange(address: str, request: Request) -> Response:
    host, _, port = address.rpartition(":")
    with socket.create_connection((host, int(port)), TIMEOUT_SECONDS) as connection:
        with suppress(ConnectionError):  # The server may respond before it has read the whole request.
            connection.sendall(request.encode(address))
        with HTTPResponse(connection, method=request.method) as response:
            try:
                response.begin()
                headers = {name.lower(): value for name, value in response.getheaders()}
                return Response(response.status, headers, response.read())
            except (OSError, HTTPException) as error:
                return Response(0, body=repr(error).encode())

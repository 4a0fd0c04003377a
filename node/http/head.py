"""Incremental, size-limited parsing of a request head, and the errors sent before the application runs."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any
from urllib.parse import unquote

import httptools
import msgspec

from node.config.schema import LimitsConfig
from node.http.forwarded import Forwarded

_LINE_OVERHEAD_BYTES = 4  # The separator and line ending of a header.
_OBJECT_OVERHEAD_BYTES = 150  # The memory used by the Python objects of one header.
_SLASH = 0x2F


@dataclass(frozen=True, slots=True)
class Rejection:
    """An error response that the server sends itself before it closes the connection."""

    status: int
    reason: bytes
    code: str
    message: str

    def response(self, request_id: str) -> bytes:
        """Return the complete HTTP response, with an OCI error body."""
        body = msgspec.json.encode({"errors": [{"code": self.code, "message": self.message}]})
        retry = b"retry-after: 1\r\n" if self.status in {429, 503} else b""
        return (
            b"HTTP/1.1 %d %b\r\ncontent-type: application/json\r\ncontent-length: %d\r\n%bx-request-id: %b\r\n"
            b"connection: close\r\n\r\n%b"
        ) % (self.status, self.reason, len(body), retry, request_id.encode(), body)


MALFORMED = Rejection(400, b"Bad Request", "UNSUPPORTED", "malformed HTTP request")
INVALID_HOST = Rejection(400, b"Bad Request", "UNSUPPORTED", "the request must have exactly one Host header")
CONNECT_UNSUPPORTED = Rejection(405, b"Method Not Allowed", "UNSUPPORTED", "the CONNECT method is not supported")
HEADER_TIMEOUT = Rejection(408, b"Request Timeout", "UNSUPPORTED", "timed out waiting for the request headers")
BODY_TIMEOUT = Rejection(408, b"Request Timeout", "UNSUPPORTED", "the request body stalled or was sent too slowly")
URL_TOO_LONG = Rejection(414, b"URI Too Long", "UNSUPPORTED", "the request URL is too long")
# Every invalid OAuth request gets 400 (RFC 6749, section 5.2).
TOKEN_QUERY_TOO_LONG = Rejection(400, b"Bad Request", "UNSUPPORTED", "the token request has too many scopes")
HEADERS_TOO_LARGE = Rejection(
    431, b"Request Header Fields Too Large", "UNSUPPORTED", "the request headers are too large or too numerous"
)
INTERNAL_ERROR = Rejection(
    500, b"Internal Server Error", "UNKNOWN", "internal server error. See the node's log for details."
)
BODY_UNAVAILABLE = Rejection(
    503, b"Service Unavailable", "UNAVAILABLE", "the content cannot be read now. Retry, or use another region."
)
CLIENT_LIMIT_EXCEEDED = Rejection(
    429, b"Too Many Requests", "TOOMANYREQUESTS", "this client has too many open connections. Close some and retry."
)
TOO_MANY_CONNECTIONS = Rejection(
    503, b"Service Unavailable", "UNAVAILABLE", "the registry has too many open connections. Retry shortly."
)


class RejectionError(Exception):
    """The exception that a parser callback raises to stop parsing and send `rejection`."""

    def __init__(self, rejection: Rejection) -> None:
        super().__init__(rejection.message)
        self.rejection = rejection


class RequestHead:
    """The request line and headers parsed so far. Methods raise RejectionError for invalid or oversized input."""

    __slots__ = (
        "_host_count",
        "_limits",
        "body",
        "body_bytes",
        "expects_continue",
        "forwarded",
        "headers",
        "is_open",
        "size_bytes",
        "started_at",
        "trailer_bytes",
        "url",
    )

    def __init__(self, limits: LimitsConfig, started_at: float) -> None:
        self.started_at = started_at
        self.is_open = True
        self.url = b""
        self.headers: list[tuple[bytes, bytes]] = []
        self.body_bytes: int | None = 0  # The declared length, or None for chunked encoding.
        self.body = b""  # The first part of a short body, while the request is offered to the fast path.
        # The most that the parser may hold of a trailer, or None unless the input ends after the size of a chunk.
        self.trailer_bytes: int | None = None
        self.forwarded: Forwarded | None = None  # Set if the request came through a trusted proxy.
        self.expects_continue = False  # The client waits for 100 (Continue) before it sends the body.
        self._limits = limits
        self.size_bytes = 0
        self._host_count = 0

    @property
    def memory_bytes(self) -> int:
        """The approximate memory used by the head so far."""
        return len(self.url) + self.size_bytes + _OBJECT_OVERHEAD_BYTES * len(self.headers)

    @property
    def is_complete_request(self) -> bool:
        """Whether `body` is the whole body, and the request has the required single Host header."""
        return self.body_bytes == len(self.body) and self._host_count == 1

    def add_url(self, piece: bytes) -> None:
        """Append a piece of the request target."""
        self.url += piece
        if len(self.url) > self._limits.url_bytes:
            raise RejectionError(TOKEN_QUERY_TOO_LONG if self.url.startswith(b"/token?") else URL_TOO_LONG)

    def add_header(self, name: bytes, value: bytes) -> None:
        """Add a header. Trailers count against the limits but are discarded."""
        self.size_bytes += len(name) + len(value) + _LINE_OVERHEAD_BYTES
        if self.size_bytes > self._limits.header_bytes or len(self.headers) >= self._limits.header_count:
            raise RejectionError(HEADERS_TOO_LARGE)
        if not self.is_open:
            return
        name = name.lower()
        self.headers.append((name, value))
        if name == b"host":
            self._host_count += 1
        elif name == b"content-length":
            self.body_bytes = int(value)
        elif name == b"transfer-encoding":
            if value.lower().rstrip(b" ") != b"chunked":  # Any other coding would be stored without being decoded.
                raise RejectionError(MALFORMED)
            self.body_bytes = None
        elif name == b"expect":
            self.expects_continue = value.lower() == b"100-continue"

    def close(self, method: bytes, version: str) -> dict[str, Any]:
        """Validate the completed head and return its fields of the ASGI scope."""
        if version not in {"1.1", "1.0"}:
            raise RejectionError(MALFORMED)
        if self.body_bytes is None and version == "1.0":  # RFC 9112, section 6.1: a proxy may frame it differently.
            raise RejectionError(MALFORMED)
        if self._host_count != 1 and (self._host_count or version == "1.1"):
            raise RejectionError(INVALID_HOST)

        url = httptools.parse_url(self.url)
        raw_path = url.path or b"/"
        if (raw_path[0] != _SLASH and (method, raw_path) != (b"OPTIONS", b"*")) or url.fragment is not None:
            raise RejectionError(MALFORMED)

        self.is_open = False
        self.expects_continue = self.expects_continue and version == "1.1" and self.body_bytes != 0
        path = raw_path.decode("ascii", "replace")
        return {
            "type": "http",
            "asgi": {"version": "3.0", "spec_version": "2.4"},
            "http_version": version,
            "method": method.decode("ascii"),
            "root_path": "",
            "path": unquote(path) if "%" in path else path,
            "raw_path": raw_path,
            "query_string": url.query or b"",
            "headers": self.headers,
        }

    def without_upgrade(self, method: bytes, version: str) -> bytes:
        """Serialize the head without its Upgrade header."""
        lines = [b"%b %b HTTP/%b\r\n" % (method, self.url, version.encode())]
        lines += [b"%b: %b\r\n" % header for header in self.headers if header[0] != b"upgrade"]
        return b"".join([*lines, b"\r\n"])

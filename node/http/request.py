"""A wrapper around an ASGI request. Headers, parameters and the body are parsed on demand and size-limited."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, MutableMapping
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Protocol
from urllib.parse import quote, unquote

from consensus.state.commands.base import Actor
from consensus.system import entropy, tracing
from consensus.system.hold import restart_hold
from node.access import UNAUTHENTICATED, UNRESTRICTED, Caller
from node.config.addresses import client_key
from node.http.errors import ClientClosedRequest, MalformedRequest, TooManyParameters
from node.http.forwarded import Forwarded, Headers, reports_https
from node.telemetry.records import RequestRecord

if TYPE_CHECKING:
    from opentelemetry.trace import Span

Message = MutableMapping[str, Any]
Scope = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
AsgiApp = Callable[[Scope, Receive, Send], Awaitable[None]]

SEND_FILE = "http.response.zerocopysend"  # An ASGI extension in which the server sends part of an open file.
PEER_CONNECTION = "meridian.connection"  # The key in the ASGI scope of a connection that has a client certificate.
DISCONNECTED = "meridian.disconnected"  # The scope key of the function behind `Request.disconnected`.
FORWARDED = "meridian.forwarded"  # The scope key of a `Forwarded`, if the request came through a trusted proxy.

MAX_PARAMETERS = 128
MIN_SENDFILE_BYTES = 64 * 1024  # For less data, an ordinary write is just as fast.
_REQUEST_ID = re.compile(rb"[A-Za-z0-9._-]{1,128}")
_AUTHORITY = re.compile(r"(\[[0-9A-Fa-f:.]{2,45}\]|[A-Za-z0-9._-]{1,253})(:[0-9]{1,5})?")
_LENGTH = re.compile(r"[0-9]{1,18}", re.ASCII)


class Observer(Protocol):
    """A hook that is notified of every request. It runs on the hot path."""

    def request_started(self) -> None:
        """Record that a request head has been received. A call to `__call__` always follows."""

    def __call__(self, record: RequestRecord) -> None:
        """Record a finished request."""


class Query:
    """A query string, which is parsed when the first parameter is read."""

    __slots__ = ("_encoded", "_parameters")

    def __init__(self, encoded: bytes) -> None:
        self._encoded = encoded
        self._parameters: dict[str, list[str]] | None = None

    def parameter(self, name: str) -> str | None:
        """Return the value of a parameter, or None if it is absent.

        Raises:
            MalformedRequest: the query is invalid, or the parameter has conflicting values.
        """
        values = self.parameters(name)
        if len(set(values)) > 1:
            raise MalformedRequest(f"query parameter {name!r} is repeated with different values")
        return values[0] if values else None

    def parameters(self, name: str) -> list[str]:
        """Return all values of a parameter.

        Raises:
            MalformedRequest: the query is invalid.
        """
        if not self._encoded:
            return []
        if self._parameters is None:
            self._parameters = _parse_query(self._encoded)
        values = self._parameters.get(name, [])
        if any("\ufffd" in value for value in values):
            raise MalformedRequest(f"invalid query parameter {name!r}: expected percent-encoded UTF-8")
        return values


class Request:
    """An HTTP request. Routing sets `route`, `repository`, `allowed` (the route's methods) and `caller`."""

    __slots__ = (
        "_query",
        "_receive",
        "_send",
        "allowed",
        "body_read",
        "bytes_in",
        "bytes_out",
        "caller",
        "headers",
        "method",
        "path",
        "query",
        "repository",
        "request_id",
        "route",
        "scope",
        "span",
        "status",
    )

    def __init__(self, scope: Scope, receive: Receive, send: Send) -> None:
        self.scope = scope
        self._receive = receive
        self._send = send
        self.method: str = scope["method"]
        self.path: bytes = scope.get("raw_path") or quote(scope["path"]).encode()
        self.query: bytes = scope["query_string"]
        self._query = Query(self.query)
        self.headers: dict[bytes, bytes] = dict(scope["headers"])
        self.caller: Caller = UNAUTHENTICATED
        self.request_id = get_request_id(self.headers)
        self.route = "unknown"
        self.repository = ""
        self.allowed: Collection[str] = ()
        self.span: Span | None = None
        self.status = 0
        self.bytes_in = 0
        self.bytes_out = 0
        self.body_read = False

    def header(self, name: bytes) -> str | None:
        """Return the header's value (the last one if it is repeated), or None if it is absent."""
        value = self.headers.get(name)
        return None if value is None else value.decode("latin-1")

    def header_lines(self, name: bytes) -> list[str]:
        """Return all values of a repeatable header."""
        if name not in self.headers:
            return []
        return [value.decode("latin-1") for key, value in self.scope["headers"] if key == name]

    @property
    def content_length(self) -> int | None:
        """The declared body length, or None if there is no Content-Length header.

        Raises:
            MalformedRequest: the header is not a decimal number.
        """
        text = self.header(b"content-length")
        if text is None:
            return None
        if not _LENGTH.fullmatch(text):
            raise MalformedRequest("invalid Content-Length header: expected a decimal number")
        return int(text)

    @property
    def has_body(self) -> bool:
        """Whether the headers indicate a request body."""
        return b"transfer-encoding" in self.headers or self.headers.get(b"content-length", b"0") != b"0"

    def parameter(self, name: str) -> str | None:
        """Return the value of a query parameter as `Query.parameter` does."""
        return self._query.parameter(name)

    def parameters(self, name: str) -> list[str]:
        """Return all values of a query parameter as `Query.parameters` does."""
        return self._query.parameters(name)

    @property
    def client(self) -> str:
        """The key under which per-client limits count this request, or "" if the client has no address."""
        peer = self.scope.get("client")
        return client_key(peer[0]) if peer else ""

    @property
    def address(self) -> str:
        """The client's IP address, or "" if it has none."""
        peer = self.scope.get("client")
        return peer[0] if peer else ""

    @property
    def share(self) -> str:
        """The share of queues and pools that the request uses. It is final once the caller is authenticated."""
        return self.caller.share(self.client, self.repository)

    @property
    def sender(self) -> str:
        """The key of the limits on memory and uploads: the share, or the client's address without authentication."""
        return self.client if self.caller is UNRESTRICTED else self.share

    @property
    def actor(self) -> Actor:
        """The actor that the events of this request record."""
        return Actor(self.caller.name, self.address, key=self.caller.key)

    @property
    def base_url(self) -> str:
        """The scheme and host that the client requested, such as `https://example.com`, or "" without a valid host."""
        return get_base_url(self.scope.get("scheme", "http"), self.scope["headers"], self.scope.get(FORWARDED))

    def should_sendfile(self, size_bytes: int) -> bool:
        """Return whether SEND_FILE is available and worthwhile for this many bytes."""
        return size_bytes >= MIN_SENDFILE_BYTES and SEND_FILE in self.scope.get("extensions", ())

    async def chunks(self) -> AsyncIterator[bytes]:
        """Yield the body as it is received.

        Raises:
            ClientClosedRequest: the client disconnected.
        """
        while not self.body_read:
            message = await self._receive()
            if message["type"] == "http.disconnect":
                raise ClientClosedRequest
            chunk: bytes = message.get("body", b"")
            self.bytes_in += len(chunk)
            self.body_read = not message.get("more_body", False)
            if self.body_read and self.bytes_in:
                restart_hold()
            yield chunk

    def disconnected(self) -> asyncio.Future[None]:
        """Return a future that is done once the client has disconnected. This leaves the body unread."""
        create: Callable[[], asyncio.Future[None]] = self.scope.get(DISCONNECTED, asyncio.Future)
        return create()

    @asynccontextmanager
    async def cancel_on_disconnect(self) -> AsyncIterator[None]:
        """Cancel the block if the client disconnects, and raise ClientClosedRequest."""
        disconnect = self.disconnected()
        scope = asyncio.timeout(None)
        is_running = True

        def cancel(_: object) -> None:
            if is_running:  # The call may already have been scheduled when the block ends.
                scope.reschedule(0)

        disconnect.add_done_callback(cancel)
        try:
            async with scope:
                yield
        except TimeoutError:
            if scope.expired():
                raise ClientClosedRequest from None
            raise
        finally:
            is_running = False
            disconnect.remove_done_callback(cancel)

    async def send(self, message: Message) -> None:
        """Send an ASGI message, and block while the client is slow to read.

        Raises:
            ClientClosedRequest: the client disconnected. Since ASGI 2.4, servers report this with an OSError.
        """
        try:
            await self._send(message)
        except OSError as error:
            raise ClientClosedRequest from error

    async def send_body(self, content: bytes, *, more: bool) -> None:
        """Send part of the response body like `send`, and count its bytes. `more` is false for the last part."""
        await self.send({"type": "http.response.body", "body": content, "more_body": more})
        self.bytes_out += len(content)

    def start_span(self, *, may_start_trace: bool = True) -> None:
        """Decide whether the request is sampled, and make its span, or the absence of one, current in this task."""
        self.span = tracing.sample(self.headers.get(b"traceparent"), may_start_trace=may_start_trace)
        tracing.current_span.set(self.span)

    def record(self, seconds: float) -> RequestRecord:
        """Return the telemetry record of this finished request."""
        return RequestRecord(
            request_id=self.request_id,
            method=self.method,
            route=self.route,
            status=self.status,
            seconds=seconds,
            bytes_in=self.bytes_in,
            bytes_out=self.bytes_out,
            repository=self.repository,
            client=self.address,
            span=self.span,
        )


def get_base_url(scheme: str, headers: Headers, forwarded: Forwarded | None) -> str:
    """Return `Request.base_url` for a request that has reached this server with `scheme`."""
    authority = dict(headers).get(b"host", b"").decode("latin-1")
    if forwarded is not None:
        authority = forwarded.authority(authority)
        scheme = forwarded.scheme or scheme
    if scheme != "https" and reports_https(headers):
        scheme = "https"
    return f"{scheme}://{authority}" if _AUTHORITY.fullmatch(authority) else ""


def public_url(external_url: str, base_url: str) -> str:
    """Return `http.external_url` if it is set, unless that would move a client of the same host off TLS."""
    configured = external_url.rstrip("/")
    is_downgrade = configured.replace("http://", "https://", 1) == base_url
    return configured if configured and not is_downgrade else base_url


def get_request_id(headers: Mapping[bytes, bytes]) -> str:
    """Return the client's X-Request-Id if it is safe to log and echo, or else a new random ID."""
    supplied = headers.get(b"x-request-id")
    if supplied and _REQUEST_ID.fullmatch(supplied):
        return supplied.decode("ascii")
    return entropy.token_bytes(16).hex()


def _parse_query(query: bytes) -> dict[str, list[str]]:
    """Parse a query string. A '+' is kept as it is: no parameter contains spaces, and media types contain '+'."""
    pairs = query.split(b"&", MAX_PARAMETERS)
    if len(pairs) > MAX_PARAMETERS:
        raise TooManyParameters(f"too many query parameters: the limit is {MAX_PARAMETERS}")
    parameters: dict[str, list[str]] = {}
    for pair in pairs:  # Invalid bytes become U+FFFD. They are an error only in a parameter that is read.
        name, _, value = pair.decode("ascii", "replace").partition("=")
        parameters.setdefault(unquote(name), []).append(unquote(value))
    return parameters

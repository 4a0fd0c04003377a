"""HTTP responses, and the function that sends them over ASGI."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

import msgspec

from node.http.request import Request

Header = tuple[bytes, bytes]
Stream = Callable[[Request], Awaitable[None]]

JSON: Header = (b"content-type", b"application/json")
IMMUTABLE: Header = (b"cache-control", b"max-age=31536000, immutable")
NO_STORE: Header = (b"cache-control", b"no-store")
COMMON_HEADERS = ((b"docker-distribution-api-version", b"registry/2.0"), (b"x-content-type-options", b"nosniff"))
_WITHOUT_LENGTH = (204, 304)


@dataclass(slots=True)
class Response:
    """An HTTP response whose body is either bytes or a stream.

    `headers` must not include Content-Length. If `length` is set, the stream must produce exactly that many bytes; for
    HEAD, it is the length that the body would have. `close` is always called at the end, even if sending fails.
    `reason` is any text, which the server shortens and adds to the status line.
    """

    status: int
    headers: Sequence[Header] = ()
    body: bytes = b""
    length: int | None = None
    stream: Stream | None = None
    close: Callable[[], None] | None = None
    reason: str = ""


def with_cache_control(headers: Sequence[Header], *, is_private: bool) -> list[Header]:
    """Return the headers with the directives for caches (RFC 9111, section 5.2.2).

    A response that has none must be revalidated, because a cache would otherwise choose a lifetime. `is_private` keeps
    the response out of shared caches.
    """
    directives = [value for name, value in headers if name == b"cache-control"] or [b"no-cache"]
    if is_private and b"no-store" not in directives:
        directives.insert(0, b"private")
    others = [header for header in headers if header[0] != b"cache-control"]
    return [*others, (b"cache-control", b", ".join(directives))]


def json_response(value: object, headers: Sequence[Header] = (), *, content_type: Header = JSON) -> Response:
    """Return a 200 response with a JSON body."""
    return Response(200, (content_type, *headers), msgspec.json.encode(value))


def final_headers(request: Request, response: Response) -> list[Header]:
    """Return the response's headers, with its length and with those that all responses have."""
    headers = [*response.headers, (b"x-request-id", request.request_id.encode()), *COMMON_HEADERS]
    length = len(response.body) if response.length is None and not response.stream else response.length
    if length is not None and response.status not in _WITHOUT_LENGTH:
        headers.append((b"content-length", b"%d" % length))
    return headers


async def send_response(request: Request, response: Response) -> None:
    """Send the response.

    The server deals with any request body that the handler left unread: it discards a short one, and otherwise closes
    the connection.

    Raises:
        ClientClosedRequest: the client disconnected before the response was complete.
    """
    try:
        headers = final_headers(request, response)
        request.status = response.status
        start = {"type": "http.response.start", "status": response.status, "headers": headers}
        if response.reason:
            start["reason"] = response.reason  # This is an extension of ASGI.
        await request.send(start)
        if response.stream and request.method != "HEAD":
            await response.stream(request)
        else:
            body = b"" if request.method == "HEAD" else response.body
            await request.send({"type": "http.response.body", "body": body})
            request.bytes_out += len(body)
    finally:
        if response.close:
            response.close()

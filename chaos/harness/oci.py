"""The OCI distribution client of the chaos tools, the drills, the benchmarks and the tests.

It shares no code with the product's registry client, so that the same mistake in both cannot hide a bug. Each function
in the first half builds one `Request` of the distribution specification, and does no I/O. The functions in the second
half send a request once. They neither retry nor translate the errors of the connection, because only the caller knows
whether a request without a response may have taken effect.
"""

from __future__ import annotations

from collections.abc import AsyncIterable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from http.client import HTTPConnection, HTTPException, HTTPResponse
from typing import Any, Protocol
from urllib.parse import urlencode, urlsplit

from chaos.harness.images import ANY_MANIFEST, IMAGE_MANIFEST, digest_of

Body = bytes | Iterable[bytes | memoryview] | AsyncIterable[bytes]

_BLOB_HEADERS = {"content-type": "application/octet-stream"}
_READ_BYTES = 1 << 20


class UnexpectedStatus(HTTPException):
    """A response does not have the expected status, or a blob does not have the expected size."""


@dataclass(frozen=True, slots=True)
class Request:
    """One request. `target` is its path and query, and `success` is the status of a successful response."""

    method: str
    target: str
    success: int
    headers: Mapping[str, str] = field(default_factory=dict)
    body: Body | None = None

    def __str__(self) -> str:
        return f"{self.method} {self.target}"

    def with_headers(self, headers: Mapping[str, str]) -> Request:
        """Return a copy with further headers, whose names must be in lower case to replace existing ones."""
        return replace(self, headers={**self.headers, **headers})

    def as_head(self) -> Request:
        """Return the HEAD request that corresponds to this GET request."""
        return replace(self, method="HEAD")


def target_of(location: str, **query: str | Sequence[str]) -> str:
    """Return the path and query of a URL, with `query` appended. Unlike the URL, it can be sent to any node."""
    url = urlsplit(location)
    queries = [url.query, urlencode(query, doseq=True, safe=":/")]
    joined = "&".join(filter(None, queries))
    return f"{url.path}?{joined}" if joined else url.path


def manifest_path(repository: str, reference: str) -> str:
    """Return the path of the manifest with a tag or digest."""
    return f"/v2/{repository}/manifests/{reference}"


def get_manifest(repository: str, reference: str) -> Request:
    """Read a manifest by tag or digest."""
    return Request("GET", manifest_path(repository, reference), 200, {"accept": ANY_MANIFEST})


def put_manifest(
    repository: str, reference: str, content: bytes, media_type: str = IMAGE_MANIFEST, *, tags: Sequence[str] = ()
) -> Request:
    """Push a manifest by tag or digest. A push by digest can also set `tags`."""
    target = manifest_path(repository, reference)
    if tags:
        target = target_of(target, tag=tags)
    return Request("PUT", target, 201, {"content-type": media_type}, content)


def delete_manifest(repository: str, reference: str) -> Request:
    """Delete a tag, or the manifest with a digest and all of its tags."""
    return Request("DELETE", manifest_path(repository, reference), 202)


def precondition(if_match: str | None, *, if_absent: bool = False) -> dict[str, str]:
    """Return the headers that require a tag to point to the digest `if_match`, or not to exist."""
    headers = {}
    if if_match:
        headers["if-match"] = f'"{if_match}"'
    if if_absent:
        headers["if-none-match"] = "*"
    return headers


def list_tags(repository: str, *, limit: int | None = None, after: str = "") -> Request:
    """Read one page of tags."""
    query = {}
    if limit is not None:
        query["n"] = str(limit)
    if after:
        query["last"] = after
    return Request("GET", target_of(f"/v2/{repository}/tags/list", **query), 200)


def list_repositories(limit: int) -> Request:
    """Read the first page of the catalog."""
    return Request("GET", f"/v2/_catalog?n={limit}", 200)


def next_page(link: str) -> Request:
    """Read the page at the URL from a Link header."""
    return Request("GET", target_of(link), 200)


def get_blob(repository: str, digest: str) -> Request:
    """Read a blob."""
    return Request("GET", f"/v2/{repository}/blobs/{digest}", 200)


def delete_blob(repository: str, digest: str) -> Request:
    """Remove a blob from a repository."""
    return Request("DELETE", f"/v2/{repository}/blobs/{digest}", 202)


def post_blob(repository: str, content: bytes, digest: str = "") -> Request:
    """Push a blob in a single request, by default under its SHA-256 digest."""
    target = f"/v2/{repository}/blobs/uploads/?digest={digest or digest_of(content)}"
    return Request("POST", target, 201, _BLOB_HEADERS, content)


def mount_blob(repository: str, digest: str, source: str) -> Request:
    """Mount a blob from the repository `source`. A registry that declines starts an upload, with the status 202."""
    return Request("POST", f"/v2/{repository}/blobs/uploads/?mount={digest}&from={source}", 201)


def start_upload(repository: str) -> Request:
    """Start an upload. The Location header of each response is the `location` of the upload's next request."""
    return Request("POST", f"/v2/{repository}/blobs/uploads/", 202)


def patch_upload(location: str, body: Body, offsets: range | None = None) -> Request:
    """Append to an upload. `offsets` are those of the body's bytes in the blob; a streamed upload has none."""
    request = Request("PATCH", target_of(location), 202, _BLOB_HEADERS, body)
    if offsets is None:
        return request
    return request.with_headers({"content-range": f"{offsets.start}-{offsets.stop - 1}"})


def finish_upload(location: str, digest: str, remaining: Body = b"") -> Request:
    """Send the rest of an upload, and complete it."""
    return Request("PUT", target_of(location, digest=digest), 201, _BLOB_HEADERS, remaining)


def get_upload(location: str) -> Request:
    """Ask how much of an upload has arrived."""
    return Request("GET", target_of(location), 204)


def cancel_upload(location: str) -> Request:
    """Cancel an upload."""
    return Request("DELETE", target_of(location), 204)


class _HttpxClient[R](Protocol):
    def request(self, method: str, url: str, *, headers: Mapping[str, str], content: Any) -> R: ...


def send[R](client: _HttpxClient[R], request: Request, origin: str = "") -> R:
    """Send a request with httpx, to `origin` or the client's base URL. Await the result of an `AsyncClient`."""
    return client.request(request.method, origin + request.target, headers=request.headers, content=request.body)


def open_response(connection: HTTPConnection, request: Request) -> HTTPResponse:
    """Send a request with `http.client`, which needs the least CPU. The caller must read the response."""
    assert not isinstance(request.body, AsyncIterable)
    connection.request(request.method, request.target, request.body, request.headers)
    return connection.getresponse()


def read_body(response: HTTPResponse, status: int) -> bytes:
    """Return the body of a response. Raises UnexpectedStatus unless the response has this status."""
    body = response.read()
    if response.status != status:
        raise UnexpectedStatus(f"expected status {status}, got {response.status}: {body[:500]!r}")
    return body


def call(connection: HTTPConnection, request: Request) -> HTTPResponse:
    """Send a request, and return the response without its body. Raises UnexpectedStatus unless it succeeds."""
    response = open_response(connection, request)
    read_body(response, request.success)
    return response


def upload_blob(
    connection: HTTPConnection, repository: str, digest: str, content: Body, size_bytes: int, *, streamed: bool
) -> None:
    """Push a blob. Raises UnexpectedStatus.

    After the initial POST, a streamed upload sends the content in one PATCH followed by an empty PUT, as docker does.
    Otherwise, the content is sent in the PUT.
    """
    length = {"content-length": str(size_bytes)}
    location = call(connection, start_upload(repository)).headers["location"]
    if streamed:
        patched = call(connection, patch_upload(location, content).with_headers(length))
        call(connection, finish_upload(patched.headers["location"], digest))
    else:
        call(connection, finish_upload(location, digest, content).with_headers(length))


def download_blob(connection: HTTPConnection, repository: str, digest: str, size_bytes: int) -> None:
    """Pull a blob and discard its content. Raises UnexpectedStatus if the status or the size is wrong."""
    response = open_response(connection, get_blob(repository, digest))
    buffer = bytearray(min(_READ_BYTES, size_bytes + 1))
    received = 0
    while count := response.readinto(buffer):
        received += count
    if response.status != 200 or received != size_bytes:
        raise UnexpectedStatus(f"the pull returned status {response.status} with {received} of {size_bytes} bytes")

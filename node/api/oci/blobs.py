"""Handlers that pull and delete blobs (end-2, end-10)."""

from __future__ import annotations

from functools import partial
from urllib.parse import urlsplit

from consensus.model.names import Digest, RepositoryName
from consensus.state.read.view import BlobView
from node.access import ReadGrant
from node.api.oci.access import requester_of
from node.api.oci.blob_streams import BlobBody, OpenReader
from node.api.oci.context import Context
from node.api.oci.preconditions import entity_tag, is_fresh, parse_condition, require_match
from node.api.oci.ranges import ByteRange, parse_ranges
from node.api.oci.upstreams import may_be_pushing, upstreams_for
from node.cluster.traffic import count_sent
from node.errors import BlobNotOnNode, BlobUnknown, UpstreamUnavailable
from node.http.request import Request
from node.http.response import IMMUTABLE, NO_STORE, Header, Response
from node.registry.checks import record_read
from node.registry.purposes import Exemption, Purpose
from node.registry.service import UnrecordedBlob
from node.registry.upstreams import UnstoredBlob
from replication.fetch.sources import BlobLost, HoldersUnreachable
from replication.peers.messages import REGION_HEADER, TransferReason
from replication.stores import BlobReader

_FoundBlob = BlobView | UnstoredBlob | UnrecordedBlob


async def get_blob(context: Context, request: Request, repository: RepositoryName, text: str) -> Response:
    """Serve a blob or ranges of it (end-2). HEAD returns its size, and a matching If-None-Match returns 304."""
    digest = Digest.parse(text)
    view = await _find_blob(context, request, repository, digest)
    requester = requester_of(context, request, Purpose.PULL)
    if isinstance(view, UnstoredBlob):
        requester = requester.exempt(Exemption.NOT_STORED_YET)
    elif isinstance(view, UnrecordedBlob):
        requester = requester.exempt(Exemption.NOT_RECORDED_YET)
    if request.method == "HEAD":
        requester = requester.exempt(Exemption.CONFIRMS_A_BLOB)
    grant = await context.registry.checks.authorize_read(requester, repository, blob=digest, dry_run=True)
    try:
        response = await _serve_blob(context, request, grant, view)
    except (BlobNotOnNode, BlobLost, HoldersUnreachable) as error:
        response = await _serve_blob(context, request, grant, await _fetch_again(context, request, grant, error))
    if request.method == "GET":
        record_read(requester, repository, blob=digest)
    return response


async def _serve_blob(context: Context, request: Request, grant: ReadGrant, view: _FoundBlob) -> Response:
    repository = grant.repository
    digest = grant.digest
    headers = (*blob_headers(digest), blob_location(repository, digest))
    require_match(request, digest)
    if is_fresh(request, digest):
        return Response(304, headers)
    if request.method == "HEAD":
        if isinstance(view, BlobView):
            await context.registry.require_available(repository, digest, view.size_bytes)
        return Response(200, headers, length=view.size_bytes)

    if isinstance(view, UnstoredBlob):
        ranges = _requested_ranges(request, digest, view.size_bytes)
        if ranges:  # Nothing has verified these bytes, so no proxy may keep them.
            headers = tuple(NO_STORE if header == IMMUTABLE else header for header in headers)
        return await _blob_response(request, headers, view.open, ranges, view.size_bytes)

    # S3 sends the whole object if several ranges are requested.
    if context.redirect_url and b"," not in request.headers.get(b"range", b""):
        url = await context.registry.redirect_url(grant, view.size_bytes, context.redirect_url)
        if url and _can_follow(request, url):
            context.registry.record_pull(repository, digest)
            return _redirect(digest, url)

    ranges = _requested_ranges(request, digest, view.size_bytes)
    if not ranges:
        context.registry.note_download(digest, view.size_bytes, request.address)
    open_reader = partial(context.registry.open_blob, grant, view.size_bytes)
    return await _blob_response(request, headers, open_reader, ranges, view.size_bytes)


async def _find_blob(context: Context, request: Request, repository: RepositoryName, digest: Digest) -> _FoundBlob:
    """Look up a blob, and fetch it from the repository's upstream if it is missing."""
    find = partial(context.registry.blob, repository, digest)
    upstreams = upstreams_for(context, request)
    try:
        return await find(will_read=request.method == "GET")
    except BlobUnknown as unknown:
        if not upstreams.is_cached(repository):
            raise
        is_pushing = may_be_pushing(request)
        is_partial = b"range" in request.headers
        try:
            async with request.cancel_on_disconnect():
                unstored = await upstreams.blob(repository, digest, must_be_stored=is_pushing, is_partial=is_partial)
            return unstored or await find()
        except UpstreamUnavailable:
            if is_pushing:  # A push must work without the upstream.
                raise unknown from None
            raise


async def _fetch_again(context: Context, request: Request, grant: ReadGrant, loss: Exception) -> _FoundBlob:
    """Replace a blob that no reachable store has with the upstream's. Raise `loss` if that is not possible."""
    upstreams = upstreams_for(context, request)
    if not upstreams.is_cached(grant.repository):
        raise loss
    async with request.cancel_on_disconnect():
        unstored = await upstreams.blob(grant.repository, grant.digest, must_be_stored=False, is_partial=False)
    return unstored or await context.registry.blob(grant.repository, grant.digest, will_read=True)


async def get_local_blob(context: Context, request: Request, text: str) -> Response:
    """Serve a locally stored blob, or ranges of it, to another node, regardless of its repository."""
    digest = Digest.parse(text)
    reader = await context.registry.open_local(digest, request.header(REGION_HEADER.encode()) or "")

    async def open_reader(start: int, stop: int) -> BlobReader:
        return reader

    try:
        ranges = _requested_ranges(request, digest, reader.size_bytes)
    except BaseException:
        reader.close()
        raise

    def close() -> None:
        reader.close()
        count_sent(TransferReason.from_headers(request.headers), request.bytes_out, digest)

    response = await _blob_response(request, blob_headers(digest), open_reader, ranges, reader.size_bytes)
    response.close = close
    return response


async def _blob_response(
    request: Request, headers: tuple[Header, ...], open_reader: OpenReader, ranges: list[ByteRange], size_bytes: int
) -> Response:
    stream = BlobBody(open_reader, ranges or [ByteRange(0, size_bytes)], size_bytes)
    if len(ranges) > 1:
        headers = (stream.multipart_type, *(header for header in headers if header[0] != b"content-type"))
    elif ranges:
        headers += (content_range(ranges[0], size_bytes),)
    await stream.open(request)
    return Response(206 if ranges else 200, headers, length=stream.length, stream=stream.send, close=stream.close)


def _can_follow(request: Request, url: str) -> bool:
    """Return whether the client can use a redirect to `url`.

    Ollama follows a redirect to another port of the same host, and then fails because S3 sends no Location header.
    """
    if not request.headers.get(b"user-agent", b"").startswith(b"ollama/"):
        return True
    try:
        return urlsplit(url).hostname != urlsplit(request.base_url).hostname
    except ValueError:  # The Host header has an invalid IPv6 address.
        return True


def _redirect(digest: Digest, url: str) -> Response:
    """Redirect to `url`. The URL expires, so the response must not be cached."""
    headers = ((b"location", url.encode()), (b"docker-content-digest", str(digest).encode()))
    return Response(307, (*headers, NO_STORE))


async def delete_blob(context: Context, request: Request, repository: RepositoryName, text: str) -> Response:
    """Remove a blob from the repository (end-10)."""
    await context.registry.delete_blob(repository, Digest.parse(text), parse_condition(request))
    return Response(202)


def content_range(part: ByteRange, size_bytes: int) -> Header:
    """Return the Content-Range header for a range of a blob."""
    return b"content-range", b"bytes %d-%d/%d" % (part.start, part.stop - 1, size_bytes)


def blob_headers(digest: Digest) -> tuple[Header, ...]:
    """Return the headers that all successful responses for the blob share."""
    return (
        (b"content-type", b"application/octet-stream"),
        (b"docker-content-digest", str(digest).encode()),
        (b"etag", entity_tag(digest)),
        (b"accept-ranges", b"bytes"),
        IMMUTABLE,
    )


def blob_location(repository: RepositoryName, digest: Digest) -> Header:
    """Return the Location header that names the blob's own URL. Ollama downloads from that URL, even after a 200."""
    return b"location", f"/v2/{repository}/blobs/{digest}".encode()


def _requested_ranges(request: Request, digest: Digest, size_bytes: int) -> list[ByteRange]:
    text = request.header(b"range")
    if not text or request.headers.get(b"if-range", b"") not in (b"", entity_tag(digest)):
        return []
    return parse_ranges(text, size_bytes)

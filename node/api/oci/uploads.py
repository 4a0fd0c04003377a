"""Handlers that upload and mount blobs (end-4, end-5, end-6, end-11, end-13, end-14)."""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial

from consensus.errors import InvalidName
from consensus.model.names import Digest, RepositoryName
from node.access import Action
from node.api.oci.access import authorize, requester_of
from node.api.oci.blobs import blob_location
from node.api.oci.context import Context
from node.api.oci.ranges import parse_content_range
from node.cluster.traffic import count_received
from node.errors import ContentTooLarge, UploadProgress
from node.http.errors import MalformedRequest, TooManyParameters
from node.http.request import Request
from node.http.response import Header, Response
from node.registry.checks import ContentDestination
from node.registry.purposes import Purpose
from node.registry.rules import Addition
from node.registry.upload_ids import split_offset, with_offset
from replication.peers.messages import TransferCause, TransferReason
from replication.stores import DigestMismatch

ALGORITHMS = ("sha256", "sha512")
_DATA_METHODS = ("PATCH", "PUT")
_EMPTY_DIGESTS = {Digest(algorithm, hashlib.new(algorithm).hexdigest()) for algorithm in ALGORITHMS}

Handler = Callable[[Context, Request, RepositoryName, str], Awaitable[Response]]


async def post_upload(context: Context, request: Request, repository: RepositoryName, _: str) -> Response:
    """Start an upload, receive a whole blob, or mount a blob (end-4a, end-4b, end-4c, end-11).

    A mount that is impossible for any reason starts an upload. So does a `digest` without its content, because clients
    that were written for distribution send the content in later requests.
    """
    if mounted := await _mount(context, request, repository):
        return _created(repository, mounted)

    text = request.parameter("digest")
    digest = Digest.parse(text) if text else None
    length = _check_size(context, request) if digest else 0
    registry = context.registry
    await registry.uploads.wait_for_room(request.sender, request.disconnected())
    async with registry.upload_queue.new_upload(request, partial(registry.backlogs.of, repository)) as counted:
        if counted.has_waited:  # The caller may have lost its access meanwhile.
            await authorize(context.access.authenticator, request, Action.PUSH, "", is_repeat=True)
        progress = await _start_upload(context, request, repository, digest, length)
        if progress:
            counted.upload_id = progress.signed_id
            return _accepted(progress)

    assert digest
    return _created(repository, digest)


async def _start_upload(
    context: Context, request: Request, repository: RepositoryName, digest: Digest | None, length: int
) -> UploadProgress | None:
    """Open an upload. Return None instead if the request had the whole blob."""
    uploads = context.registry.uploads
    requester = requester_of(context, request, Purpose.PUSH_BLOB)
    if digest and (request.has_body or digest in _EMPTY_DIGESTS):
        try:
            await uploads.push(requester, repository, request.chunks(), digest, request.sender, declared_bytes=length)
        except DigestMismatch:
            if request.bytes_in:  # A chunked body can turn out to be empty.
                raise
        else:
            return None

    with suppress(InvalidName):  # Like any mount that is impossible, a malformed one starts an upload.
        digest = digest or Digest.parse(_first(request, "mount"))
    header = request.headers.get(b"authorization")
    return await uploads.begin(
        requester, repository, _algorithm(request), client=request.sender, digest=digest, authorization=header
    )


def route_to_owner(handle: Handler) -> Handler:
    """Wrap a handler so that requests for another node's upload are forwarded to that node.

    Blob data never passes through, or goes to, a region that a residency rule denies. An upload that started in this
    region is checked only against the local state, so it can continue during a partition. The rules are checked again
    before it is committed.
    """

    async def handle_or_forward(
        context: Context, request: Request, repository: RepositoryName, signed_id: str
    ) -> Response:
        proxy = context.upload_proxy
        if proxy and (owner := proxy.remote_owner(signed_id)):
            if request.method in _DATA_METHODS:
                await _authorize_forwarding(context, request, repository, await proxy.region_of(owner))
            return await proxy.forward(request, owner)
        upload_id, _ = split_offset(signed_id)
        try:
            with context.registry.upload_queue.started_upload(request, upload_id) as counted:
                response = await handle(context, request, repository, signed_id)
                if response.status == 202:
                    counted.upload_id = upload_id
                return response
        finally:
            count_received(TransferReason(TransferCause.FORWARDED_UPLOAD, repository.value), request.bytes_in)

    return handle_or_forward


async def _authorize_forwarding(context: Context, request: Request, repository: RepositoryName, region: str) -> None:
    """Authorize data for an upload in `region`. Another region may have been denied since the upload started."""
    await context.registry.checks.authorize_add(
        requester_of(context, request, Purpose.PUSH_BLOB),
        Addition(repository),
        destination=ContentDestination(region),
        linearizable=region != context.region,
    )


async def patch_upload(context: Context, request: Request, repository: RepositoryName, signed_id: str) -> Response:
    """Append a chunk (end-5). Without Content-Range, the body starts at the offset in the upload's URL."""
    length = _check_size(context, request)
    span = parse_content_range(request.header(b"content-range"), request.content_length)
    requester = requester_of(context, request, Purpose.PUSH_BLOB)
    progress = await context.registry.uploads.append(
        requester, repository, signed_id, request.chunks(), span, declared_bytes=length
    )
    return _accepted(progress)


async def put_upload(context: Context, request: Request, repository: RepositoryName, signed_id: str) -> Response:
    """Append the final chunk, if any, and complete the upload with the digest of the whole blob (end-6)."""
    text = request.parameter("digest")
    if text is None:
        raise InvalidName("digest", "", "the 'digest' query parameter is required to complete an upload")
    digest = Digest.parse(text)
    length = _check_size(context, request)
    span = parse_content_range(request.header(b"content-range"), request.content_length) if request.has_body else None
    requester = requester_of(context, request, Purpose.PUSH_BLOB)
    await context.registry.uploads.finish(
        requester, repository, signed_id, request.chunks(), span=span, digest=digest, declared_bytes=length
    )
    return _created(repository, digest)


async def get_upload(context: Context, request: Request, repository: RepositoryName, signed_id: str) -> Response:
    """Report the upload's progress (end-13)."""
    return Response(204, progress_headers(await context.registry.uploads.progress(repository, signed_id)))


async def delete_upload(context: Context, request: Request, repository: RepositoryName, signed_id: str) -> Response:
    """Cancel the upload (end-14)."""
    await context.registry.uploads.cancel(repository, signed_id)
    return Response(204)


def progress_headers(progress: UploadProgress) -> list[Header]:
    """Return the headers that a client needs to continue an upload.

    `Range: 0-0` means either zero bytes or one byte, because the format cannot express an empty range.
    """
    segment = with_offset(progress.signed_id, progress.next_offset)
    return [
        (b"location", f"/v2/{progress.repository}/blobs/uploads/{segment}".encode()),
        (b"range", b"0-%d" % max(progress.offset - 1, 0)),
        (b"docker-upload-uuid", progress.upload_id.encode()),
    ]


def with_absolute_location(response: Response, base_url: str) -> Response:
    """Prefix the URL of an open upload with `base_url`. Some clients, such as Ollama, cannot use a relative one."""
    if response.status == 201:
        return response
    prefix = base_url.encode()
    headers = [(name, prefix + value if name == b"location" else value) for name, value in response.headers]
    return replace(response, headers=headers)


def _check_size(context: Context, request: Request) -> int:
    """Reject an oversized Content-Length before the body is read. Return the length, or 0 if there is none.

    Raises:
        ContentTooLarge: the declared length exceeds the blob size limit.
        MalformedRequest: Content-Length is invalid.
    """
    limit = context.limits.blob_bytes
    length = request.content_length or 0
    if length > limit:
        raise ContentTooLarge("a blob", limit)
    return length


async def _mount(context: Context, request: Request, repository: RepositoryName) -> Digest | None:
    """Try to mount the blob, and return its digest. Without pull access to the source, the blob counts as missing."""
    text = _first(request, "mount")
    name = _first(request, "from")
    if not text:
        return None
    try:
        digest = Digest.parse(text)
        source = RepositoryName.parse(name) if name else None
    except InvalidName:
        return None

    requester = requester_of(context, request, Purpose.MOUNT)
    is_mounted = await context.registry.mount_blob(requester, repository, digest, source)
    return digest if is_mounted else None


def mount_source(request: Request) -> str:
    """Return the repository from which a request wants to mount a blob, or "" if it names no valid one."""
    with suppress(InvalidName, MalformedRequest, TooManyParameters):
        if _first(request, "mount"):
            return RepositoryName.parse(_first(request, "from")).value
    return ""


def _first(request: Request, name: str) -> str:
    """Return the first value of a mount's parameter, as distribution does. The response shows what was mounted."""
    return next(iter(request.parameters(name)), "")


def _algorithm(request: Request) -> str:
    algorithm = request.parameter("digest-algorithm")
    if not algorithm:  # The store treats an unknown algorithm as SHA-256.
        digest_text = _first(request, "mount") or request.parameter("digest")
        return digest_text.partition(":")[0] if digest_text else ALGORITHMS[0]
    if algorithm not in ALGORITHMS:
        raise InvalidName("digest", algorithm, f"digest-algorithm must be one of {', '.join(ALGORITHMS)}")
    return algorithm


def _accepted(progress: UploadProgress) -> Response:
    return Response(202, progress_headers(progress))


def _created(repository: RepositoryName, digest: Digest) -> Response:
    return Response(201, (blob_location(repository, digest), (b"docker-content-digest", str(digest).encode())))

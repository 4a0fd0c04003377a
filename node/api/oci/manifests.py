"""Handlers that pull, push and delete manifests (end-3, end-7, end-9)."""

from __future__ import annotations

import asyncio
import hashlib
import math
from collections.abc import Callable, Sequence
from functools import lru_cache, partial

from msgspec.structs import replace

from consensus.errors import InvalidName
from consensus.model.names import Digest, Reference, RepositoryName, Tag, parse_media_type, parse_reference
from consensus.proposer import current_actor
from consensus.state.commands.base import SourceTime
from consensus.state.read.view import ManifestView
from consensus.system import clock
from node.access import Action, Unauthenticated
from node.api.oci.access import reauthenticate, requester_of
from node.api.oci.context import Context
from node.api.oci.preconditions import entity_tag, is_fresh, parse_condition, require_match
from node.api.oci.pulls import describe_pull
from node.api.oci.upstreams import is_oras, may_be_pushing, precedes_push, skips_existing_images, upstreams_for
from node.errors import ContentTooLarge, ImageRefused, ManifestUnknown, UpstreamUnavailable
from node.http.errors import BodyTimeout, MalformedRequest, MalformedTag, TooManyParameters
from node.http.request import Request
from node.http.response import IMMUTABLE, NO_STORE, Header, Response
from node.registry.chart_push import is_pushing_chart
from node.registry.checks import record_read
from node.registry.headers import IMPORT_HEADER, TAG_TIME_HEADER, parse_time
from node.registry.manifest_push import ManifestPush
from node.registry.purposes import Exemption, Purpose
from node.registry.rules import Addition

MAX_TAGS = 100
MANIFEST_TIMEOUT_SECONDS = 60.0  # Deadline for the body, which uses memory shared by all clients while it is received.
_MAX_TAG_LINES = 20
_IMPORT_HEADER = IMPORT_HEADER.lower().encode()
_TAG_TIME_HEADER = TAG_TIME_HEADER.lower().encode()
# A manifest can have any media type. A browser that opens one must not run it as content of the registry's origin.
_SANDBOX_HEADER: Header = (b"content-security-policy", b"default-src 'none'; sandbox")


async def get_manifest(context: Context, request: Request, repository: RepositoryName, text: str) -> Response:
    """Serve a manifest by tag or digest (end-3). HEAD omits the body, and a matching If-None-Match returns 304.

    A manifest has only one representation, so it is served whatever the Accept header lists (RFC 9110, section 12.5.1).
    """
    reference = _parse_lookup_reference(text)
    upstreams = upstreams_for(context, request)
    try:
        unstored = await upstreams.manifest(repository, reference, must_be_stored=may_be_pushing(request))
    except UpstreamUnavailable:
        if may_be_pushing(request):
            raise ManifestUnknown(repository, reference) from None
        raise
    if unstored:
        view, content = unstored
        needs_check = False
    else:
        view, content, needs_check = await context.registry.manifest(
            repository, reference, with_content=request.method != "HEAD"
        )
    if needs_check:
        await upstreams.attachments(repository, view.digest)

    requester = requester_of(context, request, _purpose_of_read(request))
    if unstored:
        requester = requester.exempt(Exemption.NOT_STORED_YET)
    tag = reference.value if isinstance(reference, Tag) else ""
    is_read_back = needs_check and not tag and await _is_read_back_by_helm(context, request, repository, view)
    if is_read_back:
        requester = requester.exempt(Exemption.RETURNS_OWN_PUSH)
    checks = context.registry.checks
    try:
        grant = await checks.authorize_read(requester, repository, manifest=view.digest, tag=tag, dry_run=True)
    except ImageRefused as refusal:
        if not request.caller.has_credentials:  # A client of a public repository logs in only after a challenge.
            raise Unauthenticated(str(refusal)) from refusal
        # Helm checks whether a chart exists before it asks for a token with which it can push.
        if precedes_push(request, reference) and request.caller.allows_with_new_token(Action.PUSH, repository.value):
            raise ManifestUnknown(repository, reference) from refusal
        raise
    is_checked_by_oras = is_oras(request.headers) and may_be_pushing(request)
    if is_checked_by_oras or (request.method == "HEAD" and skips_existing_images(request.headers)):
        await context.registry.require_pullable(repository, view.digest)
    require_match(request, view.digest)
    if requester.purpose is Purpose.IMPORT_CHECK:
        record_read(requester, repository, manifest=view.digest, tag=tag, warning=grant.warning)
    else:
        sender = (request.caller, request.address, request.method, request.headers)
        context.access.on_pull(describe_pull(*sender, repository.value, tag, view.digest, grant.warning))

    may_be_blocked = is_read_back or requester.purpose is Purpose.IMPORT_CHECK
    headers = manifest_headers(view.digest, view.media_type, not tag and not may_be_blocked)
    # A proxy must not serve a blocked manifest to other clients.
    headers += (NO_STORE,) if may_be_blocked else _warning_headers(grant.warning)
    if is_fresh(request, view.digest):
        return Response(304, headers)
    if request.method == "HEAD":
        return Response(200, headers, length=view.size_bytes)
    return Response(200, headers, content)


def _purpose_of_read(request: Request) -> Purpose:
    """Return why a client reads a manifest. Only an administrator's import can read one without pulling it."""
    if request.header(_IMPORT_HEADER) and request.caller.allows(Action.MANAGE):
        return Purpose.IMPORT_CHECK

    # Clients show the reason for a refused manifest, but not for a refused blob, and a response to HEAD has no body.
    # A denied region therefore resolves the tag, and refuses the GET that follows.
    return Purpose.RESOLVE if request.method == "HEAD" else Purpose.PULL


async def _is_read_back_by_helm(
    context: Context, request: Request, repository: RepositoryName, view: ManifestView
) -> bool:
    """Return whether a request by digest is a step of `helm push`. A pull accepts several types, and cannot push."""
    is_tagging = request.header(b"accept") == view.media_type and request.caller.allows(Action.PUSH, repository.value)
    if not (request.method == "GET" and is_tagging):
        return False
    return await context.registry.checks.read_local(
        partial(is_pushing_chart, request.caller.name, repository, view.digest)
    )


def _warning_headers(warning: str) -> tuple[Header, ...]:
    """Return the Warning header of the OCI Distribution Specification, or no header for an empty text."""
    text = warning.replace("\\", "/").replace('"', "'").encode("ascii", "replace")
    return ((b"warning", b'299 - "%b"' % text),) if warning else ()


async def put_manifest(context: Context, request: Request, repository: RepositoryName, text: str) -> Response:
    """Push a manifest under a tag (end-7a), or under its digest with optional `tag` parameters (end-7b)."""
    reference = parse_reference(text)
    tags = (reference,) if isinstance(reference, Tag) else ()
    query_tags = tuple(dict.fromkeys(Tag.parse(name) for name in request.parameters("tag") if name))
    if query_tags and tags:
        raise MalformedRequest("tag query parameters are allowed only when the manifest is pushed by digest")
    if len(query_tags) > MAX_TAGS:
        raise TooManyParameters(f"too many tags: the limit is {MAX_TAGS} per request")
    condition = parse_condition(request)
    if len(query_tags) > 1 and not condition.is_static:
        raise MalformedRequest("a conditional push of several tags needs If-Match with one digest, or If-None-Match: *")

    content_type = request.header(b"content-type")
    media_type = parse_media_type(content_type) if content_type else ""
    sender = request.sender  # The caller can change below.
    content = await _read_body(context, request)
    try:
        context.registry.require_fetchable()
        await reauthenticate(context.access.authenticator, request)
        requester = requester_of(context, request, Purpose.PUSH_MANIFEST)
        await context.registry.checks.authorize_add(requester, Addition(repository))
        source_time = _source_time(request, repository, content)
        current_actor.set(replace(current_actor.get(), source_time=source_time))
        with context.registry.upload_queue.manifest(request) as until_batch:
            push = ManifestPush(
                content=content,
                media_type=media_type,
                digest=reference if isinstance(reference, Digest) else None,
                tags=tags or query_tags,
                condition=condition,
                client=sender,
                cancel_on_disconnect=request.cancel_on_disconnect,
                require_delete=_delete_check(request, repository),
                avoids_blocks=True,
                until_batch=until_batch,
            )
            pushed = await context.registry.push_manifest(repository, push)
    finally:
        context.manifest_buffer.release(sender, len(content))

    headers = [
        (b"location", f"/v2/{repository}/manifests/{pushed.digest}".encode()),
        (b"docker-content-digest", str(pushed.digest).encode()),
        (b"etag", entity_tag(pushed.digest)),
    ]
    if source_time:
        headers.append((_TAG_TIME_HEADER, source_time.applies_to.encode()))
    headers += _warning_headers(pushed.warning)
    if pushed.subject:
        headers.append((b"oci-subject", str(pushed.subject).encode()))
    return Response(201, [*headers, *_tag_headers(query_tags)])


def _delete_check(request: Request, repository: RepositoryName) -> Callable[[], None] | None:
    """Return `ManifestPush.require_delete`, or None if the caller has that permission.

    The scope of its token does not matter, because clients ask only for pull and push before a push.
    """
    if request.caller.allows_with_new_token(Action.DELETE, repository.value):
        return None
    return partial(request.caller.authorize, Action.DELETE, repository.value)


def _source_time(request: Request, repository: RepositoryName, content: bytes) -> SourceTime | None:
    """Return the time that the pushed tags had in another registry, if the client has sent one.

    An earlier time can make retention remove a tag, so it applies to an existing tag only if the caller may delete.
    A tag that any other caller's import moves gets the current time, by which a later import recognizes it as a copy.
    """
    text = request.header(_TAG_TIME_HEADER)
    if not text:
        return None
    time_ms = parse_time(text)
    if time_ms is None:
        raise MalformedRequest(f'invalid {TAG_TIME_HEADER} header: expected an RFC 3339 time or "unknown"')

    may_delete = request.caller.allows(Action.DELETE, repository.value)
    if expected := request.header(b"if-match"):
        is_move = hashlib.sha256(content).hexdigest() not in expected
        if is_move and request.header(_IMPORT_HEADER) and not may_delete:
            return SourceTime(clock.cluster_ms(), "changed")
        request.caller.authorize(Action.DELETE, repository.value)
        return SourceTime(time_ms, "all")
    return SourceTime(time_ms, "changed" if may_delete else "created")


async def delete_manifest(context: Context, request: Request, repository: RepositoryName, text: str) -> Response:
    """Delete a tag, or a manifest together with all of its tags (end-9)."""
    reference = _parse_lookup_reference(text)
    condition = parse_condition(request)
    if isinstance(reference, Tag):
        await context.registry.delete_tag(repository, reference, condition)
    else:
        await context.registry.delete_manifest(repository, reference, condition)
    return Response(202)


def _parse_lookup_reference(text: str) -> Reference:
    """Parse the reference of a manifest that should already exist.

    No manifest can have an invalid tag, so the result is a 404, as the released conformance suites (up to v1.1.1)
    require.

    Raises:
        MalformedTag: the reference is an invalid tag.
        InvalidName: the reference is an invalid digest.
    """
    try:
        return parse_reference(text)
    except InvalidName as error:
        if error.kind != "tag":
            raise
        raise MalformedTag(error) from error


def _tag_headers(tags: Sequence[Tag]) -> list[Header]:
    """Return one OCI-Tag header per tag, or group the tags if there are many: clients read about 100 headers."""
    step = max(1, math.ceil(len(tags) / _MAX_TAG_LINES))
    groups = (tags[first : first + step] for first in range(0, len(tags), step))
    return [(b"oci-tag", ", ".join(tag.value for tag in group).encode()) for group in groups]


@lru_cache(maxsize=4096)
def manifest_headers(digest: Digest, media_type: str, by_digest: bool) -> tuple[Header, ...]:
    """Return the headers that all successful responses for the manifest share. A pull `by_digest` is immutable."""
    return (
        (b"content-type", media_type.encode()),
        (b"docker-content-digest", str(digest).encode()),
        (b"etag", entity_tag(digest)),
        _SANDBOX_HEADER,
        *([IMMUTABLE] if by_digest else []),
    )


async def _read_body(context: Context, request: Request) -> bytes:
    """Read the whole body. It counts against the manifest buffer until the caller releases it.

    Raises:
        ContentTooLarge: as soon as the body exceeds the size limit.
        BodyTimeout: the body was not received in time.
    """
    limit = context.limits.manifest_bytes
    _check_size(request.content_length or 0, limit)
    client = request.sender
    content = bytearray()
    try:
        async with asyncio.timeout(MANIFEST_TIMEOUT_SECONDS):
            async for chunk in request.chunks():
                context.manifest_buffer.acquire(client, len(chunk))
                content += chunk
                _check_size(len(content), limit)
    except BaseException as error:
        context.manifest_buffer.release(client, len(content))
        if isinstance(error, TimeoutError):
            raise BodyTimeout(
                f"timed out after {MANIFEST_TIMEOUT_SECONDS:.0f} s waiting for the manifest body"
            ) from error
        raise
    return bytes(content)


def _check_size(size: int, limit: int) -> None:
    if size > limit:
        raise ContentTooLarge("a manifest", limit)

"""The parts of a request that decide whether it uses an upstream, and which one."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from urllib.parse import unquote

from consensus.errors import InvalidName
from consensus.model.names import Digest, Reference, RepositoryName, Tag
from node.access import Action
from node.api.oci.access import keeps_first_token
from node.api.oci.context import Context
from node.api.oci.mirrors import has_mirror_header
from node.errors import RepositoryUnknown
from node.http.request import Request
from node.registry.upstreams import NO_UPSTREAMS, UpstreamAccess, pull_share

MAX_HOST_CHARACTERS = 260
_NO_UPSTREAM = (
    "the request is for the registry {host}, and no Upstream answers for this image. To serve images that were pushed "
    "here, an administrator can apply an Upstream without a url that has this name in hosts, and lists the repositories"
)


def upstreams_for(context: Context, request: Request) -> UpstreamAccess:
    """Return the upstreams, or none if the client wants only stored content (RFC 9111, section 5.2.1.7).

    The mirror of another registry reads only to learn what it must push, so it never gets an upstream's content.
    The calls that follow use the request's share.
    """
    pull_share.set(request.share)
    is_stored_only = b"only-if-cached" in request.headers.get(b"cache-control", b"")
    return NO_UPSTREAMS if is_stored_only or has_mirror_header(request) else context.registry.upstreams


async def locate_repository(context: Context, request: Request, repository: RepositoryName) -> RepositoryName:
    """Return the repository that a pull denotes. A client that uses this registry as a mirror sends no prefix.

    The check with which a push starts must not be answered by the default upstream, or the client would skip uploads.

    Raises:
        RepositoryUnknown: the request is for another registry, and no upstream answers it.
    """
    upstreams = upstreams_for(context, request)
    if host := request.parameter("ns"):  # containerd names the registry for which it expects a mirror.
        cached = upstreams.for_host(repository, host, _requested_tag(request))
        if cached is None and not is_own_host(context, request.headers, host):
            raise RepositoryUnknown(repository, _NO_UPSTREAM.format(host=host[:MAX_HOST_CHARACTERS]))
        return cached or repository
    if upstreams is NO_UPSTREAMS:
        return repository
    if _is_existence_check(request):  # containerd also starts a pull by digest with such a request for the manifest.
        is_manifest = request.path.split(b"/")[-2] == b"manifests"
        is_push = skips_existing_images(request.headers) or precedes_push(request) or is_oras(request.headers)
        return upstreams.official_image(repository) if is_manifest and not is_push else repository
    return await context.registry.default_repository(repository)


def may_have_had_prefix(context: Context, request: Request, requested: RepositoryName) -> bool:
    """Return whether `locate_repository` has added a prefix that containerd's `override_path` may have added too."""
    host = request.parameter("ns")
    if not host or request.repository == requested.value:
        return False
    return upstreams_for(context, request).may_have_prefix(requested, host)


def is_own_host(context: Context, headers: Mapping[bytes, bytes], host: str) -> bool:
    """Return whether a host is the one to which the request was sent, or that of `http.external_url`."""
    external_host = (context.external_url or "").rstrip("/").partition("://")[2]
    return host in (headers.get(b"host", b"").decode("latin-1"), external_host)


def _requested_tag(request: Request) -> Tag | None:
    if request.route == "manifest":
        with suppress(InvalidName):
            return Tag.parse(unquote(request.path.decode("latin-1")).rpartition("/")[2])
    return None


def may_be_pushing(request: Request) -> bool:
    """Return whether a request may be a check with which a push starts. A failure would end that push."""
    return _is_existence_check(request) and request.caller.allows(Action.PUSH, request.repository)


def _is_existence_check(request: Request) -> bool:
    is_by_digest = ":" in unquote(request.path.decode("latin-1"))
    return request.method == "HEAD" and (
        is_by_digest or skips_existing_images(request.headers) or precedes_push(request)
    )


def precedes_push(request: Request, reference: Reference | None = None) -> bool:
    """Return whether this looks like the existence check of a client that would abort its push on a 403.

    containerd and the tools that are built on it accept only the type that they push, and `*/*`. ORAS and Helm ask by
    digest, and accept only a list of types. A pull by containerd accepts several types and `*/*`.
    """
    if request.method != "HEAD":
        return False

    if request.headers.get(b"accept", b"*/*").rpartition(b", ")[2] == b"*/*":
        return accepts_one_type(request.headers)
    return isinstance(reference, Digest)


def accepts_one_type(headers: Mapping[bytes, bytes]) -> bool:
    """Return whether the Accept header has one type and `*/*`, as when containerd pushes."""
    return headers.get(b"accept", b"").partition(b", ")[2] == b"*/*"


def is_oras(headers: Mapping[bytes, bytes]) -> bool:
    """Return whether the client is ORAS, or Helm, which is built on its library."""
    return headers.get(b"user-agent", b"").startswith((b"oras/", b"Helm/"))


def may_use_mirrors(request: Request) -> bool:
    """Return False for Helm and ORAS, which send a login only to the registry that it belongs to.

    They can start a push with a token that only allows pulls, and that push would fail with an anonymous one.
    """
    return not (is_oras(request.headers) or keeps_first_token(request.headers))


def skips_existing_images(headers: Mapping[bytes, bytes]) -> bool:
    """Return whether the client ends a push when a HEAD request finds the manifest, without checking its blobs.

    crane and the other tools that are built on go-containerregistry do so. They pull with GET, except for Flux, which
    polls with HEAD.
    """
    user_agent = headers.get(b"user-agent", b"")
    return b"go-containerregistry" in user_agent and not user_agent.startswith(b"flux/")

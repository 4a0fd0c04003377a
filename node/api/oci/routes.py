"""Routing for the OCI API. A repository name can contain any word, so paths are matched from the end."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Any
from urllib.parse import quote, unquote_to_bytes

import msgspec

from consensus.errors import InvalidName
from consensus.model.names import RepositoryName
from node.access import Action
from node.api.oci import blobs, manifests, referrers, tags, uploads
from node.api.oci.context import Context
from node.http.errors import MalformedRequest, RouteUnknown
from node.http.request import Request
from node.http.response import JSON, Response

Handler = Callable[..., Awaitable[Response]]


@dataclass(frozen=True, slots=True)
class Endpoint:
    """The handler for one method of a route, and the permission that it needs. Only the peer API may use None."""

    action: Action | None
    handle: Handler


@dataclass(frozen=True, slots=True)
class Route:
    """A path pattern and its endpoints by HTTP method.

    Handlers take the context and the request. Handlers of repository routes also take the repository name and the
    path's last argument, such as a tag or digest.
    """

    name: str
    endpoints: Mapping[str, Endpoint]


@dataclass(frozen=True, slots=True)
class RouteMatch:
    """A matched route and the variable parts of its path."""

    route: Route
    repository: RepositoryName | None
    arguments: tuple[Any, ...]


async def get_base(context: Context, request: Request) -> Response:
    """Confirm that this server implements the distribution API (end-1)."""
    return Response(200, (JSON,), b"{}")


async def get_root(context: Context, request: Request) -> Response:
    """Respond with 200, because load balancers probe `/` by default."""
    return Response(200, (JSON,), b'{"name":"meridian","api":"/v2/","health":"/healthz"}')


async def get_health(context: Context, request: Request) -> Response:
    """Respond with 200 if DNS should send clients here, or else 503. `scope=local` only requires that pulls work."""
    scope = request.parameter("scope") or "cluster"
    if scope not in ("cluster", "local"):
        raise MalformedRequest("invalid query parameter 'scope': expected cluster or local")
    reason = await context.health(local=scope == "local") if context.health else ""
    body = {"status": "unavailable", "reason": reason} if reason else {"status": "ok"}
    headers = (JSON, (b"cache-control", b"no-store"), (b"meridian-region", context.region.encode()))
    return Response(503 if reason else 200, headers, msgspec.json.encode(body))


async def get_token(context: Context, request: Request) -> Response:
    """Issue a token (see `node.api.oci.token`)."""
    if context.access.issue_token is None:
        raise RouteUnknown('this node issues no tokens, because its auth.mode is "none"')
    return await context.access.issue_token(request)


ROOT = Route("root", dict.fromkeys(("GET", "HEAD"), Endpoint(Action.PUBLIC, get_root)))
HEALTH = Route("health", dict.fromkeys(("GET", "HEAD"), Endpoint(Action.PUBLIC, get_health)))
TOKEN = Route("token", dict.fromkeys(("GET", "POST"), Endpoint(Action.PUBLIC, get_token)))
BASE = Route("base", dict.fromkeys(("GET", "HEAD"), Endpoint(Action.CONNECT, get_base)))
CATALOG = Route("catalog", dict.fromkeys(("GET", "HEAD"), Endpoint(Action.LIST, tags.get_catalog)))
MANIFEST = Route(
    "manifest",
    {
        "GET": Endpoint(Action.PULL, manifests.get_manifest),
        "HEAD": Endpoint(Action.PULL, manifests.get_manifest),
        "PUT": Endpoint(Action.PUSH, manifests.put_manifest),
        "DELETE": Endpoint(Action.DELETE, manifests.delete_manifest),
    },
)
BLOB = Route(
    "blob",
    {
        "GET": Endpoint(Action.PULL, blobs.get_blob),
        "HEAD": Endpoint(Action.PULL, blobs.get_blob),
        "DELETE": Endpoint(Action.DELETE, blobs.delete_blob),
    },
)
UPLOADS = Route("uploads", {"POST": Endpoint(Action.PUSH, uploads.post_upload)})
UPLOAD = Route(
    "upload",
    {
        "GET": Endpoint(Action.PUSH, uploads.route_to_owner(uploads.get_upload)),
        "HEAD": Endpoint(Action.PUSH, uploads.route_to_owner(uploads.get_upload)),
        "PATCH": Endpoint(Action.PUSH, uploads.route_to_owner(uploads.patch_upload)),
        "PUT": Endpoint(Action.PUSH, uploads.route_to_owner(uploads.put_upload)),
        "DELETE": Endpoint(Action.PUSH, uploads.route_to_owner(uploads.delete_upload)),
    },
)
TAGS = Route("tags", dict.fromkeys(("GET", "HEAD"), Endpoint(Action.PULL, tags.get_tags)))
REFERRERS = Route("referrers", dict.fromkeys(("GET", "HEAD"), Endpoint(Action.PULL, referrers.get_referrers)))

_FIXED_PATHS = {
    b"/": ROOT,
    b"*": ROOT,
    b"/healthz": HEALTH,
    b"/token": TOKEN,
    b"/v2": BASE,
    b"/v2/": BASE,
    b"/v2/_catalog": CATALOG,
}


@lru_cache(maxsize=1024)  # The size also bounds the memory that long paths can use.
def match(path: bytes) -> RouteMatch:
    """Match a raw, percent-encoded path to its route.

    Raises:
        RouteUnknown: no route matches.
        InvalidName: the repository name is invalid.
    """
    if path in _FIXED_PATHS:
        return RouteMatch(_FIXED_PATHS[path], None, ())
    if not path.startswith(b"/v2/"):
        raise RouteUnknown("endpoint not found: the registry API is under /v2/")
    segments = _decode(path).split("/")[2:]
    route, name, argument = _find(segments)
    if route is None or not name:
        raise RouteUnknown("endpoint not found: the path is not part of the registry API")
    repository = RepositoryName.parse("/".join(name))
    return RouteMatch(route, repository, (repository, argument))


def canonical_path(path: bytes) -> bytes:
    """Return the path without empty segments and needless escapes.

    Raises:
        InvalidName: the path cannot be decoded.
    """
    segments = [segment for segment in _decode(path).split("/") if segment]
    return quote("/" + "/".join(segments), safe="/:").encode()


def without_mirror_path(path: bytes) -> bytes:
    """Return `/v2/hub/app/...` for `/hub/v2/app/...`. Docker puts the path of a mirror's URL before `/v2/`."""
    prefix, separator, rest = (path + b"/").partition(b"/v2/")
    if not (prefix and separator):
        return path
    return b"/v2" + prefix + b"/" + rest.removesuffix(b"/") if rest else b"/v2/"


def _find(segments: list[str]) -> tuple[Route | None, list[str], str]:
    match segments:
        case [*name, "manifests", reference]:
            return MANIFEST, name, reference
        case [*name, "blobs", "uploads", ""] | [*name, "blobs", "uploads"]:
            return UPLOADS, name, ""
        case [*name, "blobs", "uploads", signed_id]:
            return UPLOAD, name, signed_id
        case [*name, "blobs", digest]:
            return BLOB, name, digest
        case [*name, "tags", "list"]:
            return TAGS, name, ""
        case [*name, "referrers", digest]:
            return REFERRERS, name, digest
        case _:
            return None, [], ""


def _decode(path: bytes) -> str:
    """Percent-decode a path. An encoded slash is rejected, and dot segments are not resolved."""
    if b"%" in path:
        decoded = unquote_to_bytes(path)
        if decoded.count(b"/") != path.count(b"/"):
            raise InvalidName("repository", repr(path), "the path contains a percent-encoded slash")
        path = decoded
    try:
        return path.decode()
    except UnicodeDecodeError as error:
        raise InvalidName("repository", repr(path), "the path is not valid UTF-8") from error

"""The registry's HTTP API as an ASGI application.

Every request goes through the same steps: match a route, authorize the caller, run the handler, convert any error to a
response, send the response, and record telemetry.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import lru_cache

from starlette.middleware.cors import CORSMiddleware
from starlette.types import ASGIApp

from consensus.errors import InvalidName
from consensus.proposer import current_actor
from consensus.state.commands.base import Actor
from consensus.system import clock
from consensus.system.hold import start_hold
from node.access import ANONYMOUS, Action
from node.api.oci import access, routes
from node.api.oci.consistency import check_consistency, consistency_headers, parse_read_options
from node.api.oci.context import AccessControl, Context, HealthCheck, RedirectUrlFactory
from node.api.oci.errors import error_response, is_classic_docker
from node.api.oci.fast_path import PullFastPath
from node.api.oci.mirrors import authorize_mirror
from node.api.oci.routes import RouteMatch
from node.api.oci.upload_proxy import UploadProxy
from node.api.oci.uploads import mount_source, with_absolute_location
from node.api.oci.upstreams import locate_repository, may_be_pushing, may_have_had_prefix
from node.config.schema import Config
from node.errors import BlobUnknown, ClientsRefused, ManifestUnknown, RepositoryUnknown, StateUnconfirmed
from node.http.errors import CLIENT_CLOSED_REQUEST, ClientClosedRequest, MethodNotAllowed, RouteUnknown
from node.http.request import FORWARDED, Observer, Receive, Request, Scope, Send, public_url
from node.http.response import Response, send_response, with_cache_control
from node.load.gateway import TURN, Turn
from node.metadata.lease_reads import read_options
from node.registry.service import Registry
from node.telemetry import logs
from node.telemetry.records import RequestRecord
from replication.fetch.sources import TransferError
from replication.stores import BlobDenied, StoreFailed

Matcher = Callable[[bytes], RouteMatch]

_EXPOSED_HEADERS = """
    Accept-Ranges Allow Content-Range Docker-Content-Digest Docker-Distribution-Api-Version Docker-Upload-UUID ETag Link
    Location Meridian-Explained Meridian-Index Meridian-Region Meridian-Stale OCI-Filters-Applied OCI-Subject OCI-Tag
    Range Retry-After WWW-Authenticate X-Request-Id
"""

log = logging.getLogger(__name__)


class NullObserver:
    """An observer that records nothing."""

    def request_started(self) -> None:
        """Do nothing."""

    def __call__(self, record: RequestRecord) -> None:
        """Do nothing."""


class OciApp:
    """The ASGI application that `create_app` returns. A client-facing server can also use its `fast_path`."""

    def __init__(self, context: Context, observer: Observer, match: Matcher) -> None:
        self._context = context
        self._observer = observer
        self._match = match
        self.fast_path = PullFastPath(context, observer)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle an ASGI connection. WebSocket connections are closed."""
        if scope["type"] == "http":
            await _serve(self._context, self._observer, self._match, Request(scope, receive, send))
        elif scope["type"] == "lifespan":
            await _run_lifespan(receive, send)
        else:
            await send({"type": "websocket.close"})


def create_app(
    registry: Registry,
    *,
    config: Config,
    access_control: AccessControl,
    observe: Observer | None = None,
    upload_proxy: UploadProxy | None = None,
    redirect_url: RedirectUrlFactory | None = None,
    health: HealthCheck | None = None,
    peer_match: Matcher | None = None,
) -> OciApp:
    """Create the ASGI application.

    `upload_proxy` forwards upload requests to other nodes. `redirect_url` returns a URL from which clients can download
    a blob without going through this node. `peer_match` replaces the public routes with those of the peer API.
    """
    context = Context(
        registry=registry,
        access=access_control,
        limits=config.limits,
        upload_proxy=upload_proxy,
        redirect_url=redirect_url,
        health=health,
        external_url=None if peer_match else config.http.external_url,
        has_cors=bool(config.http.cors_origins),
        region=config.node.region,
    )
    return OciApp(context, observe or NullObserver(), peer_match or routes.match)


def with_cors(app: ASGIApp, origins: Sequence[str]) -> ASGIApp:
    """Return an application that lets web pages from the given origins use `app`. `*` stands for any origin."""
    if not origins:
        return app
    return CORSMiddleware(
        app,
        allow_origins=origins,
        allow_methods=("GET", "HEAD", "POST", "PUT", "PATCH", "DELETE"),
        allow_headers=("*",),
        allow_credentials="*" not in origins,
        expose_headers=_EXPOSED_HEADERS.split(),
    )


async def _serve(context: Context, observer: Observer, match: Matcher, request: Request) -> None:
    turn: Turn | None = request.scope.get(TURN)
    started_at = turn.arrived_at if turn else clock.monotonic()
    hold = start_hold(turn.hold if turn else None)
    observer.request_started()
    request.start_span(may_start_trace=match is routes.match)  # A peer has made the sampling decision already.
    logs.request_id.set(request.request_id)
    options = parse_read_options(request)
    read_options.set(options)

    try:
        response = await _respond(context, match, request)
        if request.route in (routes.UPLOADS.name, routes.UPLOAD.name) and context.external_url is not None:
            response = with_absolute_location(response, _base_url(context, request))
        is_private = request.caller.name != ANONYMOUS  # Only what an anonymous client gets is known to be public.
        response.headers = with_cache_control(response.headers, is_private=is_private)
        if options.traces:
            response.headers = [*response.headers, *consistency_headers(request, options)]
        # An error while sending cannot become a response. It propagates to the server, which logs it and closes the
        # connection.
        await send_response(request, response)
    except ClientClosedRequest:
        request.status = CLIENT_CLOSED_REQUEST
    except (TransferError, BlobDenied, StoreFailed, StateUnconfirmed) as error:
        # The server aborts the connection, or responds with 503 if none of the body has been sent.
        if not request.bytes_out:
            request.status = 503
        log.warning("response_aborted", extra={"bytes": request.bytes_out, "reason": str(error)})
    finally:
        hold.end()
        request.status = request.status or CLIENT_CLOSED_REQUEST
        observer(request.record(clock.monotonic() - started_at))


def _base_url(context: Context, request: Request) -> str:
    is_untrusted = FORWARDED not in request.scope and not access.FORWARDING_HEADERS.isdisjoint(request.headers)
    if is_untrusted and not context.external_url:
        _warn_once_of_untrusted_proxy(request.address)
    return public_url(context.external_url or "", request.base_url)


@lru_cache(maxsize=256)
def _warn_once_of_untrusted_proxy(address: str) -> None:
    reason = "the client address and the host that it reports are ignored. If it is your proxy, add it to"
    log.warning("proxy_not_trusted", extra={"client": address, "reason": f"{reason} http.trusted_proxies"})


async def _respond(context: Context, match: Matcher, request: Request) -> Response:
    try:
        matched = match(request.path)
    except (RouteUnknown, InvalidName) as error:
        redirect = _redirect_to_canonical_path(match, request) if match is routes.match else None  # Not for peers.
        return redirect or error_response(request, error)

    reference = matched.arguments[-1] if matched.arguments else ""
    failure = None
    try:
        response = await _dispatch(context, matched, request, reference)
        access.audit_upload(context.access.audit, request, response)
    except ClientClosedRequest:
        raise
    except Exception as error:
        response = error_response(request, error)
        failure = type(error)
        access.audit_refusal(context.access.audit, request, reference, error, response.status)

    # Even a successful version check names the token endpoint, so that a client that has credentials can use them.
    if response.status == 401 or (matched.route is routes.BASE and context.access.issue_token):
        endpoint = matched.route.endpoints.get(request.method)
        action = endpoint.action if endpoint else None
        if matched.route is routes.BLOB and request.method == "HEAD":
            action = Action.PUSH  # This usually starts a push, and the ORAS library for Python gets only one token.
        source = mount_source(request) if matched.route is routes.UPLOADS else ""
        header = access.challenge(_base_url(context, request), action, request.repository, failure, source)
        response.headers = [*response.headers, header]
    return response


def _redirect_to_canonical_path(match: Matcher, request: Request) -> Response | None:
    """Redirect a path such as `//v2/a/tags/list/`. Serving it directly would bypass a proxy's rules for paths."""
    try:
        path = routes.canonical_path(request.path)
        if request.method in ("GET", "HEAD"):
            path = routes.without_mirror_path(path)
        match(path)
    except RouteUnknown, InvalidName:
        return None
    location = path + b"?" + request.query if request.query else path
    return Response(307, ((b"location", location),))


async def _dispatch(context: Context, match: RouteMatch, request: Request, reference: str) -> Response:
    request.route = match.route.name
    request.repository = match.repository.value if match.repository else ""
    request.allowed = match.route.endpoints
    check_consistency(request)

    endpoint = match.route.endpoints.get(request.method)
    arguments = match.arguments
    if request.method == "OPTIONS":
        return Response(200, ((b"allow", ", ".join((*request.allowed, "OPTIONS")).encode()),))
    if endpoint is None:
        raise MethodNotAllowed(request.method, request.allowed)

    if endpoint.action and endpoint.action is not Action.PUBLIC:
        if reason := context.access.refusal():
            raise ClientsRefused(reason)
        if reason := context.registry.halt_reason():
            raise StateUnconfirmed(reason)
        if endpoint.action is Action.PULL and match.repository:
            repository = await locate_repository(context, request, match.repository)
            request.repository = repository.value
            arguments = (repository, *arguments[1:])
        is_counted = TURN in request.scope
        await access.authorize(context.access.authenticator, request, endpoint.action, reference, is_repeat=is_counted)

    if request.method not in ("GET", "HEAD"):
        is_mirror = await authorize_mirror(context, request)
        caller = request.caller
        current_actor.set(Actor(caller.name, request.address, is_mirror, share=request.share, key=caller.key))

    async def handle() -> Response:
        try:
            return await endpoint.handle(context, request, *arguments)
        except RepositoryUnknown, ManifestUnknown, BlobUnknown:
            if not (match.repository and may_have_had_prefix(context, request, match.repository)):
                raise
        request.repository = match.repository.value
        await access.authorize(context.access.authenticator, request, Action.PULL, reference, is_repeat=True)
        return await endpoint.handle(context, request, *match.arguments)

    if not _uses_pull_queue(request, match.route):
        return await handle()

    async with context.pull_queue.turn(request) as has_waited:
        if has_waited:  # The caller may have lost its access meanwhile.
            await access.authorize(context.access.authenticator, request, Action.PULL, reference, is_repeat=True)
        return await handle()


def _uses_pull_queue(request: Request, route: routes.Route) -> bool:
    """Return whether a request is a step of a pull, and its client would repeat it after a refusal."""
    if route is routes.MANIFEST:
        return request.method in ("GET", "HEAD") and not (may_be_pushing(request) or is_classic_docker(request))
    return route is routes.BLOB and request.method == "GET"


async def _run_lifespan(receive: Receive, send: Send) -> None:
    while True:
        event = (await receive())["type"]
        await send({"type": f"{event}.complete"})
        if event == "lifespan.shutdown":
            return

"""The registry's HTTP API as an ASGI application.

Every request goes through the same steps: match a route, authorize the caller, run the handler, convert any error to a
response, send the response, and record telemetry.
"""

from __future__ import annotations

from collections.abc import Callable

from consensus.proposer import current_actor
from consensus.system import clock
from node.access import AccessPolicy, AllowAllPolicy, Authorizer
from node.api.oci import routes
from node.api.oci.consistency import check_consistency, consistency_headers, parse_read_options
from node.api.oci.context import Context, RedirectUrlFactory
from node.api.oci.errors import error_response
from node.api.oci.fast_path import PullFastPath
from node.api.oci.routes import RouteMatch
from node.api.oci.upload_proxy import UploadProxy
from node.config.schema import Config
from node.http.errors import ClientClosedRequest, MethodNotAllowed
from node.http.request import Observer, Receive, Request, Scope, Send
from node.http.response import Response, send_response
from node.metadata.lease_reads import read_options
from node.registry.service import Registry
from node.telemetry import logs
from node.telemetry.records import RequestRecord
from replication.fetch.sources import TransferError
from replication.stores import BlobDenied

Matcher = Callable[[bytes], RouteMatch]
CLIENT_CLOSED_REQUEST = 499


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
    policy: AccessPolicy | None = None,
    observe: Observer | None = None,
    upload_proxy: UploadProxy | None = None,
    redirect_url: RedirectUrlFactory | None = None,
    match: Matcher = routes.match,
) -> OciApp:
    """Create the ASGI application.

    `policy` defaults to allowing everything, which is the only policy that can be configured so far. `upload_proxy`
    forwards upload requests to other nodes. `redirect_url` returns a URL from which clients can download a blob without
    going through this node. `match` maps a path to its route.
    """
    context = Context(registry, Authorizer(policy or AllowAllPolicy()), config.limits, upload_proxy, redirect_url)
    return OciApp(context, observe or NullObserver(), match)


async def _serve(context: Context, observer: Observer, match: Matcher, request: Request) -> None:
    started_at = clock.monotonic()
    observer.request_started()
    logs.request_id.set(request.request_id)
    options = parse_read_options(request)
    read_options.set(options)
    if options.writes:
        current_actor.set(request.actor)
    try:
        response = await _respond(context, match, request)
        if options.traces:
            response.headers = [*response.headers, *consistency_headers(request, options)]
        # An error while sending cannot become a response. It propagates to the server, which logs it and closes the
        # connection.
        await send_response(request, response)
    except ClientClosedRequest:
        request.status = CLIENT_CLOSED_REQUEST
    except (TransferError, BlobDenied):
        pass  # The body is partly sent. The fetcher has logged the error, and the server aborts the connection.
    finally:
        request.status = request.status or CLIENT_CLOSED_REQUEST
        observer(request.record(clock.monotonic() - started_at))


async def _respond(context: Context, match: Matcher, request: Request) -> Response:
    try:
        return await _dispatch(context, match(request.path), request)
    except ClientClosedRequest:
        raise
    except Exception as error:
        return error_response(request, error)


async def _dispatch(context: Context, match: RouteMatch, request: Request) -> Response:
    request.route = match.route.name
    request.repository = match.repository.value if match.repository else ""
    request.allowed = match.route.endpoints
    check_consistency(request)
    endpoint = match.route.endpoints.get(request.method)
    if endpoint is None:
        raise MethodNotAllowed(request.method, request.allowed)
    if endpoint.action:
        context.access.authorize(request.principal, endpoint.action, match.repository)
    return await endpoint.handle(context, request, *match.arguments)


async def _run_lifespan(receive: Receive, send: Send) -> None:
    while True:
        event = (await receive())["type"]
        await send({"type": f"{event}.complete"})
        if event == "lifespan.shutdown":
            return

"""The management API as an ASGI application on Starlette.

Every request goes through the same steps: check that the caller is local, match an operation, parse the request,
authorize it, run the handler, and encode the response or the error.
"""

from __future__ import annotations

import asyncio
import logging
import sqlite3
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from typing import Any

import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route, Router
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from consensus.errors import DECODE_ERRORS, InvalidCommand, InvalidName, InvalidPolicy, LogError, StateRejected
from consensus.model.names import RepositoryName
from consensus.proposer import current_actor
from consensus.state.commands import Actor
from consensus.system import clock
from node.access import AccessDenied, AccessPolicy, AllowAllPolicy, Authorizer
from node.api.management.guard import require_local
from node.api.management.openapi import EVENT_STREAM, JSON, openapi_document
from node.api.oci.consistency import check_consistency, consistency_headers, parse_read_options
from node.errors import (
    InvalidRequest,
    ManagementError,
    NotFound,
    OutcomeUnknown,
    Problem,
    StateUnconfirmed,
    TooLarge,
    TooManyRequests,
    UnsupportedBody,
)
from node.http import request as http
from node.http.errors import ClientClosedRequest, MalformedRequest
from node.management.operation import PREFIX, Operation
from node.management.services import Services
from node.metadata.lease_reads import read_options
from node.resources.kinds import schema_of
from node.resources.validation import explain
from node.schemas.api import ErrorDetail, ErrorResponse
from node.telemetry import logs
from replication.stores import StoreError

MAX_BODY_BYTES = 2 * 1024 * 1024
BODY_TIMEOUT_SECONDS = 30.0
MAX_REQUESTS = 64  # Per gateway and listener, at the same time.
MAX_STREAMS = 256
SOCKET_ACTOR = Actor("system:socket")

_REQUEST = "meridian.request"  # The key in the ASGI scope of the request that is used for telemetry.
_HEADERS = [(b"cache-control", b"no-store"), (b"x-content-type-options", b"nosniff")]

log = logging.getLogger(__name__)


class ManagementApp:
    """The ASGI application for one listener.

    If `trusted` is true, the listener is the node's Unix socket. Its file permissions have then already restricted the
    callers to the owner of the data directory, who may do everything.
    """

    def __init__(
        self,
        services: Services,
        operations: Sequence[Operation[Any, Any]],
        observer: http.Observer,
        *,
        trusted: bool = False,
        policy: AccessPolicy | None = None,
    ) -> None:
        self._services = services
        self._observer = observer
        self._trusted = trusted
        self._access = Authorizer(policy or AllowAllPolicy())
        self._active = Counter[bool]()  # The requests being served, keyed by whether they are streams.
        by_path: dict[str, dict[str, Operation[Any, Any]]] = {}
        for each in operations:
            by_path.setdefault(each.path.replace("{repository}", "{repository:path}"), {})[each.method] = each
        document = cache(
            lambda: msgspec.json.encode(openapi_document(operations, [*services.resources.kinds.values()]))
        )

        async def get_openapi(request: Request) -> Response:
            request.scope[_REQUEST].route = "api_openapi"
            return Response(document(), media_type=JSON)

        routes = [Route(path, partial(self._run, each), methods=[*each]) for path, each in by_path.items()]
        self._router = Router([*routes, Route(f"{PREFIX}/openapi.json", get_openapi)], redirect_slashes=False)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one HTTP request."""
        started_at, request = clock.monotonic(), http.Request(scope, receive, send)
        options = parse_read_options(request)
        logs.request_id.set(request.request_id)
        read_options.set(options)
        current_actor.set(SOCKET_ACTOR if self._trusted else request.actor)

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                request.status = message["status"]
                request_id = (b"x-request-id", request.request_id.encode())
                message["headers"] = [
                    *message["headers"],
                    *_HEADERS,
                    request_id,
                    *consistency_headers(request, options),
                ]
            request.bytes_out += len(message.get("body", b""))
            await request.send(message)

        self._observer.request_started()
        try:
            with suppress(ClientClosedRequest, ClientDisconnect):
                await self._route({**scope, "app": self, _REQUEST: request}, receive, send_with_headers)
        finally:
            request.status = request.status or 499
            self._observer(request.record(clock.monotonic() - started_at))

    async def _route(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope)
        is_stream = _wants_stream(request)
        self._active[is_stream] += 1
        try:
            if not self._trusted:
                require_local(request)
            self._check_load(is_stream)
            check_consistency(scope[_REQUEST])
            await self._router(scope, receive, send)
        except Exception as error:
            if scope[_REQUEST].status:  # The response has started, so the server can only close the connection.
                raise
            await _error_response(error)(scope, receive, send)
        finally:
            self._active[is_stream] -= 1

    def _check_load(self, is_stream: bool) -> None:
        if self._active[is_stream] > (MAX_STREAMS if is_stream else MAX_REQUESTS):
            raise TooManyRequests(
                f"too many management {'streams' if is_stream else 'requests'} are open; retry shortly"
            )

    async def _run(self, operations: Mapping[str, Operation[Any, Any]], request: Request) -> Response:
        operation = operations["GET" if request.method == "HEAD" else request.method]
        record: http.Request = request.scope[_REQUEST]
        record.route = f"api_{operation.name}"
        is_stream = operation.stream is not None and _wants_stream(request)
        parsed = await _parse(operation, request, resume=request.headers.get("last-event-id") if is_stream else None)
        repository = RepositoryName.parse(parsed.repository) if hasattr(parsed, "repository") else None
        if not self._trusted:
            self._access.authorize(record.principal, operation.permission, repository)
        if operation.stream and is_stream:
            return StreamingResponse(await operation.stream(self._services, parsed), media_type=EVENT_STREAM)
        result = await operation.handler(self._services, parsed)
        return Response(msgspec.json.encode(result), operation.status, media_type=JSON)


def with_management(registry: ASGIApp, management: ASGIApp) -> ASGIApp:
    """Return an application that serves the management API under /api/ and the registry everywhere else."""

    def dispatch(scope: Scope, receive: Receive, send: Send) -> Any:
        return (management if scope.get("path", "").startswith("/api/") else registry)(scope, receive, send)

    return dispatch


def _wants_stream(request: Request) -> bool:
    return request.method == "GET" and EVENT_STREAM in request.headers.get("accept", "")


async def _parse(operation: Operation[Any, Any], request: Request, *, resume: str | None) -> Any:
    """Build the operation's request from the path and either the body or the query string."""
    fields: dict[str, Any] = {}
    for name, value in request.query_params.multi_items():
        if operation.has_body:
            raise InvalidRequest(Problem("this operation takes no query parameters; use the JSON body", name[:80]))
        if fields.setdefault(name, value) != value:
            raise InvalidRequest(Problem("the parameter is repeated with different values", name[:80]))
    fields = await _read_body(request) if operation.has_body else fields | ({"after": resume} if resume else {})
    for name, value in request.path_params.items():
        if fields.setdefault(name, value) != value:
            raise InvalidRequest(Problem("the value differs from the one in the path", name))
    try:
        return msgspec.convert(fields, operation.request_type, strict=operation.has_body)
    except msgspec.ValidationError as error:
        raise InvalidRequest(explain(error, schema_of(operation.request_type))) from error


async def _read_body(request: Request) -> dict[str, Any]:
    # Requiring JSON prevents cross-site request forgery. A web page can send plain text to any address, but sending
    # JSON needs a CORS preflight request, which this server never approves.
    if request.headers.get("content-type", "").partition(";")[0].strip().lower() != JSON:
        raise UnsupportedBody(f"the Content-Type of the request must be {JSON}")
    body = bytearray()
    try:
        async with asyncio.timeout(BODY_TIMEOUT_SECONDS):
            async for chunk in request.stream():
                body += chunk
                if len(body) > MAX_BODY_BYTES:
                    raise TooLarge(f"the request body exceeds the limit of {MAX_BODY_BYTES} bytes")
        request.scope[_REQUEST].bytes_in = len(body)
        return msgspec.json.decode(body, type=dict[str, Any])
    except TimeoutError as error:
        raise InvalidRequest(f"the request body did not arrive within {BODY_TIMEOUT_SECONDS:g} s") from error
    except DECODE_ERRORS as error:
        raise InvalidRequest(f"the request body is not a JSON object: {error}") from error


def _error_response(error: Exception) -> Response:
    """Convert an exception into a response. An unexpected one is raised again, and the server logs it."""
    status, code, headers = 503, "UNAVAILABLE", dict[str, str]()
    problems: tuple[Problem, ...] = (Problem(str(error)),)
    match error:
        case ManagementError():
            status, code, problems = error.status, error.code, error.problems
        case InvalidCommand() | InvalidName() | MalformedRequest():
            status, code = InvalidRequest.status, InvalidRequest.code
        case AccessDenied():
            status, code = 403, "DENIED"
        case HTTPException(status_code=404):
            status, code, problems = 404, NotFound.code, (Problem(f"no such endpoint; see {PREFIX}/openapi.json"),)
        case HTTPException():
            status, code, headers = error.status_code, "UNSUPPORTED", {**(error.headers or {})}
            problems = (Problem(error.detail.lower()),)
        case LogError() | OutcomeUnknown():
            problems = (Problem(f"{error}. A change may or may not have taken effect."),)
        case StateUnconfirmed():
            problems = (Problem(f"cannot confirm that this node's state is up to date: {error}"),)
        case StoreError() | StateRejected() | InvalidPolicy() | sqlite3.Error() | OSError():
            log.error("management_request_failed", exc_info=error)
            problems = (Problem("this node's storage failed; see its log for details"),)
        case _:
            raise error
    details = tuple(ErrorDetail(code=code, message=message, field=field) for message, field in problems)
    headers |= {"retry-after": "1"} if status in (429, 503) else {}
    return Response(msgspec.json.encode(ErrorResponse(errors=details)), status, headers, JSON)

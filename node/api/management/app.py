"""The management API as an ASGI application on Starlette.

Every request goes through the same steps: match an operation, authenticate and authorize the caller, parse the request,
run the handler, and encode the response or the error. Without authentication, only local callers are served.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import cache, partial
from typing import Any

import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route, Router
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from consensus.errors import DECODE_ERRORS, InvalidCommand, InvalidName, InvalidPolicy, LogBusy, LogError, StateRejected
from consensus.model.names import RepositoryName
from consensus.model.shares import ADMINISTRATORS_SHARE, access_share
from consensus.proposer import current_actor
from consensus.state.commands.base import Actor
from consensus.system import clock, sqlite
from node.access import (
    ALL_REPOSITORIES,
    SOCKET_USER,
    AccessDenied,
    Action,
    Caller,
    LoginTooOld,
    NoAuthentication,
    RateLimited,
    Unauthenticated,
)
from node.api.management.openapi import EVENT_STREAM, JSON, openapi_document
from node.api.management.revocations import Revocations
from node.api.management.slots import Pool, RequestSlots
from node.api.oci.access import challenge
from node.api.oci.consistency import check_consistency, consistency_headers, parse_read_options
from node.errors import (
    ClientsRefused,
    ImageRefused,
    InvalidRequest,
    ManagementError,
    NotFound,
    OutcomeUnknown,
    Problem,
    RegionDenied,
    RuleViolated,
    StateUnconfirmed,
    TooLarge,
    TooManyRequests,
    UnsupportedBody,
    UpstreamRefused,
    UpstreamUnavailable,
)
from node.http import request as http
from node.http.errors import ClientClosedRequest, MalformedRequest
from node.http.loopback import require_local
from node.http.request import public_url
from node.management.operation import PREFIX, Operation
from node.management.services import Services
from node.metadata.lease_reads import ReadOptions, read_options
from node.registry.checks import REFUSALS, is_recorded
from node.resources.kinds import schema_of
from node.resources.validation import explain
from node.schemas.api import ErrorDetail, ErrorResponse
from node.schemas.revocations import UNCONFIRMED_HEADER
from node.telemetry import logs
from node.telemetry.audit import AuditType
from replication.stores import StoreError

MAX_BODY_BYTES = 2 * 1024 * 1024
MAX_PUBLIC_BODY_BYTES = 8 * 1024
BODY_TIMEOUT_SECONDS = 30.0

_REQUEST = "meridian.request"  # The key in the ASGI scope of the request that is used for telemetry.
_CLEANUP = "meridian.cleanup"  # The key of an ExitStack that is closed when the response has been sent.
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
    ) -> None:
        self._services = services
        self._observer = observer
        self._local_only = not trusted and services.logins is None
        self._authenticator = NoAuthentication(SOCKET_USER) if trusted else services.authenticator
        self._slots = RequestSlots()

        by_path: dict[str, dict[str, Operation[Any, Any]]] = {}
        for operation in operations:
            path = operation.path.replace("{repository}", "{repository:path}")
            by_path.setdefault(path, {})[operation.method] = operation

        @cache
        def document() -> bytes:
            kinds = list(services.resources.kinds.values())
            return msgspec.json.encode(openapi_document(operations, kinds))

        async def get_openapi(request: Request) -> Response:
            request.scope[_REQUEST].route = "api_openapi"
            return Response(document(), media_type=JSON)

        routes = [
            Route(path, partial(self._run, by_method), methods=[*by_method]) for path, by_method in by_path.items()
        ]
        self._router = Router([*routes, Route(f"{PREFIX}/openapi.json", get_openapi)], redirect_slashes=False)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one HTTP request."""
        started_at = clock.monotonic()
        request = http.Request(scope, receive, send)
        options = parse_read_options(request)
        logs.request_id.set(request.request_id)
        read_options.set(options)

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
        request.start_span()
        try:
            with suppress(ClientClosedRequest, ClientDisconnect):
                await self._route({**scope, "app": self, _REQUEST: request}, receive, send_with_headers)
        finally:
            request.status = request.status or 499
            self._observer(request.record(clock.monotonic() - started_at))

    async def _route(self, scope: Scope, receive: Receive, send: Send) -> None:
        record: http.Request = scope[_REQUEST]
        try:
            if self._local_only:
                require_local(Request(scope))
            check_consistency(record)
            with ExitStack() as scope[_CLEANUP]:
                await self._router(scope, receive, send)
        except Exception as error:
            if record.status:  # The response has started, so the server can only close the connection.
                raise
            response = _error_response(error)
            if isinstance(error, RateLimited) and error.caller:
                record.caller = error.caller
            cause = error.__cause__ if isinstance(error.__cause__, REFUSALS) else error
            if isinstance(cause, (*REFUSALS, RateLimited)) and not is_recorded(cause):
                self._audit(AuditType.REQUEST_DENIED, record, str(error))
            if isinstance(error, Unauthenticated):
                base_url = public_url(self._services.config.http.external_url, record.base_url)
                name, value = challenge(base_url, error=type(error))
                response.raw_headers.append((name, value + b',scope="registry:api:*"'))
            await response(scope, receive, send)

    async def _run(self, operations: Mapping[str, Operation[Any, Any]], request: Request) -> Response:
        operation = operations["GET" if request.method == "HEAD" else request.method]
        record: http.Request = request.scope[_REQUEST]
        record.route = f"api_{operation.name}"
        is_stream = operation.stream is not None and _wants_stream(request)
        options = read_options.get()
        if operation.stale_login:
            read_options.set(ReadOptions(strict=False, writes=False))
        await self._authorize(operation, record, request.path_params.get("repository"))
        if operation.method != "GET" and (refusal := self._services.store_refusal()):
            raise ClientsRefused(refusal)

        is_public = operation.permission is Action.PUBLIC
        resume = request.headers.get("last-event-id") if is_stream else None
        share = ADMINISTRATORS_SHARE if self._local_only else record.share
        cleanup: ExitStack = request.scope[_CLEANUP]

        # A client can hold back a body, so a request takes its slot only when the body has arrived.
        max_bytes = MAX_PUBLIC_BODY_BYTES if is_public else MAX_BODY_BYTES
        reserve_memory = self._slots.body_memory(share, cleanup)
        body = await _read_body(request, max_bytes, reserve_memory) if operation.has_body else b""
        is_grant = operation.method != "GET" and Action.GRANT in (operation.permission, operation.delegated)
        slot_share = access_share(share) if is_grant else share
        has_waited = await self._slots.take(_pool_of(operation, is_stream=is_stream), slot_share, cleanup)
        parsed = _parse(operation, request, body, resume)

        reauthenticate = partial(self._reauthenticate, operation, record)
        if (operation.has_body or has_waited) and not is_public:
            record.caller = await reauthenticate()  # A client could hold back the body until it has been revoked.
        read_options.set(options)
        caller = record.caller
        is_administrator = caller.allows(Action.MANAGE)
        current_actor.set(
            Actor(caller.name, record.address, share=share, key=caller.key, is_administrator=is_administrator)
        )
        services = replace(self._services, caller=record.caller, address=record.address, reauthenticate=reauthenticate)

        if operation.stream and is_stream:
            return StreamingResponse(await operation.stream(services, parsed), media_type=EVENT_STREAM)
        revocations = Revocations(services)
        with revocations.detecting():
            result = await operation.handler(services, parsed)
        if operation.method != "GET" and operation.is_audited and not is_public:
            self._audit(AuditType.API_CALLED, record, "dry run" if getattr(parsed, "dry_run", False) else "done")

        # The removal of a member replaces keys too, but must not depend on the members that are down.
        reports_members = not operation.path.startswith(f"{PREFIX}/cluster/")
        unconfirmed = await revocations.unconfirmed_members() if reports_members else []
        headers = {UNCONFIRMED_HEADER: ", ".join(unconfirmed)} if unconfirmed else None
        return Response(msgspec.json.encode(result), operation.status, headers, JSON)

    async def _authorize(self, operation: Operation[Any, Any], record: http.Request, repository: str | None) -> None:
        """Set the request's caller and check its permission. Being anonymous is enough only for a public operation."""
        is_public = operation.permission is Action.PUBLIC
        header = None if is_public else record.headers.get(b"authorization")
        # An anonymous client can only start a login here, and a RateLimit must not prevent that of an administrator.
        record.caller = caller = await self._authenticator.authenticate(header, record.address, counts_anonymous=False)
        if not is_public:
            caller.authorize(Action.CONNECT)
            record.repository = "" if repository is None else RepositoryName.parse(repository).value
            _check_permission(operation, caller, record)

    async def _reauthenticate(self, operation: Operation[Any, Any], record: http.Request) -> Caller:
        header = record.headers.get(b"authorization")
        caller = await self._authenticator.authenticate(header, record.address, is_repeat=True)
        _check_permission(operation, caller, record)
        return caller

    def _audit(self, type_: AuditType, record: http.Request, outcome: str) -> None:
        detail = f"{record.method} {record.scope['path']}: {outcome}"
        self._services.audit(type_, record.caller.name, record.address, record.repository, detail=detail)


def _check_permission(operation: Operation[Any, Any], caller: Caller, record: http.Request) -> None:
    is_delegated = operation.delegated and caller.allows_some(operation.delegated)
    if not is_delegated and not caller.allows_path(record.scope["path"]):
        caller.authorize(operation.permission, record.repository or ALL_REPOSITORIES)


def with_management(registry: ASGIApp, management: ASGIApp) -> ASGIApp:
    """Return an application that serves the management API under /api/ and the registry everywhere else."""

    def dispatch(scope: Scope, receive: Receive, send: Send) -> Any:
        app = management if scope.get("path", "").startswith("/api/") else registry
        return app(scope, receive, send)

    return dispatch


def _wants_stream(request: Request) -> bool:
    return request.method == "GET" and EVENT_STREAM in request.headers.get("accept", "")


def _pool_of(operation: Operation[Any, Any], *, is_stream: bool) -> Pool:
    if operation.permission is Action.PUBLIC:
        return "logins"
    return "streams" if is_stream else "requests"


def _parse(operation: Operation[Any, Any], request: Request, body: bytes, resume: str | None) -> Any:
    """Build the operation's request from the path and either the body or the query string."""
    fields: dict[str, Any] = {}
    for name, value in request.query_params.multi_items():
        if operation.has_body:
            raise InvalidRequest(Problem("this operation takes no query parameters; use the JSON body", name[:80]))
        if fields.setdefault(name, value) != value:
            raise InvalidRequest(Problem("the parameter is repeated with different values", name[:80]))

    if operation.has_body:
        fields = _decode_body(body)
    elif resume:
        fields["after"] = resume
    for name, value in request.path_params.items():
        if fields.setdefault(name, value) != value:
            raise InvalidRequest(Problem("the value differs from the one in the path", name))

    try:
        return msgspec.convert(fields, operation.request_type, strict=operation.has_body)
    except msgspec.ValidationError as error:
        raise InvalidRequest(explain(error, schema_of(operation.request_type))) from error


async def _read_body(request: Request, max_bytes: int, reserve_memory: Callable[[int], None]) -> bytes:
    # Requiring JSON prevents cross-site request forgery. A web page can send plain text to any address, but sending
    # JSON needs a CORS preflight request, which this server never approves.
    if request.headers.get("content-type", "").partition(";")[0].strip().lower() != JSON:
        raise UnsupportedBody(f"the Content-Type of the request must be {JSON}")

    body = bytearray()
    try:
        async with asyncio.timeout(BODY_TIMEOUT_SECONDS):
            async for chunk in request.stream():
                body += chunk
                if len(body) > max_bytes:
                    raise TooLarge(f"the request body exceeds the limit of {max_bytes} bytes")
                reserve_memory(len(chunk))
    except TimeoutError as error:
        raise InvalidRequest(f"the request body did not arrive within {BODY_TIMEOUT_SECONDS:g} s") from error

    request.scope[_REQUEST].bytes_in = len(body)
    return bytes(body)


def _decode_body(body: bytes) -> dict[str, Any]:
    try:
        return msgspec.json.decode(body, type=dict[str, Any])
    except DECODE_ERRORS as error:
        raise InvalidRequest(f"the request body is not a JSON object: {error}") from error


def _error_response(error: Exception) -> Response:
    """Convert an exception into a response. An unexpected one is raised again, and the server logs it."""
    status = 503
    code = "UNAVAILABLE"
    headers = dict[str, str]()
    problems: tuple[Problem, ...] = (Problem(str(error)),)
    match error:
        case ManagementError():
            status = error.status
            code = error.code
            problems = error.problems
        case ImageRefused() | RegionDenied() | UpstreamRefused():
            status = 403
            code = "DENIED"
        case RuleViolated():
            status = 409
            code = "DENIED"
        case InvalidCommand() | InvalidName() | MalformedRequest():
            status = InvalidRequest.status
            code = InvalidRequest.code
        case Unauthenticated():
            status = 401
            code = error.code if isinstance(error, LoginTooOld) else "UNAUTHORIZED"
        case RateLimited() | LogBusy():
            status = 429
            code = TooManyRequests.code
            headers = {"retry-after": str(error.retry_seconds)}
        case AccessDenied():
            status = 403
            code = "DENIED"
        case HTTPException(status_code=404):
            status = 404
            code = NotFound.code
            problems = (Problem(f"no such endpoint; see {PREFIX}/openapi.json"),)
        case HTTPException():
            status = error.status_code
            code = "UNSUPPORTED"
            headers = {**(error.headers or {})}
            problems = (Problem(error.detail.lower()),)
        case LogError() | OutcomeUnknown():
            problems = (Problem(f"{error}. A change may or may not have taken effect."),)
        case ClientsRefused() | UpstreamUnavailable():
            pass
        case StateUnconfirmed():
            problems = (Problem(f"cannot confirm that this node's state is up to date: {error}"),)
        case StoreError() | StateRejected() | InvalidPolicy() | sqlite.Error() | OSError():
            log.error("management_request_failed", exc_info=error)
            problems = (Problem("this node's storage failed; see its log for details"),)
        case _:
            raise error

    details = tuple(ErrorDetail(code=code, message=message, field=field) for message, field in problems)
    if status in (429, 503):
        headers = {"retry-after": "1", **headers}
    return Response(msgspec.json.encode(ErrorResponse(errors=details)), status, headers, JSON)

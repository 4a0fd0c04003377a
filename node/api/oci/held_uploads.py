"""Holds a plain request for a new upload in the queue before the application runs it.

A client that a busy region cannot serve sends over twenty of these. They cost far less here, because they have no
task. The application runs a request from the start when its turn comes, so this module grants nothing.
"""

from __future__ import annotations

from contextlib import suppress
from contextvars import Context as TaskContext
from functools import partial

from consensus.errors import ConsensusError
from consensus.system import clock, sqlite, tracing
from consensus.system.hold import Hold
from node.access import ANONYMOUS, Action
from node.api.oci import routes
from node.api.oci.context import Context
from node.api.oci.errors import error_response
from node.errors import NodeBusy
from node.http.cycle import RequestCycle
from node.http.errors import CLIENT_CLOSED_REQUEST, RouteUnknown
from node.http.request import Observer, Request
from node.http.response import final_headers, with_cache_control
from node.load.gateway import NO_TURN, TURN, CountedUpload, Turn

_UPLOADS_SUFFIX = b"/blobs/uploads/"
# The application may refuse these at once, or adds headers to the response.
_APPLICATION_HEADERS = frozenset({b"meridian-consistency", b"meridian-explain", b"origin"})


class HeldUploads:
    """The part of `node.http.connection.FastPath` that holds requests."""

    def __init__(self, context: Context, observer: Observer) -> None:
        self._context = context
        self._observer = observer
        self._queue = context.registry.upload_queue

    def try_hold(self, cycle: RequestCycle) -> bool:
        """Hold the request and return True if it is a new upload that must wait, and its caller may push."""
        scope = cycle.scope
        if not self._queue.has_waiters or scope["query_string"] or not scope["raw_path"].endswith(_UPLOADS_SUFFIX):
            return False

        request = Request(scope, cycle.receive, cycle.send)
        with suppress(RouteUnknown, ConsensusError, NodeBusy, sqlite.Error):  # The application reports these.
            return self._hold_if_authorized(cycle, request)
        return False

    def _hold_if_authorized(self, cycle: RequestCycle, request: Request) -> bool:
        access = self._context.access
        registry = self._context.registry
        match = routes.match(request.path)
        is_plain = match.route is routes.UPLOADS and _APPLICATION_HEADERS.isdisjoint(request.headers)
        if not (is_plain and match.repository) or access.refusal() or registry.halt_reason():
            return False

        backlogs = registry.backlogs.recent(match.repository)
        caller = access.authenticator.try_authenticate(request.headers.get(b"authorization"), request.address)
        if backlogs is None or caller is None or not caller.allows(Action.PUSH, match.repository.value):
            return False

        request.route = match.route.name
        request.repository = match.repository.value
        request.caller = caller
        turn = Turn(CountedUpload(None), Hold(), clock.monotonic())
        on_end = partial(self._end, cycle, request, turn)
        self._queue.hold(turn, request, cycle.disconnected(), backlogs, on_end)
        access.authenticator.record_request(caller, request.address)
        return True

    def _end(self, cycle: RequestCycle, request: Request, turn: Turn) -> None:
        if turn.upload.has_waited and not cycle.has_client_eof:  # Nobody would continue that upload.
            cycle.scope[TURN] = turn
            task = TaskContext().run(cycle.start)
            task.add_done_callback(lambda _: self._queue.end_request(turn.upload, request))
            return

        self._queue.end_request(turn.upload, request)
        request.status = CLIENT_CLOSED_REQUEST
        if not cycle.aborted:
            response = error_response(request, NodeBusy(NO_TURN))
            response.headers = with_cache_control(response.headers, is_private=request.caller.name != ANONYMOUS)
            cycle.respond(response.status, final_headers(request, response), response.body)
            request.status = response.status
            request.bytes_out = len(response.body)

        request.span = tracing.sample(request.headers.get(b"traceparent"), may_start_trace=True)
        self._observer.request_started()
        self._observer(request.record(clock.monotonic() - turn.arrived_at))

"""The effect of a drill's fault on the requests of clients and of other members."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from consensus.system.ticks import seconds_to_tick
from consensus.transport.faults import CUT, POLL_SECONDS, LinkDelay
from node.http.request import PEER_CONNECTION
from node.management.hooks import GatewayHooks, HookContext
from node.pki.peer_tls import member_name
from node.runtime.faults import ISOLATED, FaultFile
from replication.peers.messages import FAULTS_PATH

CHECK_SECONDS = 0.5  # The interval between checks of whether a request in progress must be aborted.

_PROBE_HEADER = (b"meridian-probe", b"1")  # Sent by `node.features.operations.members.links`.


def with_faults(app: ASGIApp, link_delay: LinkDelay) -> ASGIApp:
    """Return an application that delays requests, or leaves them unanswered while the link to their sender is cut.

    The calls that manage faults are exempt. A port probe gets the reason instead of no response.
    """

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["path"].startswith(FAULTS_PATH):
            return await app(scope, receive, send)

        connection = scope[PEER_CONNECTION]
        member = member_name(connection.certificate)
        while (delay := link_delay(member)) == CUT:
            if _PROBE_HEADER in scope["headers"]:
                response = PlainTextResponse("", 503, {"meridian-fault": ISOLATED})
                return await response(scope, receive, send)
            await asyncio.sleep(POLL_SECONDS)
            if connection.transport.is_closing():
                return None
        if delay:
            await asyncio.sleep(delay)

        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def abort_if_cut() -> None:
            nonlocal timer
            timer = loop.call_later(seconds_to_tick(CHECK_SECONDS), abort_if_cut)
            if link_delay(member) == CUT:
                connection.abort()

        timer = loop.call_later(seconds_to_tick(CHECK_SECONDS), abort_if_cut)
        try:
            return await app(scope, receive, send)
        finally:
            timer.cancel()

    return serve


def ignoring_clients(app: ASGIApp, faults: FaultFile) -> ASGIApp:
    """Return an application that holds each request during the fault "ignore-clients", and then fails it."""

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        if not faults.has("ignore-clients"):
            return await app(scope, receive, send)

        while faults.has("ignore-clients"):
            with suppress(TimeoutError):
                async with asyncio.timeout(CHECK_SECONDS):
                    message = await receive()
                if message["type"] == "http.disconnect":
                    return None
        response = PlainTextResponse("this region has ignored the request during a failover drill. Retry.\n", 503)
        return await response(scope, receive, send)

    return serve


def gateway_hooks(context: HookContext) -> GatewayHooks:
    """Apply this member's fault to clients and to other members."""
    faults = FaultFile(Path(context.launch.runtime))
    return GatewayHooks(
        refusal=faults.refusal,
        client_middleware=lambda app: ignoring_clients(app, faults),
        peer_middleware=lambda app: with_faults(app, faults.link_delay),
    )

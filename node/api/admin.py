"""The admin application: liveness, readiness, metrics and node status. It is read-only.

Every gateway process serves it and responds on behalf of the whole node.
"""

from __future__ import annotations

import asyncio

import msgspec
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.routing import Route

from node.api.node_health import Health
from node.health.checks import Check
from node.telemetry.health_metrics import render_health_metrics
from node.telemetry.metric_files import render_metrics


def create_admin_app(health: Health) -> Starlette:
    """Create the ASGI application for the admin address."""

    async def livez(_: Request) -> Response:
        # The supervisor replaces every other process, so only its own failure calls for a restart of the node.
        supervisor = health.table.result(Check.SUPERVISOR)
        if supervisor and supervisor.state == "failed":
            return PlainTextResponse(f"{supervisor.cause}\n", 503)
        return PlainTextResponse("ok\n")

    async def readyz(request: Request) -> Response:
        is_ready, checks = await health.readiness(request.query_params.getlist("exclude"))
        return JSONResponse(checks, 200 if is_ready else 503)

    async def metrics(_: Request) -> Response:
        results, (body, content_type) = await asyncio.gather(health.checks(), asyncio.to_thread(render_metrics))
        health_body = render_health_metrics(results, health.clock.skew_seconds())
        return Response(body + health_body, media_type=content_type)

    async def status(_: Request) -> Response:
        return Response(msgspec.json.encode(await health.report()), media_type="application/json")

    return Starlette(
        routes=[
            Route("/livez", livez),
            Route("/readyz", readyz),
            Route("/metrics", metrics),
            Route("/status", status),
        ]
    )

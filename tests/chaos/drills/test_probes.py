"""Tests the probes and the injection of faults against servers that fail or respond at a chosen moment."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp import web

from chaos.drills.faults import DRAIN_SECONDS, longest_seconds, prepare_fault
from chaos.drills.plan import Step
from chaos.drills.probes import CanaryImage, ProbeFailed, Prober
from chaos.drills.routing import ClientSite, Route, RoutedClient
from chaos.drills.spec import Fault
from chaos.harness.images import digest_of

Handler = Callable[[web.BaseRequest], Awaitable[web.Response]]


@contextlib.asynccontextmanager
async def client_of(region: str, handle: Handler, name: str = "") -> AsyncIterator[tuple[RoutedClient, asyncio.Server]]:
    """Yield a server, and a client that has found it by resolving `name`, or else is pinned to it."""
    server = await asyncio.get_running_loop().create_server(web.Server(handle), "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    client = RoutedClient(ClientSite(region, name and f"http://{name}:{port}"), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    client._regions[f"http://127.0.0.1:{port}"] = region
    client.pin(Route(f"http://127.0.0.1:{port}", region))
    with contextlib.closing(server):
        async with client.session:
            yield client, server


def prober_with_image(*clients: RoutedClient) -> tuple[Prober, CanaryImage]:
    prober = Prober(clients, "canary", 16, {"authorization": "secret"})
    prober.images.append(CanaryImage("tag", digest_of(b"data"), digest_of(b"data"), 0, clients[0], clients[0].route))
    return prober, prober.images[0]


async def has_everything(request: web.BaseRequest) -> web.Response:
    return web.Response(body=b"data")


async def test_write_whose_server_dies_is_sent_once_and_stays_in_the_history() -> None:
    async def handle(request: web.BaseRequest) -> web.Response:
        await request.read()
        if request.method == "PUT" and request.transport:
            server.close()
            request.transport.close()
        return web.Response(status=201)

    async with client_of("eu", handle) as (client, server):
        prober = Prober([client], "canary", 16, {})
        with pytest.raises(ProbeFailed, match=r"the connection to .* failed"):
            await prober.prepare()
    assert ([each.verb for each in prober.history], prober.images) == (["put"], [])


async def test_pushes_are_never_verified_in_the_region_of_the_fault() -> None:
    async def has_no_blob(request: web.BaseRequest) -> web.Response:
        return web.Response(body=b"data", status=503 if "/blobs/" in request.path else 200)

    async with client_of("eu", has_everything) as (eu, _), client_of("us", has_no_blob) as (us, _):
        prober, image = prober_with_image(eu, us)
        assert await prober.verify(60, ()) == {}
        assert await prober.verify(60, ("eu",)) == {image: "blob"}
        assert await prober.verify(0.1, ("eu", "us")) == {image: "unchecked"}


async def test_redirect_to_an_object_store_carries_neither_the_global_name_nor_credentials() -> None:
    async def handle(request: web.BaseRequest) -> web.Response:
        seen.add((request.path == "/bucket", request.host.partition(":")[0], request.headers.get("authorization")))
        location = {"location": f"{client.route.url}/bucket"}
        return web.Response(status=307, headers=location) if "/blobs/" in request.path else web.Response(body=b"data")

    seen: set[tuple[bool, str, str | None]] = set()
    async with client_of("eu", handle, "registry.test") as (client, _):
        assert await prober_with_image(client)[0].verify(60, ()) == {}
    assert seen == {(False, "registry.test", "secret"), (True, "127.0.0.1", None)}


async def test_reversal_does_not_overtake_an_injection_that_is_aborted() -> None:
    async def inject(*_: object) -> None:
        task.cancel()
        await asyncio.sleep(0.01)
        calls.append("injected")

    async def clear(_: str) -> None:
        calls.append("cleared")

    async def run() -> None:
        target: Any = Mock(inject=inject, clear=clear)
        async with contextlib.AsyncExitStack() as undo:
            await (await prepare_fault(Step(Fault(action="isolate"), ("eu",), ""), target, Mock(), undo, 1))()

    calls: list[str] = []
    await asyncio.wait([task := asyncio.create_task(run())])
    assert (calls, task.cancelled()) == (["injected", "cleared"], True)


async def test_restarted_region_is_undrained_only_once_it_is_up(monkeypatch) -> None:
    async def call(operation, _):
        calls.append(operation.name)
        is_up = calls.count("get_cluster_status") == 3
        members = [Mock(region="eu", up=is_up), Mock(region="us", up=False)]
        return Mock(safe_to_stop=True, ends_by_itself=True, members=members)

    calls: list[str] = []
    monkeypatch.setattr("chaos.drills.faults.POLL_SECONDS", 0)
    target = AsyncMock(call=call)
    async with contextlib.AsyncExitStack() as undo:
        await (await prepare_fault(Step(Fault(action="restart"), ("eu",), ""), target, Mock(), undo, 1))()
        calls.clear()
    assert calls == [*3 * ["get_cluster_status"], "get_drain", "undrain_region"]


def test_time_for_checking_the_pushes_covers_those_during_a_drain() -> None:
    faults = (Fault(action="kill", seconds=5), Fault(action="drain", seconds=5), Fault(action="restart", seconds=5))
    seconds = [longest_seconds(Step(fault, ("eu",), "")) for fault in faults]
    assert seconds == [5, 5 + DRAIN_SECONDS, 5 + DRAIN_SECONDS]

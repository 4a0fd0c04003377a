"""The cache and mirrors name the real cause when a request does not reach the other registry."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest
from aiohttp import test_utils, web

from node import network
from node.config.outbound import OutboundConfig
from node.features.external.mirrors import controller
from tests.support.gateway.controllers import controller_context
from tests.support.management import ManagedNode, document, managed_node
from tests.support.outbound.proxy import direct_network  # noqa: F401
from tests.support.waiting import until

TINYPROXY = {"Server": "tinyproxy/1.11.1", "WWW-Authenticate": 'Basic realm="Tinyproxy"'}


@pytest.fixture
async def node(data_dir: Path, direct_network: None) -> AsyncIterator[ManagedNode]:  # noqa: F811
    async with managed_node(data_dir, outbound={"allowed_networks": ["127.0.0.0/8"]}) as running:
        yield running


@pytest.mark.parametrize(
    ("headers", "error"),
    [
        (TINYPROXY, "returned status 401 for 1.1.1.1:80. Check its user name and password"),
        ({"Proxy-Authenticate": "Basic"}, "returned status 401 for 1.1.1.1:80. Check its user name and password"),
        ({}, "401 without a WWW-Authenticate header"),
        (TINYPROXY | {"Server": "nginx", "Via": "1.1 tinyproxy"}, ""),
    ],
)
async def test_only_a_challenge_of_the_upstream_passes_its_check(
    node: ManagedNode, headers: dict[str, str], error: str
) -> None:
    async def refuse(_: web.BaseRequest) -> web.Response:
        return web.Response(status=401, headers=headers)

    await node.apply(document("Upstream", "up", {"url": "http://1.1.1.1", "prefix": "up"}))
    async with test_utils.RawTestServer(refuse) as proxy:
        network.configure(OutboundConfig(proxy=f"http://127.0.0.1:{proxy.port}"))
        (status,) = await node.items("/upstreams")
        pull = await node.node.client.get("/v2/up/app/manifests/v1")

    assert status["state"] == ("failing" if error else "ok")
    assert error in status["error"]
    if "password" in error:
        assert (pull.status_code, "the proxy" in pull.text) == (503, True)
        assert "127.0.0.1" not in pull.text


async def test_cache_reports_a_removed_ca_file(node: ManagedNode, tmp_path: Path) -> None:
    await node.apply(document("Upstream", "up", {"url": "https://127.0.0.1:1", "prefix": "up"}))
    network.configure(OutboundConfig(ca_file=str(tmp_path / "removed.pem")))

    response = await node.node.client.get("/v2/up/app/manifests/v1")
    assert response.status_code == 503
    assert "upstream up is unavailable: [outbound] ca_file: cannot load" in response.text
    assert "removed.pem" not in response.text


async def test_mirror_reports_a_removed_ca_file(
    node: ManagedNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def error() -> str:
        (status,) = await node.items("/mirrors")
        return str(status["error"])

    async def has_reported() -> bool:
        return "ca_file" in await error()

    monkeypatch.setattr(controller, "REPORT_SECONDS", 0.02)
    await node.apply(document("Mirror", "cloud", {"url": "https://127.0.0.1:1", "repositories": ["**"]}))
    network.configure(OutboundConfig(ca_file=str(tmp_path / "removed.pem")))
    task = asyncio.create_task(controller.run_mirrors(controller_context(node, "mirrors")))
    try:
        await until(has_reported)
        assert (await error()).startswith("the target is unavailable: [outbound] ca_file: cannot load")
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task

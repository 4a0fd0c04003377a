"""Requests of resources through a proxy, and the guard against private addresses (decision 64)."""

from __future__ import annotations

import asyncio
import socket
import threading
import traceback
from pathlib import Path
from typing import Any

import pytest
from aiohttp import test_utils, web

from node import network, outbound
from node.config.schema import Config, OutboundConfig
from node.features.external.client.session import RegistrySession, RemoteError, guarded_client
from node.features.external.client.spec import RemoteRegistry
from node.outbound import Outbound, OutboundError, OutboundResponse
from tests.support.identity.issuer import FakeIssuer
from tests.support.outbound.proxy import PASSWORD, ForwardProxy, serving, use_tls

pytestmark = pytest.mark.e2e

Names = dict[str, list[str]]
INTERNAL_HOSTS = (
    "10.0.0.1 10.0.0.1. 167772161 0xa000001 012.0.0.1 10.1 0xa.0.0.0x1 10.0.0.1.. %31%30.0.0.1 \uff11\uff10.0.0.1 0 "
    "[::ffff:10.0.0.1] [::ffff:a00:1] [64:ff9b::a9fe:a9fe] [2002:a00:1::] [fd12::1] [fe80::1%25eth0] 2852039166 "
    "169.254.169.254 169.254.169.254. 168.63.129.16 127.1 0.0.0.0 [::] localhost LOCALHOST. a.localhost metadata "
    "metadata.google.internal instance-data.ec2.internal kubernetes.default.svc db.cluster.local. private.example.com "
    "mixed.example.com"
)


async def get(url: str, project: str = "", ca: Path | None = None, **settings: Any) -> OutboundResponse:
    client = Outbound(Config(outbound=OutboundConfig(**settings)), project)
    pem = await asyncio.to_thread(ca.read_text) if ca else ""
    return await client.request("GET", url, seconds=60, headers={}, ca_certificate=pem)


@pytest.mark.parametrize("project", ["", "team"])
@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_the_proxy_is_never_asked_for_an_internal_host(
    proxy: ForwardProxy, names: Names, scheme: str, project: str
) -> None:
    names |= {"private.example.com": ["10.0.0.1"], "mixed.example.com": ["1.1.1.1", "fd12::1"]}
    for host in INTERNAL_HOSTS.split():
        with pytest.raises(OutboundError):
            await get(f"{scheme}://{host}/", project)
        assert not proxy.requests, host


async def test_only_listed_names_are_resolved_by_the_proxy_for_a_project(proxy: ForwardProxy, names: Names) -> None:
    names["private.example.com"] = ["10.0.0.1"]
    with pytest.raises(OutboundError, match="allowed_hosts_for_projects"):
        await get("http://hooks.example.com/", "team", allowed_hosts=("*",))
    with pytest.raises(OutboundError, match="no public address"):
        await get("http://private.example.com/", "team", allowed_hosts_for_projects=("*",))
    with pytest.raises(OutboundError, match="no public address"):
        await get("http://10.0.0.1/", "team", allowed_networks=("10.0.0.0/8",))
    assert not proxy.requests

    await get("http://hooks.example.com/", "team", allowed_hosts_for_projects=("example.com",))
    await get("http://public.example.com/")
    await get("http://git.corp.internal/", allowed_hosts=("corp.internal",))
    await get("http://private.example.com/", allowed_networks=("10.0.0.0/8",))
    assert len(proxy.requests) == 4


async def test_a_project_cannot_give_the_proxy_another_address(
    proxy: ForwardProxy, names: Names, tmp_path: Path
) -> None:
    names["hooks.example.com"] = ["2606:4700::1111", "1.1.1.1"]
    server = FakeIssuer()
    ca = use_tls(server, tmp_path, "hooks.example.com")
    with serving(server):
        assert (await get(f"https://hooks.example.com:{server.server_port}/", "team", ca)).status == 200
    await get("http://hooks.example.com/hook?a=%2F", "team")
    assert proxy.requests == [f"CONNECT 1.1.1.1:{server.server_port}", "GET http://1.1.1.1/hook?a=/"]


async def test_the_proxy_and_its_machine_are_not_targets(
    proxy: ForwardProxy, names: Names, monkeypatch: pytest.MonkeyPatch
) -> None:
    port = proxy.server_address[1]
    monkeypatch.setenv("http_proxy", f"http://proxy.example.com:{port}")
    names |= {name: ["127.0.0.1"] for name in ("proxy.example.com", "alias.example.com")}
    names["metadata.example.com"] = ["169.254.169.254"]
    for host in (f"proxy.example.com:{port}", f"alias.example.com:{port}", "alias.example.com", "metadata.example.com"):
        with pytest.raises(OutboundError, match=r"address of the proxy|is a local address"):
            await get(f"http://{host}/", allowed_networks=("0.0.0.0/0",))
    assert not proxy.requests


async def test_a_redirect_is_checked_and_the_next_direct_request_is_guarded(
    proxy: ForwardProxy, tmp_path: Path
) -> None:
    async def redirect(request: web.BaseRequest) -> web.Response:
        return web.Response(status=302, headers={"Location": f"http://{request.query['to']}/"})

    async with test_utils.RawTestServer(redirect) as server:
        for host in ("10.0.0.1", f"127.0.0.1:{server.port}"):
            url = f"http://feeds.example.com:{server.port}/?to={host}"
            with pytest.raises(OutboundError, match="not a public address"):
                await Outbound(Config()).download(url, tmp_path / "feed", {}, 60, 100)
    assert len(proxy.requests) == 2


@pytest.mark.parametrize("is_registry", [False, True])
async def test_the_proxy_resolves_only_named_hosts_after_a_redirect_without_tls(
    proxy: ForwardProxy, names: Names, tmp_path: Path, is_registry: bool
) -> None:
    async def redirect(request: web.BaseRequest) -> web.Response:
        if "to" not in request.query:
            return web.Response()
        return web.Response(status=302, headers={"Location": f"http://{request.query['to']}:{server.port}/"})

    async def follow(host: str) -> str:
        """Return the last request that the proxy has received."""
        origin = f"http://named.example.com:{server.port}"
        config = Config(outbound=OutboundConfig(allowed_hosts=("listed.example.com",)))
        if is_registry:
            spec = RemoteRegistry(url=origin, token_hosts=("login.example.com",))
            async with guarded_client(config, spec) as http, RegistrySession(http, spec).request("GET", f"/?to={host}"):
                pass
        else:
            await Outbound(config).download(f"{origin}/?to={host}", tmp_path / "feed", {}, 60, 100)
        return proxy.requests[-1]

    names["public.example.com"] = ["1.1.1.1"]
    async with test_utils.RawTestServer(redirect) as server:
        for host in ("other.example.com", "sub.named.example.com"):
            with pytest.raises((OutboundError, RemoteError), match=r"add it to outbound\.allowed_hosts"):
                await follow(host)
        assert len(proxy.requests) == 2

        assert await follow("public.example.com") == f"GET http://1.1.1.1:{server.port}/"
        for host in ("named.example.com", "listed.example.com", *["login.example.com"] * is_registry):
            assert await follow(host) == f"GET http://{host}:{server.port}/"


async def test_a_silent_name_server_delays_only_the_first_request(
    proxy: ForwardProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    released = threading.Event()
    queries = []

    def hang(host: str, *_: object) -> list[Any]:
        queries.append(host)
        released.wait()
        return []

    monkeypatch.setattr(socket, "getaddrinfo", hang)
    monkeypatch.setattr(outbound, "LOOKUP_SECONDS", 0.05)
    try:
        for _ in range(3):
            await get("http://public.example.com/")
    finally:
        released.set()
    assert len(proxy.requests) == 3
    assert len(queries) <= 1


async def test_the_origin_never_receives_the_credentials_of_the_proxy(proxy: ForwardProxy, tmp_path: Path) -> None:
    received = []

    class Recorder(FakeIssuer):
        def finish_request(self, request: Any, client_address: Any) -> None:
            received.append(request.recv(65536).lower())
            request.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")

    server = Recorder()
    ca = use_tls(server, tmp_path, "origin.example.com")
    with serving(server):
        await get(f"https://origin.example.com:{server.server_port}/", ca=ca)
        await get(f"https://127.0.0.1:{server.server_port}/", ca=ca, allowed_networks=("127.0.0.1",))
        with pytest.raises(OutboundError, match=r"cannot connect to other\.example\.com"):
            await get(f"https://other.example.com:{server.server_port}/", ca=ca)
    assert [b"authorization" in request for request in received] == [False, False]
    assert len(proxy.requests) == 2


@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize(
    ("address", "message"),
    [("", "status 407 .* password"), ("127.0.0.1:1", "connect to the proxy"), ("nowhere:1", "connect to the proxy")],
)
async def test_errors_have_neither_the_address_nor_the_credentials_of_the_proxy(
    proxy: ForwardProxy, monkeypatch: pytest.MonkeyPatch, scheme: str, address: str, message: str
) -> None:
    monkeypatch.setenv(f"{scheme}_proxy", f"http://other:{PASSWORD}@{address or proxy.address}")
    with pytest.raises(OutboundError, match=message) as raised:
        await get(f"{scheme}://public.example.com/")
    assert PASSWORD not in "".join(traceback.format_exception(raised.value))
    assert (address or proxy.address).partition(":")[0] not in str(raised.value)


async def test_a_proxy_with_tls_carries_tls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    proxy = ForwardProxy()
    origin = FakeIssuer()
    network.configure(OutboundConfig(ca_file=str(use_tls(proxy, tmp_path, "proxy.example.com"))))
    monkeypatch.setenv("HTTPS_PROXY", proxy.url.replace("http:", "https:"))
    ca = use_tls(origin, tmp_path, "origin.example.com")
    with serving(proxy), serving(origin):
        assert (await get(f"https://origin.example.com:{origin.server_port}/", ca=ca)).status == 200
    assert len(proxy.requests) == 1


async def test_ca_file_that_has_been_removed_fails_only_the_request(tmp_path: Path) -> None:
    network.configure(OutboundConfig(ca_file=str(tmp_path / "removed.pem")))
    with pytest.raises(OutboundError, match="ca_file: cannot load"):
        await get("https://host.example.com/")

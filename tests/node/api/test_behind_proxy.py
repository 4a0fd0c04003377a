"""Tests for both APIs on the registry address as load balancers, their clients and web pages use them."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest

from chaos.harness.client import NO_TLS
from chaos.harness.images import IMAGE_MANIFEST
from node.api.management.app import with_management
from node.api.oci import context
from node.api.oci.app import with_cors
from node.http.forwarded import TrustedProxies
from node.http.server import HttpServer
from tests.support.gateway.node import image, raw_connection
from tests.support.gateway.proxy_protocol import raw_v2_header, v1_header, v2_header
from tests.support.http_server import RawHttpClient, RawResponse
from tests.support.management import ManagedNode, managed_node
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

PROXY, ALICE, BOB = "127.0.0.1", "192.0.2.1", "192.0.2.2"
ORIGIN = "https://ui.example.com"
UPLOADS = "/v2/a/blobs/uploads/"
PREFLIGHT = {"access-control-request-method": "PUT", "access-control-request-headers": "content-type, if-match"}


@asynccontextmanager
async def served(
    directory: Path, uploads: int = 100, **http: Any
) -> AsyncIterator[tuple[ManagedNode, httpx.AsyncClient]]:
    """Serve a node as a gateway does, and yield it with a client that connects from the trusted address."""
    http = {"trusted_proxies": [PROXY], "proxy_protocol": True, **http}
    async with managed_node(directory, http=http, limits={"uploads_per_client": uploads}) as api:
        config, registry = api.node.config, api.node.app
        app = with_management(with_cors(registry, config.http.cors_origins), api.app)
        server = HttpServer(app, config.limits, fast_path=registry.fast_path, proxies=TrustedProxies(config.http))
        await server.start(socket.create_server((PROXY, 0)))
        assert server.address
        url = f"http://{PROXY}:{server.address[1]}"
        try:
            async with httpx.AsyncClient(base_url=url, trust_env=False, verify=NO_TLS, timeout=60) as client:
                yield api, client
        finally:
            await server.drain(0)


async def send_raw(client: httpx.AsyncClient, request: bytes, source: str = PROXY) -> RawResponse:
    connection = RawHttpClient(*await asyncio.open_connection(PROXY, client.base_url.port, local_addr=(source, 0)))
    try:
        await connection.send(request)
        return await connection.read_response()
    finally:
        connection.close()


def sent_by(address: str) -> dict[str, str]:
    return {"x-forwarded-for": f"6.6.6.6, {address}", "content-type": IMAGE_MANIFEST}


async def test_default_probes_and_options_succeed(data_dir: Path) -> None:
    async with served(data_dir) as (_, client):
        for request in (b"GET / HTTP/1.0", b"OPTIONS / HTTP/1.0", b"OPTIONS * HTTP/1.1\r\nHost: here"):
            assert (await send_raw(client, request + b"\r\n\r\n")).status == 200
        assert (await client.head("/")).status_code == 200
        assert (await client.post("/")).status_code == 405
        for path, methods in (("/v2/", "GET HEAD"), (UPLOADS, "POST"), ("/v2/a/manifests/v1", "GET HEAD PUT DELETE")):
            response = await client.options(path)
            assert (response.status_code, response.content) == (200, b"")
            assert set(response.headers["allow"].split(", ")) == {*methods.split(), "OPTIONS"}
        assert (await client.options("/unknown")).status_code == 404


async def test_events_and_request_records_have_the_real_client(data_dir: Path) -> None:
    async with served(data_dir) as (api, client):
        await api.node.push_image("a", "v1")
        assert (await client.put("/v2/a/manifests/v2", content=image(b"layer "), headers=sent_by(ALICE))).is_success
        assert (await api.items("/events"))[-1]["address"] == api.node.recorder.finished[-2].client == ALICE
        await client.get("/v2/a/manifests/v2")  # The fast path serves only cached manifests.
        with pytest.MonkeyPatch.context() as patch:
            patch.delattr("node.api.oci.app._serve")  # Only the fast path can respond.
            assert (await client.get("/v2/a/manifests/v2", headers=sent_by(BOB))).status_code == 200
            assert api.node.recorder.finished[-1].client == BOB
            pull = v2_header(ALICE) + b"GET /v2/a/manifests/v2 HTTP/1.1\r\nHost: here\r\n\r\n"
            assert (await send_raw(client, pull)).status == 200
            assert api.node.recorder.finished[-1].client == ALICE


async def test_untrusted_proxy_is_reported_once(data_dir: Path, caplog: pytest.LogCaptureFixture) -> None:
    request = f"POST {UPLOADS} HTTP/1.1\r\nHost: here\r\nX-Forwarded-Proto: https\r\n\r\n".encode()
    async with served(data_dir) as (_, client):
        for source in (PROXY, "127.0.0.77", "127.0.0.77"):
            assert (await send_raw(client, request, source)).status == 202
    warnings = [record.__dict__["client"] for record in caplog.records if record.msg == "proxy_not_trusted"]
    assert warnings == ["127.0.0.77"]


async def test_upload_limit_applies_to_each_client(data_dir: Path, short_hold: None) -> None:
    async with served(data_dir, uploads=1) as (_, client):
        responses = [await client.post(UPLOADS, headers=sent_by(address)) for address in (ALICE, BOB, ALICE)]
        assert [response.status_code for response in responses] == [202, 202, 429]
        assert (await client.delete(responses[0].headers["location"])).status_code == 204

        async def can_start() -> bool:
            return (await client.post(UPLOADS, headers=sent_by(ALICE))).status_code == 202

        await until(can_start)  # The number of open uploads is cached briefly.


async def test_manifest_memory_limit_applies_to_each_client(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(context, "MAX_CLIENT_BYTES", 100_000)
    async with served(data_dir) as (api, client):
        await api.node.push_image("a", "v1")
        manifest = image(b"layer ", annotations={"padding": "x" * 90_000})
        usage = api.node.app._context.manifest_buffer._usage

        async def push(address: str) -> int:
            return (await client.put("/v2/a/manifests/v2", content=manifest, headers=sent_by(address))).status_code

        async with raw_connection(client.base_url.port or 0) as (_, writer):
            head = f"PUT /v2/a/manifests/v3 HTTP/1.1\r\nHost: here\r\nX-Forwarded-For: {ALICE}\r\n"
            writer.write(head.encode() + b"Content-Length: 99999\r\n\r\n" + b" " * 90_000)
            await until(lambda: usage.get(ALICE) == 90_000)
            assert (await push(ALICE), await push(BOB)) == (429, 201)
        await until(lambda: len(usage) == 0)


@pytest.mark.parametrize(("external_url", "base"), [("", "https://outside:8443"), ("http://fixed/", "http://fixed")])
async def test_external_url_takes_precedence_over_headers(data_dir: Path, external_url: str, base: str) -> None:
    headers = {"x-forwarded-proto": "https", "x-forwarded-host": "outside", "x-forwarded-port": "8443"}
    async with served(data_dir, external_url=external_url) as (_, client):
        assert (await client.post(UPLOADS, headers=headers)).headers["location"].startswith(base + UPLOADS)


@pytest.mark.parametrize("external_url", ["", "http://here"])
@pytest.mark.parametrize("source", [PROXY, "127.0.0.78"])
@pytest.mark.parametrize("schemes", ["https", "HTTPS", "https, http"])
async def test_forwarded_https_never_yields_a_plain_upload_address(
    data_dir: Path, external_url: str, source: str, schemes: str
) -> None:
    request = f"POST {UPLOADS} HTTP/1.1\r\nHost: here\r\nX-Forwarded-Proto: {schemes}\r\n\r\n".encode()
    async with served(data_dir, external_url=external_url) as (_, client):
        assert (await send_raw(client, request, source)).headers["location"].startswith(f"https://here{UPLOADS}")


async def test_management_api_is_not_served_through_any_trusted_proxy(data_dir: Path) -> None:
    start = b"GET /api/v1/resources HTTP/1.1\r\nHost: localhost\r\n"
    proxy_headers = (b"", v1_header("127.0.0.2"), v2_header("::1"), b"PROXY UNKNOWN\r\n", raw_v2_header(0x20, 0))
    async with served(data_dir) as (_, client):
        for proxy_header in proxy_headers:
            for claim in (b"", b"X-Forwarded-For: 127.0.0.2\r\n", b"Forwarded: for=127.0.0.2\r\n"):
                response = await send_raw(client, proxy_header + start + claim + b"\r\n")
                assert (response.status, b"does not serve proxies" in response.body) == (403, True)
        assert (await send_raw(client, start + b"\r\n", source="127.0.0.2")).status == 200


@pytest.mark.parametrize("allowed", [ORIGIN, "*"])
async def test_allowed_origin_can_use_the_oci_api_but_not_the_management_api(data_dir: Path, allowed: str) -> None:
    origin = {"origin": ORIGIN}
    async with served(data_dir, cors_origins=[allowed], trusted_proxies=[], proxy_protocol=False) as (api, client):
        await api.node.push_image("a", "v1")
        large = await api.node.push_blob("a", b"x" * 100_000)
        preflight = await client.options("/v2/a/manifests/v1", headers=origin | PREFLIGHT)
        assert (preflight.status_code, preflight.headers["access-control-allow-origin"]) == (200, allowed)
        assert "PUT" in preflight.headers["access-control-allow-methods"]
        assert "if-match" in preflight.headers["access-control-allow-headers"]
        for path, status in (("manifests/v1", 200), (f"blobs/{large}", 200), ("manifests/none", 404)):
            response = await client.get(f"/v2/a/{path}", headers=origin)
            assert (response.status_code, response.headers["access-control-allow-origin"]) == (status, allowed)
            assert ("access-control-allow-credentials" in response.headers) == (allowed != "*")
            exposed = response.headers["access-control-expose-headers"].split(", ")
            assert {"Docker-Content-Digest", "Link", "Location", "Range"} <= set(exposed)
        for path in ("manifests/v1", f"blobs/{large}", "tags/list"):  # A cache must not reuse these for a web page.
            assert (await client.get(f"/v2/a/{path}")).headers["vary"] == "Origin"
        assert (await client.get("/api/v1/resources")).status_code == 200
        for method, path in (("GET", "/api/v1/resources"), ("OPTIONS", "/api/v1/apply"), ("GET", "/%61pi/v1/events")):
            response = await client.request(method, path, headers=origin | PREFLIGHT)
            assert response.status_code == 403
            assert not [name for name in response.headers if name.startswith("access-control-")]


@pytest.mark.parametrize("allowed", [[], [ORIGIN]])
async def test_other_origins_get_no_permission(data_dir: Path, allowed: list[str]) -> None:
    async with served(data_dir, cors_origins=allowed) as (_, client):
        for origin in (f"{ORIGIN}.evil.test", f"{ORIGIN}:8443", "http://ui.example.com", "null"):
            for method in ("GET", "OPTIONS"):
                response = await client.request(method, "/v2/", headers={"origin": origin} | PREFLIGHT)
                assert "access-control-allow-origin" not in response.headers

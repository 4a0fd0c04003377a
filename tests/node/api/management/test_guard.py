"""While authentication is off, the management API serves only programs on the node's own machine."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from starlette.requests import Request

from node.api.management.app import with_management
from node.errors import NotLoopback
from node.http.loopback import require_local
from tests.support.management import ManagedNode, api_client, document, managed_node, problems

HOLD = {"resources": [document("ClusterSettings", "default", {"upgrade": {"hold": True}})]}


@pytest.fixture
async def api(data_dir: Path) -> AsyncIterator[ManagedNode]:
    async with managed_node(data_dir) as api:
        yield api


def check(*headers: tuple[str, str], client: str | None = "127.0.0.1", scheme: str = "http") -> None:
    encoded = [(name.encode(), value.encode()) for name, value in headers]
    require_local(Request({"type": "http", "scheme": scheme, "client": client and (client, 1), "headers": encoded}))


@pytest.mark.parametrize("client", ["127.0.0.1", "127.8.9.10", "::1", "::ffff:127.0.0.1"])
def test_loopback_client_is_accepted(client: str) -> None:
    check(("host", "localhost"), client=client)


@pytest.mark.parametrize("client", ["10.0.0.1", "128.0.0.1", "::", "fe80::1%lo", "::ffff:10.0.0.1", "localhost", None])
def test_foreign_client_is_refused(client: str | None) -> None:
    with pytest.raises(NotLoopback, match="only loopback clients"):
        check(("host", "localhost"), client=client)


@pytest.mark.parametrize("host", ["localhost", "LocalHost:5000", "127.0.0.1", "127.0.0.2:80", "[::1]", "[::1]:5000"])
def test_loopback_host_is_accepted_with_its_own_origin(host: str) -> None:
    check(("host", host))
    check(("host", host), ("origin", f"http://{host}"))
    check(("host", host), ("origin", f"https://{host}"), scheme="https")


@pytest.mark.parametrize(
    "hosts",
    [
        *([host] for host in ("", "example.com", "localhost.example.com", "127.0.0.1.example.com", "my.localhost")),
        *([host] for host in ("10.0.0.1:5000", "0.0.0.0:80", "[::]", "[2001:db8::1]:80", "::1", "localhost:x")),
        *([host] for host in ("localhost@example.com", "example.com@localhost", "localhost,example.com")),
        [],
        ["localhost", "example.com"],
    ],
    ids=str,
)
def test_foreign_host_is_refused(hosts: list[str]) -> None:
    with pytest.raises(NotLoopback, match="Host header"):
        check(*(("host", host) for host in hosts))


@pytest.mark.parametrize(
    "origin",
    ["null", "", "http://example.com", "http://localhost", "http://localhost:5001", "https://localhost:5000"],
)
def test_foreign_origin_is_refused(origin: str) -> None:
    for origins in ([origin], ["http://localhost:5000", origin]):
        with pytest.raises(NotLoopback, match="cross-origin"):
            check(("host", "localhost:5000"), *(("origin", each) for each in origins))


@pytest.mark.parametrize("header", ["forwarded", "x-forwarded-for", "x-forwarded-host", "x-real-ip"])
def test_request_through_a_proxy_is_refused(header: str) -> None:
    with pytest.raises(NotLoopback, match="does not serve proxies"):
        check(("host", "localhost"), (header, "127.0.0.1"))


@pytest.mark.parametrize(
    ("address", "headers"),
    [("10.0.0.1", {}), ("::1", {"host": "example.com"}), ("::1", {"origin": "null"}), ("::1", {"forwarded": "for=x"})],
)
async def test_refused_request_learns_and_changes_nothing(
    api: ManagedNode, address: str, headers: dict[str, str]
) -> None:
    async with api_client(with_management(api.node.app, api.app), address) as client:
        for request in ("POST /apply", "OPTIONS /apply", "GET /resources", "GET /openapi.json", "GET /unknown"):
            method, path = request.split()
            response = await client.request(method, path, json=HOLD, headers=headers)
            assert problems(response, 403)
            assert "access-control-allow-origin" not in response.headers
        assert (await client.get("http://localhost/v2/", headers=headers)).status_code == 200
    assert await api.items("/resources") == []


async def test_socket_serves_any_host_and_is_recorded_as_the_actor(api: ManagedNode) -> None:
    start = len(await api.items("/events"))
    async with api_client(api.socket_app, "") as client:
        assert (await client.post("/apply", json=HOLD, headers={"host": "meridian"})).status_code == 200
    await api.change_settings(upgrade={})
    actors = [(event["actor"], event["address"]) for event in await api.items("/events")]
    assert actors[start:] == [("system:socket", ""), ("anonymous", "127.0.0.1")]

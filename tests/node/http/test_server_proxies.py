"""Tests for the attribution of connections and buffered input to the clients of a trusted HTTP proxy."""

from __future__ import annotations

import logging

import pytest

from node.config.schema import HttpConfig, LimitsConfig
from tests.support.http_server import ServerUnderTest, on_uvloop, post_request, running_http_server
from tests.support.waiting import until

PROXY, ALICE, BOB = "127.0.0.1", "192.0.2.1", "192.0.2.2"
HTTP = HttpConfig(trusted_proxies=(PROXY,))


def request_of(client: str, path: bytes = b"/client", *headers: bytes, body: bytes = b"") -> bytes:
    return post_request(path, body, b"X-Forwarded-For: " + client.encode(), *headers)


def nothing_is_counted(service: ServerUnderTest) -> bool:
    backlog = service.server.backlog
    return (len(service.server._usage), len(backlog._usage), backlog._bytes) == (0, 0, 0)


@on_uvloop
async def test_address_and_host_are_believed_only_from_a_trusted_proxy() -> None:
    request = request_of(ALICE, b"/client", b"X-Forwarded-Proto: https", b"X-Forwarded-Host: outside")
    async with running_http_server(http=HTTP) as service, service.client("127.0.0.2") as stranger:
        assert (await service.request(request)).json == [ALICE, "https://outside"]
        await stranger.send(request)
        assert (await stranger.read_response()).json == ["127.0.0.2", "https://here"]
    async with running_http_server() as service:
        assert (await service.request(request)).json == [PROXY, "https://here"]


@pytest.mark.parametrize("host", [b"a/b", b"user@a", b"a b", b"a:b", b"\xe9", b"a" * 300])
@on_uvloop
async def test_invalid_host_gives_no_base_url(host: bytes) -> None:
    async with running_http_server(http=HTTP) as service:
        assert (await service.request(request_of(ALICE, b"/client", b"X-Forwarded-Host: " + host))).json == [ALICE, ""]


@on_uvloop
async def test_each_request_on_a_connection_has_its_own_client() -> None:
    requests = [request_of(ALICE), request_of(BOB), post_request(b"/client", b"")]
    async with running_http_server(http=HTTP) as service, service.client() as proxy:
        await proxy.send(*requests)
        assert [(await proxy.read_response()).json[0] for _ in requests] == [ALICE, BOB, PROXY]
        assert nothing_is_counted(service)


@on_uvloop
async def test_refused_head_is_not_logged_under_the_previous_client(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    async with running_http_server(http=HTTP) as service, service.client() as proxy:
        for request, status in ((request_of(ALICE), 200), (request_of(BOB, b"/" + b"x" * 9000), 414)):
            await proxy.send(request)
            assert (await proxy.read_response()).status == status
    assert [vars(record)["client"] for record in caplog.records if record.msg == "request_refused"] == [PROXY]


@pytest.mark.parametrize(("first", "second"), [(ALICE, ALICE), ("2001:db8::1", "2001:db8::2")])
@on_uvloop
async def test_connection_counts_against_a_client_while_its_request_is_served(first: str, second: str) -> None:
    async with (
        running_http_server(LimitsConfig(connections_per_client=1), http=HTTP) as service,
        service.client() as busy,
        service.client() as other,
    ):
        await busy.send(request_of(first, b"/wait"))
        await until(lambda: service.server.cycles)
        assert (await service.request(request_of(second))).status == 429
        await other.send(request_of(BOB))
        assert (await other.read_response()).status == 200
        service.application.resume.set()
        await busy.read_response()
        await until(lambda: nothing_is_counted(service))
        await other.send(request_of(second))
        assert (await other.read_response()).status == 200


@on_uvloop
async def test_buffered_input_counts_against_the_client(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.http.backlog.MAX_CLIENT_BYTES", 50_000)
    async with running_http_server(http=HTTP) as service:
        usage = service.server.backlog._usage
        async with service.client() as alice, service.client() as bob:
            request = request_of(ALICE, b"/wait", b"X: " + b"x" * 9000, body=b"b" * 100_000)
            await alice.send(request[:8000])  # The client is unknown until the head is complete.
            await until(lambda: usage.get(""))
            await alice.send(request[8000:-1])
            await until(lambda: usage.get(ALICE) > 50_000)
            (connection,) = (each for each in service.server.connections if each.client_key == ALICE)
            assert not connection.transport.is_reading()
            await bob.send(request_of(BOB, b"/wait", body=b"b" * 20_001)[:-1])
            await until(lambda: usage.get(BOB) > 20_000)
            assert len(usage) == 2
            assert sum(each.transport.is_reading() for each in service.server.connections) == 1
            service.application.resume.set()
            await bob.send(b"b")
            await bob.read_response()
            await until(lambda: not usage.get(BOB))
        await until(lambda: nothing_is_counted(service))


@on_uvloop
async def test_trailer_cannot_close_the_connection_of_a_proxy_without_notice() -> None:
    request = b"POST / HTTP/1.1\r\nHost: here\r\nTransfer-Encoding: chunked\r\n\r\n0\r\nConnection: close\r\n\r\n"
    async with running_http_server() as service, service.client() as client:
        await client.send(request)
        response = await client.read_response()
        assert await client.read_until_closed() == b""
        assert response.headers.get("connection") == "close"

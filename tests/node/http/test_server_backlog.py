"""Tests for the limits on buffered input, which apply across connections."""

import asyncio

import pytest

from tests.support.http_server import CLOSE_SECONDS, GET, RawHttpClient, on_uvloop, post_request, running_http_server
from tests.support.waiting import until


@on_uvloop
async def test_unfinished_heads_beyond_client_limit_get_429(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.http.backlog.MAX_CLIENT_BYTES", 50_000)
    async with running_http_server() as service:
        clients = [RawHttpClient(*await asyncio.open_connection(*service.address)) for _ in range(20)]
        for client in clients:
            await client.send(b"GET / HTTP/1.1\r\nHost: here\r\nX: " + b"x" * 9000)
        assert (await clients[-1].read_response()).status == 429
        assert (await service.request(b"GET / HTTP/1.1\r\n", b"Host: here\r\n\r\n")).status == 200
        for client in clients:
            client.close()
        await until(lambda: not service.server.connections, CLOSE_SECONDS)
        async with service.client() as client:
            await client.send(b"GET / HTTP/1.1\r\nHost: here\r\nX: " + b"x" * 9000)
            await client.send(b"\r\n\r\n")
            assert (await client.read_response()).status == 200


@on_uvloop
async def test_full_backlog_reads_body_only_as_application_consumes_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.http.backlog.MAX_WAITING_BYTES", 0)
    async with running_http_server() as service:
        assert (await service.request(post_request(b"/x", b"b" * 3_000_000))).json["length"] == 3_000_000
        async with service.client() as client:  # A body that is discarded does not count.
            await client.send(b"POST /early HTTP/1.1\r\nHost: here\r\nContent-Length: 200000\r\n\r\n" + b"x" * 100_000)
            assert (await client.read_response()).status == 401
            await client.send(b"x" * 100_000, GET)
            assert (await client.read_response()).json["path"] == "/a/b"
        async with service.client() as client:  # A body behind an unfinished response cannot be consumed.
            await client.send(b"GET /half HTTP/1.1\r\nHost: here\r\n\r\n", post_request(b"/x", b"b" * 10_000))
            await client.read_until_closed()
            await until(lambda: not service.server.connections, CLOSE_SECONDS)


@on_uvloop
async def test_body_data_in_use_counts_until_application_reads_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Regression test: a thousand uploads used 200 MB for data that was still being written to disk."""
    monkeypatch.setattr("node.http.backlog.MAX_CLIENT_BYTES", 0)
    async with running_http_server() as service, service.client() as client:
        await client.send(b"POST /hold HTTP/1.1\r\nHost: here\r\nContent-Length: 100001\r\n\r\n" + b"x" * 100_000)
        await until(lambda: bool(service.server.cycles))
        (connection,) = service.server.connections
        await until(lambda: not connection.transport.is_reading())
        await client.send(b"y")
        service.application.resume.set()
        response = await client.read_response()
        assert 0 < response.json["length"] < 100_001
        assert service.application.requests[-1][2].endswith(b"y")
        assert connection.transport.is_reading()

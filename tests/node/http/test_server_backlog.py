"""Tests for the limits on buffered input, which apply across connections."""

import asyncio

import pytest

from node.http.backlog import SMALL_READ_BYTES
from node.http.connection import HttpConnection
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


WAITING = b"GET /wait HTTP/1.1\r\nHost: here\r\n\r\n"
MANY_HEADERS = b"GET / HTTP/1.1\r\nHost: here\r\n" + b"ab: cd\r\n" * 90 + b"\r\n"
CHUNKED = b"POST / HTTP/1.1\r\nHost: here\r\nTransfer-Encoding: chunked\r\n\r\n"


@pytest.mark.parametrize("last", [b"", b"GET / HT", b"invalid", b"GET / HTTP/1.0\r\n\r\n"])
@on_uvloop
async def test_pipelined_heads_count_against_the_limit(last: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.http.backlog.MAX_CLIENT_BYTES", 100_000)
    async with running_http_server() as service, service.client() as client:
        await client.send(WAITING + MANY_HEADERS * 20 + last)
        assert await asyncio.wait_for(client.read_until_closed(), CLOSE_SECONDS) == b""


@pytest.mark.parametrize(
    "unfinished",
    [
        pytest.param(CHUNKED + b"0\r\nX: " + b"x" * 25_000, id="trailer"),
        pytest.param(CHUNKED + b"1\r\nx\r\n0\r\nX: " + b"x" * 25_000, id="trailer-after-data"),
        pytest.param(post_request(b"/", b"xx", b"X: " + b"x" * 25_000)[:-1], id="head"),
    ],
)
@on_uvloop
async def test_large_headers_of_an_unfinished_body_count_against_the_limit(
    unfinished: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.http.backlog.MAX_CLIENT_BYTES", 20_000)
    async with running_http_server() as service:
        response = await asyncio.wait_for(service.request(unfinished), CLOSE_SECONDS)
        assert response.status == 429


@on_uvloop
async def test_read_that_ends_after_a_chunk_size_is_not_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.http.backlog.MAX_CLIENT_BYTES", 20_000)
    async with running_http_server() as service, service.client() as client:
        await client.send(CHUNKED + b"7000\r\n" + b"x" * 0x7000 + b"\r\n1\r\n")
        await until(lambda: bool(service.server.cycles))
        await client.send(b"x\r\n0\r\n\r\n")
        assert (await client.read_response()).json["length"] == 0x7001


@on_uvloop
async def test_pressure_does_not_shrink_the_reads_of_a_body_that_is_consumed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.http.backlog.MAX_WAITING_BYTES", -1)
    reads = []
    buffer_updated = HttpConnection.buffer_updated
    monkeypatch.setattr(HttpConnection, "buffer_updated", lambda *call: (reads.append(1), buffer_updated(*call)))
    async with running_http_server() as service:
        assert (await service.request(post_request(b"/x", b"b" * 4_000_000))).json["length"] == 4_000_000
        assert len(reads) < 4_000_000 / SMALL_READ_BYTES / 4
        assert not service.server.backlog.large_reads


@on_uvloop
async def test_connection_that_was_paused_for_its_last_body_serves_the_next_request(monkeypatch) -> None:
    monkeypatch.setattr("node.http.backlog.MAX_WAITING_BYTES", -1)
    async with running_http_server() as service, service.client() as client:
        await client.send(post_request(b"/x", b"b" * 50_000))
        assert (await client.read_response()).json["length"] == 50_000

        (connection,) = service.server.connections
        assert connection.transport.is_reading()
        await client.send(GET)
        assert (await client.read_response()).json["path"] == "/a/b"

"""Tests for the HTTP server's protocol handling, connection limits, draining and TLS."""

import asyncio
import resource
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from node.config.schema import LimitsConfig
from node.http import server
from node.http.connection import MAX_PIPELINED
from node.pki.tls import tls_context
from tests.support.certificates import make_certificate
from tests.support.http_server import (
    CLOSE_SECONDS,
    FILE,
    GET,
    RawHttpClient,
    on_manual_clock,
    on_uvloop,
    post_request,
    running_http_server,
)
from tests.support.waiting import until

# Ordinary requests


@on_uvloop
async def test_request_reaches_application_and_gets_response() -> None:
    async with running_http_server() as service:
        response = await service.request(GET)
        assert response.status == 200
        assert response.headers["date"].endswith("GMT")
        assert "connection" not in response.headers
        assert response.json | {"headers": 0} == {
            "method": "GET",
            "path": "/a/b",
            "query": "c=d",
            "version": "1.1",
            "headers": 0,
            "body": "",
            "length": 0,
        }


@on_uvloop
async def test_connection_is_reused_for_many_requests() -> None:
    async with running_http_server() as service, service.client() as client:
        for number in range(20):
            await client.send(post_request(b"/x", b"%d" % number))
            assert (await client.read_response()).json["body"] == str(number)
        assert len(service.server.connections) == 1


@pytest.mark.parametrize("size", [1, 3, 17])
@on_uvloop
async def test_fragmented_request_is_reassembled(size: int) -> None:
    request = post_request(b"/%7Ename/x%20y?q=%41", b"body" * 10)
    async with running_http_server() as service, service.client() as client:
        for start in range(0, len(request), size):
            await client.send(request[start : start + size])
            await asyncio.sleep(0)
        response = await client.read_response()
        assert response.json["path"] == "/~name/x y"
        assert response.json["query"] == "q=%41"
        assert response.json["body"] == "body" * 10


@on_uvloop
async def test_pipelined_requests_are_answered_in_order() -> None:
    async with running_http_server() as service, service.client() as client:
        await client.send(b"".join(post_request(b"/x", b"%d" % number) for number in range(MAX_PIPELINED)))
        assert [(await client.read_response()).json["body"] for _ in range(MAX_PIPELINED)] == [
            str(number) for number in range(MAX_PIPELINED)
        ]
        await client.send(GET)
        assert (await client.read_response()).status == 200


@on_uvloop
async def test_pipelined_requests_beyond_limit_are_dropped() -> None:
    async with running_http_server() as service, service.client() as client:
        await client.send(GET * 1000)
        for _ in range(MAX_PIPELINED):
            assert (await client.read_response()).status == 200
        assert await client.read_until_closed() == b""


@on_uvloop
async def test_head_response_has_no_body() -> None:
    async with running_http_server() as service, service.client() as client:
        await client.send(b"HEAD / HTTP/1.1\r\nHost: here\r\n\r\n")
        response = await client.read_response(skip_body=True)
        assert int(response.headers["content-length"]) > 0
        await client.send(GET)
        assert (await client.read_response()).status == 200


@on_uvloop
async def test_response_of_unknown_length_is_chunked() -> None:
    async with running_http_server() as service, service.client() as client:
        for _ in range(2):
            await client.send(b"GET /chunked HTTP/1.1\r\nHost: here\r\n\r\n")
            response = await client.read_response()
            assert (response.body, response.headers["x-kind"]) == (b"onetwo", "chunked")


@on_uvloop
async def test_file_is_sent_in_order_with_other_data() -> None:
    async with running_http_server() as service, service.client() as client:
        await client.send(b"GET /file HTTP/1.1\r\nHost: here\r\n\r\n" * 2 + GET)
        for _ in range(2):
            assert (await client.read_response()).body == FILE + b"end"
        assert (await client.read_response()).json["path"] == "/a/b"


@on_uvloop
async def test_204_has_no_framing_headers() -> None:
    async with running_http_server() as service, service.client() as client:
        for _ in range(2):
            await client.send(b"GET /empty HTTP/1.1\r\nHost: here\r\n\r\n")
            response = await client.read_response()
            assert response.status == 204
            assert not {"content-length", "transfer-encoding"} & set(response.headers)


@on_uvloop
async def test_chunked_request_is_decoded_and_trailers_are_dropped() -> None:
    async with running_http_server() as service:
        response = await service.request(
            b"PATCH / HTTP/1.1\r\nHost: here\r\nTransfer-Encoding: chunked\r\n\r\n",
            b"3;ext=1\r\nabc\r\n2\r\nde\r\n0\r\nTrailer-Field: x\r\n\r\n",
        )
        assert response.json["body"] == "abcde"
        assert "trailer-field" not in dict(response.json["headers"])


@on_uvloop
async def test_http_1_0_connection_closes_after_response() -> None:
    async with running_http_server() as service, service.client() as client:
        await client.send(b"GET / HTTP/1.0\r\n\r\n")
        response = await client.read_response()
        assert (response.json["version"], response.headers["connection"]) == ("1.0", "close")
        assert await client.read_until_closed() == b""


@on_uvloop
async def test_http_1_0_response_of_unknown_length_ends_at_close() -> None:
    async with running_http_server() as service, service.client() as client:
        await client.send(b"GET /chunked HTTP/1.0\r\n\r\n")
        assert "transfer-encoding" not in (await client.read_response()).headers
        assert await client.read_until_closed() == b"onetwo"


@on_uvloop
async def test_connection_close_ignores_later_requests() -> None:
    async with running_http_server() as service, service.client() as client:
        await client.send(b"GET / HTTP/1.1\r\nHost: here\r\nConnection: close\r\n\r\n" + GET)
        assert (await client.read_response()).headers["connection"] == "close"
        assert await client.read_until_closed() == b""
        assert len(service.application.requests) == 1


@on_uvloop
async def test_100_continue_is_sent_when_application_reads_body() -> None:
    async with running_http_server() as service, service.client() as client:
        await client.send(b"POST / HTTP/1.1\r\nHost: here\r\nContent-Length: 4\r\nExpect: 100-continue\r\n\r\n")
        assert await client.reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
        await client.send(b"body")
        assert (await client.read_response()).json["body"] == "body"


@on_uvloop
async def test_100_continue_is_not_sent_when_application_ignores_body() -> None:
    async with running_http_server() as service, service.client() as client:
        await client.send(b"POST /early HTTP/1.1\r\nHost: here\r\nContent-Length: 4\r\nExpect: 100-continue\r\n\r\n")
        response = await client.read_response()
        assert (response.status, response.headers["connection"]) == (401, "close")


@pytest.mark.parametrize("body", [b"", b"body"])
@on_uvloop
async def test_upgrade_header_is_ignored(body: bytes) -> None:
    async with running_http_server() as service, service.client() as client:
        headers = (b"Connection: Upgrade, HTTP2-Settings", b"Upgrade: h2c", b"HTTP2-Settings: AAMAAABkAAQAoAAAAAIAAAAA")
        await client.send(post_request(b"/up", body, *headers) + GET)
        response = await client.read_response()
        assert (response.json["path"], response.json["body"]) == ("/up", body.decode())
        assert (await client.read_response()).json["path"] == "/a/b"


@on_uvloop
async def test_half_closed_client_still_gets_response() -> None:
    async with running_http_server() as service, service.client() as client:
        await client.send(b"GET /half HTTP/1.1\r\nHost: here\r\n\r\n")
        client.writer.write_eof()
        service.application.resume.set()
        assert (await client.read_response()).body == b"halfrest"
        assert await client.read_until_closed() == b""


@on_uvloop
async def test_large_request_body_arrives_complete() -> None:
    async with running_http_server() as service, service.client() as client:
        body = b"0123456789abcdef" * (4 * 1024 * 1024 // 16)
        await client.send(post_request(b"/x", body))
        assert (await client.read_response()).json["length"] == len(body)


@on_uvloop
async def test_absolute_url_is_reduced_to_its_path() -> None:
    async with running_http_server() as service:
        assert (await service.request(b"GET http://here/x?y HTTP/1.1\r\nHost: here\r\n\r\n")).json["path"] == "/x"


# Responses that are sent before the request is complete


@on_uvloop
async def test_unread_short_body_is_discarded_and_connection_kept() -> None:
    async with running_http_server() as service, service.client() as client:
        await client.send(b"POST /early HTTP/1.1\r\nHost: here\r\nContent-Length: 100000\r\n\r\n")
        assert "connection" not in (await client.read_response()).headers
        await client.send(b"b" * 100000 + GET)
        assert (await client.read_response()).json["path"] == "/a/b"


@on_manual_clock
async def test_unread_long_body_closes_connection_after_response_is_delivered() -> None:
    async with running_http_server() as service, service.client() as client:
        await client.send(b"POST /early HTTP/1.1\r\nHost: here\r\nContent-Length: 1000000000\r\n\r\n")
        for _ in range(20):
            await client.send(b"b" * 65536)
            await asyncio.sleep(0)
        response = await client.read_response()
        assert (response.status, response.headers["connection"]) == (401, "close")
        assert await client.read_until_closed() == b""


@on_uvloop
async def test_client_that_keeps_sending_after_rejection_is_disconnected() -> None:
    async with running_http_server() as service, service.client() as client:
        await client.send(b"POST /early HTTP/1.1\r\nHost: here\r\nContent-Length: 1000000000\r\n\r\n")
        with pytest.raises(ConnectionError):
            await client.send(*([b"b" * 65536] * 2000))
        await until(lambda: not service.server.connections, CLOSE_SECONDS)


# Application failures


@pytest.mark.parametrize("path", [b"/raise", b"/silent", b"/inject", b"/long"])
@on_uvloop
async def test_application_failure_returns_500(path: bytes, caplog: pytest.LogCaptureFixture) -> None:
    async with running_http_server() as service:
        response = await service.request(b"GET %b HTTP/1.1\r\nHost: here\r\n\r\n" % path)
        assert (response.status, response.json["errors"][0]["code"]) == (500, "UNKNOWN")
        assert "set-cookie" not in response.headers


@on_uvloop
async def test_request_that_is_dropped_on_a_closing_connection_is_no_server_error(caplog) -> None:
    """A member that a drill isolates drops the requests of the others when they give up."""
    async with running_http_server() as service, service.client() as client:

        async def drop(*_) -> None:
            connection.transport.close()

        await until(lambda: service.server.connections)
        (connection,) = service.server.connections
        connection.app = drop
        with caplog.at_level("INFO"):
            await client.send(GET)
            await until(lambda: not service.server.connections)
    assert "request_refused" not in caplog.messages


@on_uvloop
async def test_truncated_response_closes_connection() -> None:
    async with running_http_server() as service, service.client() as client:
        await client.send(b"GET /short HTTP/1.1\r\nHost: here\r\n\r\n")
        with pytest.raises((asyncio.IncompleteReadError, ConnectionResetError)):
            await client.read_response()


# Connection limits, draining and TLS


@on_uvloop
async def test_connection_beyond_limit_gets_503() -> None:
    async with running_http_server(LimitsConfig(connections=3)) as service:
        clients = [RawHttpClient(*await asyncio.open_connection(*service.address)) for _ in range(3)]
        await until(lambda: len(service.server.connections) == 3)
        async with service.client() as client:
            response = await client.read_response()
            assert (response.status, response.headers["retry-after"]) == (503, "1")
        clients.pop().close()
        await until(lambda: len(service.server.connections) == 2, CLOSE_SECONDS)
        assert (await service.request(GET)).status == 200
        for other in clients:
            other.close()


@on_manual_clock
async def test_per_client_connection_limit_does_not_affect_other_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    """The connections that are opened only to send a 429 are limited too."""
    monkeypatch.setattr(server, "SPARE_CONNECTIONS_PER_CLIENT", 2)
    async with running_http_server(LimitsConfig(connections_per_client=3)) as service:
        greedy = [RawHttpClient(*await asyncio.open_connection(*service.address)) for _ in range(20)]
        responses = await asyncio.gather(*(client.read_until_closed() for client in greedy[3:]))
        assert [b" 429 " in each and b"TOOMANYREQUESTS" in each for each in responses] == [True] * 2 + [False] * 15
        other = RawHttpClient(*await asyncio.open_connection(*service.address, local_addr=("127.0.0.2", 0)))
        for client in (greedy[0], other):
            await client.send(GET)
            assert (await client.read_response()).status == 200
        for client in [*greedy, other]:
            client.close()
        await until(lambda: not service.server.connections, CLOSE_SECONDS)
        assert (await service.request(GET)).status == 200


@on_uvloop
async def test_idle_tls_handshakes_count_against_client_limit(tmp_path: Path) -> None:
    certificate, key = tmp_path / "c.pem", tmp_path / "k.pem"
    await asyncio.to_thread(make_certificate, certificate, key)
    client_context = ssl.create_default_context(cafile=str(certificate))
    limits = LimitsConfig(connections_per_client=3, header_seconds=600)
    async with running_http_server(limits, tls=tls_context(certificate, key)) as service:
        silent = [RawHttpClient(*await asyncio.open_connection(*service.address)) for _ in range(10)]
        assert await asyncio.gather(*(client.read_until_closed() for client in silent[3:])) == [b""] * 7
        other = RawHttpClient(
            *await asyncio.open_connection(*service.address, ssl=client_context, local_addr=("127.0.0.2", 0))
        )
        await other.send(GET)
        assert (await other.read_response()).status == 200
        for client in [*silent, other]:
            client.close()


@on_manual_clock
async def test_connections_beyond_spare_capacity_are_not_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    """Even a rejected connection uses a file descriptor, and some must remain for blobs."""
    monkeypatch.setattr(server, "SPARE_CONNECTIONS", 2)
    async with (
        running_http_server(LimitsConfig(connections=3, header_seconds=0.2)) as service,
        service.client() as first,
    ):
        clients = [RawHttpClient(*await asyncio.open_connection(*service.address)) for _ in range(20)]
        await until(lambda: len(service.server.connections) == 5)
        await first.send(GET)
        assert (await first.read_response()).status == 200
        assert len(service.server.connections) == 5
        for client in clients:
            client.close()
        await until(lambda: len(service.server.connections) == 1, CLOSE_SECONDS)
        assert (await service.request(GET)).status == 200


@on_manual_clock
async def test_drain_finishes_active_requests_and_refuses_new_connections() -> None:
    async with running_http_server() as service, service.client() as busy, service.client() as idle:
        await busy.send(b"GET /half HTTP/1.1\r\nHost: here\r\n\r\n")
        await until(lambda: len(service.server.cycles) == 1)
        draining = asyncio.create_task(service.server.drain(10))
        await idle.send(GET)
        assert (await idle.read_response()).headers["connection"] == "close"
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection(*service.address)
        service.application.resume.set()
        assert (await busy.read_response()).body == b"halfrest"
        await service.run_clock_until(draining.done)
        assert await draining


@on_uvloop
async def test_drain_aborts_requests_after_deadline() -> None:
    async with running_http_server() as service, service.client() as client:
        await client.send(b"GET /half HTTP/1.1\r\nHost: here\r\n\r\n")
        await until(lambda: len(service.server.cycles) == 1)
        assert not await service.server.drain(0.2)
        with pytest.raises((asyncio.IncompleteReadError, ConnectionResetError)):
            await client.read_response()
        await until(lambda: not service.server.cycles, CLOSE_SECONDS)


@on_uvloop
async def test_drain_closes_a_socket_that_has_only_just_been_accepted() -> None:
    accepted, client = socket.socketpair()
    with accepted, client:
        async with running_http_server() as service:
            service.server._accept(Mock(accept=lambda: (accepted, "")))
            await service.server.drain(0)
            await until(lambda: accepted.fileno() == -1, CLOSE_SECONDS)


@pytest.fixture
def many_file_descriptors() -> Iterator[None]:
    """Raise the limit on open files. The usual 1024 is too low for both ends of SPARE_CONNECTIONS connections."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.usefixtures("many_file_descriptors")
@on_uvloop
async def test_tls_serves_requests_despite_idle_and_invalid_handshakes(tmp_path: Path) -> None:
    certificate, key = tmp_path / "c.pem", tmp_path / "k.pem"
    await asyncio.to_thread(make_certificate, certificate, key)
    client_context = ssl.create_default_context(cafile=str(certificate))
    async with running_http_server(tls=tls_context(certificate, key), client_tls=client_context) as service:
        async with service.client() as client:
            await client.send(post_request(b"/x", b"b" * 100_000))
            assert (await client.read_response()).json["length"] == 100_000
            await client.send(b"nonsense\r\n\r\n")
            assert (await client.read_response()).status == 400
            assert await client.read_until_closed() == b""
        client_context.maximum_version = ssl.TLSVersion.TLSv1_2
        assert (await service.request(GET)).status == 200
    long_timeouts = LimitsConfig(header_seconds=600)
    async with running_http_server(
        long_timeouts, tls=tls_context(certificate, key), client_tls=client_context
    ) as service:
        silent = [await asyncio.open_connection(*service.address) for _ in range(server.SPARE_CONNECTIONS + 1)]
        assert (await service.request(GET)).status == 200
        for _, writer in silent:
            writer.close()
    short_timeouts = LimitsConfig(header_seconds=0.2)
    async with running_http_server(short_timeouts, tls=tls_context(certificate, key)) as service:
        for data in (b"", b"nonsense"):
            async with service.client() as client:
                await client.send(data)
                await client.read_until_closed()
        assert not service.server.connections

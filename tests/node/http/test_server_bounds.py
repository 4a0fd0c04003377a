"""Tests for the HTTP server's defences against malformed requests and slow clients."""

import asyncio
import contextlib
import socket
import ssl
import tracemalloc
from pathlib import Path

import pytest

from node.config.schema import LimitsConfig
from node.http import server
from node.pki.tls import tls_context
from tests.support.certificates import make_certificate
from tests.support.http_server import (
    CLOSE_SECONDS,
    FILE,
    GET,
    RawHttpClient,
    on_manual_clock,
    on_uvloop,
    running_http_server,
)
from tests.support.waiting import until

SHORT_TIMEOUTS = LimitsConfig(header_seconds=0.3, idle_seconds=0.3, body_stall_seconds=0.3)


# Malformed and oversized requests

AMBIGUOUS_REQUESTS = {
    "both lengths": b"POST / HTTP/1.1\r\nHost: h\r\nContent-Length: 4\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
    "two lengths": b"POST / HTTP/1.1\r\nHost: here\r\nContent-Length: 4\r\nContent-Length: 5\r\n\r\nabcde",
    "two equal lengths": b"POST / HTTP/1.1\r\nHost: here\r\nContent-Length: 4\r\nContent-Length: 4\r\n\r\nabcd",
    "list of lengths": b"POST / HTTP/1.1\r\nHost: here\r\nContent-Length: 4, 4\r\n\r\nabcd",
    "signed length": b"POST / HTTP/1.1\r\nHost: here\r\nContent-Length: +4\r\n\r\nabcd",
    "negative length": b"POST / HTTP/1.1\r\nHost: here\r\nContent-Length: -4\r\n\r\nabcd",
    "underscored length": b"POST / HTTP/1.1\r\nHost: here\r\nContent-Length: 1_0\r\n\r\nabcd",
    "hexadecimal length": b"POST / HTTP/1.1\r\nHost: here\r\nContent-Length: 0x4\r\n\r\nabcd",
    "empty length": b"POST / HTTP/1.1\r\nHost: here\r\nContent-Length:\r\n\r\nabcd",
    "huge length": b"POST / HTTP/1.1\r\nHost: here\r\nContent-Length: 99999999999999999999999\r\n\r\nabcd",
    "folded header": b"GET / HTTP/1.1\r\nHost: here\r\nX-A: b\r\n c\r\n\r\n",
    "space before colon": b"GET / HTTP/1.1\r\nHost: here\r\nX-A : b\r\n\r\n",
    "no colon": b"GET / HTTP/1.1\r\nHost: here\r\nX-A\r\n\r\n",
    "unknown coding": b"POST / HTTP/1.1\r\nHost: here\r\nTransfer-Encoding: xchunked\r\n\r\n0\r\n\r\n",
    "chunked not last": b"POST / HTTP/1.1\r\nHost: here\r\nTransfer-Encoding: chunked, gzip\r\n\r\n0\r\n\r\n",
    "NUL": b"GET / HTTP/1.1\r\nHost: here\r\nX-A: b\0c\r\n\r\n",
    "bare CR": b"GET / HTTP/1.1\r\nHost: here\r\nX-A: b\rc\r\n\r\n",
    "bare LF": b"GET / HTTP/1.1\nHost: here\n\n",
    "no host": b"GET / HTTP/1.1\r\nX-A: b\r\n\r\n",
    "codings in two lines": b"POST / HTTP/1.1\r\nHost: here\r\n%b\r\n0\r\n\r\n"
    % (b"Transfer-Encoding: chunked\r\n" * 2),
    "folded coding": b"POST / HTTP/1.1\r\nHost: here\r\nTransfer-Encoding:\r\n chunked\r\n\r\n0\r\n\r\n",
    "control before coding": b"POST / HTTP/1.1\r\nHost: here\r\nTransfer-Encoding: \x0bchunked\r\n\r\n0\r\n\r\n",
    "bare LF after a header": b"GET / HTTP/1.1\r\nHost: here\nX-A: b\r\n\r\n",
    "two hosts": b"GET / HTTP/1.1\r\nHost: here\r\nHost: there\r\n\r\n",
    "no version": b"GET /\r\n\r\n",
    "old version": b"GET / HTTP/0.9\r\nHost: here\r\n\r\n",
    "unknown version": b"GET / HTTP/3.7\r\nHost: here\r\n\r\n",
    "unknown method": b"BREW / HTTP/1.1\r\nHost: here\r\n\r\n",
    "no path": b"GET  HTTP/1.1\r\nHost: here\r\n\r\n",
    "unsupported coding": b"POST / HTTP/1.1\r\nHost: here\r\nTransfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n",
    "chunked in HTTP/1.0": b"POST / HTTP/1.0\r\nHost: here\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
    "asterisk": b"GET * HTTP/1.1\r\nHost: here\r\n\r\n",
    "fragment": b"DELETE /a#b HTTP/1.1\r\nHost: here\r\n\r\n",
    "space in path": b"GET /a b HTTP/1.1\r\nHost: here\r\n\r\n",
    "raw bytes in path": b"GET /\xff\xfe HTTP/1.1\r\nHost: here\r\n\r\n",
    "TLS": b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
    "HTTP/2 preface": b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    "noise": bytes(range(256)) * 4,
}


@pytest.mark.parametrize("request_bytes", AMBIGUOUS_REQUESTS.values(), ids=AMBIGUOUS_REQUESTS.keys())
@on_uvloop
async def test_ambiguous_request_gets_400_and_connection_closes(request_bytes: bytes) -> None:
    async with running_http_server() as service, service.client() as client:
        await client.send(request_bytes + GET)
        response = await client.read_response()
        assert (response.status, response.headers["connection"]) == (400, "close")
        assert response.json["errors"][0]["code"] == "UNSUPPORTED"
        assert response.headers["content-type"] == "application/json"
        assert response.headers["x-request-id"]
        assert await client.read_until_closed() == b""
        assert [request for request in service.application.requests if request[1] != "disconnect"] == []


INVALID_CHUNK_SIZES = [
    b"x\r\n",
    b"-1\r\nab",
    b"2\r\nabc\r\n",
    b"fffffffffffffffffff\r\n",
    b"0x2\r\nab",
    b"+2\r\nab",
    b"1_0\r\nab",
    b"\r\nab",
]
INVALID_LINE_ENDINGS = [
    b"2\nab\r\n",
    b"2\r\nab\n0\r\n",
    b"2 \r\nab",
    b"2;a\nb\r\nab",
    b"2;a\rb\r\nab",
    b"0\r\nX: y\n\r\n",
    b"0\r\nX: y\r\n z\r\n",
]
FRAMING_TRAILERS = [b"0\r\nContent-Length: 40\r\n", b"0\r\nTransfer-Encoding: chunked\r\n"]


@pytest.mark.parametrize("body", INVALID_CHUNK_SIZES + INVALID_LINE_ENDINGS + FRAMING_TRAILERS)
@on_uvloop
async def test_invalid_chunked_encoding_gets_400(body: bytes) -> None:
    async with running_http_server() as service, service.client() as client:
        await client.send(b"POST / HTTP/1.1\r\nHost: here\r\nTransfer-Encoding: chunked\r\n\r\n")
        await client.send(body)
        assert (await client.read_response()).status == 400
        await service.application.handler_finished.wait()
        assert service.application.requests[0][1] == "disconnect"


@on_uvloop
async def test_garbage_after_request_does_not_affect_its_response() -> None:
    async with running_http_server() as service, service.client() as client:
        await client.send(b"GET /half HTTP/1.1\r\nHost: here\r\n\r\n", b"garbage\r\n\r\n")
        service.application.resume.set()
        assert (await client.read_response()).body == b"halfrest"
        assert await client.read_until_closed() == b""


@on_uvloop
async def test_connect_method_gets_405() -> None:
    async with running_http_server() as service:
        assert (await service.request(b"CONNECT there:443 HTTP/1.1\r\nHost: there\r\n\r\n")).status == 405


SMALL_LIMITS = LimitsConfig(url_bytes=100, header_bytes=1000, header_count=10)
OVERSIZED_REQUESTS = {
    "path": (414, b"GET /%b HTTP/1.1\r\nHost: here\r\n\r\n" % (b"a" * 100)),
    "unfinished path": (414, b"GET /" + b"a" * 5000),
    "query": (414, b"GET /?%b HTTP/1.1\r\nHost: here\r\n\r\n" % (b"a" * 100)),
    "value": (431, b"GET / HTTP/1.1\r\nHost: here\r\nX: %b\r\n\r\n" % (b"a" * 1000)),
    "name": (431, b"GET / HTTP/1.1\r\nHost: here\r\n%b: x\r\n\r\n" % (b"a" * 1000)),
    "count": (431, b"GET / HTTP/1.1\r\nHost: here\r\n%b\r\n" % (b"X: y\r\n" * 10)),
    "trailers": (
        431,
        b"PUT / HTTP/1.1\r\nHost: here\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n%b\r\n" % (b"X: y\r\n" * 200),
    ),
}


@pytest.mark.parametrize(("status", "request_bytes"), OVERSIZED_REQUESTS.values(), ids=OVERSIZED_REQUESTS.keys())
@on_uvloop
async def test_oversized_head_or_trailers_are_rejected(status: int, request_bytes: bytes) -> None:
    async with running_http_server(SMALL_LIMITS) as service, service.client() as client:
        await client.send(request_bytes)
        response = await client.read_response()
        assert (response.status, response.headers["connection"]) == (status, "close")


@pytest.mark.parametrize(
    ("status", "start"),
    [
        (431, b"GET / HTTP/1.1\r\nHost: here\r\nX: "),
        (431, b"GET / HTTP/1.1\r\nHost: here\r\nX"),
        (400, b"PUT / HTTP/1.1\r\nHost: here\r\nTransfer-Encoding: chunked\r\n\r\n5;"),
        (400, b"PUT / HTTP/1.1\r\nHost: here\r\nTransfer-Encoding: chunked\r\n\r\n0\r\nX: "),
    ],
)
@on_uvloop
async def test_endless_header_or_extension_is_rejected_early(status: int, start: bytes) -> None:
    async with running_http_server(SMALL_LIMITS) as service, service.client() as client:
        await client.send(start)
        response = asyncio.create_task(client.read_response())
        sent = 0
        while not response.done() and sent < 1_000_000:
            await client.send(b"a" * 500)
            sent += 500
            await asyncio.sleep(0)
        assert (await response).status == status
        assert sent < 100_000


@on_uvloop
async def test_head_within_limits_is_served() -> None:
    async with running_http_server(SMALL_LIMITS) as service:
        request = b"GET /%b HTTP/1.1\r\nHost: here\r\nX: %b\r\n%b\r\n" % (b"a" * 99, b"b" * 900, b"Y: z\r\n" * 8)
        assert (await service.request(request)).status == 200


@on_uvloop
async def test_body_in_same_read_does_not_count_as_header_bytes() -> None:
    async with running_http_server(SMALL_LIMITS) as service, service.client() as client:
        await client.send(b"POST / HTTP/1.1\r\nHost: here\r\nContent-Length: 200000\r\n")
        await until(lambda: any(connection._in_head for connection in service.server.connections))
        await client.send(b"\r\n" + b"b" * 200000)
        assert (await client.read_response()).json["length"] == 200000


# Timeouts


@on_manual_clock
async def test_stalled_head_gets_408() -> None:
    async with running_http_server(SHORT_TIMEOUTS) as service, service.client() as client:
        await client.send(b"GET / HTTP/1.1\r\nHost:")
        response = await service.run_clock_during(client.read_response())
        assert (response.status, response.headers["connection"]) == (408, "close")
        assert await client.read_until_closed() == b""


@on_manual_clock
async def test_trickling_head_gets_408() -> None:
    async with running_http_server(SHORT_TIMEOUTS) as service, service.client() as client:
        response = asyncio.create_task(client.read_response())
        await client.send(b"GET / HTTP/1.1\r\n")
        while not response.done():
            await client.send(b"X: y\r\n")
            await service.advance_clock(0.05)
        assert (await response).status == 408


@pytest.mark.parametrize("before", [b"", GET])
@on_manual_clock
async def test_idle_connection_is_closed(before: bytes) -> None:
    async with running_http_server(SHORT_TIMEOUTS) as service, service.client() as client:
        if before:
            await client.send(before)
            await client.read_response()
        assert await service.run_clock_during(client.read_until_closed()) == b""


@on_manual_clock
async def test_stalled_body_gets_408() -> None:
    async with running_http_server(SHORT_TIMEOUTS) as service, service.client() as client:
        await client.send(b"POST / HTTP/1.1\r\nHost: here\r\nContent-Length: 10\r\n\r\nabc")
        response = await service.run_clock_during(client.read_response())
        assert (response.status, response.headers["connection"]) == (408, "close")
        await service.application.handler_finished.wait()
        assert service.application.requests == [("POST", "disconnect", b"abc")]


@on_manual_clock
async def test_slow_but_steady_body_is_accepted() -> None:
    async with running_http_server(LimitsConfig(body_stall_seconds=1.0)) as service, service.client() as client:
        await client.send(b"POST / HTTP/1.1\r\nHost: here\r\nContent-Length: 2000\r\n\r\n")
        for _ in range(20):
            await client.send(b"a" * 100)
            await service.advance_clock(0.1)
        assert (await client.read_response()).json["length"] == 2000


@on_manual_clock
async def test_body_below_minimum_rate_gets_408() -> None:
    async with running_http_server(SHORT_TIMEOUTS) as service, service.client() as client:
        await client.send(b"POST / HTTP/1.1\r\nHost: here\r\nContent-Length: 1000000\r\n\r\n")
        response = asyncio.create_task(client.read_response())
        while not response.done():
            await client.send(b"a")
            await service.advance_clock(0.05)
        assert (await response).status == 408


@on_manual_clock
async def test_slow_application_does_not_trigger_client_timeouts() -> None:
    async with running_http_server(SHORT_TIMEOUTS) as service, service.client() as client:
        await client.send(b"GET /wait HTTP/1.1\r\nHost: here\r\n\r\n")
        await until(lambda: service.server.cycles)
        await service.advance_clock(1.0)
        service.application.resume.set()
        assert (await client.read_response()).status == 401


@pytest.mark.parametrize("path", [b"/endless", b"/file"])
@on_manual_clock
async def test_client_that_never_reads_is_disconnected_with_little_buffered(path: bytes) -> None:
    async with running_http_server(SHORT_TIMEOUTS) as service:
        raw = socket.socket()
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        raw.connect(service.address)
        raw.sendall(b"GET %b HTTP/1.1\r\nHost: here\r\n\r\n" % path)
        await service.run_clock_until(service.application.handler_finished.is_set)
        assert service.application.sent_bytes < 16 * 1024 * 1024
        raw.close()
        await until(lambda: not service.server.connections, CLOSE_SECONDS)


@on_manual_clock
async def test_slow_reader_receives_whole_file() -> None:
    async with running_http_server(LimitsConfig(body_stall_seconds=0.6)) as service, service.client() as client:
        await client.send(b"GET /file HTTP/1.1\r\nHost: here\r\n\r\n")
        await client.reader.readuntil(b"\r\n\r\n")
        for start in range(0, len(FILE), 1 << 20):
            await service.advance_clock(0.1)
            assert await client.reader.readexactly(1 << 20) == FILE[start : start + (1 << 20)]


@on_manual_clock
async def test_steady_reader_over_tls_is_not_disconnected(tmp_path: Path) -> None:
    """The transport's buffer has the same size at every check, which must not be mistaken for a stall."""
    certificate, key = tmp_path / "c.pem", tmp_path / "k.pem"
    await asyncio.to_thread(make_certificate, certificate, key)
    client_context = ssl.create_default_context(cafile=str(certificate))
    limits = LimitsConfig(body_stall_seconds=0.5)
    async with running_http_server(limits, tls=tls_context(certificate, key), client_tls=client_context) as service:
        raw = socket.create_connection(service.address)
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
        reader, writer = await asyncio.open_connection(sock=raw, ssl=client_context, server_hostname="127.0.0.1")
        with contextlib.closing(writer):
            await RawHttpClient(reader, writer).send(b"GET /endless HTTP/1.1\r\nHost: here\r\n\r\n")
            for _ in range(30):
                await reader.readexactly(500_000)
                await service.advance_clock(0.1)
            assert len(service.server.connections) == 1
            await service.run_clock_until(lambda: not service.server.connections)  # The client has stopped reading.


@on_manual_clock
async def test_pipelining_client_that_never_reads_is_disconnected_with_little_buffered() -> None:
    async with running_http_server(SHORT_TIMEOUTS) as service:
        raw = socket.socket()
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        raw.connect(service.address)
        with contextlib.suppress(OSError):  # The server may disconnect the client.
            for _ in range(50):
                raw.sendall(b"GET /large HTTP/1.1\r\nHost: here\r\n\r\n" * 20)
                await service.advance_clock(0.01)  # A larger burst would exceed the pipelining limit.
        await service.run_clock_until(lambda: not service.server.connections)
        assert service.application.sent_bytes < 16 * 1024 * 1024
        raw.close()


@on_uvloop
async def test_stall_timeout_shrinks_when_unsent_data_exceeds_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "OVERLOAD_STALL_SECONDS", 0.2)
    async with running_http_server(LimitsConfig(header_seconds=0.2)) as service, service.client() as silent:
        await silent.send(b"GET /endless HTTP/1.1\r\nHost: here\r\n\r\n")
        await until(lambda: service.server.connections)
        (connection,) = service.server.connections
        await until(lambda: connection.writer.is_full and connection.writer.unsent_bytes > 0)
        monkeypatch.setattr(server, "MAX_UNSENT_BYTES", 0)
        await until(lambda: not service.server.connections, CLOSE_SECONDS)


@on_manual_clock
async def test_flood_of_unread_tiny_chunks_uses_little_memory() -> None:
    async with running_http_server(SHORT_TIMEOUTS) as service, service.client() as client:
        await client.send(b"GET /half HTTP/1.1\r\nHost: here\r\nTransfer-Encoding: chunked\r\n\r\n")
        await until(lambda: bool(service.server.cycles))
        (connection,) = service.server.connections
        flood = b"2\r\nab\r\n" * 1_000_000
        tracemalloc.start()
        try:
            client.writer.write(flood)
            await until(lambda: not connection.transport.is_reading())
            assert tracemalloc.get_traced_memory()[0] < 4 * 1024 * 1024
        finally:
            tracemalloc.stop()


@on_uvloop
async def test_client_disconnect_ends_application_handler() -> None:
    async with running_http_server() as service:
        async with service.client() as client:
            await client.send(b"GET /endless HTTP/1.1\r\nHost: here\r\n\r\n")
            await client.reader.readexactly(100_000)
        await until(lambda: not service.server.cycles, CLOSE_SECONDS)


# Disconnected clients


@on_manual_clock
async def test_probe_distinguishes_disconnected_from_half_closed_clients() -> None:
    async with (
        running_http_server(SHORT_TIMEOUTS) as service,
        service.client() as reading,
        service.client() as old,
        service.client() as gone,
    ):
        for client, version in ((reading, b"1.1"), (old, b"1.0"), (gone, b"1.1")):
            await client.send(b"GET /wait HTTP/%b\r\nHost: here\r\n\r\n" % version)
        await until(lambda: len(service.server.cycles) == 3)
        gone.writer.close()
        for client in (reading, old):
            client.writer.write_eof()
        await until(lambda: len(service.server.connections) == 2, CLOSE_SECONDS)
        assert [(await reading.read_response()).status for _ in range(2)] == [100, 100]
        service.application.resume.set()
        assert (await old.read_response()).status == 401  # HTTP/1.0 has no interim responses, so no probe is sent.
        while (response := await reading.read_response()).status == 100:
            pass
        assert response.body == b"no"


@on_uvloop
async def test_tls_disconnect_removes_connection_without_logging(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    certificate, key = tmp_path / "c.pem", tmp_path / "k.pem"
    await asyncio.to_thread(make_certificate, certificate, key)
    client_context = ssl.create_default_context(cafile=str(certificate))
    async with (
        running_http_server(tls=tls_context(certificate, key), client_tls=client_context) as service,
        service.client() as client,
    ):
        await client.send(b"GET /wait HTTP/1.1\r\nHost: here\r\n\r\n")
        await until(lambda: len(service.server.cycles) == 1)
        client.writer.close()
        await until(lambda: not service.server.connections, CLOSE_SECONDS)
        assert not caplog.messages

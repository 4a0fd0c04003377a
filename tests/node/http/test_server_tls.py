"""Tests for large responses over TLS: their content, the memory that they use, and fairness to other connections."""

import asyncio
import contextlib
import gc
import mmap
import socket
import ssl
import tracemalloc
import weakref
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from node.config.schema import LimitsConfig
from node.http import writer
from node.http.request import Receive, Scope, Send
from node.pki.tls import tls_context
from tests.support.certificates import make_certificate
from tests.support.http_server import (
    CHUNK,
    FILE,
    GET,
    RawHttpClient,
    ServerUnderTest,
    on_manual_clock,
    on_uvloop,
    running_http_server,
)
from tests.support.waiting import TIMEOUT_SECONDS, until

GET_FILE = b"GET /file HTTP/1.1\r\nHost: here\r\n\r\n"
LIMITS = LimitsConfig(body_stall_seconds=0.5)


@contextlib.asynccontextmanager
async def serving_socket(directory: Path) -> AsyncIterator[tuple[ServerUnderTest, socket.socket]]:
    """Yield a TLS server and a connected socket with a small receive buffer."""
    certificate, key = directory / "c.pem", directory / "k.pem"
    make_certificate(certificate, key)
    trust = ssl.create_default_context(cafile=certificate)
    async with running_http_server(LIMITS, tls=tls_context(certificate, key), client_tls=trust) as service:
        raw = socket.create_connection(service.address)
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
        yield service, raw


@contextlib.asynccontextmanager
async def serving(directory: Path) -> AsyncIterator[tuple[ServerUnderTest, RawHttpClient]]:
    async with serving_socket(directory) as (service, raw):
        client = RawHttpClient(*await asyncio.open_connection(sock=raw, ssl=service.tls, server_hostname="127.0.0.1"))
        with contextlib.closing(client):
            yield service, client


@contextlib.asynccontextmanager
async def serving_blocking_client(directory: Path) -> AsyncIterator[tuple[ServerUnderTest, ssl.SSLSocket]]:
    """Like `serving`, with a client that acts only when the test calls it, and without running the event loop."""
    async with serving_socket(directory) as (service, raw):
        assert service.tls
        raw.settimeout(TIMEOUT_SECONDS)
        with await asyncio.to_thread(service.tls.wrap_socket, raw, server_hostname="127.0.0.1") as client:
            yield service, client


def read_available(client: ssl.SSLSocket) -> bytes:
    """Read all that the server has passed to the kernel."""
    received = bytearray()
    client.setblocking(False)
    with contextlib.suppress(ssl.SSLWantReadError):
        while piece := client.recv(len(CHUNK)):
            received += piece
    client.settimeout(TIMEOUT_SECONDS)
    return bytes(received)


async def send_file_at_once(scope: Scope, receive: Receive, send: Send) -> None:
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"%d" % len(FILE))]})
    await send({"type": "http.response.body", "body": FILE})


@on_uvloop
async def test_closed_connection_frees_its_buffers_without_the_cycle_collector(tmp_path):
    async with serving(tmp_path) as (service, client):
        await client.send(GET)
        await client.reader.readuntil(b"\r\n\r\n")
        (tls_state,) = [
            weakref.ref(opened.transport.get_extra_info("ssl_object")) for opened in service.server.connections
        ]
        gc.disable()
        try:
            client.close()
            await until(lambda: tls_state() is None)
        finally:
            gc.enable()


@on_manual_clock
async def test_slow_reader_receives_whole_file_and_can_reuse_the_connection(tmp_path: Path) -> None:
    async with serving(tmp_path) as (service, client):
        await client.send(GET_FILE)
        await client.reader.readuntil(b"\r\n\r\n")
        for start in range(0, len(FILE), 1 << 20):
            await service.advance_clock(0.1)
            assert await client.reader.readexactly(1 << 20) == FILE[start : start + (1 << 20)]
        assert await client.reader.readexactly(3) == b"end"
        await client.send(GET)
        assert (await client.read_response()).status == 200


@on_manual_clock
async def test_client_that_stops_reading_a_file_is_disconnected_with_little_buffered(tmp_path: Path) -> None:
    async with serving(tmp_path) as (service, client):
        await until(lambda: service.server.connections)
        client.writer.transport.pause_reading()  # type: ignore[attr-defined]
        (connection,) = service.server.connections
        tracemalloc.start()
        try:
            await client.send(GET_FILE)
            await until(lambda: connection.writer.is_full)
            held_bytes = tracemalloc.get_traced_memory()[0] + connection.transport.get_write_buffer_size()
        finally:
            tracemalloc.stop()
        assert held_bytes < 1_000_000
        await service.run_clock_until(service.application.handler_finished.is_set)
        await until(lambda: not service.server.connections)


@pytest.mark.parametrize("resumes", [True, False])
@on_manual_clock
async def test_last_response_outlasts_the_tls_shutdown_timeout_unless_the_client_stalls(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, resumes: bool
) -> None:
    monkeypatch.setattr(writer, "TLS_SHUTDOWN_SECONDS", 0.01)
    async with serving_blocking_client(tmp_path) as (service, client):
        monkeypatch.setattr(service.application, "do_file", send_file_at_once)
        client.sendall(b"GET /file HTTP/1.1\r\nHost: here\r\nConnection: close\r\n\r\n")
        await service.application.handler_finished.wait()
        await service.advance_clock(0.1)

        # The timeouts are checked while the kernel's queue is empty, before the event loop has refilled it.
        body = read_available(client).partition(b"\r\n\r\n")[2]
        service.server._check_connections()
        for _ in range(4):
            await service.advance_clock(0.1)

        if resumes:
            with client.makefile("rb") as stream:
                body += await asyncio.to_thread(stream.read, len(FILE) - len(body))
            assert len(body) == len(FILE)
            assert body == FILE
        await service.run_clock_until(lambda: not service.server.connections)


@on_manual_clock
async def test_client_that_ends_tls_and_reads_no_more_is_disconnected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving_blocking_client(tmp_path) as (service, client):
        monkeypatch.setattr(service.application, "do_file", send_file_at_once)
        client.sendall(GET_FILE)
        await service.application.handler_finished.wait()
        await service.advance_clock(0.1)
        (connection,) = service.server.connections

        read_available(client)
        client.setblocking(False)
        with pytest.raises(ssl.SSLWantReadError):
            client.unwrap()  # Sends close_notify.
        await until(connection.transport.is_closing)
        await service.run_clock_until(lambda: not service.server.connections)


@on_manual_clock
async def test_client_that_has_its_response_and_does_not_end_tls_is_disconnected_early(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "TLS_SHUTDOWN_SECONDS", 0.01)
    async with serving_blocking_client(tmp_path) as (service, client):
        client.sendall(b"GET /a HTTP/1.1\r\nHost: here\r\nConnection: close\r\n\r\n")
        await service.application.handler_finished.wait()
        loop = asyncio.get_running_loop()
        responded_at = loop.time()

        await service.run_clock_until(lambda: not service.server.connections)
        assert loop.time() - responded_at < LIMITS.body_stall_seconds
        assert client.recv(1000).startswith(b"HTTP/1.1 200")


@on_uvloop
async def test_response_ends_when_its_connection_is_lost(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The transport discards writes without blocking. A response that never yields would occupy the process."""

    async def abort_midway(scope: Scope, receive: Receive, send: Send) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": []})
        next(iter(service.server.connections)).abort()
        for _ in range(100):
            await send({"type": "http.response.body", "body": CHUNK, "more_body": True})
            service.application.sent_bytes += len(CHUNK)

    async with serving(tmp_path) as (service, client):
        monkeypatch.setattr(service.application, "do_endless", abort_midway)
        await client.send(b"GET /endless HTTP/1.1\r\nHost: here\r\n\r\n")
        await service.application.handler_finished.wait()
        assert service.application.sent_bytes < 10 * len(CHUNK)


@pytest.mark.parametrize("ciphers", [("AES128", "AES256"), ("AES256", "AES128")])
@on_uvloop
async def test_client_chooses_the_cipher(tmp_path: Path, ciphers: tuple[str, str]) -> None:
    """Python can order only the ciphers of TLS 1.2, but the same option of the server applies to TLS 1.3."""
    names = [f"ECDHE-ECDSA-{name}-GCM-SHA{384 if name == 'AES256' else 256}" for name in ciphers]
    async with serving(tmp_path) as (service, _):
        assert service.tls
        service.tls.maximum_version = ssl.TLSVersion.TLSv1_2
        service.tls.set_ciphers(":".join(names))
        async with service.client() as client:
            assert client.writer.get_extra_info("cipher")[0] == names[0]


@on_uvloop
async def test_handshake_issues_no_session_tickets(tmp_path: Path) -> None:
    async with serving(tmp_path) as (_, client):
        await client.send(GET)
        await client.read_response()  # Tickets would precede the response.
        assert not client.writer.get_extra_info("ssl_object").session.has_ticket


@on_manual_clock
async def test_held_request_gives_up_the_receive_buffer_and_the_connection_goes_on(tmp_path: Path) -> None:
    held = []
    async with serving(tmp_path) as (service, client):
        await until(lambda: service.server.connections)
        (connection,) = service.server.connections
        buffer = connection.writer._transport.get_extra_info("uvloop.sslproto").get_buffer(0)
        buffer[:] = b"x" * len(buffer)
        service.server.fast_path = Mock(try_respond=lambda *_: False, try_hold=lambda cycle: not held.append(cycle))

        await client.send(b"POST /echo HTTP/1.1\r\nHost: here\r\nContent-Length: 0\r\n\r\n")
        await until(lambda: held)
        assert bytes(buffer).count(0) >= len(buffer) - 2 * mmap.PAGESIZE

        held[0].start()
        assert (await client.read_response()).status == 200
        await client.send(GET)
        assert (await client.read_response()).status == 200

"""Tests for `Batch`, and for the order of the batched responses of the fast path."""

import asyncio
import socket
import ssl
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from node.http.batch import MAX_JOBS, Batch
from node.http.head import RequestHead
from node.http.writer import SocketWriter
from node.pki.tls import tls_context
from tests.support.certificates import make_certificate
from tests.support.http_server import CLOSE_SECONDS, GET, on_uvloop, running_http_server
from tests.support.waiting import until

RESPONSE = b"HTTP/1.1 204 No Content\r\n\r\n"


class FixedResponse:
    def try_hold(self, cycle: object) -> bool:
        return False

    def try_respond(
        self, method: bytes, head: RequestHead, writer: SocketWriter, client: str, date_line: bytes
    ) -> bool:
        writer.write(RESPONSE)
        return True


async def test_jobs_run_in_order_and_few_of_them_wait() -> None:
    batch, done = Batch(), list[int]()
    for number in range(MAX_JOBS + 2):
        batch.add(partial(done.append, number))
    assert len(done) == MAX_JOBS
    await asyncio.sleep(0)
    assert done == list(range(MAX_JOBS + 2))


@on_uvloop
async def test_response_precedes_the_rejection_of_a_pipelined_request() -> None:
    async with running_http_server() as service, service.client() as client:
        service.server.fast_path = FixedResponse()
        await client.send(GET + b"nonsense\r\n\r\n")
        assert (await client.read_until_closed()).startswith(RESPONSE + b"HTTP/1.1 400 ")


@on_uvloop
async def test_short_body_is_offered_to_the_fast_path_only_if_it_arrives_whole_with_the_head() -> None:
    request = b"POST /echo HTTP/1.1\r\nHost: here\r\nContent-Length: 4\r\n\r\nbody"
    async with running_http_server() as service, service.client() as client:
        service.server.fast_path = FixedResponse()
        await client.send(request + request)
        assert await client.reader.readexactly(len(RESPONSE)) == RESPONSE
        assert b'"body":"body"' in (await client.read_response()).body

        for late_bytes in (4, 2):
            await until(lambda: not service.server.cycles)
            await client.send(request[:-late_bytes])
            await until(lambda: service.server.cycles)
            await client.send(request[-late_bytes:])
            assert b'"body":"body"' in (await client.read_response()).body


@pytest.mark.parametrize("body", [b"", b"body"])
@on_uvloop
async def test_short_post_without_host_is_rejected(body: bytes) -> None:
    async with running_http_server() as service, service.client() as client:
        service.server.fast_path = FixedResponse()
        await client.send(b"POST /echo HTTP/1.1\r\nContent-Length: 4\r\n\r\n" + body)
        assert b"exactly one Host header" in await client.read_until_closed()


@on_uvloop
async def test_response_is_sent_if_the_tls_session_ends_with_the_request(tmp_path: Path) -> None:
    certificate, key = tmp_path / "c.pem", tmp_path / "k.pem"
    make_certificate(certificate, key)
    trust = ssl.create_default_context(cafile=certificate)
    async with running_http_server(tls=tls_context(certificate, key)) as service:
        service.server.fast_path = FixedResponse()
        raw = socket.create_connection(service.address)
        with await asyncio.to_thread(trust.wrap_socket, raw, server_hostname="127.0.0.1") as client:
            await until(lambda: service.server.connections)
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            client.sendall(GET)
            client.setblocking(False)
            with suppress(ssl.SSLWantReadError):
                client.unwrap()  # The server cannot run in between, so it reads both messages at once.
            client.settimeout(CLOSE_SECONDS)
            assert await asyncio.to_thread(client.recv, 100) == RESPONSE

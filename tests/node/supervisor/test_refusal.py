"""Tests for refusing connections while no gateway accepts them."""

import asyncio
import http.client
import json
import socket
from collections.abc import AsyncIterator
from contextlib import ExitStack, closing

import pytest

from node.supervisor import refusal
from node.supervisor.refusal import Refuser
from tests.support.waiting import TIMEOUT_SECONDS

Refusing = tuple[Refuser, socket.socket]


@pytest.fixture
async def refusing(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Refusing]:
    monkeypatch.setattr(refusal, "GRACE_SECONDS", 0)
    monkeypatch.setattr(refusal, "LINGER_SECONDS", 2 * TIMEOUT_SECONDS)
    with socket.create_server(("127.0.0.1", 0)) as listener, closing(Refuser(listener)) as refuser:
        refuser.start()
        yield refuser, listener


def connect(listener: socket.socket) -> socket.socket:
    return socket.create_connection(listener.getsockname(), TIMEOUT_SECONDS)


async def test_client_that_sends_a_large_body_first_gets_the_response(refusing: Refusing) -> None:
    def upload() -> None:
        host, port = refusing[1].getsockname()
        with closing(http.client.HTTPConnection(host, port, timeout=TIMEOUT_SECONDS)) as connection:
            connection.request("PATCH", "/v2/app/blobs/uploads/1", bytes(32 << 20))
            response = connection.getresponse()
            assert (response.status, response.headers["retry-after"]) == (503, "1")
            assert json.load(response)["errors"][0]["code"] == "UNAVAILABLE"

    await asyncio.to_thread(upload)


async def test_response_to_head_has_no_body(refusing: Refusing) -> None:
    with connect(refusing[1]) as client, client.makefile("rb") as response:
        client.sendall(b"HEAD /v2/ HTTP/1.1\r\n\r\n")
        assert (await asyncio.to_thread(response.read)).endswith(b"\r\n\r\n")


async def test_idle_clients_are_closed_to_make_room(refusing: Refusing, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(refusal, "MAX_CONNECTIONS", 2)
    with ExitStack() as stack:
        oldest, _, newest = (stack.enter_context(connect(refusing[1])) for _ in range(3))
        newest.sendall(b"GET /v2/ HTTP/1.1\r\n\r\n")
        assert await asyncio.to_thread(newest.recv, 12) == b"HTTP/1.1 503"
        assert await asyncio.to_thread(oldest.recv, 1) == b""


async def test_idle_client_is_closed_after_a_while(refusing: Refusing, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(refusal, "LINGER_SECONDS", 0)
    with connect(refusing[1]) as client:
        assert await asyncio.to_thread(client.recv, 1) == b""


@pytest.mark.parametrize("state", ["stopped", "in the grace period"])
async def test_connections_stay_queued(refusing: Refusing, monkeypatch: pytest.MonkeyPatch, state: str) -> None:
    refuser, listener = refusing
    refuser.is_tls = True
    with connect(listener) as client:
        assert await asyncio.to_thread(client.recv, 1) == b""
    refuser.stop()
    if state == "in the grace period":
        monkeypatch.setattr(refusal, "GRACE_SECONDS", TIMEOUT_SECONDS)
        refuser.start()
    with connect(listener):
        for _ in range(10):
            await asyncio.sleep(0)
        listener.accept()[0].close()

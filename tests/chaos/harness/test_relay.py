"""Tests that the TCP relay delays, throttles, cuts and heals links without reordering bytes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from chaos.network.control import Links, LinkShape
from tests.support.waiting import TIMEOUT_SECONDS, until

pytestmark = pytest.mark.e2e

FORWARD, REVERSE = ("a", "b"), ("b", "a")
SILENCE_SECONDS = 0.1


async def _echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    try:
        while data := await reader.read(65536):
            writer.write(b"echo: " + data)
    except ConnectionError:
        pass
    finally:
        writer.close()


@asynccontextmanager
async def _relay() -> AsyncIterator[Links]:
    """Run an echo server as member "b", and yield the relay through which member "a" reaches it."""
    server = await asyncio.start_server(_echo, "127.0.0.1", 0)
    address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    async with server:
        with Links({"a": ["127.0.0.1:9"], "b": [address]}) as links:
            yield links


class EchoClient:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    async def send(self, data: bytes) -> None:
        self.writer.write(data)
        await self.writer.drain()

    async def expect(self, data: bytes) -> None:
        """Assert that `data` arrives next."""
        async with asyncio.timeout(TIMEOUT_SECONDS):
            assert await self.reader.readexactly(len(data)) == data

    async def expect_silence(self) -> None:
        """Assert that nothing arrives for a short time."""
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(self.reader.read(1), SILENCE_SECONDS)


@asynccontextmanager
async def _connect(links: Links) -> AsyncIterator[EchoClient]:
    host, _, port = links.addresses[FORWARD][0].rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    try:
        yield EchoClient(reader, writer)
    finally:
        writer.close()


async def test_relay_forwards_and_counts_bytes_in_both_directions() -> None:
    async with _relay() as links, _connect(links) as client:
        await client.send(b"hello")
        await client.expect(b"echo: hello")
        assert links.total_delivered_bytes() == len(b"hello" + b"echo: hello")


async def test_latency_with_jitter_delays_bytes_in_order() -> None:
    async with _relay() as links, _connect(links) as client:
        await client.send(b"x")
        await client.expect(b"echo: x")
        links.set_round_trip("a", "b", 0.2, jitter=0.5)
        started = time.monotonic()
        for number in range(20):
            await client.send(b"%02d" % number)
        received = b""
        while len(received.replace(b"echo: ", b"")) < 40:
            received += await client.reader.read(1000)
        assert received.replace(b"echo: ", b"") == b"".join(b"%02d" % number for number in range(20))
        assert time.monotonic() - started >= 0.19  # The relay may deliver up to 0.5 ms early in each direction.


async def test_bandwidth_limit_slows_transfer() -> None:
    async with _relay() as links, _connect(links) as client:
        links.shape([REVERSE], LinkShape(bytes_per_second=100_000))
        started = time.monotonic()
        await client.send(b"x" * 50_000)
        await client.reader.readexactly(50_000)
        assert time.monotonic() - started >= 0.4


@pytest.mark.parametrize("link", [FORWARD, REVERSE], ids=["forward", "reverse"])
async def test_held_data_arrives_after_heal(link: tuple[str, str]) -> None:
    async with _relay() as links, _connect(links) as client:
        links.cut([link], "hold")
        await client.send(b"one")
        await client.expect_silence()
        links.heal()
        await client.expect(b"echo: one")


async def test_one_way_cut_leaves_other_direction_working() -> None:
    async with _relay() as links, _connect(links) as client:
        await client.send(b"one")
        await client.expect(b"echo: one")
        before = links.total_delivered_bytes()
        links.cut([REVERSE], "drop")
        await client.send(b"two")
        await until(lambda: links.total_delivered_bytes() > before)
        await client.expect_silence()
        assert links.total_delivered_bytes() == before + 3  # Only the request was delivered.


async def test_heal_aborts_connection_that_dropped_data() -> None:
    async with _relay() as links, _connect(links) as client:
        await client.send(b"one")  # Make sure that the relay has connected both ends before the cut.
        await client.expect(b"echo: one")
        links.cut([FORWARD], "drop")
        await client.send(b"gone")
        await client.expect_silence()
        links.total_delivered_bytes()  # By the time that the relay handles the next command, it has read the data.
        links.heal()
        with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
            await client.reader.readexactly(1)
        async with _connect(links) as second:
            await second.send(b"two")
            await second.expect(b"echo: two")


async def test_reset_aborts_open_and_new_connections_until_healed() -> None:
    async with _relay() as links, _connect(links) as client:
        await client.send(b"one")
        await client.expect(b"echo: one")
        links.cut([FORWARD], "reset")
        with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
            await client.reader.readexactly(1)
        async with _connect(links) as second:
            with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
                await second.reader.readexactly(1)
        links.heal()
        async with _connect(links) as third:
            await third.send(b"two")
            await third.expect(b"echo: two")


async def test_connection_is_aborted_when_target_is_not_listening() -> None:
    with Links({"a": ["127.0.0.1:9"], "b": ["127.0.0.1:9"]}) as links:
        async with _connect(links) as client:
            with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
                await client.reader.readexactly(1)

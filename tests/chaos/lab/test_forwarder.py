"""Tests the packet forwarder in isolation, with sockets in place of regions.

A busy machine can make a packet late, but never early. Every sample must therefore respect the lower bound on its
delay, while a measurement is repeated until it meets the upper bound.
"""

from __future__ import annotations

import shutil
import socket
import struct
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from chaos.lab.errors import ForwarderError
from chaos.lab.forwarder import ForwarderPort, LinkCounters, PacketForwarder, compile_forwarder
from chaos.lab.topology import LinkSettings
from tests.support.waiting import TIMEOUT_SECONDS, eventually

ADDRESSES = {"eu": "10.0.0.1", "us": "10.0.0.2", "ap": "10.0.0.3"}
EU_TO_US, US_TO_EU = ("eu", "us"), ("us", "eu")
FAST = LinkSettings(rate_mbit=10_000, queue_limit_bytes=1 << 28)


class Network:
    """A forwarder and a socket for each region.

    A test packet is an IPv4 header with only the version and destination set, followed by a sequence number.
    """

    def __init__(self, forwarder: PacketForwarder, sockets: dict[str, socket.socket]) -> None:
        self.forwarder = forwarder
        self.sockets = sockets
        self._sent = Counter[tuple[str, str]]()

    def send(self, link: tuple[str, str], number: int, size: int = 100) -> None:
        header = b"\x45" + bytes(15) + socket.inet_aton(ADDRESSES[link[1]]) + struct.pack("!Q", number)
        self.sockets[link[0]].settimeout(TIMEOUT_SECONDS)
        self.sockets[link[0]].send(header.ljust(size, b"\0"))
        self._sent[link] += 1

    def receive(self, name: str, seconds: float = TIMEOUT_SECONDS) -> int | None:
        """Return the sequence number of the next packet, or None if none arrives within `seconds`."""
        self.sockets[name].settimeout(seconds)
        try:
            return int(struct.unpack("!Q", self.sockets[name].recv(65536)[20:28])[0])
        except TimeoutError:
            return None

    def drain(self, link: tuple[str, str]) -> list[int | None]:
        """Wait until every packet sent on a link is delivered, lost or dropped. Return the numbers that arrived."""

        def is_idle() -> bool:
            counters = self.counters_of(link)
            return (counters.packets or 0) + (counters.lost or 0) + (counters.dropped or 0) == self._sent[link]

        eventually(is_idle)
        return list(iter(lambda: self.receive(link[1], 0.001), None))

    def transfer(self, link: tuple[str, str], counters_of: int, size: int = 100) -> list[int | None]:
        """Send `count` packets and return the numbers of those that arrive."""
        arrived = []
        for first in range(0, counters_of, 100):  # A batch must fit into the receiver's socket buffer.
            for number in range(first, min(first + 100, counters_of)):
                self.send(link, number, size)
            arrived += self.drain(link)
        return arrived

    def wait_until_in_flight(self) -> None:
        """Wait until the forwarder has read all packets from eu, by sending one more through the same socket."""
        self.send(("eu", "ap"), 0)
        assert self.receive("ap") == 0

    def delay(self, link: tuple[str, str], number: int = 0) -> float:
        started_at = time.monotonic()
        self.send(link, number)
        assert self.receive(link[1]) == number
        return time.monotonic() - started_at

    def assert_delay(self, link: tuple[str, str], low_seconds: float, high_seconds: float) -> None:
        """Send packets until one takes less than `high_seconds`. None may take less than `low_seconds`."""
        fastest = eventually(lambda: (seconds := self.delay(link)) < high_seconds and seconds)
        assert fastest >= low_seconds

    def counters_of(self, link: tuple[str, str]) -> LinkCounters:
        return self.forwarder.counters()[link]


@pytest.fixture(scope="session")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if shutil.which("cc") is None:
        pytest.skip("cc is not installed")
    return compile_forwarder(tmp_path_factory.mktemp("bin"))


@pytest.fixture
def network(program: Path) -> Iterator[Network]:
    with ExitStack() as stack:
        network = stack.enter_context(_open_network(program))
        network.forwarder.shape(network.forwarder.counters(), FAST)
        yield network


class _open_network:  # noqa: N801  # It is used like a function that returns a context manager.
    def __init__(self, program: Path, seed: int = 1) -> None:
        self._program, self._seed = program, seed
        self._stack = ExitStack()

    def __enter__(self) -> Network:
        sockets, ports = {}, {}
        for name, address in ADDRESSES.items():
            ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            theirs.setblocking(False)
            theirs.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)  # Leave room for a slow reader.
            sockets[name] = self._stack.enter_context(ours)
            ports[name] = ForwarderPort(self._stack.enter_context(theirs).fileno(), address)
        return Network(self._stack.enter_context(PacketForwarder(ports, self._program, seed=self._seed)), sockets)

    def __exit__(self, *_: Any) -> None:
        self._stack.close()


def test_packets_are_routed_by_destination(network: Network) -> None:
    network.send(("eu", "us"), 1)
    network.send(("us", "ap"), 2)
    network.send(("ap", "eu"), 3)
    assert [network.receive(name) for name in ("us", "ap", "eu")] == [1, 2, 3]


def test_malformed_and_unroutable_packets_are_ignored(network: Network) -> None:
    for packet in (b"\x45", b"\x60" + bytes(60), b"\x45" + bytes(15) + socket.inet_aton("10.0.0.9") + bytes(8)):
        network.sockets["eu"].send(packet)
    network.send(("eu", "eu"), 5)
    network.send(EU_TO_US, 6)
    assert network.receive("us") == 6
    assert network.receive("eu", 0.05) is None
    assert {link for link, count in network.forwarder.counters().items() if count != LinkCounters(0, 0, 0, 0)} == {
        EU_TO_US
    }


def test_each_direction_has_own_delay(network: Network) -> None:
    network.forwarder.shape([EU_TO_US], LinkSettings(50))
    network.forwarder.shape([US_TO_EU], LinkSettings(10))
    for link, seconds in ((EU_TO_US, 0.050), (US_TO_EU, 0.010)):
        assert min(network.delay(link, number) for number in range(20)) >= seconds
        network.assert_delay(link, seconds, seconds + 0.003)


def test_jitter_neither_reorders_packets_nor_accumulates(network: Network) -> None:
    network.forwarder.shape([EU_TO_US], LinkSettings(5, jitter_ms=30))

    def last_packet_delay() -> float:
        sent = []
        for number in range(100):
            sent.append(time.monotonic())
            network.send(EU_TO_US, number)
            time.sleep(0.001)
        for number in range(100):
            assert network.receive("us") == number
            assert time.monotonic() - sent[number] >= 0.005
        return time.monotonic() - sent[-1]

    eventually(lambda: last_packet_delay() < 1)


def test_jitter_varies_delay_within_its_range(network: Network) -> None:
    network.forwarder.shape([EU_TO_US], LinkSettings(5, jitter_ms=20))

    def median_delay() -> float:
        delays = sorted(network.delay(EU_TO_US, number) for number in range(20))
        assert delays[0] >= 0.005
        assert delays[-1] - delays[0] > 0.005
        return delays[10]

    eventually(lambda: median_delay() < 0.025)


def test_rate_limit_is_accurate_from_first_packet(network: Network) -> None:
    """The rate is within 10% of the limit. There is no initial burst, as there would be with a token bucket."""
    network.forwarder.shape([EU_TO_US], LinkSettings(rate_mbit=16, queue_limit_bytes=1 << 20))
    size, count = 1000, 300  # The transfer takes 0.15 s.

    def rate_mbit() -> float:
        started_at = time.monotonic()
        for number in range(count):
            network.send(EU_TO_US, number, size)
        assert [network.receive("us") for _ in range(count)] == list(range(count))
        return size * count * 8 / 1e6 / (time.monotonic() - started_at)

    assert eventually(lambda: (rate := rate_mbit()) > 16 * 0.9 and rate) < 16 * 1.1


def test_full_queue_drops_packets(network: Network) -> None:
    network.forwarder.shape([EU_TO_US], LinkSettings(rate_mbit=1, queue_limit_bytes=10_000))
    delivered = []

    def burst_overflows() -> bool:  # If the sender is interrupted, the queue drains during the burst.
        arrived = network.transfer(EU_TO_US, 30, size=1000)
        assert arrived[:10] == list(range(10))
        delivered.append(len(arrived))
        return len(arrived) < 20

    eventually(burst_overflows)
    network.send(US_TO_EU, 1)
    assert network.receive("eu") == 1
    total = sum(delivered)
    assert network.counters_of(EU_TO_US) == LinkCounters(total, total * 1000, 0, 30 * len(delivered) - total)


def test_configured_fraction_of_packets_is_lost(network: Network) -> None:
    network.forwarder.shape([EU_TO_US], LinkSettings(loss=0.1))
    arrived = network.transfer(EU_TO_US, 1000)
    assert len(arrived) == len(set(arrived))
    assert 0.07 < 1 - len(arrived) / 1000 < 0.13
    assert network.counters_of(EU_TO_US) == LinkCounters(len(arrived), 100 * len(arrived), 1000 - len(arrived), 0)
    assert network.counters_of(US_TO_EU) == LinkCounters(0, 0, 0, 0)


def test_seed_determines_which_packets_are_lost(program: Path) -> None:
    downloads_by_run = []
    for seed in (7, 7, 8):
        with _open_network(program, seed) as network:
            network.forwarder.shape([EU_TO_US, US_TO_EU], LinkSettings(loss=0.3))
            network.transfer(US_TO_EU, 20)  # Each direction has its own random number generator.
            downloads_by_run.append(network.transfer(EU_TO_US, 200))
    assert downloads_by_run[0] == downloads_by_run[1] != downloads_by_run[2]


def test_cut_link_loses_new_and_in_flight_packets(network: Network) -> None:
    network.forwarder.shape([EU_TO_US], LinkSettings(5000))
    network.send(EU_TO_US, 1)
    network.wait_until_in_flight()
    network.forwarder.shape([EU_TO_US], LinkSettings(5000, cut=True))
    network.send(EU_TO_US, 2)
    network.send(US_TO_EU, 3)
    assert network.receive("eu") == 3
    assert network.drain(EU_TO_US) == []
    assert network.counters_of(EU_TO_US) == LinkCounters(0, 0, 2, 0)
    network.forwarder.shape([EU_TO_US], LinkSettings(1))
    network.assert_delay(EU_TO_US, 0.001, 0.05)


def test_delay_change_keeps_in_flight_packets_in_order(network: Network) -> None:
    network.forwarder.shape([EU_TO_US], LinkSettings(1000))
    started_at = time.monotonic()
    network.send(EU_TO_US, 1)
    network.wait_until_in_flight()
    network.forwarder.shape([EU_TO_US], LinkSettings(1))
    network.send(EU_TO_US, 2)
    assert [network.receive("us"), network.receive("us")] == [
        1,
        2,
    ]  # The second packet waits despite its shorter delay.
    assert time.monotonic() - started_at >= 1
    network.assert_delay(EU_TO_US, 0.001, 0.05)


def test_unconfigured_link_is_cut(program: Path) -> None:
    with _open_network(program) as network:
        assert network.counters_of(EU_TO_US) == LinkCounters(0, 0, 0, 0)
        network.send(EU_TO_US, 1)
        assert network.drain(EU_TO_US) == []
        assert network.counters_of(EU_TO_US).lost == 1


def test_command_to_dead_forwarder_raises(network: Network) -> None:
    assert network.forwarder._process is not None
    network.forwarder._process.kill()
    network.forwarder._process.wait()
    with pytest.raises(ForwarderError):
        network.forwarder.shape([EU_TO_US], FAST)


def test_source_compiles_without_warnings(tmp_path: Path) -> None:
    import subprocess

    from chaos.lab.forwarder import SOURCE

    if shutil.which("cc") is None:
        pytest.skip("cc is not installed")
    command = ["cc", "-O2", "-Wall", "-Wextra", "-Werror", "-pedantic", "-o", str(tmp_path / "forwarder"), str(SOURCE)]
    result = subprocess.run(command, check=False, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr


@pytest.mark.e2e
def test_missing_compiler_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ForwarderError, match=r"`cc` was not found.*--loopback"):
        compile_forwarder(tmp_path)


@pytest.mark.e2e
def test_failing_compiler_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "cc").write_text("#!/bin/sh\necho no headers >&2\nexit 1\n")
    (tmp_path / "cc").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ForwarderError, match=r"--loopback\.\nno headers"):
        compile_forwarder(tmp_path)

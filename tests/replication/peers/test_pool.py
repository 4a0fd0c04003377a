"""Tests of the connections that a peer client keeps open, and of the order in which it reuses them."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from node.config.schema import LimitsConfig
from node.http.request import Receive, Scope, Send
from node.http.server import HttpServer
from node.runtime.service import background
from replication.fetch.scheduler import NEAR_SECONDS
from replication.peers import client
from replication.peers.client import DISTANT_CONNECTIONS, MAX_DISTANT_CONNECTIONS, WARM_CONNECTIONS, PeerClient
from replication.peers.directory import DISTANT_SECONDS, PeerBusy, PeerUnreachable
from replication.peers.pool import MAX_HANDSHAKES
from tests.support.gateway.fake_peer import FakePeer, never_respond
from tests.support.http_server import on_uvloop
from tests.support.membership.member_certificates import CLUSTER_ID, CertificateAuthority
from tests.support.replication.fetching import STORE
from tests.support.waiting import until


@dataclass
class SlowMember:
    """A member that responds after a delay. `ports` has the client's port of each request that it has answered."""

    is_up: bool = True
    failures: int = 0
    ports: list[int] = field(default_factory=list)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await asyncio.sleep(0.03)
        await FakePeer("eu" if self.is_up else "another", STORE, never_respond)(scope, receive, send)
        if self.is_up:
            self.ports.append(scope["client"][1])
        else:
            self.failures += 1


@asynccontextmanager
async def client_of(member: SlowMember, directory: Path) -> AsyncIterator[PeerClient]:
    files = CertificateAuthority(directory).issue("eu")
    listener = socket.create_server(("127.0.0.1", 0), backlog=128)
    peers = PeerClient({"eu": f"127.0.0.1:{listener.getsockname()[1]}"}, CLUSTER_ID, files.client_context())
    server = HttpServer(member, LimitsConfig(), tls=files.server_context())
    await server.start(listener)
    try:
        yield peers
    finally:
        await peers.close()
        await server.drain(0)


@on_uvloop
async def test_most_recently_used_connection_is_reused(tmp_path: Path) -> None:
    member = SlowMember()
    async with client_of(member, tmp_path) as peers:
        await asyncio.gather(*(peers.identity("eu") for _ in range(4)))
        for _ in range(3):
            await peers.identity("eu")
    assert (len({*member.ports[:4]}), len({*member.ports[4:]})) == (4, 1)


@pytest.fixture
def loopback_is_distant(monkeypatch: pytest.MonkeyPatch) -> None:
    """Count any round-trip time that the kernel reports as distant."""
    monkeypatch.setattr(client, "DISTANT_SECONDS", 1e-9)


@pytest.mark.usefixtures("loopback_is_distant")
@on_uvloop
async def test_distant_member_has_open_connections_that_are_refreshed_only_when_due(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    member = SlowMember()
    async with client_of(member, tmp_path) as peers:
        await peers._warm("eu")
        network_seconds = peers.network_rtt_seconds("eu")
        assert network_seconds is not None
        assert network_seconds < peers.request_seconds(STORE) / 2
        opened = {*member.ports}
        assert len(opened) == DISTANT_CONNECTIONS > peers.max_stripes(STORE) > WARM_CONNECTIONS
        member.ports.clear()
        await peers._warm("eu")
        assert len(member.ports) == 1 + WARM_CONNECTIONS
        monkeypatch.setattr(client, "REFRESH_SECONDS", 0.0)
        await peers._warm("eu")
        assert {*member.ports} == opened


@on_uvloop
async def test_near_member_has_few_connections_and_no_stripes_even_if_it_responds_slowly(tmp_path: Path) -> None:
    member = SlowMember()
    async with client_of(member, tmp_path) as peers:
        await peers._warm("eu")
        assert peers.request_seconds(STORE) > DISTANT_SECONDS
        assert peers.max_stripes(STORE) == 1
    assert len({*member.ports}) == WARM_CONNECTIONS


@pytest.mark.parametrize(("proxied_seconds", "is_near"), [(600.0, True), (0.02, False)], ids=["busy", "behind a proxy"])
@on_uvloop
async def test_distance_comes_from_the_kernel_unless_every_request_is_very_slow(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, proxied_seconds: float, is_near: bool
) -> None:
    monkeypatch.setattr(client, "PROXIED_SECONDS", proxied_seconds)
    async with client_of(SlowMember(), tmp_path) as peers:
        await peers._warm("eu")
        assert (peers.rtt_seconds(STORE) < NEAR_SECONDS) == is_near


@on_uvloop
async def test_large_cluster_probes_a_member_once_unless_its_connections_are_due(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "MAX_FULLY_PROBED_MEMBERS", 0)
    member = SlowMember()
    async with client_of(member, tmp_path) as peers:
        await peers._warm("eu")
        member.ports.clear()
        await peers._warm("eu")
        assert len(member.ports) == 1

        monkeypatch.setattr(client, "REFRESH_SECONDS", 0.0)
        await peers._warm("eu")
        assert len({*member.ports}) == WARM_CONNECTIONS


@on_uvloop
async def test_retries_to_a_stalled_member_start_few_handshakes_and_waste_none(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = CertificateAuthority(tmp_path).issue("eu")
    listener = socket.create_server(("127.0.0.1", 0), backlog=128)
    address = f"127.0.0.1:{listener.getsockname()[1]}"
    peers = PeerClient({"eu": address}, CLUSTER_ID, files.client_context())
    server = HttpServer(SlowMember(), LimitsConfig(), tls=files.server_context())
    try:
        with monkeypatch.context() as impatient:
            impatient.setattr(client, "RESPONSE_SECONDS", 0.05)
            for _ in range(3):
                results = await asyncio.gather(*(peers.identity("eu") for _ in range(30)), return_exceptions=True)
                assert {type(result) for result in results} == {PeerUnreachable}

        await server.start(listener)
        await until(lambda: peers._connector.count_idle(address, client.IDLE_SECONDS) == MAX_HANDSHAKES)
        await asyncio.gather(*(peers.identity("eu") for _ in range(MAX_HANDSHAKES)))
        assert len(server.connections) == MAX_HANDSHAKES
    finally:
        await peers.close()
        await server.drain(0)


@pytest.mark.usefixtures("loopback_is_distant")
@on_uvloop
async def test_member_that_starts_late_gets_its_connections_before_the_next_round(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "WARM_SECONDS", 600.0)
    monkeypatch.setattr(client, "TICK_SECONDS", 0.01)
    member = SlowMember(is_up=False)
    async with client_of(member, tmp_path) as peers, background(peers.keep_warm(), lambda: None):
        await until(lambda: member.failures)
        member.is_up = True
        await peers.store_of("eu")  # As gossip does.
        await until(lambda: len({*member.ports}) >= DISTANT_CONNECTIONS)


@pytest.mark.parametrize(("others", "stripes"), [(2, 28), (12, 28), (49, 6)])
async def test_large_cluster_stays_within_the_connection_limit(others: int, stripes: int) -> None:
    peers = PeerClient({str(number): "host:1" for number in range(others)}, CLUSTER_ID, ssl.create_default_context())
    try:
        assert peers._stripe_connections() == stripes
        assert others * peers._distant_connections() <= MAX_DISTANT_CONNECTIONS
    finally:
        await peers.close()


def test_connections_are_refreshed_before_either_side_closes_them() -> None:
    longest_round = client.WARM_SECONDS + client.RESPONSE_SECONDS
    assert client.REFRESH_SECONDS + longest_round < client.IDLE_SECONDS < LimitsConfig().idle_seconds


async def test_a_late_reply_is_excused_only_if_the_member_answers_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with client_of(SlowMember(), tmp_path) as peers:
        await peers.store_of("eu")
        monkeypatch.setattr(client, "LATE_SECONDS", 0.0)
        monkeypatch.setattr(client, "RESPONDING_SECONDS", 3600.0)
        with pytest.raises(PeerBusy):
            await peers.identity("eu")
        assert peers.directory.find_cached_by_store(STORE) == "eu"

        monkeypatch.setattr(client, "RESPONDING_SECONDS", 0.0)
        with pytest.raises(PeerUnreachable):
            await peers.identity("eu")
        assert peers.directory.find_cached_by_store(STORE) is None


@on_uvloop
async def test_round_trip_of_the_network_does_not_grow_when_a_member_becomes_busy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with client_of(SlowMember(), tmp_path) as peers:
        for request_seconds in (0.002, *[0.4] * 20):
            monkeypatch.setattr(peers, "_probe_concurrently", AsyncMock(return_value=[request_seconds]))
            monkeypatch.setattr(peers, "_probe", AsyncMock(return_value=request_seconds))
            await peers._warm("eu")
        assert peers.network_rtt_seconds("eu") == 0.002

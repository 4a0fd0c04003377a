"""Tests for the directory that finds the member with a given node ID or store."""

from __future__ import annotations

import asyncio

import pytest

from consensus.model.names import StoreId
from replication.peers import directory
from replication.peers.directory import PeerDirectory, PeerIdentity, PeerUnreachable
from tests.support.virtual_time import on_virtual_time


class FakeMembers:
    """Fake members with the given node IDs. Records every identity request."""

    def __init__(self, **nodes: str) -> None:
        self.nodes = nodes
        self.queried: list[str] = []
        self.hanging = asyncio.Event()

    async def fetch_identity(self, member: str) -> PeerIdentity:
        self.queried.append(member)
        if member == "hangs":
            await self.hanging.wait()
        if member not in self.nodes:
            raise PeerUnreachable(member)
        return PeerIdentity(member, self.nodes[member], StoreId("s" + self.nodes[member]), "region")


@on_virtual_time
async def test_concurrent_lookups_query_each_member_once() -> None:
    members = FakeMembers(eu="1", us="2")
    peers = PeerDirectory(["eu", "us", "ap"], members.fetch_identity)
    assert await asyncio.gather(*(peers.find_by_node("2") for _ in range(9))) == ["us"] * 9
    assert await peers.find_by_store(StoreId("s1")) == "eu"
    assert sorted(members.queried) == ["ap", "eu", "us"]


@on_virtual_time
async def test_failed_lookup_is_retried_only_after_refresh_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    members = FakeMembers(eu="1")
    peers = PeerDirectory(["eu", "us"], members.fetch_identity)
    for _ in range(9):
        assert await peers.find_by_node("2") is None
    assert len(members.queried) == 2
    monkeypatch.setattr(directory, "TICK_SECONDS", 0.0)
    members.nodes["us"] = "2"
    assert await peers.find_by_node("2") == "us"


@on_virtual_time
async def test_invalidated_member_is_queried_again_immediately() -> None:
    members = FakeMembers(eu="1")
    peers = PeerDirectory(["eu"], members.fetch_identity)
    assert await peers.find_by_node("1") == "eu"
    members.nodes["eu"] = "2"
    assert await peers.find_by_node("1") == "eu"
    peers.invalidate("eu")
    assert await peers.find_by_node("1") is None
    assert await peers.find_by_node("2") == "eu"


@on_virtual_time
async def test_repeated_invalidation_does_not_repeat_queries() -> None:
    members = FakeMembers()
    peers = PeerDirectory(["eu"], members.fetch_identity)
    for _ in range(9):
        peers.invalidate("eu")
        assert await peers.find_by_node("1") is None
    assert members.queried == ["eu"]


@on_virtual_time
async def test_hanging_member_does_not_delay_other_lookups() -> None:
    members = FakeMembers(eu="1")
    peers = PeerDirectory(["hangs", "eu"], members.fetch_identity)
    async with asyncio.timeout(5):
        assert await peers.find_by_node("1") == "eu"
        lookup = asyncio.create_task(peers.find_by_node("2"))
        await asyncio.sleep(0)
        await peers.close()
        assert await lookup is None


@on_virtual_time
async def test_invalidated_member_keeps_last_known_identity() -> None:
    peers = PeerDirectory(["eu"], FakeMembers(eu="1").fetch_identity)
    assert await peers.find_by_node("1") == "eu"
    peers.invalidate("eu")
    assert peers.find_cached_by_store(StoreId("s1")) is None
    assert peers.last_known["eu"].store_id == "s1"
    assert peers.last_identity(StoreId("s1")).region == "region"  # Bandwidth limits depend on the region.
    assert peers.last_identity(StoreId("s2")) is None


@on_virtual_time
async def test_store_belongs_to_first_reachable_claimant() -> None:
    members = FakeMembers(eu="1", us="1")
    peers = PeerDirectory(["eu", "us"], members.fetch_identity)
    peers.update(await members.fetch_identity("eu"))
    peers.update(await members.fetch_identity("us"))
    assert peers.find_cached_by_store(StoreId("s1")) == "eu"
    peers.invalidate("eu")
    peers.update(await members.fetch_identity("us"))
    assert peers.find_cached_by_store(StoreId("s1")) == "us"


@on_virtual_time
async def test_store_of_caches_result_and_rejects_duplicate_claim() -> None:
    members = FakeMembers(eu="1", us="1")
    peers = PeerDirectory(["eu", "us", "ap"], members.fetch_identity)
    assert [await peers.store_of("eu") for _ in range(3)] == ["s1"] * 3
    assert await peers.store_of("us") is None
    with pytest.raises(PeerUnreachable):
        await peers.store_of("ap")
    assert members.queried == ["eu", "us", "ap"]


@on_virtual_time
async def test_only_members_of_one_region_can_share_store() -> None:
    peers = PeerDirectory(["eu-1", "eu-2", "us"], FakeMembers().fetch_identity)
    store = StoreId("s")
    peers.update(PeerIdentity("eu-1", "1", store, "eu", shares_store=True))
    peers.update(PeerIdentity("us", "3", store, "us", shares_store=True))
    peers.update(PeerIdentity("eu-2", "2", store, "eu"))
    assert peers.last_known.keys() == {"eu-1"}
    peers.update(PeerIdentity("eu-2", "2", store, "eu", shares_store=True))
    assert peers.find_cached_by_store(store) == "eu-1"
    peers.invalidate("eu-1")
    assert peers.find_cached_by_store(store) == "eu-2"
    assert await peers.store_of("eu-2") == store

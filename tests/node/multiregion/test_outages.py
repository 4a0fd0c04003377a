"""A long outage of a store makes new copies, and its end releases the surplus ones."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from consensus.model.policy import ReplicationPolicy
from node.cluster.members import store_outages
from node.features.placement.copies import outages
from replication.placement.planner import plan_copies
from tests.support.content import typed_digest
from tests.support.gateway.cluster import REPOSITORY
from tests.support.gateway.replication import blob_locations, three_regions
from tests.support.http_server import on_uvloop

pytestmark = pytest.mark.e2e


class Leader:
    """Runs the rounds of the controller on a node, which cannot reach the members in `down`."""

    def __init__(self, node):
        self.node = node
        self.down = set()
        cluster = node.services.cluster
        probe = cluster.probe

        async def probe_without_those_down():
            return {name: value for name, value in (await probe()).items() if name not in self.down}

        cluster.probe = probe_without_those_down
        read = node.management.read
        self.tracker = outages.OutageTracker(
            Mock(cluster=cluster, read_local=read, propose_or_raise=node.proposer.propose)
        )

    async def run_rounds(self, count):
        for _ in range(count):
            await self.tracker.run_round()

    async def targets(self, content):
        layout = await self.node.services.cluster.probe_layout(self.node.management.read)
        return [member.name for member in plan_copies(layout, blob_locations(self.node, content), [REPOSITORY]).targets]


async def store_at(leader, content, *nodes):
    for node in nodes:
        await node.push(content)
        await leader.node.record_blob(content, node.store_id)


@on_uvloop
async def test_copy_stops_counting_after_a_long_outage_only(cluster, monkeypatch):
    monkeypatch.setattr(outages, "RECORD_SECONDS", 0)
    async with three_regions(cluster, ReplicationPolicy(), default_copies=2) as (eu, us, _):
        leader = Leader(eu)
        await store_at(leader, b"in eu and us", eu, us)
        leader.down = {"us"}
        await leader.run_rounds(2)
        assert list(eu.state_reader.read_blocking(store_outages)) == [us.store_id]
        assert await leader.targets(b"in eu and us") == []

        monkeypatch.setattr(outages, "ABANDON_SECONDS", 0)
        await leader.run_rounds(1)
        assert await leader.targets(b"in eu and us") == ["ap"]

        leader.down = set()
        await leader.run_rounds(1)
        assert eu.state_reader.read_blocking(store_outages) == {}
        assert await leader.targets(b"in eu and us") == []


@on_uvloop
async def test_only_a_copy_that_the_outage_made_surplus_is_released_and_only_if_the_others_are_intact(
    cluster, monkeypatch
):
    monkeypatch.setattr(outages, "RECORD_SECONDS", 0)
    monkeypatch.setattr(outages, "ABANDON_SECONDS", 0)
    async with three_regions(cluster, ReplicationPolicy(), default_copies=2) as (eu, us, ap):
        leader = Leader(eu)
        await store_at(leader, b"had three before", eu, us, ap)
        for content in (b"gets a third", b"rots meanwhile"):
            await store_at(leader, content, eu, us)
        leader.down = {"us"}
        await leader.run_rounds(2)
        for content in (b"gets a third", b"rots meanwhile"):
            await store_at(leader, content, ap)
        for node in (eu, us):  # At least one of them is among the two that are kept.
            node.blobs.path(typed_digest(b"rots meanwhile")).write_bytes(b"ROTS MEANWHILE")

        leader.down = set()
        await leader.run_rounds(1)
        contents = (b"had three before", b"gets a third", b"rots meanwhile")
        assert [len(blob_locations(eu, content)) for content in contents] == [3, 2, 3]

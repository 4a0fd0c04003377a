"""Tests of the project, the repository and the cause that are charged for the blob data that moves between regions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from contextlib import closing

import pytest

from consensus.model.names import Digest
from consensus.model.policy import ReplicationPolicy, ReplicationRule
from consensus.state.commands.usage import UsageKind
from consensus.system import sqlite
from consensus.version import MAX_CLUSTER_VERSION
from node import pace
from node.features.identity.pulls import file as pulls_file
from node.features.lifecycle.usage import traffic
from node.features.lifecycle.usage.sending import open_sender
from node.replicator import incoming, repair
from node.replicator.incoming import USAGE_FILE
from tests.support.content import typed_digest
from tests.support.gateway.cluster import REPOSITORY, ClusterNode, InProcessCluster, two_regions
from tests.support.gateway.node import image
from tests.support.gateway.replication import (
    EMPTY,
    blob_url,
    durable,
    form_cluster,
    peer_routes,
    push_manifest,
    set_policy,
)
from tests.support.http_server import on_uvloop
from tests.support.registries import commit_pending_blobs
from tests.support.waiting import until

LAYER = b"a layer that two projects share" * 1000
IMAGE_BYTES = len(LAYER) + len(EMPTY)


async def push_shared_layer(eu: ClusterNode, us: ClusterNode) -> None:
    """Push the blobs of an image of the project `team` to eu, where the project `twin` has the layer too."""
    await eu.push(LAYER, "twin/app")
    for content in (EMPTY, LAYER):
        await eu.push(content, REPOSITORY)
        await commit_pending_blobs(eu.management.registry)
        await us.record_blob(content, eu.store_id)


async def sent_bytes(*nodes: ClusterNode, at_least: int) -> dict[tuple[str, str, str], int]:
    """Wait until the nodes have counted this many bytes, and return them by project, source and destination."""

    def read() -> dict[tuple[str, str, str], int]:
        query = "SELECT project, subject, detail, sum(amount) FROM usage_counts WHERE kind = ? GROUP BY 1, 2, 3"
        sizes = Counter[tuple[str, str, str]]()
        for node in nodes:
            with closing(sqlite.connect(node.directory / USAGE_FILE)) as connection:
                rows = connection.execute(query, (UsageKind.MOVED_BYTES,)).fetchall()
            sizes.update({(project, source, destination): size for project, source, destination, size in rows})
        return sizes

    await until(lambda: sum(read().values()) >= at_least)
    return read()


def amounts(node: ClusterNode, kind: UsageKind = UsageKind.TRANSFERRED_BYTES) -> Mapping[tuple[str, str], int]:
    """Return the counts of one kind in a node's file, by subject and detail."""
    query = "SELECT subject, trim(detail), sum(amount) FROM usage_counts WHERE kind = ? GROUP BY 1, 2"
    with closing(sqlite.connect(node.directory / USAGE_FILE)) as connection:
        return {(subject, detail): amount for subject, detail, amount in connection.execute(query, (kind,))}


async def has_incoming(node: ClusterNode, kind: UsageKind, size_bytes: int) -> bool:
    async with open_sender(node.services.this_member, node.proposer) as sender:
        await sender.add_incoming(node.management.cluster)
    return sum(amounts(node, kind).values()) == size_bytes


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pulls_file, "FLUSH_SECONDS", 0.005)
    monkeypatch.setattr(incoming, "RECHECK_SECONDS", 0.005)


@on_uvloop
async def test_copy_for_a_rule_counts_for_the_project_that_needs_it(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us):
        await push_shared_layer(eu, us)
        await push_manifest(us, image(LAYER))
        rule = ReplicationRule(name="team", repositories=("team/*",), regions=("us",))
        await set_policy([us], ReplicationPolicy(rules=(rule,)))
        assert await sent_bytes(eu, at_least=IMAGE_BYTES) == {("team", "eu", "us"): IMAGE_BYTES}
        assert amounts(eu) == {(REPOSITORY, "us rule team"): IMAGE_BYTES}
        assert "peer_blob_batch" in peer_routes(eu)

        await until(lambda: has_incoming(us, UsageKind.EARLY_BYTES, IMAGE_BYTES))
        assert (await us.client.get(blob_url(str(typed_digest(LAYER))))).content == LAYER
        await until(lambda: has_incoming(us, UsageKind.EARLY_PULLED_BYTES, len(LAYER)))


@on_uvloop
async def test_copy_for_a_durable_push_counts_for_the_project_that_pushes(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us):
        await form_cluster(eu, us)
        await set_policy([eu, us], durable())
        await push_shared_layer(eu, us)
        await push_manifest(eu, image(LAYER))
        assert await sent_bytes(eu, us, at_least=IMAGE_BYTES) == {("team", "eu", "us"): IMAGE_BYTES}
        assert {*amounts(eu), *amounts(us)} == {(REPOSITORY, "us second_copy")}


@pytest.mark.parametrize("has_causes", [True, False])
@on_uvloop
async def test_pull_has_a_cause_only_from_version_20_on(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch, has_causes: bool
) -> None:
    if not has_causes:
        monkeypatch.setattr(traffic, "PULLS_AND_TRANSFERS_VERSION", MAX_CLUSTER_VERSION + 1)
    async with two_regions(cluster) as (eu, us):
        await push_shared_layer(eu, us)
        assert (await us.client.get(blob_url(str(typed_digest(LAYER))))).content == LAYER
        assert await sent_bytes(eu, at_least=len(LAYER)) == {("team", "eu", "us"): len(LAYER)}
        assert amounts(eu) == ({(REPOSITORY, "us pull"): len(LAYER)} if has_causes else {})


@on_uvloop
async def test_pull_through_another_member_of_the_region_counts_and_moves_nothing(cluster: InProcessCluster) -> None:
    cluster.regions["us-2"] = "us"
    async with two_regions(cluster, "us-2") as (eu, us), cluster.run_node("us-2") as neighbor:
        await form_cluster(eu, us, neighbor)
        await push_shared_layer(eu, us)
        digest = await neighbor.record_blob(LAYER, us.store_id)
        await us.services.this_member.request_fetch([Digest.parse(digest)])
        await until(lambda: has_incoming(us, UsageKind.EARLY_BYTES, len(LAYER)))

        neighbor.prefer_sources(us.store_id)
        await eu.stop_peer_api()
        assert (await neighbor.client.get(blob_url(digest))).content == LAYER
        await until(lambda: has_incoming(us, UsageKind.EARLY_PULLED_BYTES, len(LAYER)))
        assert amounts(us, UsageKind.EARLY_PULLED_BYTES) == {(REPOSITORY, "us warming"): len(LAYER)}
        assert amounts(us, UsageKind.MOVED_BYTES) == {}


@on_uvloop
async def test_repair_of_a_shared_layer_counts_once(cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(repair, "STARTUP_DELAY_SECONDS", 0.0)
    monkeypatch.setattr(repair, "SCAN_SECONDS", 0.1)
    monkeypatch.setattr(pace, "REPAIR_SCAN", pace.Pace(0.5))
    async with two_regions(cluster) as (eu, us):
        await push_shared_layer(eu, us)
        digest = await us.push(LAYER)
        await commit_pending_blobs(us.management.registry)
        await us.blobs.delete(Digest.parse(digest))
        assert await sent_bytes(eu, at_least=len(LAYER)) == {("twin", "eu", "us"): len(LAYER)}

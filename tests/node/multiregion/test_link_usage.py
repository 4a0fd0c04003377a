"""Tests of which projects are charged for the blob data that copies and repairs move between regions."""

from __future__ import annotations

from collections import Counter
from contextlib import closing

import pytest

from consensus.model.names import Digest
from consensus.model.policy import ReplicationPolicy, ReplicationRule
from consensus.state.commands.usage import UsageKind
from consensus.system import sqlite
from node.features.lifecycle.usage.usage_file import USAGE_FILE
from node.replicator import repair
from tests.support.gateway.cluster import REPOSITORY, ClusterNode, InProcessCluster, two_regions
from tests.support.gateway.node import image
from tests.support.gateway.replication import EMPTY, durable, form_cluster, push_manifest, set_policy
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


@on_uvloop
async def test_copy_for_a_rule_counts_for_the_project_that_needs_it(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us):
        await push_shared_layer(eu, us)
        await push_manifest(us, image(LAYER))
        rule = ReplicationRule(name="team", repositories=("team/*",), regions=("us",))
        await set_policy([us], ReplicationPolicy(rules=(rule,)))
        assert await sent_bytes(eu, at_least=IMAGE_BYTES) == {("team", "eu", "us"): IMAGE_BYTES}


@on_uvloop
async def test_copy_for_a_durable_push_counts_for_the_project_that_pushes(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us):
        await form_cluster(eu, us)
        await set_policy([eu, us], durable())
        await push_shared_layer(eu, us)
        await push_manifest(eu, image(LAYER))
        assert await sent_bytes(eu, us, at_least=IMAGE_BYTES) == {("team", "eu", "us"): IMAGE_BYTES}


@on_uvloop
async def test_repair_counts_for_each_project_that_has_the_blob(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(repair, "STARTUP_DELAY_SECONDS", 0.0)
    monkeypatch.setattr(repair, "SCAN_INTERVAL_SECONDS", 0.1)
    monkeypatch.setattr(repair, "SCAN_INTERVAL_FACTOR", 1.0)
    async with two_regions(cluster) as (eu, us):
        await push_shared_layer(eu, us)
        digest = await us.push(LAYER)
        await commit_pending_blobs(us.management.registry)
        await us.blobs.delete(Digest.parse(digest))
        expected = {("team", "eu", "us"): len(LAYER), ("twin", "eu", "us"): len(LAYER)}
        assert await sent_bytes(eu, at_least=2 * len(LAYER)) == expected

"""Real members copy a changed layer between regions, and send only what changed."""

from __future__ import annotations

import asyncio
import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from bench.harness.s3_server import SeaweedServer
from chaos.harness.cluster import ProcessCluster
from chaos.harness.images import digest_of
from chaos.harness.node import NodeProcess
from consensus.system import entropy
from tests.support.content import MIB, noise
from tests.support.management import document
from tests.support.nodes import blob_file, blobs_at, replication_status, running_cluster, use_default_copies
from tests.support.oci_client import push_layers, stream_blob
from tests.support.storage.buckets import connected, node_settings, settings
from tests.support.upgrade.source_tree import PREVIOUS_COMMIT, unpack_release
from tests.support.waiting import eventually

OLD = noise(12 * MIB)
NEW = b"a longer header" + OLD[: 5 * MIB] + noise(100_000) + OLD[5 * MIB + 90_000 :]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ProcessCluster]:
    with running_cluster(tmp_path, "eu", "us", gateways=1) as cluster:
        yield cluster


def push(node: NodeProcess, tag: str, layer: bytes) -> None:
    with node.client() as client:
        push_layers(client, tag, b"{}", layer)


def stored_count(node: NodeProcess) -> int:
    return int(replication_status(node)["totals"]["stored"])


def copy_old_image(source: NodeProcess, region: str, destination: NodeProcess) -> None:
    push(source, "v1", OLD)
    source.apply(document("ReplicationRule", "all", {"repositories": ["**"], "regions": [region]}))
    eventually(lambda: stored_count(destination) >= 2)


def copy_new_image(cluster: ProcessCluster, source: str, destination: str) -> int:
    """Push the new image, and return the bytes on the link to the destination until the layer is there."""
    link = (source, destination)
    bytes_before = cluster.relay.delivered_bytes()[link]
    stored_before = stored_count(cluster[destination])
    push(cluster[source], "v2", NEW)
    eventually(lambda: stored_count(cluster[destination]) > stored_before)

    sent_bytes = cluster.relay.delivered_bytes()[link] - bytes_before
    assert b"".join(stream_blob(cluster[destination], digest_of(NEW))) == NEW
    assert not cluster[destination].events("peer_digest_mismatch")
    return sent_bytes


def reused_bytes(node: NodeProcess) -> float:
    match = re.search(r"^meridian_reused_bytes_total (\S+)$", node.admin("/metrics").text, re.MULTILINE)
    return float(match[1]) if match else 0


def test_rule_sends_only_what_changed(cluster: ProcessCluster) -> None:
    copy_old_image(cluster["eu"], "us", cluster["us"])
    assert copy_new_image(cluster, "eu", "us") < 0.05 * len(NEW)
    eventually(lambda: reused_bytes(cluster["us"]) > 0.95 * len(NEW))


@pytest.mark.slow
def test_second_copy_that_a_push_waits_for_is_sent_whole(tmp_path: Path) -> None:
    with running_cluster(tmp_path, "eu", "us", gateways=1, prepare=use_default_copies) as cluster:
        push(cluster["eu"], "v1", OLD)
        push(cluster["eu"], "v2", NEW)
        eventually(lambda: digest_of(NEW) in blobs_at(cluster["us"]))
        assert cluster.relay.delivered_bytes()["eu", "us"] > len(OLD) + len(NEW)


@pytest.mark.slow
def test_corrupt_base_costs_only_its_corrupt_bytes(cluster: ProcessCluster) -> None:
    copy_old_image(cluster["eu"], "us", cluster["us"])
    base = blob_file(cluster["us"], digest_of(OLD))
    base.chmod(0o600)
    with base.open("r+b") as file:
        file.write(noise(MIB))

    assert MIB < copy_new_image(cluster, "eu", "us") < 2 * MIB


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["replicator", "destination", "source"])
def test_copy_survives_a_kill(cluster: ProcessCluster, victim: str) -> None:
    eu, us = cluster["eu"], cluster["us"]
    copy_old_image(eu, "us", us)
    bytes_before = cluster.relay.delivered_bytes()["eu", "us"]
    new = b"a longer header" + OLD[: 9 * MIB] + noise(3 * MIB)
    cluster.throttle(100_000)
    push(eu, "v2", new)
    eventually(lambda: any(transfer["received_bytes"] >= 4 * MIB for transfer in replication_status(us)["transfers"]))

    if victim == "replicator":
        os.kill(us.child_pid("replicator"), signal.SIGKILL)
    else:
        cluster.kill(["us" if victim == "destination" else "eu"])
    assert digest_of(new) not in blobs_at(us)
    cluster.throttle(100_000_000)
    asyncio.run(cluster.start())

    eventually(lambda: digest_of(new) in blobs_at(us), 120)
    assert blob_file(us, digest_of(new)).read_bytes() == new
    assert cluster.relay.delivered_bytes()["eu", "us"] - bytes_before < 0.6 * len(new)
    assert not us.events("peer_digest_mismatch")


@pytest.mark.slow
@pytest.mark.parametrize("old_member", ["eu", "us"], ids=["source", "destination"])
def test_member_of_the_previous_release_gets_or_sends_only_what_changed(tmp_path: Path, old_member: str) -> None:
    previous_build = unpack_release(PREVIOUS_COMMIT, tmp_path / "previous")

    def use_previous_build(cluster: ProcessCluster) -> None:
        for node in cluster.nodes.values():
            node.use_source_root(previous_build)

    with running_cluster(tmp_path, "eu", "us", gateways=1, prepare=use_previous_build) as cluster:
        upgraded = cluster["us" if old_member == "eu" else "eu"]
        assert upgraded.stop() == 0
        upgraded.use_source_root(None)
        asyncio.run(cluster.start())

        copy_old_image(cluster["eu"], "us", cluster["us"])
        assert copy_new_image(cluster, "eu", "us") < 0.05 * len(NEW)


@pytest.mark.slow
def test_buckets_send_only_what_changed(tmp_path: Path, s3_server: SeaweedServer) -> None:
    stores = {}
    for region in ("eu", "us"):
        bucket = msgspec.structs.replace(settings(s3_server), bucket=f"{region}-{entropy.token_bytes(4).hex()}")
        with connected(bucket) as s3:
            s3.wait(s3.call("create_bucket"))
        stores[region] = node_settings(bucket)

    with running_cluster(tmp_path, "eu", "us", gateways=1, settings=stores) as cluster:
        copy_old_image(cluster["eu"], "us", cluster["us"])
        assert copy_new_image(cluster, "eu", "us") < 0.05 * len(NEW)

"""A cluster uses only its own stores, and a purge reports what it has deleted from them."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import httpx
import pytest

from bench.harness.s3_server import SeaweedServer
from chaos.harness.cluster import ProcessCluster, loopback_cluster
from chaos.harness.node import KILL_ON_PARENT_EXIT, NodeProcess, Settings
from tests.support.cli import fails, meridian
from tests.support.membership.checks import readiness, wait_for_voters
from tests.support.nodes import TEST_SETTINGS, blobs_at, wait_until_ready
from tests.support.oci_client import push_blob
from tests.support.storage.buckets import BucketStores, node_settings
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture
def bucket(s3_server: SeaweedServer, tmp_path: Path) -> Iterator[BucketStores]:
    with BucketStores(s3_server, tmp_path / "unused") as stores:
        yield stores


@contextmanager
def started_cluster(directory: Path, settings: dict[str, Settings]) -> Iterator[ProcessCluster]:
    common = {**TEST_SETTINGS, "node.gateways": 1}
    with loopback_cluster(directory, [*settings], common, relayed=(), prefix=KILL_ON_PARENT_EXIT) as cluster:
        for name, node in cluster.nodes.items():
            node.configure(settings[name])
        start(*cluster.nodes.values())
        wait_for_voters(cluster, *settings)
        cluster.initialize()
        yield cluster


def start(*nodes: NodeProcess) -> None:
    for node in nodes:
        node.start()
    wait_until_ready(*nodes)


def run(node: NodeProcess, *arguments: str, code: int = 0) -> str:
    result = meridian(*arguments, "--config", str(node.config_file), cwd=node.directory)
    assert result.returncode == code, result
    return result.stdout


def push(node: NodeProcess, content: bytes) -> str:
    with node.client() as client:
        return push_blob(client, content)


def pull(node: NodeProcess, digest: str) -> bytes:
    with node.client() as client:
        return client.get(f"/v2/team/app/blobs/{digest}").content


def start_and_expect_refusal(node: NodeProcess) -> None:
    def has_formed_a_cluster() -> bool:
        with suppress(httpx.TransportError):
            checks = node.admin("/readyz").json()
            return bool(checks.get("cluster") == checks.get("registry") == "ok")
        return False

    node.start()
    eventually(has_formed_a_cluster)
    with node.client() as client:
        assert client.get("/healthz").status_code == 503
        assert client.get("/healthz?scope=local").status_code == 503
        assert client.post("/v2/team/app/blobs/uploads/").status_code == 503
    assert "mount the original volumes" in readiness(node)
    assert node.api("/gc/unknown", method="DELETE").status_code == 503


def test_empty_cluster_refuses_the_bucket_until_the_volume_is_back(bucket: BucketStores, tmp_path: Path) -> None:
    with started_cluster(tmp_path, {"eu": node_settings(bucket.config)}) as cluster:
        node = cluster["eu"]
        digest = push(node, b"layer")
        node.wait_for("maintenance_started")
        node.stop()
        volume = node.data_dir.rename(tmp_path / "volume")

        for missing_records in ([], ["OWNER"]):  # The record of the owner can be lost.
            bucket.s3.wait(bucket.s3.delete(missing_records))
            objects = bucket.objects()
            cluster.found()
            start_and_expect_refusal(node)
            assert "mount the original volumes" in run(node, "doctor", code=1)
            node.stop()
            assert bucket.objects() == objects
            shutil.rmtree(node.data_dir)

        volume.rename(node.data_dir)
        start(node)
        assert pull(node, digest) == b"layer"
        eventually(lambda: "OWNER" in bucket.objects())


def test_create_refuses_the_bucket_of_another_cluster(bucket: BucketStores, tmp_path: Path) -> None:
    with started_cluster(tmp_path, {"eu": node_settings(bucket.config)}) as cluster:
        node = cluster["eu"]
        node.wipe()
        node.configure({"supervisor.create_wait_seconds": 0})
        assert "holds the blobs of cluster" in fails(node.directory, 1, "cluster", "create")
        assert not (node.data_dir / "identity").exists()


def test_adopted_directory_keeps_its_blobs_until_the_command(tmp_path: Path) -> None:
    with started_cluster(tmp_path, {"eu": {}}) as cluster:
        node = cluster["eu"]
        digest = push(node, b"layer")
        node.stop()
        for name in ("wal", "state"):
            shutil.rmtree(node.data_dir / name)
        cluster.found()
        start_and_expect_refusal(node)

        run(node, "admin", "adopt-store", "--yes")
        wait_until_ready(node)
        node.change_settings(gc_grace="1s")
        eventually(lambda: "meridian_gc_unknown_blobs 1" in node.admin("/metrics").text)
        assert "1 blobs that are unknown" in run(node, "doctor")
        assert json.loads(run(node, "admin", "gc", "unknown", "--json"))["members"][0]["examples"] == [digest]
        run(node, "admin", "gc", "unknown", "--delete", code=2)
        assert blobs_at(node) == {digest}
        run(node, "admin", "gc", "unknown", "--delete", "--yes")
        assert blobs_at(node) == set()


def test_purge_replacement_and_recovery_with_a_shared_bucket(bucket: BucketStores, tmp_path: Path) -> None:
    shared = {**node_settings(bucket.config), "node.region": "eu"}
    settings: dict[str, Settings] = {"eu-1": shared, "eu-2": shared, "us": {}}
    with started_cluster(tmp_path, settings) as cluster:
        first, second, us = cluster.nodes.values()
        first.change_settings(gc_grace="0s")
        secret = push(first, b"secret")
        assert pull(us, secret) == b"secret"
        eventually(lambda: secret in blobs_at(us))
        us.stop()

        result = first.api("/purges", {"digest": secret}, timeout=60).raise_for_status().json()
        assert bucket.objects("bytes/") == []
        assert [pending["member"] for pending in result["pending"]] == ["us"]
        assert "pending" in run(first, "image", "purge", secret, "--yes", code=3)
        start(us)
        eventually(lambda: secret not in blobs_at(us))
        assert first.api("/purges", {"digest": secret}).status_code == 404

        digest = push(first, b"layer")
        second.stop()
        second.wipe()
        start(second)
        assert pull(second, digest) == b"layer"

        for node in (first, second, us):
            node.stop()
        run(us, "cluster", "recover", "--yes")
        start(us)
        cluster.store_ca()
        second.wipe()
        (token,) = us.api("/cluster/tokens", {"reusable": True}).json()["tokens"]
        for node in (first, second):
            run(node, "cluster", "join", token, "--no-start")
        start(first, second)
        assert pull(first, digest) == pull(second, digest) == b"layer"

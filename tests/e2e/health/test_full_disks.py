"""Nodes with the default settings on small real volumes, which also hold their runtime directories."""

from __future__ import annotations

import json
import os
import shutil
import signal
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from random import Random

import httpx
import pytest

from chaos.harness import access, oci
from chaos.harness.cluster import ProcessCluster
from chaos.harness.images import Descriptor, digest_of, image_manifest
from chaos.harness.node import NodeProcess
from tests.support.cli import meridian
from tests.support.nodes import running_node
from tests.support.oci_client import push_image
from tests.support.partial_failures import REGIONS, Image, MonitoredCluster, RequestFailed, monitored_cluster
from tests.support.storage.volumes import Volume, small_volume
from tests.support.waiting import eventually

MIB = 1024**2
VOLUME_BYTES = 128 * MIB
RESERVE_BYTES = VOLUME_BYTES // 4


@pytest.fixture
def volumes() -> Iterator[dict[str, Volume]]:
    """A volume for each region. Its path is short enough for the default runtime directory."""
    with tempfile.TemporaryDirectory() as parent, ExitStack() as stack:
        yield {name: stack.enter_context(small_volume(Path(parent, name), VOLUME_BYTES)) for name in REGIONS}


def move_to_volume(node: NodeProcess, volume: Volume) -> None:
    node.data_dir = volume.directory / "data"
    node.data_dir.mkdir()
    node.runtime_dir = node.data_dir / "run"
    defaults = dict.fromkeys(("node.runtime_dir", "wal.segment_bytes", "wal.retain_bytes"))
    node.configure({"node.data_dir": str(node.data_dir), **defaults})


@pytest.fixture
def regions(tmp_path: Path, volumes: dict[str, Volume]) -> Iterator[MonitoredCluster]:
    def prepare(cluster: ProcessCluster) -> None:
        for name, node in cluster.nodes.items():
            move_to_volume(node, volumes[name])

    with monitored_cluster(tmp_path, prepare=prepare) as cluster:
        yield cluster
        for node in cluster.cluster.nodes.values():
            node.stop()  # This removes the files that a node keeps in memory.


def fill_stopped_node(node: NodeProcess, volume: Volume) -> None:
    """Fill the volume, and also take the space that the next start would free."""
    for name in ("run", "inventory"):
        shutil.rmtree(node.data_dir / name, ignore_errors=True)
    volume.fill()


def get_manifest(regions: MonitoredCluster, member: str, image: Image) -> httpx.Response:
    with regions.login(member, image.repository) as client:
        return oci.send(client, oci.get_manifest(image.repository, "v1"))


@pytest.mark.slow
def test_one_disk_and_then_every_disk_is_full(regions: MonitoredCluster, volumes: dict[str, Volume]) -> None:
    user = access.create_user(regions["us"], "alice", "admin")
    local = regions.push("eu", "team/local")
    remote = regions.push("us", "team/remote", layer_bytes=5 * MIB)

    volumes["eu"].fill()
    with regions.pulling("eu", local, remote) as in_eu:
        with pytest.raises(RequestFailed, match=r"507 .*STORAGE_FULL"):
            regions.push("eu", "team/refused")
        regions.wait_for_healthz("eu", 503)
        assert regions.healthz("eu", "local") == 200
        finding = regions.wait_for_finding("us", "eu", "disk", str(regions["eu"].data_dir))
        assert "enlarge" in finding["fix"]

        def is_left_behind() -> bool:
            volumes["eu"].fill()
            regions.push("us", "team/elsewhere", layer_bytes=100)
            return "meridian-stale" in get_manifest(regions, "eu", local).headers

        eventually(is_left_behind)
        regions.wait_for_alert("disk", "eu")
    assert (in_eu.errors, in_eu.succeeded > 0) == ([], True)

    for volume in volumes.values():
        volume.fill()
    with pytest.raises(RequestFailed, match="507"):
        regions.push("us", "team/refused")
    for name in REGIONS:
        regions.pull(name, remote)

    regions["eu"].kill()
    regions["us"].stop()
    regions["ap"].stop()
    for name in REGIONS:
        fill_stopped_node(regions[name], volumes[name])
    volumes["us"].fill_inodes()
    for name in REGIONS:
        regions[name].start()
    for name in REGIONS:
        regions[name].wait_for("gateway_serving")

    for name in REGIONS:
        regions.pull(name, local)
        regions.pull(name, remote)
        response = get_manifest(regions, name, local)
        assert int(response.headers["meridian-stale"]) >= 6
        assert response.elapsed.total_seconds() < 4
        with regions.connect(name) as client:
            assert client.get("/token", auth=user).status_code == 200
    regions.wait_for_alert("disk", *REGIONS)
    regions.wait_for_finding("us", "us", "disk", "inodes")

    for volume in volumes.values():
        volume.free()
    for name in REGIONS:
        regions.wait_for_recovery(name)
    regions.wait_for_alert("disk")


def test_standalone_node_frees_its_own_disk_and_restarts_on_a_full_one(
    tmp_path: Path, volumes: dict[str, Volume]
) -> None:
    volume = volumes["eu"]
    with running_node(tmp_path, gateways=1, settings=access.RBAC, start=False) as node:
        move_to_volume(node, volume)
        node.start_and_wait()
        robot = access.create_robot(node, "ci", "admin")
        leaked = access.create_robot(node, "leaked", "admin")
        layer = bytes(20 * MIB)
        with node.client() as client:
            client.auth = robot
            small = push(client, "team/small", b"layer")
            large = push(client, "team/large", layer)

            volume.fill(leave_bytes=RESERVE_BYTES * 3 // 4)
            assert oci.send(client, oci.post_blob("team/small", b"new")).status_code == 507
            assert oci.send(client, oci.put_manifest("team/small", "v2", small)).status_code == 201

            volume.fill(leave_bytes=RESERVE_BYTES * 7 // 16)
            assert oci.send(client, oci.put_manifest("team/small", "v3", small)).status_code == 507
            assert oci.send(client, oci.mount_blob("team/new", digest_of(layer), "team/large")).status_code == 507
            assert oci.send(client, oci.delete_manifest("team/small", "v2")).status_code == 202
            assert client.get("/v2/team/small/manifests/v1", auth=leaked).status_code == 200
            run_command(node, "delete", "RoleBinding", "robot-leaked")
            assert client.get("/v2/team/small/manifests/v1", auth=leaked).status_code == 401
            run_command(node, "image", "purge", digest_of(large), "--yes")
            eventually(lambda: oci.send(client, oci.post_blob("team/small", b"new")).status_code == 201)

        node.kill()
        fill_stopped_node(node, volume)
        check_restart(node, robot, small, cause="the disk is full")
        node.stop()
        fill_stopped_node(node, volume)
        volume.fill_inodes()
        check_restart(node, robot, small, cause="inodes")

        volume.free()
        eventually(lambda: node.admin("/readyz").status_code == 200)
        with node.client() as client:
            client.auth = robot
            newest = push(client, "team/small", b"another layer")
        node.stop()
        volume.remount("ro")
        check_restart(node, robot, newest, cause="read-only")
        node.stop()


def push(client: httpx.Client, repository: str, layer: bytes) -> bytes:
    """Push an image with the tag v1, and return its manifest."""
    blobs = [b"{}", layer]
    for blob in blobs:
        assert oci.send(client, oci.post_blob(repository, blob)).status_code == 201
    manifest = image_manifest([Descriptor(digest_of(blob), len(blob)) for blob in blobs], Random(0)).content
    assert oci.send(client, oci.put_manifest(repository, "v1", manifest)).status_code == 201
    return manifest


def run_command(node: NodeProcess, *arguments: str) -> None:
    result = meridian(*arguments, cwd=node.directory, MERIDIAN_CONFIG=str(node.config_file))
    assert result.returncode == 0, result.stderr


def check_restart(node: NodeProcess, robot: tuple[str, str], manifest: bytes, *, cause: str) -> None:
    """Start a standalone node that cannot write. It must serve logins and pulls, and report the cause."""
    node.start()
    node.wait_for("gateway_serving")
    with node.client() as client:
        token = client.get("/token", params={"scope": "repository:team/small:pull"}, auth=robot).json()["token"]
        client.headers["authorization"] = f"Bearer {token}"
        assert oci.send(client, oci.get_manifest("team/small", "v1")).content == manifest
        assert oci.send(client, oci.get_blob("team/small", digest_of(b"layer"))).content == b"layer"

    def disk_reasons() -> list[str]:
        return [event["reason"] for event in node.events("health_changed") if event["check"] == "disk"]

    assert cause in eventually(disk_reasons)[0]
    assert 'meridian_health_check{check="disk",state="degraded"} 1' in node.admin("/metrics").text


def test_standalone_node_backs_up_after_a_full_disk_has_stopped_its_log(tmp_path: Path) -> None:
    with (
        tempfile.TemporaryDirectory() as parent,
        small_volume(Path(parent, "eu"), VOLUME_BYTES) as volume,
        running_node(tmp_path, gateways=1, start=False) as node,
    ):
        move_to_volume(node, volume)
        node.start_and_wait()
        with node.client() as client:
            push_image(client, "v1")
        volume.fill()
        os.kill(node.child_pid("metadata"), signal.SIGKILL)
        node.wait_for("metadata_failed")
        volume.fill()

        arguments = ("backup", "create", "backup", "--without-secrets", "--json", f"--config={node.config_file}")
        result = meridian(*arguments, cwd=tmp_path)
        assert result.returncode == 0, result.stderr
        backup = json.loads(result.stdout)
        assert (backup["complete"], backup["blobs"]) == (True, 2)
        node.stop()

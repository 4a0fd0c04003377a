"""A member's disk is restored from an older copy, or its database is changed. The member that is affected halts."""

from __future__ import annotations

import asyncio
import json
import shutil
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import httpx
import pytest

from chaos.harness.cluster import ProcessCluster
from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, build_index, descriptor_of, digest_of
from chaos.harness.node import NodeProcess
from consensus.db import files
from consensus.raft.identity import Fingerprint
from consensus.system import sqlite
from node.config.loader import load
from tests.support.cli import meridian, succeeds
from tests.support.nodes import blob_file, running_cluster, wait_until_ready
from tests.support.oci_client import push_image, push_layers, retry_on_503
from tests.support.runbooks import Runbook, runbook
from tests.support.waiting import eventually

PAGE = "recover-a-node.md"
CONFIG = "/etc/meridian/meridian.toml"
APP = "/v2/team/app"
HOLD = {"kind": "ClusterSettings", "name": "default", "spec": {"default_copies": 1, "upgrade": {"hold": True}}}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ProcessCluster]:
    with running_cluster(tmp_path, "eu", "us", "ap", gateways=1, relayed=()) as running:
        yield running


def copy_disk(node: NodeProcess) -> Path:
    """Copy a running node's data directory at one instant, as a volume snapshot does."""
    node.freeze()
    shutil.copytree(node.data_dir, node.directory / "copy", ignore=shutil.ignore_patterns("*.sock"))
    node.thaw()
    return node.directory / "copy"


def restore_disk(node: NodeProcess, copy: Path, *, block_level: bool) -> None:
    shutil.rmtree(node.data_dir)
    shutil.copytree(copy, node.data_dir)
    if block_level:
        Fingerprint(node.data_dir / "wal").renew({})


def start(*nodes: NodeProcess) -> None:
    for node in nodes:
        node.start()
    wait_until_ready(*nodes)


def assert_halts(node: NodeProcess, kind: str) -> None:
    assert node.wait_for("member_halted")["kind"] == kind
    node.wait_for("gateway_serving")
    eventually(lambda: f'meridian_alarm{{kind="{kind}"}} 1.0' in node.admin("/metrics").text)
    assert node.admin("/readyz").status_code == 503


def pull(node: NodeProcess, path: str) -> bytes | None:
    with node.client() as client:
        response = retry_on_503(lambda: client.get(f"{APP}/{path}"))
    return None if response.status_code == 404 else response.raise_for_status().content


def push(node: NodeProcess, tag: str) -> bytes:
    with node.client() as client:
        return push_image(client, tag)


def salvage(book: Runbook, node: NodeProcess, **replacements: object) -> tuple[int, set[str]]:
    """Run the runbook's next salvage command, and return its exit code and the names of the lost writes."""
    result = meridian(
        *book.arguments("admin salvage", {CONFIG: node.config_file, **replacements}), "--json", cwd=node.directory
    )
    assert result.stderr == ""
    return result.returncode, {write["name"] for write in json.loads(result.stdout)["writes"]}


def check(node: NodeProcess) -> tuple[int, dict[str, str]]:
    with runbook(PAGE, "Check that the members agree") as book:
        result = meridian(*book.arguments("admin check"), "--json", f"--config={node.config_file}", cwd=node.directory)
    assert result.stderr == ""
    return result.returncode, {each["member"]: each["status"] for each in json.loads(result.stdout)["members"]}


@pytest.mark.slow
@pytest.mark.raft_only
def test_writes_lost_by_a_block_level_rollback_are_detected_and_salvaged(cluster: ProcessCluster) -> None:
    eu, us, ap = cluster.nodes.values()
    asyncio.run(cluster.move_leader("eu"))
    push(eu, "old")
    ap.stop()
    copy = copy_disk(us)
    with eu.client() as client:
        lost, contested = push_image(client, "lost"), push_image(client, "contested")
        index = build_index([descriptor_of(lost, IMAGE_MANIFEST)])
        headers = {"content-type": IMAGE_INDEX}
        retry_on_503(lambda: client.put(f"{APP}/manifests/multi", content=index, headers=headers)).raise_for_status()
        retry_on_503(lambda: client.delete(f"{APP}/manifests/old"))
    eu.apply(HOLD)
    cluster.kill(["eu", "us"])
    restore_disk(us, copy, block_level=True)
    start(us, ap)
    with ap.client() as client:
        push_layers(client, "contested", b"newer")
    newer = pull(ap, "manifests/contested")
    assert pull(us, "manifests/lost") is None

    eu.start()
    assert_halts(eu, "diverged")
    layer = f"blobs/{digest_of(b'lost' * 100)}"
    with eu.client() as client:
        paths = ("/v2/", f"{APP}/manifests/lost", f"{APP}/{layer}", "/healthz", "/healthz?scope=local")
        assert {client.get(path).status_code for path in paths} == {503}
        assert client.post(f"{APP}/blobs/uploads/").status_code == 503

    peer_api = load(us.config_file, {}).listen.peer_api
    with httpx.Client(verify=False, trust_env=False) as anonymous:  # noqa: S501
        assert anonymous.get(f"https://{peer_api}/api/v1/events").status_code in (401, 403, 404)

    names = ["ClusterSettings/default", "team/app:lost", "team/app:multi", "team/app:old", "team/app:contested"]
    names += [f"team/app@{digest_of(each)}" for each in (lost, contested, index)]
    with runbook(PAGE, "Salvage the writes of a halted member") as book:
        assert salvage(book, eu) == (0, set(names))
        assert pull(us, "manifests/lost") is None
        succeeds(eu.directory, *book.arguments("image import"), f"--server={us.address}")
    eu.kill()
    references = ("lost", "multi", "contested", digest_of(contested))
    assert [pull(us, f"manifests/{each}") for each in references] == [lost, index, newer, contested]
    assert pull(us, layer) == b"lost" * 100

    with runbook(PAGE, "Rejoin the cluster") as book:
        output = succeeds(eu.directory, *book.arguments("admin rejoin", {CONFIG: eu.config_file}))
        (previous,) = (eu.data_dir / "previous").iterdir()
        assert f"admin salvage --config {eu.config_file} --from-dir {previous}" in output
        eu.start()
        repeated = salvage(book, eu, **{"/var/lib/meridian/previous/TIME": previous})
    assert repeated == (0, set(names))
    wait_until_ready(eu)
    assert pull(eu, "manifests/lost") == lost
    assert f"add --from-dir {previous}" in succeeds(eu.directory, "admin", "salvage", f"--config={eu.config_file}")
    assert check(eu) == (0, dict.fromkeys(cluster.nodes, "ok"))


def lose_a_tag(cluster: ProcessCluster, leader: str, *, block_level: bool) -> bytes:
    """Push a tag while ap is stopped. Then stop the others, and restore us from before the push."""
    eu, us, ap = cluster.nodes.values()
    asyncio.run(cluster.move_leader(leader))
    ap.stop()
    copy = copy_disk(us)
    manifest = push(eu, "lost")
    us.stop()
    eu.stop()
    restore_disk(us, copy, block_level=block_level)
    return manifest


@pytest.mark.slow
@pytest.mark.parametrize("leader", ["us", "ap"])
@pytest.mark.raft_only
def test_member_with_the_lost_tag_halts_whichever_member_led(cluster: ProcessCluster, leader: str) -> None:
    eu, us, ap = cluster.nodes.values()
    manifest = lose_a_tag(cluster, leader, block_level=True)
    start(us, ap)
    eu.start()
    assert_halts(eu, "diverged")
    cluster.kill(["eu", "us", "ap"])
    eu.start()
    assert_halts(eu, "diverged")
    eu.stop()
    start(us, ap)

    # The state has lost its newest entries, as after a power loss, and at first a blob is missing.
    shutil.rmtree(eu.data_dir / "state")
    shutil.copytree(us.directory / "copy" / "state", eu.data_dir / "state")
    layer = blob_file(eu, digest_of(b"lost" * 100))
    layer.rename(eu.directory / "layer")
    export = ("admin", "salvage", f"--config={eu.config_file}", "--export=salvaged")
    failed = meridian(*export, "--server=us", cwd=eu.directory)
    assert (failed.returncode, "team/app:lost: the source has no blob" in failed.stderr) == (1, True), failed
    (eu.directory / "layer").rename(layer)
    succeeds(eu.directory, *export, f"--server={ap.address}")
    succeeds(eu.directory, "image", "import", "oci:salvaged", f"--server={ap.address}")
    assert pull(us, "manifests/lost") == manifest


@pytest.mark.slow
@pytest.mark.raft_only
def test_copy_that_is_written_over_the_files_of_a_crashed_member_is_recognized(cluster: ProcessCluster) -> None:
    eu, us, _ = cluster.nodes.values()
    fingerprint = us.data_dir / "wal" / "fingerprint"
    copy = copy_disk(us)
    push(eu, "lost")
    eventually(lambda: fingerprint.read_bytes() != (copy / "wal" / "fingerprint").read_bytes(), 3)
    us.kill()
    shutil.copytree(copy, us.data_dir, dirs_exist_ok=True)
    us.start()
    assert_halts(us, "copied")


@pytest.mark.slow
def test_copied_directory_cannot_lose_a_tag(cluster: ProcessCluster) -> None:
    eu, us, ap = cluster.nodes.values()
    manifest = lose_a_tag(cluster, "eu", block_level=False)
    us.start()
    ap.start()
    assert_halts(us, "copied")

    # The latest data of eu is moved to another disk.
    eu.data_dir.rename(eu.directory / "old-disk")
    shutil.copytree(eu.directory / "old-disk", eu.data_dir, ignore=shutil.ignore_patterns("*.sock"))
    with runbook(PAGE, "Clear an alarm") as book:
        succeeds(eu.directory, *book.arguments("admin clear-alarm", {CONFIG: eu.config_file}))
    start(eu)
    assert pull(ap, "manifests/lost") == manifest


@pytest.mark.raft_only
def test_rolled_back_member_that_the_leader_remembers_halts_and_rejoins(cluster: ProcessCluster) -> None:
    eu, us, ap = cluster.nodes.values()
    asyncio.run(cluster.move_leader("eu"))
    push(us, "old")
    copy = copy_disk(us)
    manifest = push(us, "v1")
    assert pull(eu, f"blobs/{digest_of(b'v1' * 100)}")
    us.stop()
    restore_disk(us, copy, block_level=True)
    us.start()
    assert_halts(us, "rolled_back")
    assert pull(eu, "manifests/v1") == pull(ap, "manifests/v1") == manifest

    us.wait_for("member_rejoining")
    us.wait_for("node_serving")
    wait_until_ready(us)
    assert pull(us, "manifests/v1") == manifest
    assert len([*us.data_dir.glob("previous/*/state")]) == 1
    assert blob_file(us, digest_of(b"old" * 100)).exists()
    eventually(blob_file(us, digest_of(b"v1" * 100)).exists, 30)  # The next periodic comparison would be later.


def edit_state(node: NodeProcess, statement: str) -> None:
    path = files.current(node.data_dir / "state")
    assert path is not None
    with closing(sqlite.connect(path, busy_seconds=30)) as connection, connection:
        assert sqlite.write(connection, statement, ())


@pytest.mark.parametrize("leader", ["eu", pytest.param("us", marks=pytest.mark.slow)])
def test_check_under_load_finds_a_changed_row(cluster: ProcessCluster, leader: str) -> None:
    eu, us, ap = cluster.nodes.values()
    asyncio.run(cluster.move_leader(leader))
    manifest, stopping = push(eu, "v1"), threading.Event()

    def keep_pushing() -> None:
        while not stopping.is_set():
            with ap.client() as client:
                push_layers(client, "load", str(cluster.state_hash("ap")).encode())

    with ThreadPoolExecutor(1) as pool:
        pushing = pool.submit(keep_pushing)
        try:
            assert check(ap) == (0, dict.fromkeys(cluster.nodes, "ok"))
            edit_state(us, "UPDATE tags SET name = 'v2' WHERE name = 'v1'")
            code, statuses = check(us)
            assert (code, statuses["eu"], statuses["ap"]) == (1, "ok", "ok")
            assert statuses["us"] in ("differs", "halted")
            assert_halts(us, "state_mismatch")
        finally:
            stopping.set()
        pushing.result()
    assert pull(eu, "manifests/v1") == manifest
    assert eu.count_events("member_halted") == ap.count_events("member_halted") == 0


@pytest.mark.slow
def test_different_log_hash_halts_a_member_only_once_a_majority_agrees(cluster: ProcessCluster) -> None:
    eu, us, ap = cluster.nodes.values()
    ap.stop()
    edit_state(us, "UPDATE meta SET log_hash = x'00'")
    for node in (eu, us):
        assert node.wait_for("hashes_disagree")["kind"] == "diverged"
        assert "meridian_hashes_disagree 1.0" in node.admin("/metrics").text
    assert check(eu) == (1, {"eu": "undecided", "us": "undecided", "ap": "unreachable"})
    assert eu.count_events("member_halted") == us.count_events("member_halted") == 0
    start(ap)
    assert_halts(us, "diverged")
    eventually(lambda: "meridian_hashes_disagree 0.0" in eu.admin("/metrics").text)

"""Real clusters that run unattended with `cluster.ca_key` and `auth.initial_admin_password_file`."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from chaos.harness.cluster import ProcessCluster, loopback_cluster
from chaos.harness.node import KILL_ON_PARENT_EXIT, NodeProcess
from consensus.state.read.view import StateReader
from consensus.system import clock, entropy
from node.pki.ca import encode_key, generate_key
from tests.support.cli import fails, succeeds
from tests.support.membership.checks import id_of, membership_of, push_tag, read_tag, readiness, wait_for_voters
from tests.support.nodes import TEST_SETTINGS, exit_reason, wait_until_ready
from tests.support.oci_client import push_blob
from tests.support.waiting import TIMEOUT_SECONDS, eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

OLD, NEW = encode_key(generate_key()), encode_key(generate_key())
PASSWORD = "correct horse battery staple"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ProcessCluster]:
    """Three members that have not been started."""
    (tmp_path / "ca.key").write_bytes(OLD)
    (tmp_path / "password").write_text(PASSWORD)
    settings = {**TEST_SETTINGS, **dict.fromkeys(("cluster.ca", "cluster.certificate", "cluster.key"))}
    settings |= {"node.gateways": 1, "cluster.ca_key": "../ca.key", "auth.initial_admin_password_file": "../password"}
    with loopback_cluster(tmp_path, settings=settings, relayed=(), prefix=KILL_ON_PARENT_EXIT) as members:
        yield members


def start(*nodes: NodeProcess) -> None:
    for node in nodes:
        node.start()
    wait_until_ready(*nodes)


def run(node: NodeProcess, *arguments: str) -> str:
    return succeeds(node.directory, *arguments, "--config", str(node.config_file))


def admins_created(cluster: ProcessCluster) -> int:
    return sum(node.count_events("first_admin_created") for node in cluster.nodes.values())


def test_cluster_forms_rotates_its_key_and_changes_its_members(
    cluster: ProcessCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    eu, us, ap = cluster.nodes.values()
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd, monkeypatch.context() as patch:
        systemd.bind(f"\0{(address := entropy.new_uuid())}")
        patch.setenv("NOTIFY_SOCKET", f"@{address}")
        eu.start()
        patch.undo()
        eventually(lambda: "waiting to join" in readiness(eu))
        assert systemd.recv(100, socket.MSG_DONTWAIT).startswith(b"STATUS=Starting")
        with pytest.raises(BlockingIOError):
            systemd.recv(100, socket.MSG_DONTWAIT)
        start(us, ap)
        systemd.settimeout(TIMEOUT_SECONDS)
        assert systemd.recv(100).startswith(b"READY=1\n")
    push_tag(eu, "v1")
    eventually(lambda: admins_created(cluster))
    run(eu, "user", "delete", "admin")
    assert "uses cluster.ca_key" in fails(eu.directory, 1, "cluster", "token")

    for count, keys in enumerate((OLD + NEW, NEW + OLD, NEW), 2):
        (tmp_path / "new.key").write_bytes(keys)
        (tmp_path / "new.key").rename(tmp_path / "ca.key")
        for node in (eu, us, ap):
            node.wait_for("certificate_issued", count)
            push_tag(node, f"step-{count}")

    old_id = id_of(membership_of(cluster, "us"), "eu")
    eu.wipe()
    start(eu)  # It has only the new key, and the others have not been restarted.
    assert wait_for_voters(cluster, "eu", "us", "ap").is_removed(old_id)
    cluster.remove_bootstrap()
    start(sa := cluster.add("sa"))
    wait_for_voters(cluster, *cluster.nodes)
    sa.wipe()
    run(us, "node", "remove", "sa", "--force")
    eventually(lambda: clock.wall_ms() > 1000 * membership_of(cluster, "us").revoked["sa"])
    start(sa)
    wait_for_voters(cluster, *cluster.nodes)
    with us.client() as source, sa.client() as target:
        assert target.get(f"/v2/team/app/blobs/{push_blob(source, b'layer')}").content == b"layer"
    assert (read_tag(sa, "v1"), admins_created(cluster)) == (b"content", 1)


@pytest.mark.raft_only
def test_lost_bootstrap_node_whose_list_blocks_its_replacement_is_replaced_as_the_guide_says(
    cluster: ProcessCluster,
) -> None:
    eu, us, ap = cluster.nodes.values()
    start(eu, us, ap)
    push_tag(eu, "v1")
    start(cluster.add("sa"), cluster.add("af"))
    wait_for_voters(cluster, *cluster.nodes)
    us.api("/cluster/members/ap", {"role": "learner"}).raise_for_status()
    eu.wipe()
    eu.start()
    advice = "meridian node remove eu --force --forget-bootstrap"
    eventually(lambda: any(advice in node.log_tail() for node in cluster.nodes.values()))

    eu.stop()
    eu.configure({"cluster.bootstrap": "", "cluster.role": "voter"})
    run(us, *advice.split()[1:])
    eventually(lambda: clock.wall_ms() > 1000 * membership_of(cluster, "us").revoked["eu"])
    run(eu, "admin", "rejoin", "--yes")
    start(eu)
    assert not wait_for_voters(cluster, "eu", "us", "sa", "af").bootstrap_lists
    assert read_tag(eu, "v1") == b"content"


def test_cluster_is_recovered_and_then_restored_from_a_backup(cluster: ProcessCluster, tmp_path: Path) -> None:
    eu, us, ap = cluster.nodes.values()
    start(eu, us, ap)
    eventually(lambda: admins_created(cluster))
    run(us, "user", "delete", "admin")
    push_tag(us, "v1")
    run(us, "backup", "create", str(tmp_path / "backups"))

    cluster.kill(cluster.nodes)
    eu.wipe()
    assert "meridian admin rejoin" in run(us, "cluster", "recover", "--yes")
    (tmp_path / "password").rename(tmp_path / "moved")
    run(us, "config", "check")
    start(us)  # Only a node without data needs the password file.
    eu.start()
    assert "initial_admin_password_file: cannot read" in exit_reason(eu)
    (tmp_path / "moved").rename(tmp_path / "password")
    for node in (eu, ap):
        run(node, "admin", "rejoin", "--yes")
    start(eu, ap)
    wait_for_voters(cluster, *cluster.nodes)
    assert read_tag(eu, "v1") == b"content"

    for node in (eu, us, ap):
        node.wipe()
    restore = ("backup", "restore", str(tmp_path / "backups"))
    assert "cluster.id is that of backup" in fails(ap.directory, 1, *restore)
    for node in (eu, us, ap):
        node.configure({"cluster.id": "d" * 32})
    run(ap, *restore)
    start(eu, us, ap)  # The node in cluster.bootstrap is eu, which must join instead of creating a cluster.
    wait_for_voters(cluster, *cluster.nodes)
    assert (read_tag(eu, "v1"), admins_created(cluster)) == (b"content", 1)
    assert "admin" not in run(eu, "user", "list")
    with closing(StateReader(eu.data_dir / "state")) as reader:  # As the leader, eu would not create it either.
        assert eu.events("snapshot_installed")
        assert reader.read_local(lambda txn: txn.kind_mod_index("User"))

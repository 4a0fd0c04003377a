"""Real nodes that all have the same token and join addresses, as those of Helm and Terraform do."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from chaos.harness.cluster import ProcessCluster, loopback_cluster
from chaos.harness.node import KILL_ON_PARENT_EXIT, NodeProcess
from chaos.harness.ports import free_addresses
from consensus.system import entropy
from tests.support.cli import fails, succeeds
from tests.support.consensus.etcd import ENGINE, running_etcd
from tests.support.membership.checks import id_of, membership_of, push_tag, read_tag, readiness, wait_for_voters
from tests.support.nodes import TEST_SETTINGS, wait_until_ready
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(300)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ProcessCluster]:
    """Three empty nodes that are waiting for a cluster."""
    token_file = tmp_path / "token"
    token_file.write_text(entropy.token_bytes(16).hex() + "\n")
    settings = {**TEST_SETTINGS, "node.gateways": 1, "cluster.token_file": str(token_file)}
    settings |= {"supervisor.create_wait_seconds": 0}
    with ExitStack() as stack:
        members = stack.enter_context(
            loopback_cluster(tmp_path, settings=settings, relayed=(), prefix=KILL_ON_PARENT_EXIT)
        )
        if ENGINE == "etcd":
            members.use_etcd(stack.enter_context(running_etcd(tmp_path)).endpoints)
        addresses = [node.setting("listen.peer_api") for node in members.nodes.values()]
        for node in members.nodes.values():
            node.before_start = None
            node.configure({"cluster.join": addresses})
        start_waiting(*members.nodes.values())
        yield members


def start_waiting(*nodes: NodeProcess) -> None:
    for node in nodes:
        node.start()
    for node in nodes:
        node.wait_for("node_waiting")


def create(cluster: ProcessCluster, name: str) -> None:
    succeeds(cluster[name].directory, "cluster", "create")
    wait_until_ready(*cluster.nodes.values())
    wait_for_voters(cluster, *cluster.nodes)


def test_nodes_wait_for_one_create_and_an_empty_node_replaces_its_lost_member(cluster: ProcessCluster) -> None:
    eu, us, ap = cluster.nodes.values()
    with us.client() as client:
        assert client.get("/healthz?scope=local").status_code == 503
    assert us.admin("/livez").is_success
    assert "run `meridian cluster create`" in readiness(us)

    create(cluster, "eu")
    push_tag(eu, "v1")
    old_id = id_of(membership_of(cluster, "us"), "eu")
    eventually(lambda: list(us.data_dir.glob("keys/*")))

    eu.wipe()
    eu.start()
    wait_until_ready(eu)
    membership = wait_for_voters(cluster, *cluster.nodes)
    assert membership.is_removed(old_id)
    assert "eu" in membership.revoked
    assert read_tag(eu, "v1") == b"content"
    assert "is running as a member of cluster" in fails(ap.directory, 1, "cluster", "create")


@pytest.mark.slow
def test_member_that_responds_is_not_replaced(cluster: ProcessCluster, tmp_path: Path) -> None:
    create(cluster, "eu")
    before = membership_of(cluster, "eu")
    raft, peer_api = free_addresses(2)
    settings = {
        key: cluster["us"].setting(key) for key in ("node.name", "node.region", "cluster.token_file", "cluster.join")
    }
    settings |= {"listen.raft": raft, "listen.peer_api": peer_api, "cluster.address": "127.0.0.1"}
    twin = cluster.nodes["twin"] = NodeProcess(tmp_path / "twin", settings, prefix=KILL_ON_PARENT_EXIT)

    start_waiting(twin)
    assert "us is a member that is responding" in readiness(twin)
    assert "it is a member of a cluster" in fails(twin.directory, 1, "cluster", "create")
    assert twin.stop() == 0
    assert membership_of(cluster, "eu").members == before.members


@pytest.mark.slow
def test_cluster_is_recovered_and_then_restored_into_a_waiting_node(cluster: ProcessCluster, tmp_path: Path) -> None:
    eu, us, ap = cluster.nodes.values()
    create(cluster, "eu")
    push_tag(us, "v1")
    succeeds(us.directory, "backup", "create", str(tmp_path / "backups"), "--without-secrets")
    eventually(lambda: list(us.data_dir.glob("keys/*")))

    cluster.kill(cluster.nodes)
    eu.wipe()
    succeeds(us.directory, "cluster", "recover", "--yes")
    us.start()
    wait_until_ready(us)
    succeeds(ap.directory, "cluster", "join", "--no-start")  # It has joined with the same token before.
    for node in (eu, ap):
        node.start()
    wait_until_ready(eu, ap)
    wait_for_voters(cluster, *cluster.nodes)

    for node in (eu, us, ap):
        node.wipe()
    start_waiting(eu, us, ap)
    succeeds(ap.directory, "backup", "restore", str(tmp_path / "backups"), "--resume-outbound")
    assert "create the cluster there" in fails(eu.directory, 1, "cluster", "create")
    create(cluster, "ap")
    assert read_tag(eu, "v1") == b"content"

"""A real member moves to another address without an operator, and its clone does not."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from chaos.harness.cluster import ProcessCluster
from chaos.harness.node import KILL_ON_PARENT_EXIT, NodeProcess
from chaos.harness.ports import free_addresses
from consensus.raft.identity import Fingerprint
from tests.support.cli import fails, succeeds
from tests.support.consensus.etcd import ENGINE
from tests.support.membership.checks import membership_of, push_tag, wait_for_voters
from tests.support.nodes import TEST_SETTINGS, running_cluster, wait_until_ready
from tests.support.oci_client import push_blob_to, retry_on_503
from tests.support.runbooks import runbook
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(300)


def use_new_address(node: NodeProcess) -> str:
    """Configure new ports, and return the Raft address."""
    raft, peer_api = free_addresses(2)
    address = f"{raft}/{peer_api.rpartition(':')[2]}"
    node.configure({"listen.raft": raft, "listen.peer_api": peer_api, "cluster.address": address})
    return raft


def recorded_address(cluster: ProcessCluster, name: str) -> str:
    member = membership_of(cluster, "eu-1").get(name)
    assert member
    return member.raft_address


def clone_of(original: NodeProcess, directory: Path) -> NodeProcess:
    """Copy a running node as a snapshot of its machine does, and give the copy another address."""
    identity = {key: original.setting(key) for key in ("node.name", "node.region")}
    clone = NodeProcess(directory, {**TEST_SETTINGS, **identity, "node.gateways": 1}, prefix=KILL_ON_PARENT_EXIT)
    use_new_address(clone)
    original.freeze()
    shutil.copytree(original.data_dir, clone.data_dir)
    original.thaw()
    Fingerprint(clone.data_dir / "wal").renew({})
    return clone


def test_member_records_its_new_address_but_a_clone_does_not(tmp_path: Path) -> None:
    with running_cluster(tmp_path, "eu-1", "us-1", gateways=1, relayed=()) as cluster:
        eu, us = cluster.nodes.values()  # With two voters, the quorum depends on the one that moves.
        assert us.stop() == 0
        address = use_new_address(us)
        us.start()
        us.wait_for("address_recorded")
        eventually(lambda: recorded_address(cluster, "us-1") == address)
        digest = push_blob_to(us, b"layer")
        with eu.client() as client:
            assert retry_on_503(lambda: client.get(f"/v2/team/app/blobs/{digest}")).content == b"layer"

        clone = clone_of(us, tmp_path / "clone")
        try:
            clone.start()
            assert clone.wait_for("member_halted")["kind"] == "copied"
            assert clone.wait_for("rejoin_delayed")["reason"] == "another node is running as this member"
            push_tag(us, "v1")
            assert recorded_address(cluster, "us-1") == address
        finally:
            clone.kill()


@pytest.mark.slow
def test_operator_replaces_an_address_that_still_works(tmp_path: Path) -> None:
    with running_cluster(tmp_path, "eu-1", "us-1", "ap-1", gateways=1, relayed=()) as cluster:
        eu, us, ap = cluster.nodes.values()
        address = us.setting("cluster.address").replace("127.0.0.1", "localhost")
        with runbook("manage-members.md", "Change a member's address") as book:
            output = succeeds(eu.directory, *book.arguments("node update", {"us-1.example.com:5200": address}))
        assert output == f"us-1 is a voter at {address.partition('/')[0]}; voters: 3\n"

        ap.kill()  # From here on, every write needs the link between eu-1 and us-1.
        push_tag(eu, "v1")
        assert ENGINE == "etcd" or "would lose its quorum" in fails(
            eu.directory, 1, "node", "update", "us-1", "--role=learner"
        )
        ap.start()
        wait_until_ready(ap)
        wait_for_voters(cluster, *cluster.nodes)

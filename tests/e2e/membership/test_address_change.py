"""A real member moves to another address, and then keeps the quorum."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.harness.ports import free_addresses
from tests.support.cli import fails, succeeds
from tests.support.consensus.etcd import ENGINE
from tests.support.membership.checks import push_tag, wait_for_voters
from tests.support.nodes import running_cluster, wait_until_ready
from tests.support.oci_client import push_blob_to, retry_on_503
from tests.support.runbooks import runbook

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def test_moved_member_is_reached_at_its_new_address_and_is_needed_for_the_quorum(tmp_path: Path) -> None:
    with running_cluster(tmp_path, "eu-1", "us-1", "ap-1", gateways=1, relayed=()) as cluster:
        eu, us, ap = cluster.nodes.values()
        raft, peer_api = free_addresses(2)
        address = f"{raft}/{peer_api.rpartition(':')[2]}"
        assert us.stop() == 0
        push_tag(eu, "v1")  # The other two have a leader again.
        with runbook("manage-members.md", "Change a member's address") as book:
            output = succeeds(eu.directory, *book.arguments("node update", {"10.1.0.7:5200": address}))
            assert output == f"us-1 is a voter at {raft}; voters: 3\n"
            us.configure({"listen.raft": raft, "listen.peer_api": peer_api, "cluster.address": address})
            us.start()
            wait_until_ready(us)
            succeeds(us.directory, *book.arguments("admin node-status"))

        ap.kill()  # From here on, every write needs the link between eu-1, which lists the old address, and us-1.
        digest = push_blob_to(us, b"layer")
        with eu.client() as client:
            assert retry_on_503(lambda: client.get(f"/v2/team/app/blobs/{digest}")).content == b"layer"

        assert ENGINE == "etcd" or "would lose its quorum" in fails(
            eu.directory, 1, "node", "update", "us-1", "--role=learner"
        )
        push_tag(eu, "v2")
        ap.start()
        wait_until_ready(ap)
        wait_for_voters(cluster, *cluster.nodes)

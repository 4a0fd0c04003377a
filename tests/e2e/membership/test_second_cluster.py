"""Two clusters that have the same CA and the same names, because the second was created on empty volumes."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.harness import oci
from chaos.harness.cluster import ProcessCluster
from consensus.db.damage import Damage, report_damage
from node.runtime.alarm import read_alarm
from tests.support.cli import fails, succeeds
from tests.support.membership.checks import membership_of, push_tag, read_tag, readiness, wait_for_voters
from tests.support.membership.second_cluster import split_into_two_clusters
from tests.support.nodes import running_cluster, wait_until_ready
from tests.support.oci_client import push_image
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

MEMBERS = ("eu", "us", "ap")
REPOSITORY = "durable/app"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ProcessCluster]:
    """`ap` is back on its original volume, which has an image. `eu` and `us` still run the second cluster."""
    with running_cluster(tmp_path, *MEMBERS, gateways=1, relayed=()) as running:
        with running["ap"].client() as client:
            push_image(client, "v1", REPOSITORY)
        split_into_two_clusters(running)
        yield running


def test_node_of_another_cluster_counts_neither_as_a_copy_nor_as_a_voter(cluster: ProcessCluster) -> None:
    eu, _, ap = cluster.nodes.values()
    ap.wait_for("gateway_serving")
    push_tag(eu, "after-the-election")
    with eu.client() as client:
        manifest = push_image(client, "v1", REPOSITORY)
        eu.set_policy({"durability": [{"repositories": [REPOSITORY], "copies": 3, "wait_on_push": True}]})
        response = oci.send(client, oci.put_manifest(REPOSITORY, "v2", manifest))

    assert response.status_code == 503
    assert "3 regions" in response.text

    status = eu.api("/cluster/status").json()
    (down,) = (row for row in status["members"] if not row["up"])
    assert down["member"] == "ap"
    assert "another cluster" in down["reason"]
    assert any(link["responded"] for link in status["links"] if (link["target"], link["port"]) == ("ap", "peer_api"))

    # Two voters are up. Raft needs both for a quorum, and with etcd one is enough.
    spare_voters = {"raft": 0, "etcd": 1}
    assert status["tolerated_failures"] == spare_voters[status["engine"]]


def test_damaged_member_uses_another_cluster_neither_for_a_repair_nor_for_a_salvage(cluster: ProcessCluster) -> None:
    ap = cluster["ap"]

    report_damage(ap.data_dir / "state", Damage("test"))

    eventually(lambda: "different clusters" in readiness(ap) or ap.count_events("state_repaired"))
    assert membership_of(cluster, "ap").cluster_id != membership_of(cluster, "eu").cluster_id

    push_tag(cluster["eu"], "after-the-election")
    refusal = fails(ap.directory, 1, "admin", "salvage", "--config", str(ap.config_file))
    assert "no event in common" in refusal


@pytest.mark.parametrize("is_removed", [False, True], ids=["member", "removed"])
def test_node_that_joined_the_second_cluster_rejoins_the_original(cluster: ProcessCluster, is_removed: bool) -> None:
    eu, us, ap = cluster.nodes.values()
    original_id = membership_of(cluster, "ap").cluster_id
    ap.wipe()
    ap.start_and_wait()
    assert wait_for_voters(cluster, *MEMBERS).cluster_id != original_id
    if is_removed:
        eu.api("/cluster/members/ap/removal", {"force": True}).raise_for_status()
        eventually(lambda: read_alarm(ap.data_dir))

    cluster.kill(MEMBERS)
    for node in (eu, us):
        node.wipe()
        (node.directory / "original").rename(node.data_dir)
        node.start()
    succeeds(ap.directory, "admin", "rejoin", "--yes")
    ap.start()
    wait_until_ready(eu, us, ap)

    assert wait_for_voters(cluster, *MEMBERS).cluster_id == original_id
    assert read_tag(ap, "v0") is None  # Only the second cluster had this tag.
    with ap.client() as client:
        assert client.get(f"/v2/{REPOSITORY}/manifests/v1").status_code == 200
        push_image(client, "v2", REPOSITORY)

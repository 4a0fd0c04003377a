"""Empty disks and new nodes never give real nodes a quorum that lacks an acknowledged write."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.harness.cluster import ProcessCluster
from tests.support.membership.checks import (
    assert_no_quorum,
    id_of,
    membership_of,
    push_tag,
    read_tag,
    readiness,
    wait_for_voters,
)
from tests.support.nodes import running_cluster, wait_until_ready
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(300)

MEMBERS = ("eu", "us", "ap")
WAITING = "waiting to join the cluster"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ProcessCluster]:
    with running_cluster(tmp_path, *MEMBERS, gateways=1, relayed=()) as running:
        yield running


def start(cluster: ProcessCluster, *names: str) -> None:
    for name in names:
        cluster[name].start()


def assert_all_have_the_tag(cluster: ProcessCluster) -> None:
    wait_until_ready(*cluster.nodes.values())
    assert {read_tag(node, "v1") for node in cluster.nodes.values()} == {b"content"}


@pytest.mark.raft_only
def test_wiped_member_forms_no_quorum_with_a_lagging_one(cluster: ProcessCluster) -> None:
    eu, us, ap = cluster.nodes.values()
    old_id = id_of(membership_of(cluster, "eu"), "us")
    assert ap.stop() == 0
    push_tag(eu, "v1")
    us.wipe()
    us.start()
    eventually(lambda: WAITING in readiness(us))
    assert eu.stop() == 0
    ap.start()
    assert_no_quorum(ap, us)

    eu.start()
    assert_all_have_the_tag(cluster)
    assert wait_for_voters(cluster, *MEMBERS).is_removed(old_id)


@pytest.mark.slow
@pytest.mark.raft_only
def test_new_nodes_form_no_quorum_with_a_lagging_member(cluster: ProcessCluster) -> None:
    eu, us, ap = cluster.nodes.values()
    assert ap.stop() == 0
    push_tag(eu, "v1")
    assert (eu.stop(), us.stop()) == (0, 0)
    sa, af = cluster.add("sa"), cluster.add("af")
    start(cluster, "ap", "sa", "af")
    assert_no_quorum(ap, sa, af)
    assert WAITING in readiness(sa)

    start(cluster, "eu", "us")
    assert_all_have_the_tag(cluster)
    wait_for_voters(cluster, *cluster.nodes)


@pytest.mark.slow
def test_wiped_founder_waits_for_its_peers_and_replaces_its_member(cluster: ProcessCluster) -> None:
    eu, before = cluster["eu"], membership_of(cluster, "eu")
    push_tag(eu, "v1")
    cluster.kill(MEMBERS)
    eu.wipe()
    eu.start()
    assert_no_quorum(eu)
    assert WAITING in readiness(eu)

    start(cluster, "us", "ap")
    assert_all_have_the_tag(cluster)
    after = wait_for_voters(cluster, *MEMBERS)
    assert (after.cluster_id, len(after.members)) == (before.cluster_id, 3)
    assert after.is_removed(id_of(before, "eu"))


@pytest.mark.slow
def test_forced_removal_revokes_the_certificate_of_a_member_whose_takeover_was_not_completed(
    cluster: ProcessCluster,
) -> None:
    eu, _, ap = cluster.nodes.values()
    ap.wipe()
    ap.start()
    eventually(lambda: membership_of(cluster, "eu").last_removed("ap"))
    ap.kill()  # The name stays unused for a few seconds.
    assert not membership_of(cluster, "eu").revoked

    eu.api("/cluster/members/ap/removal", {"force": True}).raise_for_status()
    assert "ap" in membership_of(cluster, "eu").revoked


@pytest.mark.slow
@pytest.mark.raft_only
def test_member_of_a_destroyed_cluster_does_not_mix_with_its_successor(cluster: ProcessCluster) -> None:
    eu, sa = cluster["eu"], cluster.add("sa")
    sa.start()
    wait_until_ready(sa)
    push_tag(sa, "v1")
    old = wait_for_voters(cluster, *cluster.nodes)
    cluster.kill(cluster.nodes)
    for name in MEMBERS:
        cluster[name].wipe()
    cluster.found(*MEMBERS)
    start(cluster, *MEMBERS)
    wait_until_ready(*(cluster[name] for name in MEMBERS))
    new = wait_for_voters(cluster, *MEMBERS)
    assert new.cluster_id != old.cluster_id

    applied, _ = cluster.state_hash("sa")
    sa.start()
    for number in range(2 * applied):  # The new log becomes longer than the old one.
        push_tag(eu, "v2", b"%d" % number)
    assert_no_quorum(sa)
    assert membership_of(cluster, "sa").cluster_id == old.cluster_id
    with sa.client() as client:
        assert client.get("/v2/team/app/manifests/v2").status_code != 200
    assert membership_of(cluster, "eu").members == new.members
    assert read_tag(eu, "v1") is None

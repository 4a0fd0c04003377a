"""Empty disks and edited member lists never give real nodes a quorum that lacks an acknowledged write."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.harness.cluster import ProcessCluster
from tests.support.cli import fails, meridian, succeeds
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
def test_new_nodes_in_edited_member_lists_form_no_quorum_with_a_lagging_member(cluster: ProcessCluster) -> None:
    eu, us, ap = cluster.nodes.values()
    assert ap.stop() == 0
    push_tag(eu, "v1")
    assert (eu.stop(), us.stop()) == (0, 0)
    sa, af = cluster.add("sa"), cluster.add("af")
    for node in cluster.nodes.values():  # Naming a new node as the one that bootstraps must not matter either.
        node.configure({"cluster.members": af.setting("cluster.members"), "cluster.bootstrap": "sa"})
    start(cluster, "ap", "sa", "af")
    assert_no_quorum(ap, sa, af)
    assert WAITING in readiness(sa)

    start(cluster, "eu", "us")
    assert_all_have_the_tag(cluster)
    wait_for_voters(cluster, *cluster.nodes)


@pytest.mark.slow
def test_wiped_bootstrap_node_waits_for_its_peers_and_replaces_its_member(cluster: ProcessCluster) -> None:
    eu, before = cluster["eu"], membership_of(cluster, "eu")
    assert eu.setting("cluster.bootstrap") == "eu"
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
    assert eu.count_events("cluster_created") == 1


@pytest.mark.slow
def test_wiped_bootstrap_node_that_lists_only_itself_serves_no_second_cluster(tmp_path: Path) -> None:
    with running_cluster(tmp_path, "eu", gateways=1, relayed=()) as cluster:
        eu = cluster["eu"]
        for name in ("us", "ap"):
            cluster.add(name).start()
        assert "Remove cluster.bootstrap" in eu.wait_for("membership_change_waiting")["reason"]
        assert len(membership_of(cluster, "eu").members) == 1
        eventually(lambda: WAITING in readiness(cluster["us"]))
        for command in (["doctor"], ["status"]):
            output = meridian(*command, f"--config={cluster['us'].config_file}", cwd=tmp_path).stdout
            assert WAITING in output
            assert "no quorum" not in output

        cluster.remove_bootstrap()
        wait_for_voters(cluster, *MEMBERS)
        push_tag(eu, "v1")

        eu.kill()
        eu.configure({"cluster.bootstrap": "eu"})
        eu.start()
        eventually(lambda: not eu.is_running)
        assert "eu has cluster.bootstrap and does not list ap, us" in eu.log_tail()

        eu.wipe()
        eu.start()
        eventually(lambda: "add the other members to cluster.members" in readiness(eu))

        cluster.kill(MEMBERS)
        eu.start()
        assert_no_quorum(eu)
        assert "its cluster exists" in readiness(eu)

        eu.kill()
        eu.configure({"cluster.members": cluster["ap"].setting("cluster.members")})
        start(cluster, *MEMBERS)
        assert_all_have_the_tag(cluster)
        assert eu.count_events("cluster_created") == 1


@pytest.mark.slow
@pytest.mark.raft_only
def test_voters_that_the_bootstrap_node_does_not_list_never_become_a_quorum(tmp_path: Path) -> None:
    with running_cluster(tmp_path, "eu", "us", gateways=1, relayed=()) as cluster:
        eu, us = cluster.nodes.values()
        cluster.add("ap").start_and_wait()
        cluster.add("sa").start_and_wait()
        wait_for_voters(cluster, *cluster.nodes)
        removal = eu.api("/cluster/members/us/removal", {})
        assert removal.status_code == 409
        assert "eu has cluster.bootstrap and does not list ap, sa" in removal.text

        eu.stop()  # The other leaders know its list too.
        demotion = us.api("/cluster/members/eu", {"role": "learner"})
        assert demotion.status_code == 409
        assert "Remove cluster.bootstrap from eu" in demotion.text
        forced_removal = us.api("/cluster/members/eu/removal", {"force": True})
        assert forced_removal.status_code == 409
        assert "--force --forget-bootstrap" in forced_removal.text

        eu.configure({"cluster.bootstrap": ""})
        eu.start_and_wait()
        eventually(lambda: us.api("/cluster/members/eu", {"role": "learner"}).is_success)
        wait_for_voters(cluster, "us", "ap", "sa")

        eu.stop()
        eu.configure({"cluster.bootstrap": "eu"})
        eu.start()
        eventually(lambda: not eu.is_running)
        assert "eu has cluster.bootstrap and does not list ap, sa" in eu.log_tail()


@pytest.mark.slow
@pytest.mark.parametrize("options", [["--force"], pytest.param([], marks=pytest.mark.slow)], ids=["forced", "graceful"])
def test_list_of_a_removed_bootstrap_node_applies_until_it_is_forgotten(
    cluster: ProcessCluster, options: list[str]
) -> None:
    us = cluster["us"]
    remove = ("node", "remove", f"--config={us.config_file}")
    assert "eu is still a member" in fails(us.directory, 1, *remove, "eu", "--forget-bootstrap")
    advice = "`meridian node remove eu --forget-bootstrap`"
    for _ in range(2):  # Repeating the command confirms nothing.
        removal = meridian(*remove, "eu", *options, cwd=us.directory)
        assert removal.returncode == 0, removal.stderr
        assert advice in removal.stderr
    meridian(*remove, "ap", cwd=us.directory).check_returncode()

    for name in ("sa", "af"):
        cluster.add(name).start()
    eventually(lambda: advice in us.log_tail())
    assert len(membership_of(cluster, "us").members) <= 2

    succeeds(us.directory, *remove, "eu", "--forget-bootstrap")
    wait_for_voters(cluster, "us", "sa", "af")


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
def test_two_lost_bootstrap_nodes_do_not_block_each_others_removal(cluster: ProcessCluster) -> None:
    eu, us, ap = cluster.nodes.values()
    us.stop()
    us.configure({"cluster.bootstrap": "us"})
    us.start_and_wait()
    for name in ("sa", "af", "me"):
        cluster.add(name).start_and_wait()
    wait_for_voters(cluster, *cluster.nodes)
    eventually(lambda: len(membership_of(cluster, "ap").bootstrap_lists) == 2)
    eu.stop()
    us.stop()

    remove = ("node", "remove", "--force", "--forget-bootstrap")
    assert "remove us --force --forget-bootstrap" in fails(ap.directory, 1, *remove, "eu")
    for name in ("us", "eu"):
        meridian(*remove, name, cwd=ap.directory).check_returncode()


@pytest.mark.slow
@pytest.mark.raft_only
def test_recovery_on_a_node_that_the_bootstrap_node_does_not_list_needs_a_confirmation(cluster: ProcessCluster) -> None:
    us = cluster["us"]
    sa = cluster.add("sa")
    sa.start_and_wait()
    wait_for_voters(cluster, *cluster.nodes)
    cluster.kill(cluster.nodes)

    recover = ("cluster", "recover", "--yes")
    refusal = meridian(*recover, cwd=sa.directory)
    assert refusal.returncode == 1
    assert "eu has cluster.bootstrap and does not list sa" in refusal.stderr
    assert len(membership_of(cluster, "sa").members) == 4
    succeeds(sa.directory, *recover, "--forget-bootstrap")
    assert not membership_of(cluster, "sa").bootstrap_lists

    succeeds(us.directory, *recover)
    assert membership_of(cluster, "us").bootstrap_lists == {"eu": ("ap", "eu", "us")}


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

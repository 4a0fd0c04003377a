"""A real cluster of release 0.3, whose members are listed in the configuration, is upgraded to this build."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from chaos.harness.cluster import ProcessCluster, loopback_cluster
from chaos.harness.node import KILL_ON_PARENT_EXIT, NodeProcess
from consensus.model.members import MEMBERSHIP_VERSION
from consensus.version import MAX_CLUSTER_VERSION, RELEASE
from tests.support.membership.checks import assert_no_quorum, id_of, push_tag, read_tag, readiness, wait_for_voters
from tests.support.nodes import TEST_SETTINGS, blobs_at, wait_until_ready
from tests.support.upgrade.load import RegistryLoad, RetryingClient
from tests.support.upgrade.old_build import extract_release
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(500)]

OLD_RELEASE = "0.3.0"
MEMBERS = ("eu", "us", "ap")


@pytest.fixture(scope="module")
def old_build(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return extract_release(OLD_RELEASE, tmp_path_factory.mktemp("old"))


@pytest.fixture
def cluster(tmp_path: Path, old_build: Path) -> Iterator[ProcessCluster]:
    new_keys = dict.fromkeys(("cluster.bootstrap", "cluster.role", "cluster.default_copies"))  # None removes them.
    settings = {**TEST_SETTINGS, "node.gateways": 1, **new_keys}
    with loopback_cluster(tmp_path, MEMBERS, settings, relayed=(), prefix=KILL_ON_PARENT_EXIT) as running:
        for node in running.nodes.values():
            node.use_source_root(old_build)
            node.start()
        wait_until_ready(*running.nodes.values())
        eventually(lambda: versions(running) == {MEMBERSHIP_VERSION - 1})
        yield running


def versions(cluster: ProcessCluster) -> set[int | None]:
    return {node.api("/cluster/version").json().get("cluster_version") for node in cluster.nodes.values()}


def install(build: Path | None, node: NodeProcess) -> None:
    """Restart a node with another build, or with this one if `build` is None."""
    assert node.stop() == 0
    node.use_source_root(build)
    node.start()
    wait_until_ready(node)
    assert node.admin("/status").json()["version"] == (OLD_RELEASE if build else RELEASE)


def test_rolling_upgrade_records_the_members_and_then_survives_a_wiped_disk(
    cluster: ProcessCluster, old_build: Path
) -> None:
    eu, us, ap = nodes = list(cluster.nodes.values())
    with RegistryLoad([node.address for node in nodes]) as load:
        load.wait_for_progress()
        for build, node in ((None, eu), (None, us), (old_build, eu), (None, ap)):
            install(build, node)
            node.api("/cluster/leader", {"member": node.directory.name}).raise_for_status()
            load.wait_for_progress()
        assert (versions(cluster), cluster.membership("us")) == ({MEMBERSHIP_VERSION - 1}, None)
        install(None, eu)
        before = wait_for_voters(cluster, *MEMBERS)
        eventually(lambda: versions(cluster) == {MAX_CLUSTER_VERSION})
        load.wait_for_progress()
    assert not load.failures

    eventually(lambda: blobs_at(us) <= blobs_at(eu) | blobs_at(ap))  # Images now get a second copy by default.
    us.wipe()
    us.start()
    wait_until_ready(us)
    assert wait_for_voters(cluster, *MEMBERS).is_removed(id_of(before, "us"))
    with closing(RetryingClient([us.address])) as client:
        for image in load.pushed:
            client.pull(image)


def test_member_that_is_wiped_during_the_upgrade_never_votes_and_is_replaced(cluster: ProcessCluster) -> None:
    eu, us, ap = cluster.nodes.values()
    install(None, eu)
    install(None, us)
    assert ap.stop() == 0
    push_tag(eu, "v1")
    us.wipe()
    us.start()
    eventually(lambda: "waiting to join" in readiness(us))
    assert eu.stop() == 0
    ap.start()  # It still runs the old release, and asks the empty node for its vote.
    assert_no_quorum(ap, us)

    eu.start()
    wait_until_ready(eu, ap)
    assert read_tag(ap, "v1") == b"content"
    assert "waiting to join" in readiness(us)
    install(None, ap)
    wait_until_ready(us)
    assert [each.member.name for each in wait_for_voters(cluster, *MEMBERS).removed] == ["us"]
    assert read_tag(us, "v1") == b"content"

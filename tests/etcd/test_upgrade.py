"""A real cluster of the previous release on etcd is upgraded under load, and then gets another member."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.harness.etcd import EtcdCluster
from tests.support.membership.checks import membership_of
from tests.support.upgrade.load import RegistryLoad
from tests.support.upgrade.old_build import extract_release
from tests.support.upgrade.previous_release import OLD_RELEASE, add_member, install, old_cluster
from tests.support.waiting import eventually


@pytest.mark.timeout(500)
def test_upgraded_cluster_adds_a_member(shared_etcd: EtcdCluster, tmp_path: Path) -> None:
    old_build = extract_release(OLD_RELEASE, tmp_path / "old")
    with old_cluster(old_build, tmp_path, "eu", "us", "ap", etcd=shared_etcd.endpoints) as cluster:
        assert membership_of(cluster, "eu").uses_etcd
        nodes = list(cluster.nodes.values())
        with RegistryLoad([node.address for node in nodes]) as load:
            for node in nodes:
                install(None, node, load)
            eventually(lambda: all(node.is_upgraded() for node in nodes))
            load.wait_for_progress()
        assert not load.failures

        cluster.remove_bootstrap()
        add_member(cluster, load)

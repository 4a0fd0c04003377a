"""Creates a second cluster from the configuration of a running one."""

from __future__ import annotations

from chaos.harness.cluster import ProcessCluster
from tests.support.membership.checks import push_tag, wait_for_voters
from tests.support.nodes import wait_until_ready


def split_into_two_clusters(cluster: ProcessCluster) -> None:
    """Create a cluster with the same CA on empty volumes, and then give only `ap` its original volume back."""
    eu, us, ap = cluster.nodes.values()
    for node in (eu, us, ap):
        node.kill()
        node.data_dir.rename(node.directory / "original")

    cluster.found()
    for node in (eu, us, ap):
        node.start()
    wait_until_ready(eu, us, ap)
    wait_for_voters(cluster, *cluster.nodes)
    for number in range(50):  # A node installs only a snapshot that is ahead of its state.
        push_tag(eu, f"v{number}")

    ap.wipe()
    (ap.directory / "original").rename(ap.data_dir)
    ap.start()

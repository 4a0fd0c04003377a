"""An empty node between two clusters from one configuration. On etcd, each of them can add it without a quorum."""

from __future__ import annotations

from pathlib import Path

import pytest

from consensus.cluster_log import etcd_membership
from tests.support.consensus.etcd import running_etcd
from tests.support.membership.checks import membership_of, push_tag, read_tag
from tests.support.membership.second_cluster import split_into_two_clusters
from tests.support.nodes import running_cluster, wait_until_ready
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(300)


def test_node_that_both_clusters_add_takes_part_in_only_one(tmp_path: Path) -> None:
    with (
        running_etcd(tmp_path) as etcd,
        running_cluster(tmp_path, "eu", "us", "ap", gateways=1, relayed=(), etcd=etcd) as cluster,
    ):
        _, us, ap = cluster.nodes.values()
        split_into_two_clusters(cluster)
        wait_until_ready(ap)
        us.wipe()
        old_ids = {membership_of(cluster, name).id_of("us") for name in ("eu", "ap")}

        # The node cannot be reached at the address that it announces, so it keeps asking until both have added it.
        address = us.setting("listen.raft")
        us.configure({"listen.raft": "127.0.0.1:0"})
        us.start()
        eventually(lambda: all(membership_of(cluster, name).id_of("us") not in {"", *old_ids} for name in ("eu", "ap")))
        us.kill()
        us.configure({"listen.raft": address})
        us.start()
        wait_until_ready(us)

        followed = etcd_membership(us.data_dir / "wal")
        assert followed
        assert membership_of(cluster, "us").cluster_id == followed.cluster_id
        for name in ("eu", "ap"):
            cluster_id = membership_of(cluster, name).cluster_id
            push_tag(cluster[name], "owner", cluster_id.encode())
            is_up = {row["member"]: row["up"] for row in cluster[name].api("/cluster/status").json()["members"]}
            assert is_up["us"] == (cluster_id == followed.cluster_id)
        assert read_tag(us, "owner") == followed.cluster_id.encode()

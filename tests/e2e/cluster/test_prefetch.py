"""A region that pulls every release gets the next release prefetched."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.cluster import ProcessCluster
from chaos.harness.node import NodeProcess
from tests.support.consensus.policies import prefetch_rules
from tests.support.content import MIB
from tests.support.nodes import blobs_at, replication_status, running_cluster, set_policy, show_image
from tests.support.oci_client import push_layers
from tests.support.waiting import eventually


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ProcessCluster]:
    with running_cluster(tmp_path, "eu", "us", "ap", gateways=1) as running:
        yield running


def pull_stats(node: NodeProcess, reference: str) -> dict[str, Any]:
    """Return each region's pull statistics from `meridian image show`."""
    result = show_image(node, reference, "--json")
    if result.returncode != 0:  # The cluster has no leader.
        return {"": []}
    return {each["region"]: each["pull_stats"] for each in json.loads(result.stdout)["regions"]}


def wait_for_policy(node: NodeProcess) -> None:
    """Wait until the node's replicator uses the current policy."""
    policy = eventually(lambda: (found := node.api("/replication/policy").json()).get("confirmed") and found)
    version = policy["version"]
    eventually(lambda: replication_status(node)["backlog"]["policy"] == version)


def pull(node: NodeProcess, tag: str) -> None:
    """Pull an image as a client does: first the manifest, then its blobs."""
    with node.client() as client:
        manifest = client.get(f"/v2/team/app/manifests/{tag}").raise_for_status().json()
        for each in (manifest["config"], *manifest["layers"]):
            client.get(f"/v2/team/app/blobs/{each['digest']}").raise_for_status()


@pytest.mark.slow
def test_release_is_prefetched_only_where_similar_tags_were_pulled(cluster: ProcessCluster) -> None:
    eu, us, ap = (cluster[name] for name in ("eu", "us", "ap"))
    set_policy(eu, prefetch=prefetch_rules("team/*"))
    with eu.client() as client:
        push_layers(client, "v1.0", os.urandom(1000), os.urandom(MIB))
        eventually(lambda: all(pull_stats(eu, "team/app:v1.0").values()))
        pull(us, "v1.0")
        os.kill(us.child_pid("replicator"), signal.SIGTERM)  # The pull statistics must survive a restart.
        eventually(lambda: us.events("replicator_serving")[1:])
        build = push_layers(client, "pr-7", os.urandom(1000))
        second = push_layers(client, "v1.1", os.urandom(1000), os.urandom(MIB))
        eventually(lambda: second <= blobs_at(us))
        expected_lines = (  # The output omits a replicator that does not respond within a second.
            "us: prefetched: 1 of the last 1 pushes like v#.# were pulled in this region, half of",
            "ap: not prefetched: 0 of the last 1 pushes like v#.# were pulled in this region",
        )
        eventually(lambda: all(line in show_image(us, "team/app:v1.1").stdout for line in expected_lines))
        pull(us, "v1.1")
        eventually(lambda: 'meridian_prefetch_images_total{outcome="pulled"} 1.0' in us.admin("/metrics").text)
        assert not (second | build) & blobs_at(ap)
        assert not build & blobs_at(us)
        set_policy(eu, prefetch=prefetch_rules("other/*"))
        wait_for_policy(us)
        third = push_layers(client, "v1.2", os.urandom(1000))
        set_policy(eu, prefetch=prefetch_rules("other/*", "more/*"))
        wait_for_policy(us)  # The replicator has now also processed the earlier push.
        set_policy(
            eu,
            prefetch=prefetch_rules("team/*"),
            rules=[{"name": "tools", "repositories": ["tools"], "regions": ["us"]}],
        )
        tool = push_layers(client, "v1", os.urandom(1000), repository="tools")
        eventually(lambda: tool <= blobs_at(us))
        assert not third & blobs_at(us)

"""A healthy idle member logs nothing at the default level."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from chaos.harness.cluster import ProcessCluster
from tests.support.nodes import running_cluster
from tests.support.waiting import eventually

IDLE_SECONDS = 35.0  # This is longer than the interval of every poll between members, and of every idle controller.


def lines_logged_while_probed(cluster: ProcessCluster, seconds: float) -> list[str]:
    """Scrape and probe the members as Prometheus, Kubernetes and DNS do, and return their new log lines."""
    offsets = {node: len(node.log_file.read_bytes()) for node in cluster.nodes.values()}
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        for node in offsets:
            for path in ("/metrics", "/livez", "/readyz"):
                node.admin(path)
            with node.client() as client:
                client.get("/healthz")
                client.get("/healthz?scope=local")
        time.sleep(1)
    return [
        line for node, offset in offsets.items() for line in node.log_file.read_bytes()[offset:].decode().splitlines()
    ]


@pytest.mark.slow
@pytest.mark.exclusive  # An overloaded member is not healthy, and logs that.
def test_idle_members_log_nothing_while_they_are_scraped_and_probed(tmp_path: Path) -> None:
    with running_cluster(tmp_path, "eu", "us", "ap", gateways=1, relayed=()) as cluster:
        eventually(lambda: not lines_logged_while_probed(cluster, 3))  # The start has ended.
        assert lines_logged_while_probed(cluster, IDLE_SECONDS) == []

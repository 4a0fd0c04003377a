"""Replication deadlines in real clusters: late images are counted and reported against the rule's SLO."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.cluster import ProcessCluster
from tests.support.cli import meridian
from tests.support.consensus.policies import prefetch_rules
from tests.support.content import MIB
from tests.support.nodes import blobs_at, frozen_child, replication_status, running_cluster, set_policy
from tests.support.oci_client import push_layers
from tests.support.waiting import eventually

RULE = {"name": "soon", "repositories": ["**"], "regions": ["us"], "deadline_seconds": 30, "slo": 0.75}
LATE = RULE | {"deadline_seconds": 1}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ProcessCluster]:
    with running_cluster(tmp_path, "eu", "us", gateways=1) as running:
        yield running


@pytest.mark.slow
def test_late_image_is_counted_and_reported(cluster: ProcessCluster) -> None:
    eu, us = cluster["eu"], cluster["us"]

    def backlog() -> dict[str, Any]:
        return dict(replication_status(us)["backlog"])

    def hour() -> dict[str, Any]:
        return dict(backlog()["slos"][0]["hour"])

    with eu.client() as client:
        set_policy(eu, rules=[RULE])
        eventually(lambda: backlog()["slos"])
        blobs = push_layers(client, "v1", os.urandom(1000))
        eventually(lambda: hour()["images"])
        assert blobs <= blobs_at(us)
        assert hour() == {"images": 1, "late": 0, "burn_rate": 0.0}
        set_policy(eu, rules=[LATE])
        eventually(lambda: backlog()["slos"][0]["deadline_seconds"] == 1)
        cluster.throttle(512 * 1024)
        blobs = push_layers(client, "v2", os.urandom(30 * MIB), os.urandom(2 * MIB))
        eventually(lambda: hour()["late"])
        assert hour() == {"images": 1, "late": 1, "burn_rate": 4.0}
        pending = backlog()
        assert (pending["complete"], pending["remaining_bytes"]) == (True, pending["size_bytes"])
        expected_lines = (
            "rule 'soon': 1 of 1 images missed the 1.0 s deadline in the last hour, 4 times what its SLO allows",
            "left to fetch for the policy",
        )
        eventually(  # The output omits a replicator that does not respond within a second.
            lambda: all(line in meridian("region", "transfers", cwd=us.directory).stdout for line in expected_lines)
        )
        assert 'meridian_policy_images_total{outcome="late",rule="soon"} 1.0' in us.admin("/metrics").text
        cluster.throttle(1e9)
        eventually(lambda: blobs <= blobs_at(us))
        eventually(lambda: backlog()["age_seconds"] == backlog()["eta_seconds"] == 0)


@pytest.mark.slow
def test_image_delayed_by_a_frozen_region_counts_as_late(tmp_path: Path) -> None:
    """A policy change during the freeze must not reset the count."""
    rule = RULE | {"deadline_seconds": 5}
    with running_cluster(tmp_path, "eu", "us", "ap", gateways=1) as cluster:
        eu, us = cluster["eu"], cluster["us"]

        def images() -> tuple[int, int]:
            hour = replication_status(us)["backlog"]["slos"][0]["hour"]
            return hour["images"], hour["late"]

        set_policy(eu, rules=[rule])
        eventually(lambda: replication_status(us)["backlog"]["slos"])
        with frozen_child(us.child_pid("metadata")):
            set_policy(eu, rules=[rule], prefetch=prefetch_rules("other/*"))  # This retries until there is a leader.
            with eu.client() as client:
                push_layers(client, "v1", os.urandom(1000))
            time.sleep(6)  # Keeps the region frozen past the deadline.
        eventually(lambda: images() == (1, 1))

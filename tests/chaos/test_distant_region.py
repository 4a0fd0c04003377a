"""Real nodes behind the relay: a region that is 900 ms away does not slow the pushes in the others."""

from __future__ import annotations

import asyncio
import os
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from chaos.harness.cluster import LISTENERS, ProcessCluster
from chaos.harness.node import NodeProcess
from tests.support.cli import meridian
from tests.support.nodes import running_cluster
from tests.support.oci_client import push_layers
from tests.support.waiting import eventually

MAX_SLOWDOWN = 1.2


def move_ap(cluster: ProcessCluster, round_trip_seconds: float) -> None:
    for other in ("us", "eu"):
        cluster.relay.set_round_trip("ap", other, round_trip_seconds)


def median_push_seconds(node: NodeProcess, count: int = 15) -> float:
    durations = []
    with node.client() as client:
        for _ in range(count):
            started_at = time.monotonic()
            push_layers(client, "latest", os.urandom(1000), os.urandom(1000))
            durations.append(time.monotonic() - started_at)
    return statistics.median(durations)


def leader_of(node: NodeProcess) -> str | None:
    leader: str | None = node.admin("/status").json()["leader"]
    return leader


def has_lease(node: NodeProcess) -> bool:
    return node.count_events("lease_acquired") > node.count_events("lease_ended")


@pytest.mark.timeout(340)
def test_distant_region_gives_up_its_lease_and_the_leadership(tmp_path: Path) -> None:
    with running_cluster(tmp_path, "us", "eu", "ap", gateways=1, relayed=LISTENERS) as cluster:
        us, eu, ap = cluster.nodes.values()
        cluster.relay.set_round_trip("us", "eu", 0.08)
        move_ap(cluster, 0.15)
        asyncio.run(cluster.move_leader("us"))
        eventually(lambda: has_lease(ap))
        before = median_push_seconds(us)

        move_ap(cluster, 0.35)
        leases_ended = ap.count_events("lease_ended")
        with ThreadPoolExecutor() as pool:
            list(pool.map(median_push_seconds, [us, eu, ap] * 2))
        assert ap.count_events("lease_ended") == leases_ended

        move_ap(cluster, 0.9)
        eventually(lambda: not has_lease(ap))
        as_follower = median_push_seconds(us)
        assert "too far from the leader" in meridian("node", "list", cwd=us.directory).stdout
        move_ap(cluster, 0.15)
        eventually(lambda: has_lease(ap))

        asyncio.run(cluster.move_leader("ap"))
        move_ap(cluster, 0.9)
        eventually(lambda: leader_of(us) in {"us", "eu"} and has_lease(us) and not has_lease(ap))
        after_handover = median_push_seconds(us)
        print(f"median push: {before:.3f} s before, {as_follower:.3f} s and {after_handover:.3f} s after")  # noqa: T201
        assert max(as_follower, after_handover) <= MAX_SLOWDOWN * before

        leader, survivor = (us, eu) if leader_of(us) == "us" else (eu, us)
        leader.kill()
        eventually(lambda: leader_of(survivor) in {"ap", survivor.setting("node.name")})
        eventually(lambda: survivor.admin("/readyz").is_success)
        median_push_seconds(survivor, count=1)


@pytest.mark.timeout(200)
def test_half_connected_leader_hands_over_but_not_to_a_drained_region(tmp_path: Path) -> None:
    with running_cluster(tmp_path, "us", "eu", "ap", gateways=1, relayed=LISTENERS) as cluster:
        us, eu, ap = cluster.nodes.values()
        asyncio.run(cluster.move_leader("us"))
        assert meridian("region", "drain", "eu", "--no-wait", cwd=us.directory).returncode == 0

        cluster.relay.cut([("us", "ap")])
        time.sleep(16)  # Longer than the detection of the cut and the wait before a handover.
        assert not us.count_events("slow_leader_transfer")

        assert meridian("region", "undrain", "eu", cwd=us.directory).returncode == 0
        eventually(lambda: leader_of(eu) == "eu" and has_lease(ap))
        median_push_seconds(ap, count=1)

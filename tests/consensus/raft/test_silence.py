"""Tests of the silence that votes report, from which a new leader counts its wait for the old read leases."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from consensus.model.members import EtcdTarget
from consensus.raft.election import MEMBERSHIP_SETTLE_SECONDS
from consensus.transport.port import Message
from tests.support.raft.simulated_cluster import (
    BOOTTIME_OFFSET_SECONDS,
    STEP_SECONDS,
    TIMING,
    SimulatedCluster,
    simulated_cluster,
)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[SimulatedCluster]:
    """An idle cluster whose leader is `a`, and whose membership has long been unchanged."""
    with simulated_cluster(tmp_path, bootstrap="a") as cluster:
        assert cluster.wait_for_roles() is cluster.members["a"]
        cluster.run(MEMBERSHIP_SETTLE_SECONDS)
        yield cluster


def boottime(cluster: SimulatedCluster) -> float:
    return cluster.now + BOOTTIME_OFFSET_SECONDS


def elected_silence(cluster: SimulatedCluster) -> float | None:
    """Wait for a leader, and return the time from which it counts its wait."""
    proof = cluster.elect().core.leader_proof
    assert proof is not None
    return proof.predecessors_silent_since


def fail_over(cluster: SimulatedCluster) -> float | None:
    cluster.stop("a")
    return elected_silence(cluster)


def test_wait_counts_from_the_last_heartbeat(cluster: SimulatedCluster) -> None:
    failed_at = boottime(cluster)
    assert fail_over(cluster) == pytest.approx(failed_at, abs=TIMING.heartbeat + 2 * STEP_SECONDS)
    assert boottime(cluster) > failed_at + TIMING.election_min - TIMING.heartbeat


@pytest.mark.parametrize("winner", ["b", "c"])
def test_wait_counts_from_the_most_recent_contact_of_any_voter(cluster: SimulatedCluster, winner: str) -> None:
    cluster.isolate("c")
    cluster.run(5)
    proof = cluster.members["a"].core.leader_proof
    assert proof is not None

    cluster.heal()
    cluster.filter = lambda sender, _, message: message["type"] != "pre_vote" or sender == winner
    silent_since = fail_over(cluster)
    assert cluster.leader is cluster.members[winner]
    assert silent_since is not None
    assert silent_since >= proof.confirmed_at


def test_restart_counts_as_a_contact(cluster: SimulatedCluster) -> None:
    cluster.stop("a")
    cluster.stop("b")
    cluster.run(5)
    restarted_at = boottime(cluster)
    cluster.start("b")
    assert elected_silence(cluster) == pytest.approx(restarted_at, abs=2 * STEP_SECONDS)


@pytest.mark.parametrize("report", [None, -1, "9000", float("inf")])
def test_vote_without_a_valid_silence_means_the_full_wait(cluster: SimulatedCluster, report: object) -> None:
    def replace_report(_: str, __: str, message: Message) -> bool:
        if message.pop("silent_ms", None) is not None and report is not None:
            message["silent_ms"] = report
        return True

    cluster.filter = replace_report
    assert fail_over(cluster) is None


def test_transfer_means_the_full_wait(cluster: SimulatedCluster) -> None:
    assert cluster.run(3, lambda: cluster.members["a"].core.transfer_leadership("b"))
    assert cluster.run(3, lambda: cluster.members["b"].core.has_committed_in_term)
    assert elected_silence(cluster) is None


@pytest.mark.parametrize("seconds", [0.2, MEMBERSHIP_SETTLE_SECONDS])
def test_only_a_recent_membership_change_means_the_full_wait(cluster: SimulatedCluster, seconds: float) -> None:
    membership = cluster.members["a"].core.membership
    assert membership is not None
    cluster.propose("a", membership.with_member(replace(membership.members[-1], lease=False)))
    cluster.run(seconds)
    assert (fail_over(cluster) is None) == (seconds < MEMBERSHIP_SETTLE_SECONDS)


def test_migration_means_the_full_wait(cluster: SimulatedCluster) -> None:
    membership = cluster.members["a"].core.membership
    assert membership is not None
    target = EtcdTarget("attempt", ("http://etcd:2379",), "/meridian", hold=True)
    cluster.propose("a", replace(membership, version=membership.version + 1, etcd=target))
    cluster.run(MEMBERSHIP_SETTLE_SECONDS)
    assert fail_over(cluster) is None

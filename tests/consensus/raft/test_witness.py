"""A witness can win an election, and does not keep the leadership."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.raft.simulated_cluster import SimulatedCluster, simulated_cluster


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[SimulatedCluster]:
    """The leader a, the voter b and the witness c. The witness wins ties between equal logs, by its name."""
    with simulated_cluster(tmp_path, bootstrap="a") as cluster:
        membership = cluster.wait_for_roles().core.membership
        assert membership
        cluster.propose("a", membership.with_member(membership.members[-1].with_role("witness")))
        cluster.run(0.5)
        yield cluster


def test_witness_with_the_longest_log_is_elected_and_hands_over(cluster: SimulatedCluster) -> None:
    cluster.isolate("b")
    results = cluster.propose("a", b"only on a and c")
    assert cluster.run(1, lambda: bool(results))
    cluster.stop("a")
    cluster.heal()

    assert cluster.run(20, lambda: cluster.members["c"].core.is_leader)
    assert cluster.run(2, lambda: cluster.members["b"].core.has_committed_in_term)
    assert b"only on a and c" in [payload for _, payload in cluster.log("b").values()]


def test_leader_that_stops_does_not_choose_the_witness(cluster: SimulatedCluster) -> None:
    term = cluster.members["a"].core.term
    assert cluster.members["a"].core.transfer_leadership(None)
    assert cluster.run(2, lambda: cluster.members["b"].core.is_leader)
    assert cluster.members["b"].core.term == term + 1

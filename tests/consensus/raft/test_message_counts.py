"""The number of messages that a leader sends to learners, and its batches under overload."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from consensus.raft.leader import LEARNER_HEARTBEAT_SECONDS
from consensus.transport.port import Message
from tests.support.raft.simulated_cluster import SimulatedCluster, simulated_cluster


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[SimulatedCluster]:
    """An idle cluster of three voters and two learners, whose leader is `a`."""
    with simulated_cluster(tmp_path, "abcde", bootstrap="a") as cluster:
        assert cluster.wait_for_roles() is cluster.members["a"]
        cluster.run(1)
        yield cluster


def names(cluster: SimulatedCluster, *, voter: bool) -> list[str]:
    return [name for name, member in cluster.members["a"].core.peers.items() if member.voter == voter]


def count_appends(cluster: SimulatedCluster, *, only_with_entries: bool = False) -> Counter[str]:
    """Count the AppendEntries messages from now on, by receiver."""
    counts = Counter[str]()

    def count(_: str, receiver: str, message: Message) -> bool:
        if message["type"] == "append_entries" and (message["entries"] or not only_with_entries):
            counts[receiver] += 1
        return True

    cluster.filter = count
    return counts


def test_reads_of_one_learner_send_no_messages_to_the_others(cluster: SimulatedCluster) -> None:
    reader, other = names(cluster, voter=False)
    counts = count_appends(cluster)
    started_at = cluster.now
    for _ in range(30):
        results = cluster.read_index(reader)
        cluster.run(0.09)
        assert results == [cluster.members["a"].core.commit]

    assert 0 < counts[other] <= 1 + (cluster.now - started_at) / LEARNER_HEARTBEAT_SECONDS
    assert cluster.members[other].core.leader == "a"


def test_learner_gets_an_entry_and_its_commit_in_one_message(cluster: SimulatedCluster) -> None:
    learner, _ = names(cluster, voter=False)
    counts = count_appends(cluster)
    for number in range(20):
        cluster.propose("a", b"%d" % number)
        cluster.run(0.07)
        assert len(cluster.log(learner)) == number + 1
    assert counts[learner] <= 21


def test_overloaded_leader_sends_few_large_batches(cluster: SimulatedCluster) -> None:
    voter, _ = names(cluster, voter=True)
    leader = cluster.members["a"]
    leader.batch_seconds = 0.1
    counts = count_appends(cluster, only_with_entries=True)
    for number in range(50):
        cluster.propose("a", b"%d" % number)
        cluster.step()

    assert cluster.run(1, lambda: len(cluster.log(voter)) == 50)
    assert counts[voter] <= 30  # One in each round, and one with each commit index.

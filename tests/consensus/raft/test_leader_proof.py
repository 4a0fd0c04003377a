"""Tests of leadership confirmations, which date from the start of a round that a majority acknowledged."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from consensus.log.port import LeaderProof
from consensus.raft import leader
from consensus.transport.port import Message
from tests.support.consensus.leadership_suite import LeaderLog, LeadershipSuite, OpenLeader, wait_for_proof
from tests.support.raft.engines import open_member, raft_cluster, until_usable
from tests.support.raft.memory_network import InMemoryNetwork
from tests.support.raft.simulated_cluster import (
    BOOTTIME_OFFSET_SECONDS,
    STEP_SECONDS,
    TIMING,
    SimulatedCluster,
    acknowledgement,
    simulated_cluster,
)


class TestSingleMember(LeadershipSuite):
    @pytest.fixture
    def open_leader(self, tmp_path: Path) -> OpenLeader:
        async def open_leader() -> LeaderLog:
            return open_member(tmp_path, InMemoryNetwork(), "a", ("a",))

        return open_leader


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[SimulatedCluster]:
    """An idle cluster whose leader is `a`."""
    with simulated_cluster(tmp_path) as cluster:
        cluster.elect("a")
        cluster.run(1)
        yield cluster


def leader_proof(cluster: SimulatedCluster, name: str = "a") -> LeaderProof:
    proof = cluster.members[name].core.leader_proof
    assert proof is not None
    return proof


def boottime(cluster: SimulatedCluster) -> float:
    return cluster.now + BOOTTIME_OFFSET_SECONDS


def start_round(cluster: SimulatedCluster, seconds: float = 10.0) -> tuple[int, float]:
    """Advance the clock and start a round that reaches no follower. Return its number and start time."""
    cluster.cut_links = {("a", "b"), ("a", "c")}
    cluster.in_flight = []
    cluster.now += seconds
    core = cluster.members["a"].core
    core.broadcast()
    return core.round, boottime(cluster)


def transfer_leadership(cluster: SimulatedCluster, old: str, new: str) -> None:
    core = cluster.members[new].core
    assert cluster.run(3, lambda: cluster.members[old].core.transfer_leadership(new))
    assert cluster.run(3, lambda: core.has_committed_in_term)


def test_heartbeats_confirm_leadership_as_of_their_send_time(cluster: SimulatedCluster) -> None:
    last = 0.0
    for _ in range(10):
        cluster.run(TIMING.idle_heartbeat + STEP_SECONDS)
        proof = leader_proof(cluster)
        assert proof.confirmed_at > last
        assert boottime(cluster) - proof.confirmed_at <= TIMING.idle_heartbeat + 4 * STEP_SECONDS
        last = proof.confirmed_at
    assert cluster.members["b"].core.leader_proof is cluster.members["c"].core.leader_proof is None


def test_heartbeats_are_less_frequent_only_while_a_majority_responds(cluster: SimulatedCluster) -> None:
    leader = cluster.members["a"].core
    cluster.run(1)
    first_round = leader.round
    cluster.run(10 * TIMING.idle_heartbeat)
    assert leader.round - first_round in (9, 10)

    cluster.isolate("a")
    assert cluster.run(1, lambda: leader.round >= first_round + 12)
    assert leader.next_heartbeat_at - leader.inbox_drained_at <= TIMING.heartbeat + STEP_SECONDS


def test_no_confirmation_before_committing_in_the_current_term(tmp_path: Path) -> None:
    with simulated_cluster(tmp_path) as cluster:
        cluster.filter = lambda _, __, message: message["type"] != "next_node_idx"
        core = cluster.members["a"].core
        core.election_deadline = 0
        assert cluster.run(1, lambda: core.is_leader)
        cluster.handle("a", "b", acknowledgement(core.term, core.storage.last_index, round=core.round))
        assert core.is_round_confirmed(core.round)
        assert core.leader_proof is None
        cluster.filter = lambda *_: True
        assert cluster.run(1, lambda: core.has_committed_in_term)
        proof = leader_proof(cluster)
        assert (proof.term, proof.term_start_index, proof.commit) == (core.term, core.storage.last_index, core.commit)
        assert proof.confirmed_at <= boottime(cluster)


def test_confirmation_dates_from_round_start_not_from_the_reply(cluster: SimulatedCluster) -> None:
    core = cluster.members["a"].core
    round_number, started = start_round(cluster)
    cluster.now += 0.5
    cluster.handle("a", "c", acknowledgement(core.term, 2, round=round_number))
    assert leader_proof(cluster).confirmed_at == started


def test_reply_does_not_confirm_a_later_round(cluster: SimulatedCluster) -> None:
    core = cluster.members["a"].core
    first, started = start_round(cluster)
    start_round(cluster)
    cluster.handle("a", "b", acknowledgement(core.term, 2, round=first))
    assert leader_proof(cluster).confirmed_at == started


def test_replies_from_another_term_confirm_nothing(cluster: SimulatedCluster) -> None:
    core = cluster.members["a"].core
    before = leader_proof(cluster)
    round_number, _ = start_round(cluster)
    for term in (core.term - 1, core.term + 1):
        cluster.handle("a", "b", acknowledgement(term, 2, round=round_number))
        cluster.handle("a", "c", acknowledgement(term, 2, round=round_number))
    assert leader_proof(cluster) == before


def test_paused_leader_gains_no_newer_confirmation(cluster: SimulatedCluster) -> None:
    """Replies that arrive during the pause confirm only the round that started before it."""
    core = cluster.members["a"].core
    core.broadcast()
    started = boottime(cluster)
    cluster.deliver()
    for name in "bc":
        cluster.members[name].step()
    cluster.now += 60.0
    cluster.deliver()
    cluster.members["a"]._process_messages()
    assert leader_proof(cluster).confirmed_at == started


def test_deposed_leader_has_no_confirmation(cluster: SimulatedCluster) -> None:
    term = leader_proof(cluster).term
    cluster.isolate("a")
    cluster.run(1.5 * TIMING.check_quorum_timeout, lambda: cluster.members["a"].core.leader_proof is None)
    assert cluster.members["a"].core.leader_proof is None
    cluster.elect("b")
    proof = leader_proof(cluster, "b")
    assert proof.term > term
    assert proof.term_start_index > cluster.members["a"].core.commit
    cluster.heal()
    transfer_leadership(cluster, "b", "a")
    assert leader_proof(cluster).term > proof.term
    assert leader_proof(cluster).term_start_index > proof.term_start_index, (
        "the earlier term's index must not be reused"
    )


def test_reelected_leader_discards_rounds_of_its_earlier_term(cluster: SimulatedCluster) -> None:
    cluster.isolate("a")
    assert cluster.run(2 * TIMING.check_quorum_timeout, lambda: not cluster.members["a"].core.is_leader)
    cluster.elect("b")
    cluster.heal()
    elected = boottime(cluster)
    transfer_leadership(cluster, "b", "a")
    assert leader_proof(cluster).confirmed_at >= elected


def test_five_member_cluster_needs_two_replies(tmp_path: Path) -> None:
    with simulated_cluster(tmp_path, "abcde") as cluster:
        cluster.elect("a")
        cluster.run(1)
        core = cluster.members["a"].core
        before = leader_proof(cluster).confirmed_at
        cluster.cut_links = {("a", name) for name in "bcde"}
        cluster.in_flight = []
        cluster.now += 0.5
        core.broadcast()
        cluster.handle("a", "d", acknowledgement(core.term, 2, round=core.round))
        assert leader_proof(cluster).confirmed_at == before
        cluster.handle("a", "b", acknowledgement(core.term, 2, round=core.round))
        assert leader_proof(cluster).confirmed_at == boottime(cluster)


def test_reply_that_commits_an_entry_also_confirms_its_round(cluster: SimulatedCluster) -> None:
    """A committed entry can be published immediately, because its confirmation needs no further message or round."""
    cluster.run(1)
    sent_at: list[float] = []
    rounds: set[int] = set()

    def record_rounds(_: str, __: str, message: Message) -> bool:
        if message["type"] == "append_entries":
            if message["entries"]:
                sent_at.append(boottime(cluster))
            rounds.add(message["round"])
        return True

    cluster.filter = record_rounds
    results = cluster.propose("a", b"x")
    last = cluster.members["a"].core.round
    assert cluster.run(1, lambda: bool(results))
    proof = leader_proof(cluster)
    assert proof.commit == results[0]
    assert proof.confirmed_at >= sent_at[0]
    assert len({each for each in rounds if each > last}) <= 2, "expected one round to replicate and one to commit"


def test_unconfirmed_rounds_are_bounded(cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader, "_MAX_UNCONFIRMED_ROUNDS", 5)
    core = cluster.members["a"].core
    _, started = start_round(cluster)
    for _ in range(20):
        cluster.now += 0.01
        core.broadcast()
    assert len(core._round_starts) <= 5
    cluster.handle("a", "b", acknowledgement(core.term, 2, round=core.round))
    assert started <= leader_proof(cluster).confirmed_at <= started + 0.05, "expected the newest retained round"
    round_number, started = start_round(cluster)
    cluster.handle("a", "b", acknowledgement(core.term, 2, round=round_number))
    assert leader_proof(cluster).confirmed_at == started


async def test_members_are_notified_of_a_new_leader(tmp_path: Path) -> None:
    async with raft_cluster(tmp_path) as logs:
        (old,) = (name for name, log in logs.items() if log.status.is_leader)
        term = (await wait_for_proof(logs[old])).term
        assert all(log.leader_proof is None for name, log in logs.items() if name != old)
        await logs[old].append(b"x")
        while not await logs[old].transfer_leadership():
            await logs[old].leadership_changed()
        while logs[old].leader_proof is not None:
            await logs[old].leadership_changed()
        while (new := logs[old].status.leader) in {None, old}:
            await logs[old].leadership_changed()
        assert new is not None
        assert (await wait_for_proof(logs[new])).term > term
        await until_usable(logs[old])

"""Directed scenarios for membership changes, wiped disks and rolled-back disks.

Each scenario runs twice: it must pass on the production code, and fail without the guard that it targets. The
simulation in chaos/simulation covers the guards that random faults reach.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from chaos.simulation.mutations.membership import DIRECTED_GUARDS, disable_membership_guard
from consensus.errors import LogUnavailable, MembershipRefused
from consensus.leases import LEASE_SECONDS, drift_margin
from consensus.model.members import Membership
from consensus.raft.core import RaftCore
from consensus.raft.membership import NAME_REUSE_SECONDS
from consensus.raft.messages import decode_message
from consensus.raft.pysyncobj_pin import RaftRole
from consensus.raft.status import describe_joining
from consensus.transport.port import Message
from tests.support.raft.simulated_cluster import SimulatedCluster, simulated_cluster

Scenario = Callable[[SimulatedCluster], None]


def core(cluster: SimulatedCluster, name: str) -> RaftCore:
    return cluster.members[name].core


def membership(cluster: SimulatedCluster, name: str) -> Membership:
    result = core(cluster, name).membership
    assert result is not None
    return result


def demoted(old: Membership, name: str) -> Membership:
    return old.with_member(next(replace(each, voter=False) for each in old.members if each.name == name))


def commit(cluster: SimulatedCluster, name: str, payload: bytes | Membership) -> None:
    results = cluster.propose(name, payload)
    assert cluster.run(5, lambda: bool(results))
    assert isinstance(results[0], int)
    cluster.run(0.2)  # The followers learn the commit index.


def copy_disk(cluster: SimulatedCluster, name: str) -> Path:
    return Path(shutil.copytree(cluster.directory / name, cluster.directory / f"{name}.copy"))


def halts(cluster: SimulatedCluster) -> dict[str, str]:
    return {name: error.kind for name, error in cluster.halted.items()}


def hand_over(cluster: SimulatedCluster, old: str, new: str) -> None:
    assert cluster.members[old].move_leader(new)
    assert cluster.run(5, lambda: core(cluster, new).has_committed_in_term)
    cluster.run(0.2)


# Wiped disks and membership changes


def late_acknowledgement_does_not_count_for_the_replacement(cluster: SimulatedCluster) -> None:
    cluster.propose("a", b"x")
    assert cluster.run(1, lambda: any(sender == "c" and "success" in each for sender, _, each in cluster.in_flight))
    late = next(each for sender, _, each in cluster.in_flight if sender == "c" and "success" in each)
    cluster.restore("c", None)
    new_id = core(cluster, "c").identity.member.id
    assert cluster.run(15, lambda: any(each.id == new_id for each in membership(cluster, "a").members))
    core(cluster, "a").handle("c", decode_message(late))
    assert core(cluster, "a").match_index("c") == 0


def node_joins_although_its_first_addition_was_lost(cluster: SimulatedCluster) -> None:
    cluster.names.append("d")
    cluster.cut_links = {("a", "b"), ("a", "c")}
    cluster.start("d")
    assert cluster.run(0.9, lambda: membership(cluster, "a").get("d") is not None)
    cluster.run(0.5)
    cluster.stop("a")
    cluster.wait_for_roles()


def old_voters_elect_a_leader_after_a_lost_demotion(cluster: SimulatedCluster) -> None:
    cluster.cut_links = {("a", "b")}
    cluster.propose("a", demoted(membership(cluster, "a"), "c"))
    cluster.run(0.5)
    cluster.stop("a")
    cluster.elect()


def member_follows_a_leader_that_it_had_removed(cluster: SimulatedCluster) -> None:
    cluster.isolate("a")
    cluster.propose("a", membership(cluster, "a").without("b"))
    cluster.run(0.1)
    cluster.filter = lambda sender, _, message: (sender, message["type"]) != ("c", "pre_vote")
    assert cluster.run(10, lambda: core(cluster, "b").has_committed_in_term)
    commit(cluster, "b", b"x")
    cluster.heal()
    assert cluster.run(5, lambda: cluster.log("a") == cluster.log("b"))


def votes_do_not_count_after_a_snapshot_has_demoted_the_candidate(cluster: SimulatedCluster) -> None:
    candidate, voter = core(cluster, "c"), core(cluster, "b")
    cluster.stop("a")
    cluster.filter = lambda sender, _, message: sender == "c" or message["type"] in {"pre_vote_granted", "hello"}
    assert cluster.run(10, lambda: candidate.role == RaftRole.CANDIDATE)
    cluster.members["c"].apply_snapshot(100, 1, demoted(membership(cluster, "c"), "c"))
    ids = {"from": voter.identity.member.id, "to": candidate.identity.member.id}
    candidate.handle("b", decode_message({"type": "response_vote", "term": candidate.term} | ids))
    assert not candidate.is_leader


def deposed_leader_with_a_learner(cluster: SimulatedCluster) -> None:
    """Let `b` take over and commit an entry, while `a` hears only from the learner `d`."""
    cluster.names.append("d")
    cluster.start("d")
    assert not cluster.wait_for_roles().core.peers["d"].voter
    cluster.cut_links = {(sender, receiver) for sender in "bc" for receiver in "ad"}
    hand_over(cluster, "a", "b")
    commit(cluster, "b", b"x")
    assert core(cluster, "a").is_leader


def learner_does_not_confirm_a_deposed_leader(cluster: SimulatedCluster) -> None:
    deposed_leader_with_a_learner(cluster)
    results, proof = cluster.read_index("a"), core(cluster, "a").leader_proof
    cluster.run(0.1)
    assert (results, core(cluster, "a").leader_proof) == ([], proof)


def learner_gets_no_read_index_from_a_deposed_leader(cluster: SimulatedCluster) -> None:
    deposed_leader_with_a_learner(cluster)
    results = cluster.read_index("d")
    assert cluster.run(6, lambda: bool(results))
    assert isinstance(results[0], LogUnavailable)


# Rolled-back disks


def peer_remembers_the_position_of_a_rolled_back_member(cluster: SimulatedCluster) -> None:
    copy = copy_disk(cluster, "c")
    commit(cluster, "a", b"x")
    cluster.restore("c", copy)
    cluster.run(1)
    assert halts(cluster) == {"c": "rolled_back"}


def diverge(cluster: SimulatedCluster, *, extra_term: bool = False, lost: int = 1) -> None:
    """Let `b` and `c` commit an entry, roll `c` back, and let `a` and `c` commit others. `b` stays isolated.

    Both sides elect a leader in term 2. With `extra_term`, `a` and `c` then move on to term 3.
    """
    copy = copy_disk(cluster, "c")
    cluster.stop("a")
    cluster.filter = lambda sender, _, message: (sender, message["type"]) != ("c", "pre_vote")
    cluster.elect()
    for _ in range(lost):
        commit(cluster, "b", b"lost")
    cluster.isolate("b")
    cluster.restore("c", copy)
    cluster.start("a")
    assert cluster.run(10, lambda: core(cluster, "a").has_committed_in_term and not core(cluster, "b").is_leader)
    commit(cluster, "a", b"new")
    assert core(cluster, "a").term == core(cluster, "b").term == 2
    if extra_term:
        hand_over(cluster, "a", "c")


def reconnect_without_positions(cluster: SimulatedCluster) -> None:
    """Heal the partition. `c` has passed the position that `b` remembers, so that only the histories differ."""
    cluster.heal()
    cluster.run(3)
    assert halts(cluster) == {"b": "diverged"}


def member_halts_if_the_same_term_has_other_entries(cluster: SimulatedCluster) -> None:
    diverge(cluster)
    reconnect_without_positions(cluster)


def member_halts_if_a_later_term_has_other_entries(cluster: SimulatedCluster) -> None:
    diverge(cluster, extra_term=True)
    reconnect_without_positions(cluster)


def member_halts_if_uncommitted_entries_only_appear_to_match(cluster: SimulatedCluster) -> None:
    diverge(cluster)
    cluster.stop("b")
    cluster.start("b")  # It has applied nothing, so it no longer knows that its entries are committed.
    reconnect_without_positions(cluster)


def member_refuses_its_vote_to_another_history(cluster: SimulatedCluster) -> None:
    diverge(cluster, extra_term=True)
    cluster.stop("c")
    cluster.heal()
    granted: list[Message] = []

    def record(sender: str, _: str, message: Message) -> bool:
        if sender == "b" and message["type"] in {"pre_vote_granted", "response_vote"}:
            granted.append(message)
        return True

    cluster.filter = record
    cluster.run(6)
    assert not granted
    assert cluster.leader is None


SCENARIOS: dict[Scenario, str] = {
    late_acknowledgement_does_not_count_for_the_replacement: "replies from another member id are ignored",
    node_joins_although_its_first_addition_was_lost: "learners receive only committed memberships",
    old_voters_elect_a_leader_after_a_lost_demotion: "learners receive only committed memberships",
    member_follows_a_leader_that_it_had_removed: "a member links to every node that may lead",
    votes_do_not_count_after_a_snapshot_has_demoted_the_candidate: "a snapshot ends an election",
    learner_does_not_confirm_a_deposed_leader: "learners do not confirm leadership",
    learner_gets_no_read_index_from_a_deposed_leader: "a learner that requests a read index does not count",
    peer_remembers_the_position_of_a_rolled_back_member: "a member checks the position that its peers remember",
    member_halts_if_the_same_term_has_other_entries: "a follower checks the leader's history",
    member_halts_if_a_later_term_has_other_entries: "a follower checks the leader's history",
    member_halts_if_uncommitted_entries_only_appear_to_match: "a follower detects two leaders of one term",
    member_refuses_its_vote_to_another_history: "votes require the same history",
}


@pytest.mark.e2e
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_scenario_passes_and_detects_its_mutation(scenario: Scenario, tmp_path: Path) -> None:
    with simulated_cluster(tmp_path / "intact", bootstrap="a") as cluster:
        cluster.wait_for_roles()
        scenario(cluster)
    with simulated_cluster(tmp_path / "mutated", bootstrap="a") as cluster:
        cluster.wait_for_roles()
        with disable_membership_guard(SCENARIOS[scenario]), pytest.raises(AssertionError):
            scenario(cluster)


def test_diverged_member_does_not_halt_the_rolled_back_one_that_the_quorum_needs(tmp_path: Path) -> None:
    with simulated_cluster(tmp_path, bootstrap="a") as cluster:
        cluster.wait_for_roles()
        diverge(cluster, lost=5)  # `b` remembers a position that `c` has not reached again.
        cluster.filter = lambda _, __, message: message["type"] == "hello"
        cluster.heal()
        cluster.run(1.5)
        cluster.filter = lambda *_: True
        cluster.run(10)
        assert halts(cluster) == {"b": "diverged"}
        assert cluster.leader is not None


def test_every_directed_guard_has_a_scenario() -> None:
    assert set(SCENARIOS.values()) == set(DIRECTED_GUARDS)


def test_leader_refuses_a_change_that_would_lose_the_quorum(tmp_path: Path) -> None:
    with simulated_cluster(tmp_path, bootstrap="a") as cluster:
        cluster.wait_for_roles()
        cluster.stop("c")
        cluster.step()
        (error,) = cluster.propose("a", membership(cluster, "a").without("b"))
        assert isinstance(error, MembershipRefused)
        assert "it would have 2 voters, and c is not responding" in str(error)


def test_snapshot_carries_the_membership(tmp_path: Path) -> None:
    with simulated_cluster(tmp_path, bootstrap="a") as cluster:
        cluster.wait_for_roles()
        cluster.isolate("c")
        commit(cluster, "a", demoted(membership(cluster, "a"), "c"))
        leader, follower = core(cluster, "a"), core(cluster, "c")
        assert follower.is_voter
        cluster.members["c"].apply_snapshot(leader.commit, leader.term, leader.membership)
        assert (follower.membership, follower.is_voter) == (leader.membership, False)


def test_name_is_reused_only_after_its_lease_has_ended() -> None:
    assert LEASE_SECONDS + 2 * drift_margin(LEASE_SECONDS) < NAME_REUSE_SECONDS


def test_wiped_founder_waits_for_its_peers_and_replaces_its_member(tmp_path: Path) -> None:
    with simulated_cluster(tmp_path, bootstrap="a") as cluster:
        cluster.wait_for_roles()
        before = membership(cluster, "a")
        commit(cluster, "a", b"kept")
        cluster.isolate("a")
        assert cluster.restore("a", None).core.is_empty
        assert not cluster.run(6, lambda: not core(cluster, "a").is_empty)

        cluster.heal()
        cluster.wait_for_roles()
        after = membership(cluster, "a")
        assert (after.cluster_id, len(after.voters)) == (before.cluster_id, 3)
        assert after.is_removed(before.members[0].id)
        assert [payload for _, payload in cluster.log("a").values()] == [b"kept"]


def test_node_accepts_messages_from_only_one_cluster(tmp_path: Path) -> None:
    with simulated_cluster(tmp_path, bootstrap="a") as cluster:
        cluster.wait_for_roles()
        cluster.isolate("c")
        empty = cluster.restore("c", None).core
        member = core(cluster, "b")

        def accepts(node: RaftCore, cluster_id: str) -> bool:
            message = {"type": "append_entries", "to": node.identity.member.id, "cluster_id": cluster_id}
            return node.accepts("a", decode_message(message | {"term": 1, "round": 1, "number": 1}))

        assert not accepts(member, "second")
        assert accepts(member, membership(cluster, "b").cluster_id)
        assert [accepts(empty, cluster_id) for cluster_id in ("first", "second", "first")] == [True, False, True]
        assert "ignores the one with the id second" in describe_joining(empty, None)

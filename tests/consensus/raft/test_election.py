"""Tests of Raft elections: pre-vote, the voting rules, and the durability of votes."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from consensus.raft.hardstate import HardState
from consensus.transport.port import Message
from tests.support.raft.simulated_cluster import TIMING, SimulatedCluster, simulated_cluster

FAR_FUTURE = 10**9


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[SimulatedCluster]:
    """A cluster whose election timers never expire unless the test expires them."""
    with simulated_cluster(tmp_path) as cluster:
        for member in cluster.members.values():
            member.core.election_deadline = FAR_FUTURE
        yield cluster


def deliver(cluster: SimulatedCluster, name: str, message: Message, sender: str = "a") -> list[Message]:
    """Deliver `message` to a member, run one step, and return the messages that it sends."""
    cluster.receive(name, sender, message)
    cluster.members[name].step()
    return cluster.take_sent()


def vote_request(kind: str, term: int, index: int = 1, last_term: int = 0, **fields: object) -> Message:
    return {"type": kind, "term": term, "last_log_index": index, "last_log_term": last_term, **fields}


def test_single_member_elects_itself_immediately(tmp_path: Path) -> None:
    with simulated_cluster(tmp_path, "a") as cluster:
        cluster.step()
        assert cluster.members["a"].core.is_leader
        assert cluster.run(0.1, lambda: cluster.members["a"].core.has_committed_in_term)


def test_pre_vote_does_not_change_the_term(cluster: SimulatedCluster) -> None:
    (reply,) = deliver(cluster, "b", vote_request("pre_vote", 7))
    assert reply == {"type": "pre_vote_granted", "term": 7, "last_log_index": 1}
    assert cluster.members["b"].core.term == 0


@pytest.mark.parametrize(("index", "last_term", "granted"), [(3, 1, True), (2, 1, False), (9, 0, False), (1, 2, True)])
def test_pre_votes_and_votes_require_an_up_to_date_log(
    cluster: SimulatedCluster, index: int, last_term: int, granted: bool
) -> None:
    core = cluster.members["b"].core
    for _ in range(2):
        core.storage.add(b"\x00x", core.storage.last_index + 1, 1)
    replies = deliver(cluster, "b", vote_request("pre_vote", 5, index, last_term))
    assert [reply["type"] for reply in replies] == ["pre_vote_granted"] * granted
    replies = deliver(cluster, "b", vote_request("request_vote", 5, index, last_term, transfer=False))
    assert [reply["type"] for reply in replies] == ["response_vote"] * granted
    assert core.term == 5


def test_candidate_with_stale_term_learns_the_current_term(cluster: SimulatedCluster) -> None:
    deliver(cluster, "b", vote_request("request_vote", 5, transfer=False))
    assert deliver(cluster, "b", vote_request("pre_vote", 4), sender="c") == [{"type": "stale", "term": 5}]
    deliver(cluster, "a", {"type": "stale", "term": 5}, sender="b")
    assert cluster.members["a"].core.term == 5
    deliver(cluster, "a", {"type": "stale", "term": 3}, sender="b")
    assert cluster.members["a"].core.term == 5


def test_vote_requests_are_ignored_while_the_leader_is_active(cluster: SimulatedCluster) -> None:
    cluster.elect("a")
    term = cluster.members["b"].core.term
    cluster.run(0.3)
    cluster.in_flight = []
    for kind in ("pre_vote", "request_vote"):
        for name in "ab":  # The leader itself, and a follower.
            assert deliver(cluster, name, vote_request(kind, term + 5, 99, 99, transfer=False), sender="c") == []
    assert cluster.members["b"].core.term == term
    cluster.now += TIMING.election_min + 0.1
    (reply,) = deliver(cluster, "b", vote_request("pre_vote", term + 5, 99, 99), sender="c")
    assert reply["type"] == "pre_vote_granted"


def test_transfer_vote_is_granted_despite_an_active_leader(cluster: SimulatedCluster) -> None:
    cluster.elect("a")
    term = cluster.members["b"].core.term
    cluster.run(0.3)
    cluster.in_flight = []
    replies = deliver(cluster, "b", vote_request("request_vote", term + 1, 99, 99, transfer=True), sender="c")
    assert [reply["type"] for reply in replies] == ["response_vote"]


def test_timeout_now_is_accepted_only_from_the_leader(cluster: SimulatedCluster) -> None:
    cluster.elect("a")
    term = cluster.members["b"].core.term
    cluster.in_flight = []
    assert deliver(cluster, "b", {"type": "timeout_now", "term": term}, sender="c") == []
    replies = deliver(cluster, "b", {"type": "timeout_now", "term": term}, sender="a")
    assert {reply["type"] for reply in replies} == {"request_vote"}
    assert all(reply["transfer"] is True for reply in replies)


def test_member_votes_once_per_term_across_restarts(cluster: SimulatedCluster) -> None:
    assert len(deliver(cluster, "b", vote_request("request_vote", 5, transfer=False), sender="a")) == 1
    assert deliver(cluster, "b", vote_request("request_vote", 5, transfer=False), sender="c") == []
    cluster.stop("b")
    cluster.start("b")
    cluster.members["b"].core.election_deadline = FAR_FUTURE
    cluster.in_flight = []
    assert deliver(cluster, "b", vote_request("request_vote", 5, transfer=False), sender="c") == []
    assert len(deliver(cluster, "b", vote_request("request_vote", 6, transfer=False), sender="c")) == 1


def test_vote_is_persisted_before_it_is_sent(cluster: SimulatedCluster) -> None:
    stored: list[tuple[int, str | None]] = []

    def record_stored_vote(sender: str, _: str, message: Message) -> bool:
        if message["type"] in {"response_vote", "request_vote"}:
            hard_state = HardState.open(cluster.directory / sender).stored
            stored.append((hard_state.term, hard_state.voted_for))
        return True

    cluster.filter = record_stored_vote
    deliver(cluster, "b", vote_request("request_vote", 5, transfer=False), sender="a")
    assert stored == [(5, "a")]
    cluster.elect("c")
    assert stored[1] == (6, "c")


def test_isolated_candidate_does_not_increase_its_term(cluster: SimulatedCluster) -> None:
    core = cluster.members["a"].core
    cluster.isolate("a")
    core.election_deadline = 0
    cluster.run(10)
    assert core.term == 0
    cluster.heal()
    assert cluster.run(3, lambda: core.is_leader)
    assert core.term == 1


def test_simultaneous_candidates_do_not_split_the_vote(cluster: SimulatedCluster) -> None:
    cluster.isolate("c")
    for name in "ab":
        cluster.members[name].core.election_deadline = 0
    assert cluster.run(0.5, lambda: cluster.members["a"].core.is_leader)
    assert cluster.members["a"].core.term == 1, "the first election must succeed"


def test_simultaneous_candidate_with_longer_log_wins(cluster: SimulatedCluster) -> None:
    storage = cluster.members["b"].core.storage
    storage.add(b"\x00x", storage.last_index + 1, 0)
    cluster.isolate("c")
    for name in "ab":
        cluster.members[name].core.election_deadline = 0
    assert cluster.run(0.5, lambda: cluster.members["b"].core.is_leader)
    assert cluster.members["b"].core.term == 1


def test_repeated_pre_votes_postpone_the_election_timer_only_once(cluster: SimulatedCluster) -> None:
    core = cluster.members["b"].core
    core.election_deadline = 0
    cluster.filter = lambda _, __, message: message["type"] != "pre_vote_granted"
    deliver(cluster, "b", vote_request("pre_vote", 0))
    due = core.election_deadline
    assert TIMING.election_min / 3 <= due - cluster.now <= 2 * TIMING.election_min / 3
    for _ in range(5):
        cluster.now += 0.1
        deliver(cluster, "b", vote_request("pre_vote", 0))
    assert core.election_deadline == due
    core._last_leader_contact = cluster.now - 2 * TIMING.election_min  # As if a leader had been in contact since then.
    deliver(cluster, "b", vote_request("pre_vote", 0))
    assert core.election_deadline > due


def test_pre_vote_reply_to_another_request_is_ignored(cluster: SimulatedCluster) -> None:
    core = cluster.members["a"].core
    core.election_deadline = 0
    pre_votes = [
        message for message in deliver(cluster, "a", {"type": "nothing"}, "b") if message["type"] == "pre_vote"
    ]
    assert len(pre_votes) == 2
    for term, index in ((1, 1), (0, 9)):
        replies = deliver(cluster, "a", {"type": "pre_vote_granted", "term": term, "last_log_index": index}, sender="b")
        assert replies == []
    replies = deliver(cluster, "a", {"type": "pre_vote_granted", "term": 0, "last_log_index": 1}, sender="b")
    assert {reply["type"] for reply in replies} == {"request_vote"}
    assert all(reply["transfer"] is False for reply in replies)


def test_vote_from_another_term_is_ignored(cluster: SimulatedCluster) -> None:
    core = cluster.members["a"].core
    core.election_deadline = 0
    deliver(cluster, "a", {"type": "nothing"}, "b")
    deliver(cluster, "a", {"type": "pre_vote_granted", "term": 0, "last_log_index": 1}, sender="b")
    assert core.term == 1
    for term in (0, 2):
        deliver(cluster, "a", {"type": "response_vote", "term": term}, sender="b")
    assert not core.is_leader
    deliver(cluster, "a", {"type": "response_vote", "term": 1}, sender="b")
    assert core.is_leader


@pytest.mark.parametrize(
    "message",
    [
        {},
        {"type": "append_entries"},
        {"type": "unknown", "term": 1},
        {"type": "append_entries", "term": 1},
        {"type": "append_entries", "term": "1"},
        {"type": "append_entries", "term": True},
        {"type": "append_entries", "term": -1},
        {"type": "append_entries", "term": 2**64},
        {"type": "pre_vote", "term": 1},
        {"type": "pre_vote", "term": 1, "last_log_term": None, "last_log_index": 3},
        {"type": "request_vote", "term": 1},
        {"type": "response_vote", "term": 10**18},
        {"type": "timeout_now", "term": 1},
        {"type": "status", "term": 1},
    ],
    ids=repr,
)
def test_malformed_messages_are_dropped(cluster: SimulatedCluster, message: Message) -> None:
    core = cluster.members["b"].core
    replies = [reply for reply in deliver(cluster, "b", message) if reply["type"] != "next_node_idx"]
    assert replies == []
    assert (core.commit, core.storage.last_index, core.is_leader) == (1, 1, False)
    cluster.elect("a")


@pytest.mark.parametrize("ids", [{}, {"from": "id-a"}, {"from": "id-a", "to": "id-of-an-earlier-b"}])
def test_messages_without_the_recipients_id_are_ignored(cluster: SimulatedCluster, ids: Message) -> None:
    member = cluster.members["b"]
    member.receive("a", vote_request("request_vote", 5, 99, 99, transfer=True) | ids)
    member.step()
    assert cluster.take_sent() == []
    assert member.core.term == 0

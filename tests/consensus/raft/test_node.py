"""Tests of `RaftNode`: proposals and reads are forwarded to the leader, complete once, and never succeed falsely."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from consensus.errors import LogError, LogUnavailable
from consensus.raft import node as node_module
from consensus.raft.node import MAX_INBOX, REQUEST_TIMEOUT_SECONDS
from consensus.transport.port import Message
from tests.support.raft.simulated_cluster import TIMING, SimulatedCluster, simulated_cluster


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[SimulatedCluster]:
    """A cluster in which every member knows that `a` is the leader."""
    with simulated_cluster(tmp_path) as cluster:
        cluster.elect("a")
        cluster.run(0.5)
        yield cluster


def wait_for_result(
    cluster: SimulatedCluster, results: list[int | LogError], seconds: float = REQUEST_TIMEOUT_SECONDS + 2
) -> int | LogError:
    assert cluster.run(seconds, lambda: bool(results)), "the request did not complete"
    (result,) = results
    return result


def assert_unavailable(cluster: SimulatedCluster, results: list[int | LogError], match: str) -> None:
    result = wait_for_result(cluster, results)
    assert isinstance(result, LogUnavailable)
    assert match in str(result)


def drop(cluster: SimulatedCluster, *kinds: str) -> None:
    cluster.filter = lambda _, __, message: message["type"] not in kinds


def intercept(cluster: SimulatedCluster, *kinds: str) -> list[Message]:
    """Intercept messages of these types, and return the list that collects them."""
    intercepted: list[Message] = []

    def collect(_: str, __: str, message: Message) -> bool:
        if message["type"] in kinds:
            intercepted.append(message)
        return message["type"] not in kinds

    cluster.filter = collect
    return intercepted


@pytest.mark.parametrize("name", ["a", "b", "c"])
def test_proposal_on_any_member_returns_its_index(cluster: SimulatedCluster, name: str) -> None:
    for text in (b"one", b"two"):
        index = wait_for_result(cluster, cluster.propose(name, text))
        assert isinstance(index, int)
        assert cluster.commits[name][-1] >= index, "the commit must be reported before the result"
        assert cluster.log(name)[index][1] == text


@pytest.mark.parametrize("name", ["a", "b"])
def test_read_index_covers_acknowledged_proposals(cluster: SimulatedCluster, name: str) -> None:
    index = wait_for_result(cluster, cluster.propose("c", b"x"))
    read = wait_for_result(cluster, cluster.read_index(name))
    assert isinstance(index, int)
    assert isinstance(read, int)
    assert read >= index


def test_requesting_follower_counts_towards_the_read_quorum(cluster: SimulatedCluster) -> None:
    drop(cluster, "append_entries")
    assert isinstance(wait_for_result(cluster, cluster.read_index("b"), seconds=0.1), int), (
        "a follower's read needs no round"
    )
    read_results = cluster.read_index("a")
    assert not cluster.run(0.3, lambda: bool(read_results)), "the leader's own read needs a round"


def test_read_request_from_another_term_confirms_nothing(cluster: SimulatedCluster) -> None:
    intercepted = intercept(cluster, "read_at", "append_entries")
    cluster.receive("a", "b", {"type": "read", "term": cluster.members["a"].core.term + 1, "request": 5})
    cluster.run(0.2)
    assert "read_at" not in {message["type"] for message in intercepted}


def test_five_member_read_needs_one_more_follower(tmp_path: Path) -> None:
    with simulated_cluster(tmp_path, "abcde") as cluster:
        cluster.elect("a")
        cluster.run(0.5)
        drop(cluster, "append_entries")
        read_results = cluster.read_index("b")
        assert not cluster.run(0.3, lambda: bool(read_results)), "two of five members are not a majority"
        cluster.filter = lambda _, receiver, message: message["type"] != "append_entries" or receiver == "c"
        assert isinstance(wait_for_result(cluster, read_results, seconds=0.3), int)


def test_requests_fail_without_a_leader(tmp_path: Path) -> None:
    with simulated_cluster(tmp_path) as cluster:
        assert isinstance(cluster.propose("a", b"x")[0], LogUnavailable)
        assert isinstance(cluster.read_index("a")[0], LogUnavailable)


def test_lost_forwarded_requests_time_out(cluster: SimulatedCluster) -> None:
    drop(cluster, "propose", "read")
    started = cluster.now
    read_results = cluster.read_index("b")
    assert_unavailable(cluster, cluster.propose("b", b"x"), "request timed out")
    assert_unavailable(cluster, read_results, "request timed out")
    assert cluster.now - started <= REQUEST_TIMEOUT_SECONDS + 0.1


def test_proposal_with_lost_reply_times_out_but_may_commit(cluster: SimulatedCluster) -> None:
    drop(cluster, "proposed")
    assert_unavailable(cluster, cluster.propose("b", b"x"), "request timed out")
    assert [payload for _, payload in cluster.log("b").values()] == [b"x"], "the entry must still be committed"


def test_proposal_reply_arriving_after_the_commit_succeeds(cluster: SimulatedCluster) -> None:
    intercepted = intercept(cluster, "proposed")
    results = cluster.propose("b", b"x")
    cluster.run(1)
    assert results == []
    (result,) = intercepted
    assert cluster.commits["b"][-1] >= result["index"]
    cluster.receive("b", "a", result)
    assert wait_for_result(cluster, results) == result["index"]


def test_overwritten_entry_is_not_acknowledged(cluster: SimulatedCluster) -> None:
    cluster.isolate("a")
    own = cluster.propose("a", b"lost")
    cluster.members["a"].step()
    cluster.run(0.1)
    cluster.members["b"].core.election_deadline = 0
    assert cluster.run(10, lambda: cluster.leader is not cluster.members["a"] and cluster.leader is not None)
    leader = next(name for name in "bc" if cluster.members[name] is cluster.leader)
    cluster.propose(leader, b"kept")
    cluster.heal()
    assert_unavailable(cluster, own, "")
    cluster.run(2)
    assert [payload for _, payload in cluster.log("a").values()] == [b"kept"]


def test_partitioned_leader_rejects_reads(cluster: SimulatedCluster) -> None:
    cluster.isolate("a")
    assert_unavailable(cluster, cluster.read_index("a"), "this member is no longer the leader")


def test_leader_change_fails_forwarded_requests(cluster: SimulatedCluster) -> None:
    drop(cluster, "propose", "read")
    proposed, read_results = cluster.propose("b", b"x"), cluster.read_index("b")
    assert cluster.members["a"].core.transfer_leadership("c")
    assert_unavailable(cluster, proposed, "the leader has changed")
    assert_unavailable(cluster, read_results, "the leader has changed")


def test_follower_can_request_a_leadership_transfer(cluster: SimulatedCluster) -> None:
    term = cluster.members["a"].core.term
    assert cluster.members["b"].move_leader("c"), "b must forward the request to a"
    assert cluster.run(1, lambda: cluster.leader is cluster.members["c"])
    assert cluster.members["c"].core.term == term + 1
    late = {"type": "transfer_leader", "term": term, "peer": "a"}
    cluster.receive("c", "b", late)
    cluster.run(1)
    assert cluster.leader is cluster.members["c"], "a request from an earlier term must be ignored"


def test_lagging_member_becomes_leader_after_catching_up(cluster: SimulatedCluster) -> None:
    cluster.isolate("c")
    cluster.propose("a", b"x")
    cluster.run(0.3)
    assert not cluster.members["a"].move_leader("c")
    cluster.heal()
    assert cluster.run(2, lambda: cluster.members["a"].move_leader("c"))
    assert cluster.run(1, lambda: cluster.leader is cluster.members["c"])


@pytest.mark.parametrize(("seconds", "missing_entries"), [(TIMING.check_quorum_timeout + 0.1, 0), (0.1, 5000)])
def test_transfer_to_unresponsive_or_lagging_member_does_not_block_writes(
    cluster: SimulatedCluster, seconds: float, missing_entries: int
) -> None:
    leader = cluster.members["a"].core
    cluster.isolate("c")
    for _ in range(missing_entries):
        leader.add(b"x")
    cluster.run(seconds)
    assert not leader.transfer_leadership("c")
    assert leader.accepts_proposals


def test_non_leader_rejects_forwarded_requests(cluster: SimulatedCluster) -> None:
    """The member `b` wrongly has `c` as its leader."""
    cluster.filter = lambda sender, receiver, message: (sender, receiver) != ("a", "b")
    cluster.members["b"].core.leader_node = next(
        node for node in cluster.members["b"].core.other_voters if node.id == "c"
    )
    proposed, read_results = cluster.propose("b", b"x"), cluster.read_index("b")
    assert_unavailable(cluster, proposed, "c rejected the proposal: it is no longer the leader")
    assert_unavailable(cluster, read_results, "c is no longer the leader")


def test_requests_fail_immediately_if_the_leader_is_unreachable(cluster: SimulatedCluster) -> None:
    cluster.members["b"].core.send = lambda *_: False  # type: ignore[method-assign]
    for results in (cluster.propose("b", b"x"), cluster.read_index("b")):
        assert "the leader a is unreachable" in str(results[0])


def test_read_waits_for_a_commit_in_the_current_term(tmp_path: Path) -> None:
    with simulated_cluster(tmp_path) as cluster:
        drop(cluster, "next_node_idx")
        core = cluster.members["a"].core
        core.election_deadline = 0
        assert cluster.run(1, lambda: core.is_leader)
        results = cluster.read_index("a")
        cluster.run(0.1)
        assert results == []
        cluster.filter = lambda *_: True
        assert wait_for_result(cluster, results) == core.storage.last_index


def test_replies_from_other_members_than_the_leader_are_ignored(cluster: SimulatedCluster) -> None:
    intercepted = intercept(cluster, "proposed", "read_at")
    proposed, read_results = cluster.propose("b", b"x"), cluster.read_index("b")
    cluster.run(1)
    for message in intercepted:
        cluster.receive("b", "c", message)
    cluster.run(0.2)
    assert proposed == read_results == []
    for message in intercepted:
        cluster.receive("b", "a", message)
        cluster.receive("b", "a", message)
    assert isinstance(wait_for_result(cluster, proposed), int)
    assert isinstance(wait_for_result(cluster, read_results), int)


@pytest.mark.parametrize("kind", ["proposed", "read_at"])
@pytest.mark.parametrize("damage", [{"index": None}, {"index": "x"}, {}], ids=repr)
def test_request_with_malformed_reply_times_out(cluster: SimulatedCluster, kind: str, damage: Message) -> None:
    def corrupt(_: str, __: str, message: Message) -> bool:
        if message["type"] == kind:
            message.pop("index")
            message.update(damage)
        return True

    cluster.filter = corrupt
    assert_unavailable(
        cluster, cluster.propose("b", b"x") if kind == "proposed" else cluster.read_index("b"), "request timed out"
    )


@pytest.mark.parametrize(
    "message",
    [
        {"type": "propose"},
        {"type": "propose", "request": 1, "payload": "text"},
        {"type": "propose", "request": 1, "payload": bytes(17 * 1024 * 1024)},
        {"type": "propose", "request": "x", "payload": b"x"},
        {"type": "proposed"},
        {"type": "proposed", "request": (), "term": 1, "index": 1},
        {"type": "proposed", "request": {}, "term": 1, "index": 1},
        {"type": "read"},
        {"type": "read", "request": None},
        {"type": "read_at", "request": 5},
    ],
    ids=lambda message: str(message)[:60],
)
def test_malformed_requests_are_dropped(cluster: SimulatedCluster, message: Message) -> None:
    last = cluster.members["a"].core.storage.last_index
    cluster.receive("a", "b", message | {"term": 1})
    cluster.run(0.2)
    assert cluster.members["a"].core.storage.last_index == last
    assert isinstance(wait_for_result(cluster, cluster.propose("b", b"x")), int)


def test_pending_proposals_are_bounded(cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_module, "MAX_PENDING", 3)
    cluster.isolate("a")
    results = [cluster.propose("a", b"%d" % number) for number in range(5)]
    assert [bool(result) for result in results] == [False, False, False, True, True]
    assert "too many pending proposals" in str(results[3][0])
    cluster.run(REQUEST_TIMEOUT_SECONDS + 1)
    assert all(isinstance(result[0], LogUnavailable) for result in results)
    cluster.heal()
    cluster.elect()
    assert cluster.run(2, lambda: cluster.members["a"].core.leader is not None)
    assert isinstance(wait_for_result(cluster, cluster.propose("a", b"again")), int), "proposals must be accepted again"


def test_received_messages_are_bounded(cluster: SimulatedCluster) -> None:
    member = cluster.members["a"]
    for _ in range(MAX_INBOX + 5):
        member.receive("b", {"type": "unknown", "term": 0})
    steps = 0
    while member.has_work:
        member.step()
        steps += 1
    assert steps == MAX_INBOX // 1000


def test_close_fails_pending_requests(cluster: SimulatedCluster) -> None:
    drop(cluster, "propose", "read", "append_entries")
    waiting = [cluster.propose("a", b"x"), cluster.propose("b", b"y"), cluster.read_index("b")]
    cluster.members["a"].close()
    cluster.members["b"].close()
    assert ["the log is closed" in str(results[0]) for results in waiting] == [True] * 3


def test_proposal_replaced_by_a_snapshot_fails(cluster: SimulatedCluster) -> None:
    results = cluster.propose("a", b"x")
    member = cluster.members["a"]
    member.apply_snapshot(member.core.storage.last_index, member.core.term, member.core.membership)
    assert "snapshot" in str(results[0])
    assert cluster.commits["a"][-1] == member.core.storage.last_index


def test_broadcasts_follow_link_state_changes(cluster: SimulatedCluster) -> None:
    member = cluster.members["a"]
    cluster.in_flight = []
    member.on_link_change("b", False)
    member.step()
    member.core.broadcast()
    assert {receiver for _, receiver, _ in cluster.in_flight} == {"c"}
    member.on_link_change("b", True)
    member.step()
    cluster.in_flight = []
    member.core.broadcast()
    assert {receiver for _, receiver, _ in cluster.in_flight} == {"b", "c"}

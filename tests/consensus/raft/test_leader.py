"""Tests of the Raft leader: replication, the commit rule, stepping down and leadership transfer."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from consensus.errors import LogUnavailable
from consensus.raft.core import RaftTiming
from consensus.raft.storage import REGULAR
from consensus.transport.port import Message
from tests.support.consensus.wal_files import disk_full
from tests.support.raft.simulated_cluster import TIMING, SimulatedCluster, acknowledgement, simulated_cluster


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[SimulatedCluster]:
    """An idle cluster whose leader is `a`."""
    with simulated_cluster(tmp_path) as cluster:
        cluster.elect("a")
        cluster.run(1)
        yield cluster


def take_in_flight(cluster: SimulatedCluster, to: str, kind: str = "append_entries") -> list[Message]:
    """Remove the in-flight messages of one type to the member `to`, and return them."""
    messages = [message for _, receiver, message in cluster.in_flight if receiver == to and message["type"] == kind]
    cluster.in_flight = [each for each in cluster.in_flight if each[1] != to or each[2]["type"] != kind]
    return messages


def test_leader_serves_reads_only_after_committing_in_its_term(tmp_path: Path) -> None:
    with simulated_cluster(tmp_path) as cluster:
        cluster.filter = lambda _, __, message: message["type"] != "next_node_idx"
        core = cluster.members["a"].core
        core.election_deadline = 0
        assert cluster.run(1, lambda: core.is_leader)
        assert not core.has_committed_in_term
        cluster.filter = lambda *_: True
        assert cluster.run(1, lambda: core.has_committed_in_term)


def test_older_term_entry_commits_only_with_a_current_term_entry(cluster: SimulatedCluster) -> None:
    """A majority has an entry of term 1, which is not enough to commit it in term 2 (Raft paper, section 5.4.2)."""
    cluster.filter = lambda _, __, message: message["type"] != "next_node_idx"
    cluster.propose("a", b"x")
    cluster.run(0.1)
    before = cluster.members["b"].core.commit
    cluster.stop("a")
    core = cluster.members["b"].core
    core.election_deadline = 0
    cluster.members["c"].core.election_deadline = 10**9
    cluster.now += 2
    assert cluster.run(1, lambda: core.is_leader)
    cluster.run(0.2)
    index = core.storage.last_index - 1
    assert core.storage.term(index) == 1
    cluster.handle("b", "c", acknowledgement(core.term, index + 1))
    core.tick()
    assert core.commit == before
    cluster.handle("b", "c", acknowledgement(core.term, index + 2))
    core.tick()
    assert core.commit == index + 1


def test_leader_counts_its_own_copy_only_after_sync(cluster: SimulatedCluster) -> None:
    core = cluster.members["a"].core
    index, term = core.add(REGULAR + b"x")
    cluster.handle("a", "b", acknowledgement(term, index + 1))
    core.tick()
    assert core.commit == core.storage.wal.last_index == index


def test_round_is_confirmed_by_a_majority_of_replies(cluster: SimulatedCluster) -> None:
    core = cluster.members["a"].core
    cluster.cut_links = {("a", "b"), ("a", "c")}
    core.broadcast()
    round_number = core.round
    assert not core.is_round_confirmed(round_number)
    cluster.handle("a", "b", acknowledgement(core.term, 2, round=round_number - 1))
    assert core.is_round_confirmed(round_number - 1)
    assert not core.is_round_confirmed(round_number)
    cluster.handle("a", "b", acknowledgement(core.term - 1, 2, round=round_number))
    assert not core.is_round_confirmed(round_number), "a reply from another term must not count"
    cluster.handle("a", "b", acknowledgement(core.term, 2, round=round_number + 99))
    assert core.is_round_confirmed(round_number)
    assert not core.is_round_confirmed(round_number + 1)
    assert core.is_round_confirmed(round_number + 1, "c"), (
        "the member that requests the read counts towards the majority"
    )


@pytest.mark.parametrize("next_index", [0, -1, 10**6, "2", None])
def test_acknowledgement_with_invalid_index_is_dropped(cluster: SimulatedCluster, next_index: object) -> None:
    core = cluster.members["a"].core
    before = (core.is_round_confirmed(core.round), core.commit)
    with pytest.raises(ValueError, match=r"outside the leader|next_node_idx"):
        cluster.handle(
            core.local_name, "b", acknowledgement(core.term, 2, round=core.round) | {"next_node_idx": next_index}
        )
    assert (core.is_round_confirmed(core.round), core.commit) == before


def test_lost_entries_are_resent_once(cluster: SimulatedCluster) -> None:
    core = cluster.members["a"].core
    cluster.propose("a", b"x" * 10)
    cluster.members["a"].step()
    first, *_ = take_in_flight(cluster, "b")
    start = first["prevLogIdx"] + 1
    cluster.propose("a", b"y" * 10)
    cluster.members["a"].step()
    (second, *_) = take_in_flight(cluster, "b")
    lost = acknowledgement(core.term, start, number=second["number"], reset=True)
    cluster.handle("a", "b", lost)
    core.broadcast()
    (again,) = take_in_flight(cluster, "b")
    assert [index for _, index, _ in again["entries"]] == [start, start + 1]
    cluster.handle("a", "b", lost)
    core.broadcast()
    (heartbeat,) = take_in_flight(cluster, "b")
    assert heartbeat["entries"] == [], "a rejection that predates the resend must be ignored"
    cluster.handle("a", "b", lost | {"number": again["number"] + 100})
    core.broadcast()
    assert len(take_in_flight(cluster, "b")[0]["entries"]) == 2


def test_acknowledged_entries_are_never_resent(cluster: SimulatedCluster) -> None:
    core = cluster.members["a"].core
    last = core.storage.last_index
    cluster.handle("a", "b", acknowledgement(core.term, 1, number=10**6, reset=True))
    core.broadcast()
    (message,) = take_in_flight(cluster, "b")
    assert (message["prevLogIdx"], message["entries"]) == (last, [])


def test_backlog_is_sent_in_batches_until_the_queue_is_full(cluster: SimulatedCluster) -> None:
    core = cluster.members["a"].core
    capacity = [3]

    def send(peer: str, message: Message) -> bool:
        if peer == "b" and message["type"] == "append_entries":
            capacity[0] -= 1
            if capacity[0] >= 0:
                cluster.in_flight.append(("a", peer, message))
            return capacity[0] >= 0
        return True

    core.send = send  # type: ignore[method-assign]
    start = core.storage.last_index + 1
    for _ in range(40):
        core.add(REGULAR + bytes(300_000))
    core.broadcast()
    batches = take_in_flight(cluster, "b")
    assert [len(message["entries"]) for message in batches] == [4, 4, 4]
    capacity[0] = 100
    core.broadcast()
    batches += take_in_flight(cluster, "b")
    assert [index for message in batches for _, index, _ in message["entries"]] == list(range(start, start + 40))


def test_full_disk_makes_the_leader_step_down_without_reusing_indexes(cluster: SimulatedCluster) -> None:
    member, term = cluster.members["a"], cluster.members["a"].core.term
    last = member.core.storage.last_index
    results = cluster.propose("a", b"too much")
    with disk_full():
        member.step()
    assert not member.core.is_leader
    assert member.core.storage.last_index == last
    assert results == []
    assert isinstance(cluster.propose("a", b"now")[0], LogUnavailable)
    cluster.elect()
    assert cluster.leader is not None
    assert cluster.leader.core.term > term
    assert cluster.run(6, lambda: bool(results))
    later = cluster.propose(cluster.leader.core.leader or "", b"later")
    assert cluster.run(6, lambda: bool(later))
    logs = [list(cluster.log(name).items()) for name in "abc"]
    assert cluster.run(1, lambda: len({str(cluster.log(name)) for name in "abc"}) == 1), logs
    payloads = {payload for _, payload in cluster.log("a").values()}
    assert (b"too much" in payloads) or isinstance(results[0], LogUnavailable)
    assert not (isinstance(results[0], int) and b"too much" not in payloads)


def test_leader_steps_down_only_without_a_majority(cluster: SimulatedCluster) -> None:
    core = cluster.members["a"].core
    cluster.cut_links = {("c", "a")}
    cluster.run(3)
    assert core.is_leader, "a and b are still a majority"
    cluster.cut_links |= {("b", "a")}
    started = cluster.now
    assert cluster.run(3, lambda: not core.is_leader)
    assert cluster.now - started <= TIMING.check_quorum_timeout + 0.3
    assert core.leader is None


def test_follower_behind_the_compacted_log_needs_a_snapshot_until_installed(cluster: SimulatedCluster) -> None:
    leader = cluster.members["a"]
    cluster.isolate("c")
    for number in range(60):
        cluster.propose("a", b"%d" % number * 100)
        cluster.run(0.1)
    leader.core.storage.wal.compact(leader.core.commit - 5)
    assert leader.core.storage.first_index > 10
    cluster.heal()
    assert cluster.run(4, lambda: cluster.members["c"].core.snapshot_source == "a")
    base = leader.core.commit
    term = leader.core.storage.term(base)
    assert term is not None
    cluster.members["c"].apply_snapshot(base, term, cluster.members["a"].core.membership)
    assert cluster.members["c"].core.snapshot_source is None
    cluster.propose("a", b"after")
    assert cluster.run(3, lambda: cluster.log("c").get(base + 1) == (term, b"after"))


def test_leadership_transfers_only_to_a_caught_up_member(cluster: SimulatedCluster) -> None:
    core = cluster.members["a"].core
    term = core.term
    cluster.isolate("c")
    cluster.propose("a", b"x")
    cluster.run(0.3)
    assert not core.transfer_leadership("c"), "c lacks an entry"
    assert not core.transfer_leadership("a"), "a is already the leader"
    assert not core.transfer_leadership("z"), "z is not a member"
    assert not cluster.members["b"].core.transfer_leadership(None), "b is not the leader"
    cluster.heal()
    assert core.transfer_leadership(None)
    assert cluster.run(
        1,
        lambda: (
            cluster.leader is not None and cluster.leader.core.term > term and cluster.leader.core.has_committed_in_term
        ),
    )
    assert cluster.leader is not cluster.members["a"]
    for name in "bc":
        cluster.members["a"].core.on_link_change(name, False)
    assert not core.transfer_leadership(None)


def test_leadership_transfer_completes_under_write_load(cluster: SimulatedCluster) -> None:
    """The followers always lack the newest entry until the leader stops accepting proposals."""
    old = cluster.members["a"]
    old_term, results, transfer_started = old.core.term, [], False
    for number in range(100):
        results.append(cluster.propose("b", b"%d" % number))
        cluster.propose("a", b"own %d" % number)
        transfer_started = transfer_started or (number >= 10 and old.core.transfer_leadership(None))
        cluster.step()
        if cluster.leader is not old:
            break
    assert transfer_started
    assert cluster.run(0.5, lambda: cluster.leader is not None and cluster.leader.core.has_committed_in_term)
    assert cluster.leader is not None
    assert cluster.leader.core.term == old_term + 1, "the first election must succeed"
    again = cluster.propose("b", b"again")
    assert cluster.run(1, lambda: bool(again))
    assert isinstance(again[0], int)


def test_timeouts_scale_with_round_trip_time() -> None:
    near, far = RaftTiming.for_round_trip(0.0), RaftTiming.for_round_trip(0.25)
    assert (near.election_min, near.check_quorum_timeout) == (1.0, 1.0)
    assert far.election_min == 10 * 0.25
    assert far.heartbeat == 0.2
    assert far.election_max == 2 * far.election_min


def test_timeouts_follow_the_nearest_quorum_that_responds(cluster: SimulatedCluster) -> None:
    core = cluster.members["b"].core
    for round_trips, election_min in (({"a": 0.08, "c": 0.9}, 1.0), ({"c": 0.9}, 3.8), ({}, 3.8)):
        core.adapt_timing(round_trips.get)
        assert core.timing.election_min == pytest.approx(election_min)


def test_new_timing_applies_to_the_next_timeout(cluster: SimulatedCluster) -> None:
    core = cluster.members["b"].core
    core.set_timing(RaftTiming(0.2, 5.0, 10.0))
    assert 5.0 <= core.random_election_timeout() <= 10.0
    assert core.conf.leaderFallbackTimeout == 5.0
    core.set_timing(RaftTiming(0.2, 5.0, 10.0))


def test_commit_is_announced_immediately_and_not_acknowledged(cluster: SimulatedCluster) -> None:
    responders: list[str] = []
    cluster.propose("a", b"x")
    for _ in range(6):  # The clock does not advance, so no heartbeat is sent.
        cluster.deliver()
        for member in cluster.members.values():
            member.step()
        responders += [sender for sender, _, message in cluster.in_flight if message["type"] == "next_node_idx"]
    assert cluster.log("a") == cluster.log("b") == cluster.log("c") != {}
    assert responders == ["b", "c"]


def test_follower_rejects_commit_announcement_for_missing_entries(cluster: SimulatedCluster) -> None:
    cluster.propose("a", b"x")
    cluster.members["a"].step()
    take_in_flight(cluster, "c")
    for name in "bac":
        cluster.deliver()
        cluster.members[name].step()
    assert [message["reset"] for message in take_in_flight(cluster, "a", "next_node_idx")] == [True]

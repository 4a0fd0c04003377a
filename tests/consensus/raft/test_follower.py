"""Tests of the Raft follower: appending, truncating and acknowledging entries."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from consensus.raft.storage import NO_OP, REGULAR
from consensus.transport.port import Message
from tests.support.consensus.wal_files import disk_full
from tests.support.raft.simulated_cluster import SimulatedCluster, simulated_cluster


class Follower:
    """The member `b` of a cluster in which the test plays `a` and `c`. Its log starts with entry 1, of term 0."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.message_number = 0
        for name in "ac":
            cluster.stop(name)

    def receive(self, *messages: Message, sender: str = "a") -> list[Message]:
        """Deliver all messages in one step, and return the replies."""
        for message in messages:
            self.cluster.receive("b", sender, message)
        self.member.step()
        return self.cluster.take_sent()

    def entries(self, before: tuple[int, int], *entries: tuple[str, int], commit: int = 1, term: int = 1) -> Message:
        """Build an AppendEntries message with (text, term) entries that follow `before`, an (index, term) pair."""
        self.message_number += 1
        sent = tuple(
            (REGULAR + text.encode(), before[0] + step, entry_term)
            for step, (text, entry_term) in enumerate(entries, start=1)
        )
        header = {
            "type": "append_entries",
            "term": term,
            "commit_index": commit,
            "round": 1,
            "number": self.message_number,
        }
        return header | {"prevLogIdx": before[0], "prevLogTerm": before[1], "entries": sent}

    @property
    def member(self) -> Any:
        return self.cluster.members["b"]

    @property
    def core(self) -> Any:
        return self.member.core

    @property
    def log(self) -> list[tuple[str, int]]:
        """The (text, term) of each entry after entry 1."""
        return [(command[1:].decode(), term) for command, _, term in self.core.storage.range(2, 1000)]


@pytest.fixture
def follower(tmp_path: Path) -> Iterator[Follower]:
    with simulated_cluster(tmp_path) as cluster:
        yield Follower(cluster)


def test_entries_are_acknowledged_only_after_sync(follower: Follower) -> None:
    synced: list[int] = []

    def record_synced_index(_sender: str, _receiver: str, message: Message) -> bool:
        if message["type"] != "hello":
            synced.append(follower.core.storage.wal.last_index)
        return True

    follower.cluster.filter = record_synced_index
    first, second = follower.receive(
        follower.entries((1, 0), ("x", 1), ("y", 1)), follower.entries((3, 1), ("z", 1), commit=2)
    )
    assert (first["next_node_idx"], first["success"], first["number"]) == (4, True, 1)
    assert (second["next_node_idx"], second["success"], second["term"]) == (5, True, 1)
    assert synced == [4, 4], "both messages must share one sync"
    assert follower.log == [("x", 1), ("y", 1), ("z", 1)]
    assert follower.core.commit == 2


def test_redelivered_entries_change_nothing(follower: Follower) -> None:
    old = follower.entries((1, 0), ("x", 1))
    follower.receive(old, follower.entries((2, 1), ("y", 1)))
    (reply,) = follower.receive(old)
    assert (reply["next_node_idx"], reply["success"]) == (3, True)
    assert follower.log == [("x", 1), ("y", 1)]


def test_conflicting_entries_are_truncated_durably(follower: Follower, tmp_path: Path) -> None:
    follower.receive(follower.entries((1, 0), ("x", 1), ("y", 1), ("z", 1)))
    (reply,) = follower.receive(follower.entries((2, 1), ("new", 2), term=2))
    assert (reply["next_node_idx"], reply["success"]) == (4, True)
    assert follower.log == [("x", 1), ("new", 2)]
    follower.cluster.stop("b")
    follower.cluster.start("b")
    assert follower.log == [("x", 1), ("new", 2)]


def test_conflict_with_unsynced_entries_drops_their_acknowledgement(follower: Follower) -> None:
    replies = follower.receive(
        follower.entries((1, 0), ("x", 1), ("y", 1)),
        follower.entries((1, 0), ("new", 2), ("newer", 2), term=2),
    )
    assert [reply["term"] for reply in replies] == [2], "x and y were truncated and must not be acknowledged"
    assert follower.log == [("new", 2), ("newer", 2)]


def test_committed_entries_are_never_truncated(follower: Follower) -> None:
    follower.receive(follower.entries((1, 0), ("x", 1), ("y", 1), commit=3))
    assert follower.core.commit == 3
    follower.receive(follower.entries((1, 0), ("other", 2), ("other", 2), ("z", 2), term=2))
    assert follower.log == [("x", 1), ("y", 1), ("z", 2)]


def test_commit_index_advances_only_over_matched_entries(follower: Follower) -> None:
    follower.receive(follower.entries((1, 0), ("x", 1), ("y", 1), ("z", 1)))
    follower.receive(follower.entries((2, 1), commit=4, term=2))
    assert follower.core.commit == 2, "y and z may come from a former leader"
    follower.receive(follower.entries((2, 1), ("new", 2), commit=4, term=2))
    assert follower.core.commit == 3
    assert follower.log == [("x", 1), ("new", 2)]


def test_rejection_reports_the_index_to_resend_from(follower: Follower) -> None:
    (reply,) = follower.receive(follower.entries((9, 1), ("x", 1)))
    assert (reply["reset"], reply["success"], reply["next_node_idx"]) == (True, False, 2)
    follower.receive(follower.entries((1, 0), ("x", 1), ("y", 2), ("z", 2), commit=2, term=2))
    (reply,) = follower.receive(follower.entries((4, 3), term=3))
    assert (reply["reset"], reply["next_node_idx"]) == (True, 3), "expected the start of the conflicting term"
    (reply,) = follower.receive(follower.entries((3, 3), term=3))
    assert reply["next_node_idx"] == 3
    follower.receive(follower.entries((4, 2), commit=3, term=3))
    (reply,) = follower.receive(follower.entries((4, 3), term=3))
    assert reply["next_node_idx"] == 4, "committed entries must not be requested again"


def test_leader_with_stale_term_is_rejected(follower: Follower) -> None:
    follower.receive(follower.entries((1, 0), ("x", 2), term=2))
    assert follower.receive(follower.entries((1, 0), ("old", 1)), sender="c") == [{"type": "stale", "term": 2}]
    assert follower.log == [("x", 2)]
    assert follower.core.leader == "a"


@pytest.mark.parametrize(
    "entries",
    [
        ((REGULAR + b"x", 3, 1),),
        ((REGULAR + b"x", 2, 1), (REGULAR + b"y", 4, 1)),
        (("x", 2, 1),),
        ((b"\x02x", 2, 1),),
        ((b"", 2, 1),),
        ((NO_OP + b"x", 2, 1),),
        ((REGULAR + b"x", 2, True),),
        ((REGULAR + b"x", 2.0, 1),),
        ((REGULAR + b"x", 2),),
        (7,),
        7,
        None,
    ],
    ids=repr,
)
def test_malformed_entries_are_dropped(follower: Follower, entries: object) -> None:
    assert follower.receive(follower.entries((1, 0)) | {"entries": entries}) == []
    assert follower.log == []
    (reply,) = follower.receive(follower.entries((1, 0), ("x", 1)))
    assert reply["success"]


def test_pending_acknowledgement_is_dropped_when_the_term_changes(follower: Follower) -> None:
    vote = {"type": "request_vote", "term": 2, "last_log_index": 9, "last_log_term": 1, "transfer": True}
    replies = follower.receive(follower.entries((1, 0), ("x", 1)), vote)
    assert [reply["type"] for reply in replies] == ["response_vote"]


def test_unwritten_entries_are_neither_acknowledged_nor_committed(follower: Follower) -> None:
    """The commit index that arrived with the entries must be discarded with them."""
    follower.receive(follower.entries((1, 0)))
    with disk_full():
        assert follower.receive(follower.entries((1, 0), ("x", 1), ("y", 1), commit=3)) == []
    assert follower.log == []
    (reply,) = follower.receive(follower.entries((3, 1), commit=3))
    assert (reply["reset"], reply["next_node_idx"]) == (True, 2)
    assert follower.core.commit == 1
    assert follower.cluster.commits["b"] == []
    follower.receive(follower.entries((1, 0), ("x", 1), ("y", 1), commit=3))
    assert follower.core.commit == 3
    assert follower.cluster.commits["b"] == [3]


def test_follower_needing_a_snapshot_reports_only_committed_entries(follower: Follower) -> None:
    """The follower's uncommitted entries may extend beyond the leader's log, so their index is of no use."""
    follower.receive(follower.entries((1, 0), ("x", 1), ("y", 1), ("z", 1), commit=2))
    header = {"type": "append_entries", "term": 2, "commit_index": 90, "first": 80, "round": 1, "number": 9}
    (reply,) = follower.receive(header, sender="c")
    assert follower.core.snapshot_source == "c"
    assert (reply["success"], reply["reset"], reply["next_node_idx"]) == (False, True, 3)
    assert follower.core.commit == 2
    follower.receive(follower.entries((2, 1), ("new", 2), term=2), sender="c")
    assert follower.core.snapshot_source is None


def test_message_sent_before_snapshot_install_triggers_no_second_snapshot(follower: Follower) -> None:
    header = {"type": "append_entries", "term": 1, "commit_index": 90, "first": 30, "round": 1, "number": 9}
    follower.receive(header)
    assert follower.core.snapshot_source == "a"
    follower.member.apply_snapshot(30, 1, follower.core.membership)
    (reply,) = follower.receive(header | {"number": 10})
    assert follower.core.snapshot_source is None, "the leader still has entry 31"
    assert (reply["success"], reply["reset"], reply["next_node_idx"]) == (False, True, 31)
    follower.receive(header | {"first": 31, "number": 11})
    assert follower.core.snapshot_source == "a"


def test_installed_snapshot_replaces_only_a_conflicting_log(follower: Follower) -> None:
    follower.receive(follower.entries((1, 0), ("x", 1), ("y", 1)))
    follower.member.apply_snapshot(2, 1, follower.core.membership)
    assert follower.log == [("x", 1), ("y", 1)], "a log that matches the snapshot must be kept"
    assert follower.core.commit == 2
    follower.member.apply_snapshot(30, 4, follower.core.membership)
    assert (follower.core.storage.first_index, follower.core.storage.last_index, follower.core.commit) == (30, 30, 30)
    (reply,) = follower.receive(follower.entries((30, 4), ("z", 4), commit=31, term=4))
    assert reply["success"]
    assert follower.cluster.commits["b"] == [2, 30, 31]

"""Tests that `RaftStorage` behaves like a list of entries, of which a crash keeps only the synced prefix."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from consensus.errors import LogFull, LogUnavailable, StateRejected
from consensus.log.port import MAX_PAYLOAD_BYTES
from consensus.log.wal import Wal
from consensus.raft import storage as storage_module
from consensus.raft.storage import NO_OP, REGULAR, RaftEntry, RaftStorage
from tests.support.consensus.wal_files import disk_full, files, replace_open_file
from tests.support.seeds import examples

SEGMENT_BYTES = 400


@contextmanager
def open_storage(directory: Path, applied: int = 0) -> Iterator[RaftStorage]:
    storage = RaftStorage.open(directory, applied, segment_bytes=SEGMENT_BYTES)
    with closing(storage.wal):
        yield storage


def fill(storage: RaftStorage, *terms: int) -> list[RaftEntry]:
    """Add one entry for each term without syncing, and return the entries."""
    added = []
    for term in terms:
        added.append((REGULAR + b"%d" % (storage.last_index + 1), storage.last_index + 1, term))
        storage.add(*added[-1])
    return added


def test_new_storage_is_empty(tmp_path: Path) -> None:
    with open_storage(tmp_path) as storage:
        assert (len(storage), storage.first_index, storage.last_index) == (0, 1, 0)
        assert storage.term(0) is None
        assert storage.range(1, 9) == []
        assert (storage.getCurrentTerm(), storage.getVotedForNodeId(), storage.getRaftCommitIndex()) == (0, None, 0)


def test_entries_are_visible_immediately_and_durable_after_flush(tmp_path: Path) -> None:
    with open_storage(tmp_path) as storage:
        added = fill(storage, 1, 1, 3)
        assert storage[:] == added
        assert storage[-1] == storage[2] == added[2]
        assert storage[1:2] == added[1:2]
        assert [storage.term(index) for index in range(5)] == [None, 1, 1, 3, None]
        assert storage.wal.last_index == 0
        storage.setRaftCommitIndex(2)
        assert storage.wal.last_index == 3
    with open_storage(tmp_path) as storage:
        assert storage[0:2] + [storage[-1]] == added
        assert [storage.term(index) for index in range(5)] == [None, 1, 1, 3, None]


def test_entry_index_must_follow_the_last_index(tmp_path: Path) -> None:
    with open_storage(tmp_path) as storage:
        fill(storage, 1)
        for index in (1, 3):
            with pytest.raises(ValueError, match="cannot follow"):
                storage.add(NO_OP, index, 1)


@pytest.mark.parametrize("term", [-1, 2**64])
def test_out_of_range_term_is_rejected(tmp_path: Path, term: int) -> None:
    with open_storage(tmp_path) as storage:
        with pytest.raises(ValueError, match="term"):
            storage.add(NO_OP, 1, term)
        fill(storage, 1)
        storage.flush()


def test_oversized_entry_is_rejected(tmp_path: Path) -> None:
    with open_storage(tmp_path) as storage:
        storage.add(REGULAR + bytes(MAX_PAYLOAD_BYTES), 1, 1)
        with pytest.raises(ValueError, match="bytes"):
            storage.add(REGULAR + bytes(MAX_PAYLOAD_BYTES + 1), 2, 1)
        storage.flush()
    with open_storage(tmp_path) as storage:
        assert len(storage[0][0]) == MAX_PAYLOAD_BYTES + 1


def test_full_disk_discards_only_unsynced_entries(tmp_path: Path) -> None:
    with open_storage(tmp_path) as storage:
        retained = fill(storage, 1, 1)
        storage.flush()
        fill(storage, 1, 2)
        with disk_full(), pytest.raises(LogFull):
            storage.flush()
        assert storage[:] == retained
        assert [storage.term(index) for index in (2, 3, 4)] == [1, None, None]
        retained += fill(storage, 4)
        storage.flush()
    with open_storage(tmp_path) as storage:
        assert [storage[position] for position in range(3)] == retained


def test_disk_failure_is_permanent(tmp_path: Path) -> None:
    with open_storage(tmp_path) as storage:
        fill(storage, 1)
        replace_open_file(files(tmp_path)[0], "/dev/null")
        with pytest.raises(LogUnavailable, match="failed permanently"):
            storage.flush()
        with pytest.raises(LogUnavailable):
            storage.truncate(-1)


def test_truncate_removes_synced_and_unsynced_entries(tmp_path: Path) -> None:
    with open_storage(tmp_path) as storage:
        retained = fill(storage, 1, 2)
        fill(storage, 2, 3)
        storage.flush()
        fill(storage, 3, 4)
        storage.truncate(5)
        assert storage.last_index == 5
        storage.truncate(2)
        assert storage[:] == retained
        assert [storage.term(index) for index in (1, 2, 3)] == [1, 2, None]
        retained += fill(storage, 7)
        storage.flush()
        assert storage.term(3) == 7
    with open_storage(tmp_path) as storage:
        assert [storage.term(index) for index in (1, 2, 3, 4)] == [1, 2, 7, None]
        storage.truncate(0)
        assert len(storage) == 0
        fill(storage, 9)
        assert storage.term(1) == 9


def test_entries_evicted_from_the_cache_are_read_from_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(storage_module, "_CACHE_BYTES", 4000)
    with open_storage(tmp_path) as storage:
        added = []
        for term in (1, 1, 2, 5):
            added += fill(storage, *[term] * 10)
            storage.flush()
        assert storage.recent(1, 99)[0].index > 20
        assert storage.range(1, 41) == added
        assert [storage[position] for position in range(40)] == added
        newest = storage.recent(39, 41)
        assert [entry.index for entry in newest] == [39, 40]
        assert newest[0].payload[8:] == added[38][0]


def test_log_restarts_after_a_snapshot(tmp_path: Path) -> None:
    with open_storage(tmp_path) as storage:
        fill(storage, 1, 1, 2)
        storage.flush()
        fill(storage, 2)
        storage.set_snapshot_base((30, 4))
        storage.apply_snapshot(30, 4)
        assert storage[:] == [(NO_OP, 30, 4)]
        assert [storage.term(index) for index in (3, 29, 30, 31)] == [None, None, 4, None]
        fill(storage, 5)
        storage.flush()
    with open_storage(tmp_path, applied=30) as storage:
        assert [storage.term(index) for index in (30, 31)] == [4, 5]


@pytest.mark.parametrize("applied", [0, 2, 29])
def test_expected_snapshot_that_was_never_installed_changes_nothing(tmp_path: Path, applied: int) -> None:
    with open_storage(tmp_path) as storage:
        fill(storage, *[1] * 29)
        storage.flush()
        storage.set_snapshot_base((30, 4))
    with open_storage(tmp_path, applied=applied) as storage:
        assert (storage.first_index, storage.last_index, storage.term(29)) == (1, 29, 1)


@pytest.mark.parametrize("length", [3, 29, 30, 31, 50])
def test_open_completes_a_snapshot_install_interrupted_by_a_crash(tmp_path: Path, length: int) -> None:
    """The log comes from a former leader and conflicts with the snapshot, which ends at entry 30 of term 4."""
    with open_storage(tmp_path) as storage:
        fill(storage, *[1] * length)
        storage.flush()
        storage.set_snapshot_base((30, 4))
    for _ in range(2):
        with open_storage(tmp_path, applied=30) as storage:
            assert (storage.first_index, storage.last_index, storage.term(30)) == (30, 30, 4)
    with open_storage(tmp_path, applied=30) as storage:
        fill(storage, 6, 6)
        storage.flush()
    with open_storage(tmp_path, applied=31) as storage:
        assert (storage.first_index, storage.last_index) == (30, 32)


def test_log_that_matches_the_snapshot_is_kept(tmp_path: Path) -> None:
    with open_storage(tmp_path) as storage:
        for _ in range(50):
            fill(storage, 4)
            storage.flush()
        storage.set_snapshot_base((30, 4))
    with open_storage(tmp_path, applied=30) as storage:
        assert (storage.first_index, storage.last_index) == (1, 50)
        storage.wal.compact(45)
        first = storage.first_index
        assert first > 31
    with open_storage(tmp_path, applied=48) as storage:
        assert (storage.first_index, storage.last_index) == (first, 50)


def test_log_missing_applied_entries_is_rejected_and_unlocked(tmp_path: Path) -> None:
    with open_storage(tmp_path) as storage:
        fill(storage, 1)
        storage.flush()
    for _ in range(2):
        with (
            pytest.raises(StateRejected, match=r"has applied entry 2, .* ends at entry 1"),
            open_storage(tmp_path, applied=2),
        ):
            pass


def test_vote_is_durable_and_written_only_when_changed(tmp_path: Path) -> None:
    with open_storage(tmp_path) as storage:
        storage.setCurrentTerm(3, "b")
        written = (tmp_path / "hardstate").stat().st_ino
        storage.setCurrentTerm(3, "b")
        assert (tmp_path / "hardstate").stat().st_ino == written
    with open_storage(tmp_path) as storage:
        assert (storage.getCurrentTerm(), storage.getVotedForNodeId()) == (3, "b")


STEPS = st.one_of(
    st.tuples(st.just("add"), st.lists(st.integers(0, 2), min_size=1, max_size=6)),
    st.tuples(st.just("flush"), st.just(0)),
    st.tuples(st.just("truncate"), st.integers(0, 12)),
    st.tuples(st.just("compact"), st.integers(0, 12)),
    st.tuples(st.just("open"), st.just(0)),
    st.tuples(st.just("full"), st.just(0)),
    st.tuples(st.just("restart"), st.integers(1, 9)),
)


class Model:
    """A reference model: a list of entries, and the index up to which they are synced."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.entries: list[RaftEntry] = []
        self.synced = 0
        self.last = 0
        self.storage = self.open()

    def open(self) -> RaftStorage:
        return RaftStorage.open(self.directory, 0, segment_bytes=SEGMENT_BYTES)

    def add(self, term_increments: list[int]) -> None:
        term = self.entries[-1][2] if self.entries else 1
        for increment in term_increments:
            term += increment
            self.last += 1
            self.entries.append((REGULAR + bytes(increment * 50), self.last, term))
            self.storage.add(*self.entries[-1])

    def flush(self, _: int) -> None:
        self.storage.flush()
        self.synced = self.last

    def full(self, _: int) -> None:
        if self.synced < self.last:
            with disk_full(), pytest.raises(LogFull):
                self.storage.flush()
        self.discard_after(self.synced)

    def truncate(self, back: int) -> None:
        after = max(self.last - back, self.storage.first_index - 1)
        self.storage.truncate(after)
        self.discard_after(after)

    def discard_after(self, after: int) -> None:
        self.entries = [entry for entry in self.entries if entry[1] <= after]
        self.last = min(self.last, after)
        self.synced = min(self.synced, after)

    def compact(self, keep: int) -> None:
        """Compact as the engine does, which always keeps the last entry on disk."""
        self.storage.wal.compact(min(self.last - keep, self.storage.wal.last_index - 1))
        self.entries = [entry for entry in self.entries if entry[1] >= self.storage.first_index]

    def reopen(self, _: int) -> None:
        self.storage.wal.close()
        self.discard_after(self.synced)
        self.storage = self.open()

    def restart(self, ahead: int) -> None:
        term = self.entries[-1][2] + 1 if self.entries else 1
        self.last = self.synced = self.last + ahead
        self.storage.apply_snapshot(self.last, term)
        self.entries = [(NO_OP, self.last, term)]

    def compare(self) -> None:
        storage = self.storage
        assert (storage.last_index, len(storage), storage.wal.last_index) == (self.last, len(self.entries), self.synced)
        assert [self.range(index, index + 1) for _, index, _ in self.entries] == [[entry] for entry in self.entries]
        assert [storage.term(index) for _, index, _ in self.entries] == [term for _, _, term in self.entries]
        assert storage.term(self.last + 1) is None
        assert storage.term(storage.first_index - 1) is None
        if self.entries:
            assert storage[-1] == self.entries[-1]

    def range(self, start: int, stop: int) -> Any:
        return self.storage.range(start, stop)


@settings(max_examples=examples(60))
@given(steps=st.lists(STEPS, max_size=25))
def test_random_operations_match_a_list_model(
    tmp_path_factory: pytest.TempPathFactory, steps: list[tuple[str, Any]]
) -> None:
    model = Model(tmp_path_factory.mktemp("model") / "log")
    try:
        for operation, value in steps:
            {"open": model.reopen}.get(operation, getattr(model, operation))(value)
            model.compare()
    finally:
        model.storage.wal.close()


def test_failed_open_releases_the_directory_lock(tmp_path: Path) -> None:
    with open_storage(tmp_path) as storage:
        storage.setCurrentTerm(1, "a")
    (tmp_path / "hardstate").write_bytes(b"")
    with pytest.raises(Exception, match="is corrupt"), open_storage(tmp_path):
        pass
    Wal.open(tmp_path, lock_seconds=0).close()


def test_compacted_entries_leave_the_cache(tmp_path: Path) -> None:
    storage = RaftStorage.open(tmp_path, 0, segment_bytes=4096)
    with closing(storage.wal):
        for index in range(1, 21):
            storage.wal.compact(max(0, index - 5))
            storage.add(REGULAR + bytes(2000), index, 1)
            storage.flush()

        assert storage.first_index > 10
        assert [entry.index for entry in storage.recent(0, 21)] == list(range(storage.first_index, 21))

"""Tests for `SnapshotStore`, which takes one snapshot at a time, keeps the newest, and cleans up after a crash."""

import os
import shutil
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from consensus.db import snapshot
from consensus.db.backup import OnlineBackup
from consensus.db.snapshot import CHUNK_BYTES, SnapshotMeta
from consensus.errors import SnapshotDamaged, SnapshotFull, SnapshotUnavailable
from consensus.snapshots.store import SnapshotStore
from consensus.state.machine import StateMachine
from tests.support.consensus import states
from tests.support.consensus.states import CLUSTER, take_snapshot

pytestmark = pytest.mark.e2e


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A state directory with 2000 entries applied, which each test copies."""
    path = tmp_path_factory.mktemp("template") / "state"
    with closing(StateMachine.open(path, CLUSTER)) as opened:
        states.advance(opened, 2000)
    return path


@pytest.fixture
def state(tmp_path: Path, template: Path) -> Iterator[StateMachine]:
    shutil.copytree(template, tmp_path / "state")
    with closing(StateMachine.open(tmp_path / "state", CLUSTER)) as opened:
        yield opened


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return tmp_path / "state" / "snapshots"


@pytest.fixture
def store(directory: Path, state: StateMachine) -> SnapshotStore:
    return SnapshotStore.open(directory)


def names(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir())


def files(metadata: SnapshotMeta) -> list[str]:
    return [f"{metadata.name}.meta", f"{metadata.name}.sqlite"]


def read_all(store: SnapshotStore, name: str = "", offset: int = 0) -> bytes:
    reader, start = store.read(name, offset)
    with closing(reader):
        found = b""
        while chunk := reader.chunk(start + len(found)):
            found += chunk
        return found


def copy_while_writing(backup: OnlineBackup, state: StateMachine) -> None:
    while backup.step():
        states.advance(state, state.applied + 1)


def test_empty_store_has_no_snapshot(store: SnapshotStore) -> None:
    assert store.newest is None
    with pytest.raises(SnapshotUnavailable, match="has no snapshot"):
        store.read()


def test_snapshot_is_complete_and_reports_its_last_index(
    directory: Path, state: StateMachine, store: SnapshotStore
) -> None:
    writer = store.begin(state, step_seconds=0.0)
    with pytest.raises(ValueError, match="not been fully copied yet"):
        _ = writer.applied
    while writer.step():
        states.advance(state, state.applied + 7)
    ended = state.applied
    states.advance(state, ended + 7)
    assert not writer.step()
    assert writer.applied == ended
    metadata = writer.finish(3)
    assert (metadata.applied, metadata.term, store.newest) == (ended, 3, metadata)
    assert names(directory) == files(metadata)
    verified = snapshot.verify(directory / f"{metadata.name}.sqlite", metadata, CLUSTER)
    assert read_all(store) == verified.path.read_bytes()


def test_new_snapshot_replaces_the_previous_one(directory: Path, state: StateMachine, store: SnapshotStore) -> None:
    first = take_snapshot(store, state)
    reader, _ = store.read()
    states.advance(state, 2100)
    second = take_snapshot(store, state)
    assert names(directory) == files(second)
    with closing(reader):  # A reader that opened the older snapshot can still finish it.
        assert reader.metadata == first
        for offset in range(0, first.size_bytes, CHUNK_BYTES):
            assert reader.chunk(offset)
        assert reader.chunk(first.size_bytes) == b""
    reader.close()


def test_only_one_snapshot_is_taken_at_a_time(state: StateMachine, store: SnapshotStore) -> None:
    writer = store.begin(state)
    with pytest.raises(SnapshotUnavailable, match="already being taken"):
        store.begin(state)
    with pytest.raises(ValueError, match="cannot finish a snapshot that is not fully copied"):
        writer.finish(1)
    writer.abandon()
    writer.abandon()
    take_snapshot(store, state)


def test_abandoned_snapshot_leaves_no_files(directory: Path, state: StateMachine, store: SnapshotStore) -> None:
    stored = take_snapshot(store, state)
    writer = store.begin(state, step_seconds=0.0)
    assert writer.step()
    writer.abandon()
    with pytest.raises(SnapshotUnavailable, match="abandoned"):
        writer.step()
    assert names(directory) == files(stored)


def test_closing_the_state_abandons_the_snapshot(state: StateMachine, store: SnapshotStore) -> None:
    writer = store.begin(state, step_seconds=0.0)
    assert writer.step()
    state.close()
    with pytest.raises(SnapshotUnavailable, match="abandoned"):
        writer.step()
    writer.abandon()


def test_state_accepts_writes_while_another_thread_finishes_the_snapshot(
    state: StateMachine, store: SnapshotStore
) -> None:
    writer = store.begin(state)
    while writer.step():
        pass
    results: list[SnapshotMeta] = []
    finishing = threading.Thread(target=lambda: results.append(writer.finish(1)))
    finishing.start()
    states.advance(state, 2500)
    finishing.join()
    assert results[0].applied == 2000
    writer.abandon()  # This has no effect on a finished snapshot.
    assert store.newest == results[0]


def test_open_finds_the_stored_snapshot_and_deletes_leftovers(
    directory: Path, state: StateMachine, store: SnapshotStore
) -> None:
    stored = take_snapshot(store, state)
    content = read_all(store)
    for name in (
        "unfinished.sqlite",
        "unfinished.meta",
        "5-" + "0" * 32 + ".sqlite",
        "9-" + "0" * 32 + ".meta",
    ):
        (directory / name).write_bytes(b"left")
    reopened = SnapshotStore.open(directory)
    assert reopened.newest == stored
    assert names(directory) == files(stored)
    assert read_all(reopened, stored.name, CHUNK_BYTES) == content[CHUNK_BYTES:]


@pytest.mark.parametrize("suffix", [".sqlite", ".meta"])
def test_snapshot_with_a_missing_file_is_deleted(
    directory: Path, state: StateMachine, store: SnapshotStore, suffix: str
) -> None:
    stored = take_snapshot(store, state)
    (directory / f"{stored.name}{suffix}").unlink()
    assert SnapshotStore.open(directory).newest is None
    assert names(directory) == []


def test_read_resumes_only_at_a_chunk_boundary_of_the_same_snapshot(state: StateMachine, store: SnapshotStore) -> None:
    stored = take_snapshot(store, state)
    for name, offset, start in (
        ("", 0, 0),
        (stored.name, CHUNK_BYTES, CHUNK_BYTES),
        (stored.name, stored.size_bytes, 0 if stored.size_bytes % CHUNK_BYTES else stored.size_bytes),
        (stored.name, 17, 0),
        (stored.name, -CHUNK_BYTES, 0),
        (stored.name, 2**60, 0),
        ("1-" + "0" * 32, CHUNK_BYTES, 0),
    ):
        reader, found = store.read(name, offset)
        reader.close()
        assert found == start, (name, offset)


def test_corrupt_chunk_is_not_sent_and_deletes_the_snapshot(
    directory: Path, state: StateMachine, store: SnapshotStore
) -> None:
    stored = take_snapshot(store, state)
    with (directory / f"{stored.name}.sqlite").open("r+b") as file:
        file.seek(CHUNK_BYTES + 5)
        file.write(b"bad")
    reader, _ = store.read()
    with closing(reader):
        assert len(reader.chunk(0)) == CHUNK_BYTES
        with pytest.raises(SnapshotDamaged):
            reader.chunk(CHUNK_BYTES)
    assert store.newest is None
    assert names(directory) == []
    assert take_snapshot(store, state).applied == 2000


def test_snapshot_respects_the_free_space_reserve(directory: Path, state: StateMachine) -> None:
    store = SnapshotStore.open(directory, free_bytes=2**60)
    with pytest.raises(SnapshotFull, match="must stay free"):
        store.begin(state)
    assert names(directory) == []


@pytest.mark.slow
def test_full_disk_fails_the_snapshot_but_not_the_state(state: StateMachine, small_disk: Path) -> None:
    store = SnapshotStore.open(small_disk / "snapshots")
    with pytest.raises(SnapshotFull, match="for a snapshot: it needs"):
        store.begin(state)
    backup = state.start_backup(small_disk / "copy", step_seconds=0.0)
    with pytest.raises(SnapshotFull, match="the disk is full"):
        copy_while_writing(backup, state)
    with pytest.raises(SnapshotFull):
        backup.step()
    states.advance(state, state.applied + 10)
    assert state.hash() == states.hash_at(state.applied)


def test_deleted_directory_fails_the_snapshot_but_not_the_state(
    directory: Path, state: StateMachine, store: SnapshotStore
) -> None:
    writer = store.begin(state)
    while writer.step():
        pass
    for path in directory.iterdir():
        path.unlink()
    os.rmdir(directory)
    with pytest.raises(SnapshotUnavailable):
        writer.finish(1)
    with pytest.raises(SnapshotUnavailable):
        store.begin(state)
    states.advance(state, 2010)

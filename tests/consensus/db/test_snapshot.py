"""Tests for taking a consistent snapshot during writes, and for verifying and installing it."""

import dataclasses
import hashlib
import random
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from consensus.db import files, snapshot
from consensus.db.hash import state_hash
from consensus.db.snapshot import CHUNK_BYTES, SnapshotMeta
from consensus.errors import SnapshotDamaged, SnapshotRejected
from consensus.log.port import Entry
from consensus.state.machine import StateMachine
from consensus.system import sqlite
from tests.support.consensus import states
from tests.support.consensus.states import CLUSTER
from tests.support.consensus.strategies import logs
from tests.support.seeds import examples

pytestmark = pytest.mark.e2e


@pytest.fixture
def state(tmp_path: Path) -> Iterator[StateMachine]:
    with closing(StateMachine.open(tmp_path / "state", CLUSTER)) as opened:
        yield opened


def hash_of(path: Path) -> tuple[int, str]:
    with closing(files.open_immutable(path)) as connection:
        return files.read_meta(connection).applied, state_hash(connection)


# Taking


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2))])
def test_backup_during_writes_matches_the_state_at_its_last_step(
    tmp_path: Path, state: StateMachine, seed: int
) -> None:
    rng = random.Random(seed)
    states.advance(state, 3000)
    backup = state.start_backup(tmp_path / "copy", step_seconds=0.0)
    steps = 0
    while backup.step():
        steps += 1
        states.advance(state, state.applied + rng.randint(1, 40))
        if rng.random() < 0.1:
            state.checkpoint()
    applied = state.applied
    states.advance(state, applied + 100)
    assert steps > 50
    assert applied > 4000
    assert hash_of(tmp_path / "copy") == (applied, states.hash_at(applied))


@pytest.mark.slow
def test_rolled_back_batch_leaves_no_trace_in_the_backup(tmp_path: Path, state: StateMachine) -> None:
    states.advance(state, 3000)
    backup = state.start_backup(tmp_path / "copy", step_seconds=0.0)
    for _ in range(20):
        assert backup.step()
    # With this small cache, SQLite spills part of the batch to the WAL before the rollback.
    state._connection.execute("PRAGMA cache_size = -100")
    with pytest.raises(ValueError, match="out of order"):
        state.apply([*states.entries(3000, 3900), Entry(7, b"")])
    state._connection.execute(f"PRAGMA cache_size = -{64 * 1024}")
    while backup.step():
        pass
    assert hash_of(tmp_path / "copy") == (3000, states.hash_at(3000))


@settings(max_examples=examples(20))
@given(logs(), st.data())
def test_backup_is_consistent_for_any_interleaving_with_any_log(log: list[Entry], data: st.DataObject) -> None:
    start = data.draw(st.integers(1, len(log)))
    with (
        tempfile.TemporaryDirectory() as directory,
        closing(StateMachine.open(Path(directory) / "state", "cluster")) as state,
    ):
        state.apply(log[:start])
        backup = state.start_backup(Path(directory) / "copy", step_seconds=0.0)
        while backup.step():
            after = state.applied
            state.apply(log[after : after + data.draw(st.integers(0, 3))])
        copied = hash_of(Path(directory) / "copy")
        assert copied == (state.applied, state.hash())
        state.apply(log[state.applied :])
        assert hash_of(Path(directory) / "copy") == copied


# Metadata


@pytest.fixture(scope="module")
def sample(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, SnapshotMeta]:
    return states.snapshot_at(tmp_path_factory.mktemp("snapshot"), 2000)


def test_metadata_describes_the_snapshot_file(sample: tuple[Path, SnapshotMeta]) -> None:
    path, metadata = sample
    assert (metadata.cluster_id, metadata.applied, metadata.term) == (CLUSTER, 2000, 7)
    content = path.read_bytes()
    assert metadata.size_bytes == len(content) > 2 * CHUNK_BYTES
    for offset in range(0, len(content), CHUNK_BYTES):
        metadata.verify_chunk(offset, content[offset : offset + CHUNK_BYTES])
    assert SnapshotMeta.decode(metadata.encode(), metadata.name) == metadata
    assert snapshot.is_name(metadata.name)
    assert snapshot.verify(path, metadata, CLUSTER).metadata is metadata


def test_modified_or_misplaced_chunk_is_rejected(sample: tuple[Path, SnapshotMeta]) -> None:
    path, metadata = sample
    content = path.read_bytes()
    first, second = content[:CHUNK_BYTES], content[CHUNK_BYTES : 2 * CHUNK_BYTES]
    for offset, chunk in (
        (0, second),
        (CHUNK_BYTES, first),
        (0, first[:-1]),
        (0, first + b"x"),
        (0, b""),
        (1, content[1 : CHUNK_BYTES + 1]),
        (0, bytes([first[0] ^ 1]) + first[1:]),
        (metadata.size_bytes, b""),
        (100 * CHUNK_BYTES, first),
    ):
        with pytest.raises(SnapshotDamaged):
            metadata.verify_chunk(offset, chunk)


ANYTHING = st.integers(-(2**63), 2**64 - 1) | st.text() | st.binary() | st.none()


@given(st.binary(max_size=200) | st.lists(ANYTHING, max_size=9).map(msgpack.packb))
def test_random_bytes_are_rejected_as_metadata(data: bytes) -> None:
    with pytest.raises(SnapshotDamaged):
        SnapshotMeta.decode(data)


@pytest.mark.parametrize(
    "change",
    [
        {"size_bytes": 0},
        {"size_bytes": 2**50},
        {"applied": -1},
        {"term": 2**63},
        {"chunks": b""},
        {"chunks": b"short"},
        {"cluster_id": "c" * 1000},
    ],
    ids=str,
)
def test_metadata_with_out_of_range_field_is_rejected(
    sample: tuple[Path, SnapshotMeta], change: dict[str, object]
) -> None:
    changed = SnapshotMeta(**dataclasses.asdict(sample[1]) | change)
    with pytest.raises(SnapshotDamaged):
        SnapshotMeta.decode(changed.encode())


def test_metadata_must_match_the_snapshot_name(sample: tuple[Path, SnapshotMeta]) -> None:
    _, metadata = sample
    other = dataclasses.replace(metadata, term=8)
    assert other.name != metadata.name
    with pytest.raises(SnapshotDamaged, match="metadata does not belong to snapshot"):
        SnapshotMeta.decode(other.encode(), metadata.name)


# Verifying


def test_snapshot_of_another_cluster_is_rejected(sample: tuple[Path, SnapshotMeta]) -> None:
    path, metadata = sample
    with pytest.raises(SnapshotRejected, match="this node belongs to cluster other"):
        snapshot.verify(path, metadata, "other")


@pytest.mark.parametrize("position", [0, 5000, -1])
def test_verify_detects_a_flipped_bit(tmp_path: Path, sample: tuple[Path, SnapshotMeta], position: int) -> None:
    content = bytearray(sample[0].read_bytes())
    content[position] ^= 1
    (tmp_path / "copy").write_bytes(content)
    with pytest.raises(SnapshotDamaged, match="does not match its metadata"):
        snapshot.verify(tmp_path / "copy", sample[1], CLUSTER)


def test_verify_detects_a_truncated_file(tmp_path: Path, sample: tuple[Path, SnapshotMeta]) -> None:
    (tmp_path / "copy").write_bytes(sample[0].read_bytes()[:CHUNK_BYTES])
    with pytest.raises(SnapshotDamaged, match="incomplete copy"):
        snapshot.verify(tmp_path / "copy", sample[1], CLUSTER)


def test_verify_detects_another_database_with_matching_metadata(
    tmp_path: Path, sample: tuple[Path, SnapshotMeta]
) -> None:
    _, metadata = sample
    not_a_state = tmp_path / "not-a-state"
    with closing(sqlite.connect(not_a_state)) as connection:
        connection.execute("CREATE TABLE t (x)")
    forged = dataclasses.replace(
        metadata,
        size_bytes=not_a_state.stat().st_size,
        chunks=hashlib.sha256(not_a_state.read_bytes()).digest(),
    )
    with pytest.raises(SnapshotDamaged, match="not a valid database"):
        snapshot.verify(not_a_state, forged, CLUSTER)


def test_verify_detects_a_wrong_index_in_the_metadata(sample: tuple[Path, SnapshotMeta]) -> None:
    with pytest.raises(SnapshotDamaged, match="the database is at entry 2000"):
        snapshot.verify(sample[0], dataclasses.replace(sample[1], applied=2001), CLUSTER)


# Installing


def verified(directory: Path, sample: tuple[Path, SnapshotMeta]) -> snapshot.VerifiedSnapshot:
    path = directory / "incoming.sqlite"
    shutil.copy(sample[0], path)
    return snapshot.verify(path, sample[1], CLUSTER)


def test_installed_snapshot_replaces_the_state_and_accepts_new_entries(
    tmp_path: Path, state: StateMachine, sample: tuple[Path, SnapshotMeta]
) -> None:
    states.advance(state, 100)
    state.install(verified(tmp_path, sample))
    assert state.applied == 2000
    assert state.hash() == states.hash_at(2000)
    states.advance(state, 2300)
    assert state.checkpoint() == 2300
    found = {path.name for path in (tmp_path / "state").iterdir()}
    assert found <= {"CURRENT", "db-2.sqlite", "db-2.sqlite-wal", "db-2.sqlite-shm"}
    assert not (tmp_path / "incoming.sqlite").exists()
    state.close()
    with closing(StateMachine.open(tmp_path / "state", CLUSTER)) as reopened:
        assert (reopened.applied, reopened.hash()) == (2300, states.hash_at(2300))


def test_snapshot_that_is_not_newer_is_not_installed(
    tmp_path: Path, state: StateMachine, sample: tuple[Path, SnapshotMeta]
) -> None:
    states.advance(state, 2000)
    with pytest.raises(SnapshotRejected, match="snapshot at entry 2000: the state is already at entry 2000"):
        state.install(verified(tmp_path, sample))
    states.advance(state, 2001)
    assert state.hash() == states.hash_at(2001)


def test_install_succeeds_during_a_running_backup(
    tmp_path: Path, state: StateMachine, sample: tuple[Path, SnapshotMeta]
) -> None:
    states.advance(state, 1000)
    backup = state.start_backup(tmp_path / "copy", step_seconds=0.0)
    assert backup.step()
    state.install(verified(tmp_path, sample))
    assert state.hash() == states.hash_at(2000)


def test_leftover_generations_are_deleted_and_their_numbers_skipped(
    tmp_path: Path, state: StateMachine, sample: tuple[Path, SnapshotMeta]
) -> None:
    directory = tmp_path / "state"
    (directory / "db-7.sqlite-wal").write_bytes(b"left by a crashed install")
    state.install(verified(tmp_path, sample))
    assert (directory / "CURRENT").read_text() == "db-8.sqlite\n"
    state.close()
    (directory / "db-9.sqlite").write_bytes(b"never made current")
    with closing(StateMachine.open(directory, CLUSTER)) as reopened:
        assert reopened.applied == 2000
    assert not list(directory.glob("db-[79]*"))


def test_each_install_creates_the_next_generation(tmp_path: Path, state: StateMachine) -> None:
    for number, upto in enumerate((100, 200, 300), start=2):
        state.install(verified(tmp_path, states.snapshot_at(tmp_path / "made", upto)))
        assert (tmp_path / "state" / "CURRENT").read_text() == f"db-{number}.sqlite\n"
        assert state.applied == upto

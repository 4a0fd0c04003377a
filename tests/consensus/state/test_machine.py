"""Tests for opening, committing, checkpointing and hashing the state. test_scenarios.py covers the commands."""

import hashlib
import os
import re
import resource
import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import apsw
import pytest

from consensus.db import files as generation
from consensus.db.hash import state_hash
from consensus.errors import StateRejected
from consensus.log.port import Entry
from consensus.model.manifest import ManifestFacts
from consensus.model.names import Digest, RepositoryName, StoreId, Tag
from consensus.state.apply import manifests as staging
from consensus.state.apply import sessions
from consensus.state.commands.base import Command, CommandResult, Envelope, ResultReason, ResultStatus
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from consensus.state.commands.cluster import RegisterProposer
from consensus.state.commands.codec import encode
from consensus.state.commands.manifests import DeleteTag, PutManifest, StageContent
from consensus.state.machine import StateMachine
from consensus.state.read.view import StateReader
from consensus.system import sqlite
from tests.support.consensus.state_node import create_state
from tests.support.content import typed_digest

REPOSITORY = RepositoryName("team/app")
STORE = StoreId("0" * 32)
OPAQUE = ManifestFacts("application/x", None, None, (), (), ())


def entry(index: int, command: Command, *, proposer: int = 1, sequence: int = 0, acknowledged: int = 0) -> Entry:
    """Return an entry for `command`. Its sequence number defaults to its index."""
    return Entry(index, encode(Envelope(proposer, sequence or index, acknowledged, 1000, command)))


def register(index: int) -> Entry:
    return Entry(index, encode(Envelope(0, 0, 0, 1000, RegisterProposer("test"))))


def record(index: int, *contents: bytes, acknowledged: int = 0) -> Entry:
    blobs = tuple(BlobDescriptor(typed_digest(content), len(content)) for content in contents)
    return entry(index, RecordBlobs(REPOSITORY, STORE, blobs), acknowledged=acknowledged)


def put(index: int, content: bytes, *tags: str) -> Entry:
    names = tuple(map(Tag, tags))
    return entry(
        index, PutManifest(REPOSITORY, typed_digest(content), len(content), content, OPAQUE, names, None, sparse=False)
    )


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return tmp_path / "state"


@pytest.fixture
def state(directory: Path) -> Iterator[StateMachine]:
    opened = StateMachine.open(directory, "cluster")
    yield opened
    opened.close()


def rows(directory: Path, query: str) -> list[tuple[object, ...]]:
    path = generation.current(directory)
    assert path is not None
    connection = sqlite.connect(path)
    try:
        return connection.execute(query).fetchall()
    finally:
        connection.close()


# Opening


def test_new_state_is_empty_and_current(directory: Path, state: StateMachine) -> None:
    assert state.applied == 0
    assert (directory / "CURRENT").read_text() == "db-1.sqlite\n"
    assert rows(directory, "PRAGMA journal_mode") == [("wal",)]
    assert state.apply([]) == []


def test_reopened_state_keeps_its_index_and_hash(directory: Path, state: StateMachine) -> None:
    state.apply([register(1), record(2, b"a")])
    before = state.hash()
    state.close()
    state.close()
    reopened = StateMachine.open(directory, "cluster")
    assert (reopened.applied, reopened.hash()) == (2, before)
    reopened.close()


def test_state_of_another_cluster_is_rejected(directory: Path, state: StateMachine) -> None:
    state.close()
    with pytest.raises(StateRejected, match="belongs to cluster cluster, but this node belongs to cluster other"):
        StateMachine.open(directory, "other")


@pytest.mark.parametrize(
    "content",
    [b"", b"not a database", b"SQLite format 3\x00" + bytes(4080), b"\x00" * 8192],
    ids=["empty", "text", "SQLite header only", "zeros"],
)
def test_file_that_is_not_a_state_database_is_rejected(directory: Path, content: bytes) -> None:
    directory.mkdir()
    (directory / "CURRENT").write_text("db-3.sqlite\n")
    (directory / "db-3.sqlite").write_bytes(content)
    for open_state in (lambda: StateMachine.open(directory, "cluster"), lambda: StateReader(directory)):
        with pytest.raises(StateRejected, match=r"db-3\.sqlite is damaged, or not a state database.*rebuilt"):
            open_state()


def test_truncated_database_is_rejected_with_repair_hint(directory: Path, state: StateMachine) -> None:
    state.checkpoint()
    state.close()
    os.truncate(directory / "db-1.sqlite", 4096)
    for open_state in (lambda: StateMachine.open(directory, "cluster"), lambda: StateReader(directory)):
        with pytest.raises(
            StateRejected, match=r"db-1\.sqlite is damaged.*malformed.*away so that the state is rebuilt"
        ):
            open_state()


@pytest.mark.parametrize("content", [b"", b"db-2.sqlite\n", b"../../etc/passwd", b"\xff\xfe", b"db-01.sqlite"])
def test_invalid_current_file_is_rejected_with_repair_hint(
    directory: Path, state: StateMachine, content: bytes
) -> None:
    state.close()
    (directory / "CURRENT").write_bytes(content)
    with pytest.raises(StateRejected, match=r"write the name of the newest database"):
        StateMachine.open(directory, "cluster")


def test_state_without_current_file_is_rejected_and_preserved(directory: Path, state: StateMachine) -> None:
    state.apply([register(1)])
    state.close()
    (directory / "CURRENT").unlink()
    with pytest.raises(StateRejected, match=r"db-1\.sqlite exists, but the CURRENT file is missing"):
        StateMachine.open(directory, "cluster")
    with pytest.raises(StateRejected, match="no state"):
        StateReader(directory)
    (directory / "CURRENT").write_text("db-1.sqlite\n")
    reopened = StateMachine.open(directory, "cluster")
    assert reopened.applied == 1
    reopened.close()


def test_creation_recovers_from_a_crash_at_any_step(tmp_path: Path) -> None:
    original = tmp_path / "made"
    generation.create(original, "cluster")
    database = (original / "db-1.sqlite").read_bytes()
    crash_states: list[dict[str, bytes]] = [
        {},
        {"new.sqlite": b""},
        {"new.sqlite": database[:4096], "new.sqlite-journal": b"\x00" * 512},
        {"new.sqlite": database},
        {"db-1.sqlite": database},
        {"db-1.sqlite": database, "CURRENT.new": b"db"},
    ]
    for number, files in enumerate(crash_states):
        directory = tmp_path / str(number)
        directory.mkdir()
        for name, content in files.items():
            (directory / name).write_bytes(content)
        state = StateMachine.open(directory, "cluster")
        assert state.apply([register(1)])[0].status is ResultStatus.DONE
        state.close()


# Applying


def test_entry_indexes_must_increase(state: StateMachine) -> None:
    state.apply([register(5)])
    for entries in ([register(5)], [register(4)], [register(7), register(7)], [register(8), register(6)]):
        with pytest.raises(ValueError, match="out of order"):
            state.apply(entries)
    assert state.applied == 5
    assert state.apply([register(9)])[0].index == 9


def test_batch_is_atomic(directory: Path, state: StateMachine) -> None:
    state.apply([register(1)])
    before = state.hash()
    with pytest.raises(ValueError, match="out of order"):
        state.apply([record(2, b"a"), put(3, b"m", "t"), register(3)])
    assert (state.applied, state.hash()) == (1, before)
    reader = StateReader(directory)
    assert reader.applied() == 1
    reader.close()


@contextmanager
def file_size_limit(size_bytes: int) -> Iterator[None]:
    """Limit the size of the files that this process writes. To SQLite, this looks like a full disk."""
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size_bytes, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))


def test_full_disk_raises_and_leaves_the_state_unchanged(directory: Path, state: StateMachine) -> None:
    state.apply([register(1), record(2, b"a")])
    before = state.hash()
    staged = [StageContent(REPOSITORY, typed_digest(b""), part, 64, bytes(90_000)) for part in range(30)]
    entries = [entry(index, command) for index, command in enumerate(staged, 3)]
    wal = directory / "db-1.sqlite-wal"
    with file_size_limit(wal.stat().st_size + 100_000), pytest.raises(apsw.IOError):
        state.apply(entries)
    assert (state.applied, state.hash()) == (2, before)
    state.close()
    reopened = StateMachine.open(directory, "cluster")
    assert (reopened.applied, reopened.hash()) == (2, before)
    reopened.apply(entries)
    assert reopened.applied == 32
    reopened.close()


def test_committed_entries_survive_a_killed_writer(directory: Path, state: StateMachine, tmp_path: Path) -> None:
    state.apply([register(1), record(2, b"a")])
    copy = tmp_path / "copy"
    shutil.copytree(directory, copy)  # The files of a running writer are what SIGKILL would leave behind.
    reopened = StateMachine.open(copy, "cluster")
    assert (reopened.applied, reopened.hash()) == (2, state.hash())
    reopened.close()


# Checkpoints


def test_checkpoint_moves_the_whole_wal_into_the_database(directory: Path, state: StateMachine, tmp_path: Path) -> None:
    assert state.checkpoint() == 0
    state.apply([register(1), record(2, b"a"), put(3, b"m", "t")])
    assert state.checkpoint() == 3
    assert (directory / "db-1.sqlite-wal").stat().st_size == 0
    without_wal = tmp_path / "without-wal"
    without_wal.mkdir()
    for name in ("CURRENT", "db-1.sqlite"):
        shutil.copy(directory / name, without_wal / name)
    reader = StateReader(without_wal)
    assert reader.hash() == (3, state.hash())
    reader.close()


def test_open_read_transaction_does_not_block_checkpoint(directory: Path, state: StateMachine) -> None:
    state.apply([register(1)])
    path = generation.current(directory)
    assert path is not None
    reader = generation.open_reader(path)
    reader.execute("BEGIN")
    assert generation.read_meta(reader).applied == 1
    state.apply([record(2, b"a")])
    assert state.checkpoint() == 2
    assert generation.read_meta(reader).applied == 1
    reader.execute("COMMIT")
    assert generation.read_meta(reader).applied == 2
    state.apply([record(3, b"b")])
    assert state.checkpoint() == 3
    reader.close()


# Bounds


def count(directory: Path, table: str) -> object:
    return rows(directory, f"SELECT count(*) FROM {table}")[0][0]


@pytest.mark.e2e
def test_staged_bytes_limit_evicts_the_oldest_parts(directory: Path, state: StateMachine) -> None:
    size = 96 * 1024
    fit = staging.MAX_STAGED_BYTES // size
    digests = [typed_digest(b"%d" % number) for number in range(fit + 3)]
    staged = [StageContent(REPOSITORY, digest, 0, 2, bytes(size)) for digest in digests]
    state.apply(
        [register(1), *(entry(index, command, acknowledged=index - 1) for index, command in enumerate(staged, 2))]
    )
    assert rows(directory, "SELECT min(entry), count(*) FROM staged") == [(5, fit)]


def test_staged_part_count_is_limited(directory: Path, state: StateMachine) -> None:
    parts = [(typed_digest(b"%d" % (number // 64)), number % 64) for number in range(staging.MAX_STAGED_PARTS + 5)]
    staged = [StageContent(REPOSITORY, digest, part, 64, b"x") for digest, part in parts]
    state.apply(
        [register(1), *(entry(index, command, acknowledged=index - 1) for index, command in enumerate(staged, 2))]
    )
    assert rows(directory, "SELECT min(entry), count(*) FROM staged") == [(7, staging.MAX_STAGED_PARTS)]


def test_session_limit_evicts_the_least_recently_used(directory: Path, state: StateMachine) -> None:
    state.apply([register(index) for index in range(1, sessions.MAX_PROPOSERS + 1)])
    # This command advances the log time, so proposer 1 becomes the most recently used and 2 and 3 the least.
    used = Envelope(1, 1, 0, 2000, DeleteTag(REPOSITORY, Tag("t"), None))
    index = state.applied + 1
    state.apply([Entry(index, encode(used)), register(index + 1), register(index + 2)])
    assert count(directory, "proposers") == sessions.MAX_PROPOSERS
    assert rows(directory, "SELECT min(id) FROM proposers WHERE id > 1") == [(4,)]
    delete = DeleteTag(REPOSITORY, Tag("t"), None)
    (known, evicted) = state.apply([entry(index + 3, delete, proposer=1), entry(index + 4, delete, proposer=2)])
    assert (known.reason, evicted.reason) == (ResultReason.REPOSITORY_UNKNOWN, ResultReason.PROPOSER_UNKNOWN)


def test_acknowledged_results_are_deleted(directory: Path, state: StateMachine) -> None:
    state.apply([register(1), *(record(index, b"a") for index in range(2, 100))])
    assert count(directory, "results") == 98
    state.apply([record(100, b"a", acknowledged=99)])
    assert count(directory, "results") == 1


def test_digest_list_in_a_result_is_limited(state: StateMachine) -> None:
    blobs = tuple(typed_digest(b"%d" % number) for number in range(1000))
    facts = ManifestFacts("application/x", None, None, blobs, (), ())
    missing = PutManifest(REPOSITORY, typed_digest(b"m"), 1, b"m", facts, (), None, sparse=False)
    (_, result) = state.apply([register(1), entry(2, missing)])
    assert result == CommandResult(ResultStatus.NOT_FOUND, 2, 0, ResultReason.BLOB_UNKNOWN, blobs[:100])


def test_references_are_checked_across_several_query_batches(state: StateMachine) -> None:
    contents = [b"%d" % number for number in range(250)]
    digests = tuple(map(typed_digest, contents))
    facts = ManifestFacts("application/x", None, None, digests, digests, ())
    manifests = [put(index, content) for index, content in enumerate(contents, 3)]
    whole = PutManifest(REPOSITORY, typed_digest(b"m"), 1, b"m", facts, (), None, sparse=False)
    results = state.apply([register(1), record(2, *contents), *manifests, entry(300, whole)])
    assert {result.status for result in results} == {ResultStatus.DONE}


def test_blob_with_two_sizes_in_one_command_is_rejected(state: StateMachine) -> None:
    digest = typed_digest(b"a")
    twice = RecordBlobs(REPOSITORY, STORE, (BlobDescriptor(digest, 1), BlobDescriptor(digest, 2)))
    (_, result) = state.apply([register(1), entry(2, twice)])
    assert (result.status, result.reason, result.digests) == (
        ResultStatus.REJECTED,
        ResultReason.SIZE_MISMATCH,
        (digest,),
    )


def test_sha512_manifest_content_is_verified(state: StateMachine) -> None:
    digest = Digest("sha512", hashlib.sha512(b"m").hexdigest())
    right = PutManifest(REPOSITORY, digest, 1, b"m", OPAQUE, (), None, sparse=False)
    wrong = PutManifest(REPOSITORY, digest, 1, b"x", OPAQUE, (), None, sparse=False)
    (_, rejected, done) = state.apply([register(1), entry(2, wrong), entry(3, right)])
    assert (rejected.reason, done.status) == (ResultReason.SIZE_MISMATCH, ResultStatus.DONE)


# State hash


@pytest.mark.e2e
def test_hash_covers_every_column_of_every_table(tmp_path: Path) -> None:
    """The exceptions are the data that is local to each node, and the columns that can have only one value."""
    excluded = {"meta.one", "matching.one", "meta.compacted_index"}
    samples = {"INTEGER": (1, 2), "TEXT": ("a", "b"), "BLOB": (b"a", b"b")}
    with closing(sqlite.connect(create_state(tmp_path / "own", "cluster"))) as connection:
        execute = connection.execute
        execute("BEGIN")
        for (trigger,) in execute("SELECT name FROM sqlite_schema WHERE type = 'trigger'").fetchall():
            execute(f"DROP TRIGGER {trigger}")  # It could change the hash through another column.

        tables = execute("SELECT name FROM sqlite_schema WHERE type = 'table' AND name <> 'tombstones'").fetchall()
        for (table,) in tables:
            columns = execute("SELECT name, type FROM pragma_table_info(?)", (table,)).fetchall()
            row = [samples[kind][0] for _, kind in columns]
            execute(f"DELETE FROM {table}")
            execute(f"INSERT INTO {table} VALUES ({','.join('?' * len(row))})", row)
            for column, kind in columns:
                if f"{table}.{column}" not in excluded:
                    before = state_hash(connection)
                    execute(f"UPDATE {table} SET {column} = ?", (samples[kind][1],))
                    assert state_hash(connection) != before, f"{table}.{column} is not in the hash"


def test_every_table_is_strict(directory: Path, state: StateMachine) -> None:
    assert state.applied == 0
    for name, text in rows(directory, "SELECT name, sql FROM sqlite_schema WHERE type = 'table'"):
        assert re.search(r"\) STRICT(, WITHOUT ROWID)?$", str(text)), name

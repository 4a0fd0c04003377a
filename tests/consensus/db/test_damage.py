"""Finding and reporting damage in a state database, and keeping it out of snapshots."""

import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import apsw
import pytest

from consensus.db import files, snapshot
from consensus.db.check import read_check
from consensus.db.damage import Damage, damage_of, read_damage, report_damage
from consensus.db.integrity import check_integrity
from consensus.errors import ManifestDamaged, SnapshotUnavailable, StateDamaged
from consensus.log.port import Entry
from consensus.model.manifest import ManifestFacts
from consensus.model.names import RepositoryName, Tag
from consensus.snapshots.store import SnapshotStore
from consensus.state.commands.base import Command, Envelope
from consensus.state.commands.cluster import CheckState, RegisterProposer
from consensus.state.commands.codec import encode, split_manifest
from consensus.state.commands.manifests import PutManifest
from consensus.state.machine import StateMachine
from consensus.state.read.view import StateReader
from consensus.system import sqlite
from tests.support.consensus import damage, states
from tests.support.consensus.states import CLUSTER
from tests.support.content import typed_digest
from tests.support.waiting import eventually

APP = RepositoryName("team/app")
TAG = Tag("a-tag-to-damage")
MANIFEST = b'{"a manifest": "with some content"}'


def write_invalid_text(directory: Path) -> None:
    with closing(sqlite.connect(damage.database_in(directory))) as connection, connection:
        connection.execute("UPDATE manifests SET media_type = CAST(x'ff' AS TEXT)")


DAMAGES: dict[str, Callable[[Path], None]] = {
    "manifest": lambda directory: damage.flip_bit_in(directory, MANIFEST),
    "digest": lambda directory: damage.flip_bit_in(directory, typed_digest(MANIFEST).packed),
    "tag": lambda directory: damage.flip_bit_in(directory, TAG.value.encode()),
    "page": lambda directory: damage.zero_root_page(directory, "tags"),
    "text": write_invalid_text,
}
each_damage = pytest.mark.parametrize("part", DAMAGES)


def apply(state: StateMachine, command: Command) -> None:
    index = state.applied + 1
    state.apply([Entry(index, encode(Envelope(1, index, index - 1, 1000, command)))])


def push(directory: Path, content: bytes) -> None:
    facts = ManifestFacts("application/x", None, None, (), (), ())
    put = PutManifest(APP, typed_digest(content), len(content), content, facts, (TAG,), None, sparse=False)
    with closing(StateMachine.open(directory, CLUSTER)) as state:
        for command in split_manifest(put):
            apply(state, command)


def search(directory: Path) -> Damage | None:
    return check_integrity(directory, threading.Event())


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    with closing(StateMachine.open(tmp_path / "state", CLUSTER)) as state:
        state.apply([Entry(1, encode(Envelope(0, 0, 0, 1000, RegisterProposer("test"))))])
    push(tmp_path / "state", MANIFEST)
    return tmp_path / "state"


def test_read_of_a_changed_manifest_fails_and_reports_contained_damage(directory: Path) -> None:
    DAMAGES["manifest"](directory)
    with closing(StateReader(directory)) as reader, pytest.raises(ManifestDamaged):
        reader.read_blocking(lambda txn: txn.manifest(APP, typed_digest(MANIFEST)))
    reason = f"the manifest {typed_digest(MANIFEST)} does not match its digest"
    assert read_damage(directory) == Damage(reason, is_contained=True)


def test_read_of_a_corrupt_page_replaces_a_report_of_contained_damage(directory: Path) -> None:
    report_damage(directory, Damage("a manifest", is_contained=True))
    DAMAGES["page"](directory)
    with closing(StateReader(directory)) as reader, pytest.raises(sqlite.Error):
        reader.read_blocking(lambda txn: txn.resolve(APP, TAG))
    report_damage(directory, Damage("another manifest", is_contained=True))
    assert read_damage(directory) == Damage("SQLite reports: database disk image is malformed")


def test_reader_that_cannot_open_the_database_reports_it(directory: Path) -> None:
    damage.zero_header(directory)
    with pytest.raises(StateDamaged):
        StateReader(directory)
    reported = read_damage(directory)
    assert reported
    assert reported.reason.endswith("file is not a database")


def test_other_errors_are_not_damage(directory: Path) -> None:
    with closing(StateReader(directory)) as reader, pytest.raises(apsw.SQLError) as raised:
        reader.read_blocking(lambda txn: txn.query("SELECT * FROM no_such_table"))
    assert (damage_of(raised.value), read_damage(directory), search(directory)) == (None, None, None)


def test_report_does_not_apply_to_the_next_generation(directory: Path, tmp_path: Path) -> None:
    report_damage(directory, Damage("old"))
    path, metadata = states.snapshot_at(tmp_path, 20)
    with closing(StateMachine.open(directory, CLUSTER)) as state:
        state.install(snapshot.verify(path, metadata, CLUSTER))
    report_damage(directory, Damage("late"), generation=1)
    assert read_damage(directory) is None


@each_damage
def test_search_finds_damage_that_no_read_has_touched(directory: Path, part: str) -> None:
    DAMAGES[part](directory)
    found = search(directory)
    assert found
    assert (found.is_contained, read_damage(directory)) == (part == "manifest", found)


def test_state_check_reports_a_changed_manifest(directory: Path) -> None:
    DAMAGES["manifest"](directory)
    with closing(StateMachine.open(directory, CLUSTER)) as state:
        apply(state, CheckState())
        assert eventually(lambda: read_check(directory).hash).startswith("corrupt-")
    assert read_damage(directory)


@pytest.mark.parametrize("content", [MANIFEST, b"large" * 300_000], ids=["inline", "staged"])
def test_repeated_push_restores_a_manifest_and_the_report_is_withdrawn(directory: Path, content: bytes) -> None:
    push(directory, content)
    damage.change_manifest(directory, content)
    assert search(directory)
    push(directory, content)
    assert (search(directory), read_damage(directory)) == (None, None)


def test_report_of_an_invalid_text_is_not_withdrawn(directory: Path) -> None:
    write_invalid_text(directory)
    with closing(StateReader(directory)) as reader, pytest.raises(apsw.CorruptError):
        reader.read_blocking(lambda txn: txn.resolve(APP, TAG))

    expected = Damage("SQLite reports: a text is not valid UTF-8")
    assert (search(directory), read_damage(directory)) == (expected, expected)


@each_damage
def test_no_snapshot_is_taken_of_a_damaged_state(directory: Path, tmp_path: Path, part: str) -> None:
    DAMAGES[part](directory)
    store = SnapshotStore.open(tmp_path / "snapshots")
    with closing(StateMachine.open(directory, CLUSTER)) as state, pytest.raises(SnapshotUnavailable):
        states.take_snapshot(store, state)
    assert (store.newest, list((tmp_path / "snapshots").iterdir())) == (None, [])
    assert read_damage(directory)


def test_snapshot_is_searched_once_on_its_way_to_a_member(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    statements: list[str] = []
    open_immutable = files.open_immutable

    def open_traced(path: Path) -> sqlite.Connection:
        connection = open_immutable(path)
        connection.trace_v2(apsw.SQLITE_TRACE_STMT, lambda event: statements.append(event["sql"]))
        return connection

    monkeypatch.setattr(files, "open_immutable", open_traced)
    path, metadata = states.snapshot_at(tmp_path, 20)
    snapshot.verify(path, metadata, CLUSTER)
    assert statements.count("PRAGMA integrity_check(1)") == 1

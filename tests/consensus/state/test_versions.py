"""Tests for cluster versions: upgrades, and the entries and states that a build must refuse."""

from __future__ import annotations

import tomllib
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from pathlib import Path

import apsw
import msgpack
import pytest
from msgspec.structs import replace
from packaging.version import Version

from consensus.db import files
from consensus.db.upgrades import UPGRADES
from consensus.errors import InvalidCommand, VersionUnsupported
from consensus.log.port import Entry
from consensus.log.standalone import StandaloneLog
from consensus.model.names import StoreId, Tag
from consensus.replica import Replica
from consensus.state.commands.base import Actor, Command, Envelope
from consensus.state.commands.cluster import AddLeaseHolder, RaiseClusterVersion
from consensus.state.commands.codec import encode
from consensus.state.commands.events import SaveCursor
from consensus.state.machine import StateMachine
from consensus.state.read import events
from consensus.state.read.lookup_cache import LookupCache
from consensus.state.read.view import ReadTxn, StateReader
from consensus.system import sqlite
from consensus.version import FIRST_RELEASES, INITIAL_CLUSTER_VERSION, MAX_CLUSTER_VERSION, RELEASE
from tests.support.consensus.state_node import REPOSITORY, V1, StateNode, put, record

NEXT = MAX_CLUSTER_VERSION + 1
UPGRADE = (
    "CREATE TABLE test_notes (text TEXT PRIMARY KEY) STRICT",
    "INSERT INTO test_notes SELECT name FROM tags",
    "ALTER TABLE tags ADD COLUMN test_column INTEGER NOT NULL DEFAULT 0",
    "UPDATE tags SET actor = 'upgraded:' || actor",
)
NEW_COMMAND = SaveCursor("test", 1)


@pytest.fixture
def node(tmp_path: Path) -> Iterator[StateNode]:
    with closing(StateNode(tmp_path / "state")) as node:
        yield node


@pytest.fixture
def new_command(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make `NEW_COMMAND` need the next cluster version."""
    monkeypatch.setattr(SaveCursor, "since", NEXT)


@pytest.fixture
def next_release(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make this build support the next cluster version."""
    monkeypatch.setitem(UPGRADES, NEXT, UPGRADE)
    for module in ("db.files", "state.machine", "replica"):
        monkeypatch.setattr(f"consensus.{module}.MAX_CLUSTER_VERSION", NEXT)


@pytest.fixture
async def replica(tmp_path: Path) -> AsyncIterator[Replica]:
    log = StandaloneLog.open(tmp_path / "wal")
    with closing(StateMachine.open(tmp_path / "state", "cluster")) as state:
        async with Replica.open(log, state) as replica:
            yield replica
    await log.close()


def entry(index: int, command: Command) -> Entry:
    """Return an entry of the session that `StateNode` registers."""
    return Entry(index, encode(Envelope(1, index, 0, 1, command)))


def altered(command: dict[str, object] | None = None, **envelope: object) -> bytes:
    """Return the payload of a valid entry after adding or replacing fields of its command and its envelope."""
    fields = msgpack.unpackb(entry(3, AddLeaseHolder("altered")).payload)
    return bytes(msgpack.packb(fields | envelope | {"command": fields["command"] | (command or {})}))


UNSUPPORTED = {
    "unknown command": (altered({"type": "add_note"}), "cannot decode log entry 3 .*add_note"),
    "unknown field": (altered({"weight": 1}), "cannot decode log entry 3 .*weight"),
    "unknown envelope field": (altered(trace="x"), "cannot decode log entry 3 .*trace"),
    "garbage": (b"\xc1 not a command", "cannot decode log entry 3 .*install the release that the other members run"),
    "empty": (b"", "cannot decode log entry 3"),
    "version too high": (entry(3, RaiseClusterVersion(NEXT)).payload, f"version {NEXT}, .* install a newer release"),
    "command too new": (entry(3, NEW_COMMAND).payload, "entry 3 is a save_cursor command, which cluster version"),
}


@pytest.mark.usefixtures("new_command")
@pytest.mark.parametrize("case", UNSUPPORTED)
def test_apply_stops_at_an_unsupported_entry(node: StateNode, tmp_path: Path, case: str) -> None:
    payload, message = UNSUPPORTED[case]
    batch = [entry(2, AddLeaseHolder("before")), Entry(3, payload), entry(4, AddLeaseHolder("after"))]
    with closing(StateNode(tmp_path / "expected")) as expected:
        expected.state.apply(batch[:1])
        for entries in (batch, batch[1:]):  # The second attempt is what a restarted node makes.
            with pytest.raises(VersionUnsupported, match=message):
                node.state.apply(entries)
            assert node.state.applied == 2
            assert node.views.hash() == (2, expected.state.hash())


@pytest.mark.usefixtures("next_release", "new_command")
def test_new_command_applies_in_the_batch_that_raises_the_version(node: StateNode) -> None:
    node.state.apply([entry(2, RaiseClusterVersion(NEXT)), entry(3, NEW_COMMAND)])
    assert node.views.read_blocking(lambda txn: (txn.cluster_version, events.controller_cursor(txn, "test"))) == (
        NEXT,
        1,
    )


@pytest.mark.usefixtures("next_release")
def test_upgrade_runs_once_and_the_version_never_falls(node: StateNode) -> None:
    node.apply(put(b"{}", "v1"))
    for version in (NEXT, NEXT, INITIAL_CLUSTER_VERSION):
        node.apply(RaiseClusterVersion(version))
        assert node.state.cluster_version == NEXT
    with node.views.snapshot() as txn:
        assert txn.unobserved_rows("SELECT actor FROM tags") == [("upgraded:system",)]
        upgrades = events.read_events(txn, None, 10, types="cluster.upgraded").events
    assert [event.detail for event in upgrades] == [f"from {MAX_CLUSTER_VERSION} to {NEXT}"]


@pytest.mark.usefixtures("next_release")
def test_failing_upgrade_changes_nothing(node: StateNode, monkeypatch: pytest.MonkeyPatch) -> None:
    index = node.apply(put(b"{}", "v1"))
    before, batch = node.views.hash(), [entry(index + 1, record()), entry(index + 2, RaiseClusterVersion(NEXT))]
    monkeypatch.setitem(UPGRADES, NEXT, (*UPGRADE, "INSERT INTO test_notes VALUES ('v1')"))
    with pytest.raises(apsw.ConstraintError):
        node.state.apply(batch)
    assert node.views.hash() == (node.state.applied, node.state.hash()) == before
    assert node.state.cluster_version == MAX_CLUSTER_VERSION
    monkeypatch.setitem(UPGRADES, NEXT, UPGRADE)
    node.state.apply(batch)
    assert node.state.cluster_version == NEXT


@pytest.mark.usefixtures("next_release")
def test_open_readers_keep_working_across_a_upgrade(node: StateNode) -> None:
    node.apply(put(b"{}", "v1"))
    cache = LookupCache(node.views, ReadTxn.resolve)
    manifest = cache.find(REPOSITORY, V1).value
    assert manifest is not None
    with node.views.snapshot() as txn:
        assert txn.tags(REPOSITORY, None, 10) == ["v1"]
        node.apply(RaiseClusterVersion(NEXT))
        assert (txn.cluster_version, txn.unobserved_rows("SELECT actor FROM tags")) == (
            MAX_CLUSTER_VERSION,
            [("system",)],
        )
    with node.views.snapshot() as txn:
        assert (txn.cluster_version, txn.unobserved_rows("SELECT text FROM test_notes")) == (NEXT, [("v1",)])
        assert (txn.resolve(REPOSITORY, V1), txn.resolve(REPOSITORY, Tag("v2"))) == (manifest, None)
    assert cache.find(REPOSITORY, V1).value == manifest


async def test_log_has_no_key_while_members_may_be_unable_to_decode_it(replica: Replica) -> None:
    proposer = await replica.register("test")
    commands = (AddLeaseHolder("before"), RaiseClusterVersion(MAX_CLUSTER_VERSION), AddLeaseHolder("after"))
    for sequence, command in enumerate(commands, 1):
        await replica.propose(proposer, sequence, 0, command, Actor("robot:ci", key="1f"))

    actors = [msgpack.unpackb(entry.payload)["actor"] for entry in await anext(replica._log.entries(proposer))]
    assert actors == [{"name": "robot:ci"}, {"name": "robot:ci"}, {"name": "robot:ci", "key": "1f"}]


@pytest.mark.usefixtures("next_release", "new_command")
async def test_propose_refuses_a_new_command_until_the_version_is_raised(replica: Replica) -> None:
    proposer = await replica.register("test")
    message = f"save_cursor needs cluster version {NEXT}, but the cluster is at version {INITIAL_CLUSTER_VERSION}"
    with pytest.raises(InvalidCommand, match=message):
        await replica.propose(proposer, 1, 0, NEW_COMMAND)
    assert replica.status.commit == proposer
    await replica.propose(proposer, 2, 1, RaiseClusterVersion(NEXT))
    assert (await replica.propose(proposer, 3, 2, NEW_COMMAND)).index == proposer + 2


@pytest.mark.parametrize(
    ("command", "actor"),
    [
        (AddLeaseHolder("line\nbreak"), "test"),
        (SaveCursor("test", -1), "test"),
        (replace(record(), store=StoreId("not a store id")), "test"),
        (replace(record(), blobs=()), "test"),
        (record(), ""),
        (Command(), "test"),
        (RaiseClusterVersion(NEXT), "test"),
    ],
)
async def test_propose_never_appends_an_entry_that_would_stop_it(
    replica: Replica, command: Command, actor: str
) -> None:
    proposer = await replica.register("test")
    with pytest.raises(InvalidCommand):
        await replica.propose(proposer, 1, 0, command, Actor(actor))
    assert (await replica.propose(proposer, 2, 1, record())).index == proposer + 1


@pytest.mark.parametrize(
    ("script", "message"),
    [
        (f"UPDATE meta SET cluster_version = {NEXT}", f"version {NEXT}, .* install a newer release"),  # noqa: S608
        ("UPDATE meta SET cluster_version = 11", "version 11, which is too old .* `meridian admin convert"),
    ],
    ids=["newer", "older"],
)
def test_state_of_an_unsupported_release_is_refused_and_unchanged(tmp_path: Path, script: str, message: str) -> None:
    path = files.create(tmp_path, "cluster")
    with closing(sqlite.connect(path)) as connection:
        sqlite.run_script(connection, script)
    before = path.read_bytes()
    with pytest.raises(VersionUnsupported, match=message):
        files.check_version(tmp_path)
    with pytest.raises(VersionUnsupported, match=message):
        StateMachine.open(tmp_path, "cluster")
    with pytest.raises(VersionUnsupported, match=message):
        StateReader(tmp_path)
    assert path.read_bytes() == before


def test_every_cluster_version_has_an_upgrade_and_a_first_release() -> None:
    versions = list(range(INITIAL_CLUSTER_VERSION, MAX_CLUSTER_VERSION + 1))
    assert sorted(UPGRADES) == versions[1:]
    assert list(FIRST_RELEASES) == versions
    assert Version(FIRST_RELEASES[MAX_CLUSTER_VERSION]) <= Version(RELEASE)


def test_release_is_the_version_of_the_package() -> None:
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
    assert project["version"] == RELEASE == str(Version(RELEASE))

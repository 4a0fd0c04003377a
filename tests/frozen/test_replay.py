"""This build computes the same states from the logs of each release as that release did."""

import hashlib
import shutil
from contextlib import closing

import msgspec
import pytest

from consensus.db import files, snapshot
from consensus.db.upgrades import UPGRADES
from consensus.log.port import Entry
from consensus.log.wal import Wal
from consensus.raft.storage import to_entry
from consensus.state.commands.base import Envelope
from consensus.state.commands.cluster import RaiseClusterVersion, RegisterProposer
from consensus.state.commands.codec import COMMAND_TYPES, decode, decode_result, encode
from consensus.state.commands.resources import WriteResources
from consensus.state.machine import StateMachine
from consensus.state.read.resources import get_resource
from consensus.state.read.view import StateReader
from consensus.system import sqlite
from consensus.transport.handshake import Handshake
from consensus.version import INITIAL_CLUSTER_VERSION, MAX_CLUSTER_VERSION
from node.features.loaded import INTERNAL_KINDS, KINDS
from node.runtime.identity import NodeIdentity

# The SHA-256 of each released schema. Add a cluster version instead of changing one.
RELEASED_SCHEMAS = {
    15: "329cc90e91777de620a53ce5126095daa00a0b2a5e3727a5da2657a43808958f",
    **dict.fromkeys((16, 17, 18), hashlib.sha256().hexdigest()),  # These versions left the schema as it was.
    19: "662ca4b5297f947846726b225ca9fac7a64bb2e70a164b1d42b6b7edc86a8139",
    20: "b7999ec648edd409d0f13d5a6f82568f8de362c26ba0a0b7d1fe4ad107112408",
}
# Triggers of schema.sql insert into these tables without naming columns, so an upgrade has to replace those triggers.
TABLES_OF_TRIGGERS = ("pending_links", "quota_items")
# The internal kinds that a release did not have.
NEWER_KINDS = {
    "rc2": {
        "DrillScheduleStatus",
        "JobAccount",
        "DrillSkip",
        "KeyReplacement",
        "Handover",
        "OutboundPause",
        "RegionWarming",
        "RemovalVerification",
        "StoreOutage",
    },
    "rc3": {"Handover", "OutboundPause"},
}


@pytest.fixture(scope="module")
def commands(frozen):
    """The entries of the log that has every command, and their results."""
    log = msgspec.msgpack.decode((frozen / "commands.msgpack").read_bytes())
    return [Entry(*fields) for fields in log["entries"]], [decode_result(result) for result in log["results"]]


def apply_log(state, data_dir, last_index):
    with closing(Wal.open(data_dir / "wal")) as wal:
        while entries := [entry for entry in wal.read(state.applied) if entry.index <= last_index]:
            state.apply([to_entry(entry) for entry in entries])


def raise_version(state):
    register = Entry(state.applied + 1, encode(Envelope(0, 0, 0, 1, RegisterProposer("test"))))
    upgrade = Envelope(register.index, 1, 0, 1, RaiseClusterVersion(MAX_CLUSTER_VERSION))
    state.apply([register, Entry(register.index + 1, encode(upgrade))])
    assert state.cluster_version == MAX_CLUSTER_VERSION


def test_released_schemas_are_unchanged():
    schemas = {version: ";".join(statements) for version, statements in UPGRADES.items()}
    schemas[INITIAL_CLUSTER_VERSION] = files.SCHEMA
    hashes = {version: hashlib.sha256(schemas[version].encode()).hexdigest() for version in RELEASED_SCHEMAS}
    assert hashes == RELEASED_SCHEMAS


def test_every_command_has_its_released_effect(release, commands, expected, tmp_path):
    entries, results = commands
    with closing(StateMachine.open(tmp_path, "cluster")) as state:
        assert state.apply(entries) == results
        assert state.hash() == expected["commands_hash"]
        raise_version(state)

    payloads = [entry.payload for entry in entries if not (entry.is_noop or entry.is_membership)]
    replayed = {type(decode(payload).command) for payload in payloads}
    assert replayed == {command for command in COMMAND_TYPES if command.since <= release.cluster_version}


def test_commands_work_after_an_upgrade_has_added_a_column_to_each_table(commands, tmp_path):
    entries, results = commands
    with closing(sqlite.connect(files.create(tmp_path, "cluster"))) as connection, connection:
        for (table,) in connection.execute("SELECT name FROM sqlite_schema WHERE type = 'table'").fetchall():
            if table not in TABLES_OF_TRIGGERS:
                connection.execute(f"ALTER TABLE {table} ADD COLUMN added INTEGER NOT NULL DEFAULT 0")

    with closing(StateMachine.open(tmp_path, "cluster")) as state:
        assert state.apply(entries) == results


def test_snapshot_and_log_give_the_released_state(frozen, expected, tmp_path):
    data_dir = shutil.copytree(frozen / "eu", tmp_path / "eu")
    cluster_id = NodeIdentity.load(data_dir).cluster_id
    (meta_file,) = data_dir.glob("snapshots/local/*.meta")
    metadata = snapshot.SnapshotMeta.decode(meta_file.read_bytes(), meta_file.stem)
    index, state_hash = expected["states"]["eu"]

    with closing(StateMachine.open(tmp_path / "state", cluster_id)) as state:
        state.install(snapshot.verify(meta_file.with_suffix(".sqlite"), metadata, cluster_id))
        apply_log(state, data_dir, index)
        assert (state.applied, state.hash()) == (index, state_hash)


def test_unapplied_entries_give_the_released_state_with_every_kind(release, frozen, expected, tmp_path):
    data_dir = shutil.copytree(frozen / "us", tmp_path / "us")
    index, state_hash = expected["states"]["us"]
    with closing(StateMachine.open(data_dir / "state", NodeIdentity.load(data_dir).cluster_id)) as state:
        assert state.applied < index - 100
        apply_log(state, data_dir, index)
        assert (state.applied, state.hash()) == (index, state_hash)
        raise_version(state)

    kinds = {kind.name: kind for kind in KINDS if kind.since <= release.cluster_version}
    assert {resource["kind"] for resource in expected["resources"]} == kinds.keys()
    with closing(StateReader(data_dir / "state")) as reader, reader.snapshot() as txn:
        for resource in expected["resources"]:
            kind = kinds[resource["kind"]]
            assert kind.get(txn, resource["name"]) is not None
            assert kind.document_spec(get_resource(txn, kind.name, resource["name"]).spec) == resource["spec"]
        written = {kind for (kind,) in txn.query("SELECT kind FROM resource_kinds")}
    assert {kind.name for kind in INTERNAL_KINDS} - written == NEWER_KINDS[release.directory]


def test_internal_resources_in_the_log_have_their_types(frozen, tmp_path):
    """The log also has the resources that existed only for a while, such as the account of a scheduled drill."""
    kinds = {kind.name: kind for kind in INTERNAL_KINDS}
    entries = []
    with closing(Wal.open(shutil.copytree(frozen / "us/wal", tmp_path / "wal"))) as wal:
        while batch := wal.read(entries[-1].index if entries else wal.first_index - 1):
            entries += map(to_entry, batch)

    commands = [decode(entry.payload).command for entry in entries if not (entry.is_noop or entry.is_membership)]
    writes = [write for command in commands if isinstance(command, WriteResources) for write in command.writes]
    specs = [(kinds[write.kind], write.spec) for write in writes if write.kind in kinds and write.spec]
    assert len({kind for kind, _ in specs}) >= 10
    for kind, spec in specs:
        decoded = kind.decode(spec)
        assert kind.decode(kind.write("name", decoded).spec) == decoded


def test_members_of_the_release_can_read_handshakes_and_snapshots(tmp_path):
    handshake = Handshake("c" * 32, 1, 1)
    assert dict(handshake.metadata)["meridian-protocol"] == "3"
    assert Handshake.parse(handshake.metadata, handshake.cluster_id) == handshake

    metadata = snapshot.describe(files.create(tmp_path, "cluster"), term=1)
    assert msgspec.msgpack.decode(metadata.encode()) == [3, "cluster", 0, 1, metadata.size_bytes, metadata.chunks]

"""This build computes the same states from the logs of 1.0.0rc2 as that release did."""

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
from consensus.state.machine import StateMachine
from consensus.state.read.resources import get_resource
from consensus.state.read.view import StateReader
from consensus.system import sqlite
from consensus.transport.handshake import Handshake
from consensus.version import MAX_CLUSTER_VERSION
from node.features.loaded import INTERNAL_KINDS, KINDS
from node.runtime.identity import NodeIdentity

VERSION = 15
# The SHA-256 of each released schema. Add a cluster version instead of changing one.
RELEASED_SCHEMAS = {15: "329cc90e91777de620a53ce5126095daa00a0b2a5e3727a5da2657a43808958f"}
# Triggers of schema.sql insert into these tables without naming columns, so an upgrade has to replace those triggers.
TABLES_OF_TRIGGERS = ("pending_links", "quota_items")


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
    schemas = {VERSION: files.SCHEMA} | {version: ";".join(statements) for version, statements in UPGRADES.items()}
    hashes = {version: hashlib.sha256(schemas[version].encode()).hexdigest() for version in RELEASED_SCHEMAS}
    assert hashes == RELEASED_SCHEMAS


def test_every_command_has_its_released_effect(commands, expected, tmp_path):
    entries, results = commands
    with closing(StateMachine.open(tmp_path, "cluster")) as state:
        assert state.apply(entries) == results
        assert state.hash() == expected["commands_hash"]
        raise_version(state)

    payloads = [entry.payload for entry in entries if not (entry.is_noop or entry.is_membership)]
    replayed = {type(decode(payload).command) for payload in payloads}
    assert replayed == {command for command in COMMAND_TYPES if command.since == VERSION}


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


def test_unapplied_entries_give_the_released_state_with_every_kind(frozen, expected, tmp_path):
    data_dir = shutil.copytree(frozen / "us", tmp_path / "us")
    index, state_hash = expected["states"]["us"]
    with closing(StateMachine.open(data_dir / "state", NodeIdentity.load(data_dir).cluster_id)) as state:
        assert state.applied < index - 100
        apply_log(state, data_dir, index)
        assert (state.applied, state.hash()) == (index, state_hash)
        raise_version(state)

    kinds = {kind.name: kind for kind in KINDS if kind.since == VERSION}
    assert {resource["kind"] for resource in expected["resources"]} == kinds.keys()
    with closing(StateReader(data_dir / "state")) as reader, reader.snapshot() as txn:
        for resource in expected["resources"]:
            kind = kinds[resource["kind"]]
            assert kind.get(txn, resource["name"]) is not None
            assert kind.document_spec(get_resource(txn, kind.name, resource["name"]).spec) == resource["spec"]
        written = {kind for (kind,) in txn.query("SELECT kind FROM resource_kinds")}
    assert {kind.name for kind in INTERNAL_KINDS} - written == {
        "DrillScheduleStatus",
        "JobAccount",
        "DrillSkip",
        "KeyReplacement",
        "RegionWarming",
        "RemovalVerification",
        "StoreOutage",
    }  # These are newer.


def test_members_of_the_release_can_read_handshakes_and_snapshots(tmp_path):
    handshake = Handshake("c" * 32, 1, 1)
    assert dict(handshake.metadata)["meridian-protocol"] == "3"
    assert Handshake.parse(handshake.metadata, handshake.cluster_id) == handshake

    metadata = snapshot.describe(files.create(tmp_path, "cluster"), term=1)
    assert msgspec.msgpack.decode(metadata.encode()) == [3, "cluster", 0, 1, metadata.size_bytes, metadata.chunks]

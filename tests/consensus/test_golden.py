"""This build applies the logs and reads the snapshots of every release since the initial cluster version.

If a test of released data fails, fix the code. To add the data of a new release, see golden/generate.py.
"""

from __future__ import annotations

import re
import sqlite3
import tomllib
from collections import defaultdict
from contextlib import closing
from pathlib import Path
from typing import get_args, get_type_hints

import msgpack
import pytest
from packaging.version import Version

from consensus.db import files
from consensus.db.upgrades import UPGRADES, upgrade_schema
from consensus.log.port import Entry
from consensus.model.names import RepositoryName, Tag
from consensus.model.rules import Violation
from consensus.state import catalog, events
from consensus.state.codec import encode
from consensus.state.commands import Actor, Command, Envelope, RaiseClusterVersion, RegisterProposer
from consensus.state.machine import StateMachine
from consensus.version import FIRST_RELEASES, INITIAL_CLUSTER_VERSION, MAX_CLUSTER_VERSION, RELEASE
from tests.support.consensus.state_node import open_state
from tests.support.content import typed_digest
from tests.support.upgrade.golden import MEMBERSHIP, ROOT, GoldenData, describe_result, start_snapshot

VERSIONS = range(INITIAL_CLUSTER_VERSION, MAX_CLUSTER_VERSION + 1)


@pytest.fixture(params=VERSIONS)
def golden(request: pytest.FixtureRequest) -> GoldenData:
    return GoldenData(request.param)


@pytest.mark.parametrize("batch_size", [1, 1000])
def test_log_replays_to_the_recorded_results_and_hash(golden: GoldenData, tmp_path: Path, batch_size: int) -> None:
    log = golden.log()
    with open_state(tmp_path / "state") as (state, _):
        state.install(start_snapshot(tmp_path / "start"))
        for start in range(0, len(log), batch_size):
            batch = log[start : start + batch_size]
            results = state.apply([each.entry for each in batch])
            assert [describe_result(result) for result in results] == [each.result for each in batch]
        assert (state.cluster_version, state.hash()) == (golden.version, golden.state_hash())


def test_snapshot_installs_and_can_be_read(golden: GoldenData, tmp_path: Path) -> None:
    app = RepositoryName(f"v{golden.version}/app")
    with open_state(tmp_path / "state") as (state, reader):
        state.install(golden.snapshot(tmp_path / "snapshot"))
        assert reader.hash() == (golden.log()[-1].index, golden.state_hash())
        with reader.snapshot() as txn:
            assert txn.cluster_version == golden.version
            tags = catalog.tags(txn, txn.repository_id(app) or 0, "", 10)
            assert [tag.name for tag in tags] == txn.tags(app, None, 10) == ["latest", "multi", "stable"]
            latest = txn.resolve(app, Tag("latest"))
            assert latest is not None
            assert typed_digest((txn.manifest(app, latest.digest) or (None, b""))[1]) == latest.digest
            assert [len(txn.blob_locations(digest)) for digest, _ in txn.image_blobs(app, latest.digest, 10).blobs] == [
                1
            ] * 3
            assert [each.annotations for each in txn.referrers(app, latest.digest, None, None, 10)] == [{"by": "zoë"}]
            assert txn.policy().policy.rules[0].regions == ("eu",)
            assert events.read_events(txn, None, 1000).events[-1].type == "resource.deleted"


def raise_to_the_highest_version(state: StateMachine) -> str:
    """Raise the cluster version as far as this build can, and return the state hash."""
    index = state.applied + 1
    register = Envelope(0, 0, 0, 1, RegisterProposer("test"))
    upgrade = Envelope(index, 1, 0, 1, RaiseClusterVersion(MAX_CLUSTER_VERSION))
    state.apply([Entry(index, encode(register)), Entry(index + 1, encode(upgrade))])
    assert state.cluster_version == MAX_CLUSTER_VERSION
    return state.hash()


def test_snapshot_and_log_upgrade_to_the_same_state(golden: GoldenData, tmp_path: Path) -> None:
    with open_state(tmp_path / "a") as (installed, _), open_state(tmp_path / "b") as (replayed, _):
        installed.install(golden.snapshot(tmp_path / "snapshot"))
        replayed.install(start_snapshot(tmp_path / "start"))
        replayed.apply([each.entry for each in golden.log()])
        assert raise_to_the_highest_version(installed) == raise_to_the_highest_version(replayed)


def schema(connection: sqlite3.Connection) -> dict[str, list[str]]:
    """Return the tokens that define each table, index and trigger, without the comments."""
    rows = connection.execute("SELECT name, sql FROM sqlite_schema WHERE sql IS NOT NULL")
    return {name: re.findall(r"\w+|\S", re.sub(r"--.*", "", sql)) for name, sql in rows}


def test_schema_file_and_upgrades_create_the_released_schema(golden: GoldenData, tmp_path: Path) -> None:
    with (
        closing(files.open_immutable(golden.snapshot(tmp_path / "snapshot").path)) as released,
        closing(sqlite3.connect(files.create(tmp_path / "state", "cluster"))) as created,
    ):
        upgrade_schema(created, INITIAL_CLUSTER_VERSION, golden.version)
        assert schema(created) == schema(released)


def test_every_command_and_field_appears_in_a_golden_log() -> None:
    """A field is encoded only if it differs from its default, so the logs must set each one to protect its name."""
    encoded = defaultdict[object, set[str]](set)
    for each in (
        each for version in VERSIONS for each in GoldenData(version).log() if each.command not in ("", MEMBERSHIP)
    ):
        command = msgpack.unpackb(each.payload)["command"]
        encoded[command.pop("type")].update(command)
    assert encoded == {each.__struct_config__.tag: set(each.__struct_fields__) for each in Command.__subclasses__()}


def test_every_field_of_an_actor_and_every_kind_of_violation_appears_in_a_golden_log() -> None:
    entries = [entry for entry in GoldenData(MAX_CLUSTER_VERSION).log() if entry.command not in ("", MEMBERSHIP)]
    actor_fields = {field for entry in entries for field in msgpack.unpackb(entry.payload).get("actor", ())}
    assert actor_fields == set(Actor.__struct_fields__)
    violations = {entry.result["violation"]["kind"] for entry in entries if "violation" in entry.result}
    assert violations == set(get_args(get_type_hints(Violation)["kind"]))


def test_every_table_has_rows_in_the_newest_snapshot(tmp_path: Path) -> None:
    with closing(files.open_immutable(GoldenData(MAX_CLUSTER_VERSION).snapshot(tmp_path / "snapshot").path)) as state:
        for (table,) in state.execute("SELECT name FROM sqlite_schema WHERE type = 'table'").fetchall():
            assert state.execute(f"SELECT 1 FROM {table}").fetchone(), table


def test_every_version_has_golden_data_and_an_upgrade() -> None:
    assert {path.name for path in ROOT.glob("v*")} == {f"v{version}" for version in VERSIONS}
    assert sorted(UPGRADES) == list(VERSIONS[1:])


def test_release_matches_the_package_and_the_cluster_version() -> None:
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    assert project["version"] == RELEASE == str(Version(RELEASE))
    assert list(FIRST_RELEASES) == list(VERSIONS)
    assert Version(FIRST_RELEASES[MAX_CLUSTER_VERSION]) <= Version(RELEASE)

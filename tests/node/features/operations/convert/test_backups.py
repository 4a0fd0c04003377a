"""The frozen backup of 1.0.0rc1, and its audit trail."""

import shutil
from contextlib import closing
from datetime import datetime

import pytest
from msgspec.structs import replace

from consensus.db import files
from consensus.model.changes import compare
from consensus.state.read.events import chain_hash
from consensus.system import sqlite
from node.config.schema import Config, NodeConfig
from node.errors import ChainBroken
from node.features.identity.audit.chain import to_milliseconds, verify_chain
from node.features.identity.audit.queries import read_changes
from node.features.loaded import KIND_CATALOG
from node.features.operations.backup import old_states
from node.features.operations.backup.archive import open_archive
from node.features.operations.backup.prune import clean_destination
from node.features.operations.backup.restore import choose_backup, restore_backup, restoring
from node.features.operations.backup.state import open_transaction
from node.features.operations.backup.streams import BackupError, DamagedContent
from node.features.operations.convert import queries
from tests.support.conversion import PASSPHRASE


@pytest.fixture
def state(frozen, tmp_path):
    return shutil.copy(files.current(frozen / "eu/data/state"), tmp_path / "state")


async def test_encrypted_backup_is_restored_and_its_files_are_needed(frozen, tmp_path):
    destination = shutil.copytree(frozen / "backup", tmp_path / "backup")
    config = Config(node=NodeConfig(data_dir=str(tmp_path / "data"), region="eu"))
    async with open_archive(str(destination), PASSPHRASE) as archive:
        manifest = await choose_backup(archive)
        with restoring(config):
            restored = await restore_backup(config, archive, manifest, lambda *_: None, kinds=KIND_CATALOG)
        assert await clean_destination(archive, delete=False) == []

    assert restored.missing_images == []
    assert "ImmutabilityRule releases becomes TagRule releases" in restored.conversion_notes
    assert len(list((config.data / "blobs").glob("sha256/*/*"))) == manifest.blobs


def test_only_a_restore_refuses_a_resource_that_cannot_be_converted(state):
    with closing(sqlite.connect(state)) as connection:
        connection.execute("UPDATE resources SET kind = 'PullOnlyRule' WHERE kind = 'ResidencyRule'")
    reports = []

    old_states.convert_if_old(state, (), lambda _, report: reports.append(report))

    with pytest.raises(BackupError, match="PullOnlyRule eu-only"):
        old_states.require_complete(state, reports[0], KIND_CATALOG)


def test_damaged_old_state_is_reported_as_damage(state):
    with closing(sqlite.connect(state)) as connection:
        connection.execute("UPDATE resources SET spec = x'7b7d' WHERE kind = 'Quota'")
    with pytest.raises(DamagedContent, match="cannot be converted"):
        old_states.convert_if_old(state, ())


def test_full_disk_is_not_reported_as_damage(state, monkeypatch):
    attach = queries.attach

    def attach_on_small_disk(connection, old):
        attach(connection, old)
        sqlite.run_script(connection, "PRAGMA max_page_count = 10")

    monkeypatch.setattr(queries, "attach", attach_on_small_disk)
    with pytest.raises(BackupError, match="disk is full") as raised:
        old_states.convert_if_old(state, ())
    assert not isinstance(raised.value, DamagedContent)


def test_old_events_verify_and_their_format_hides_no_change(state):
    old_states.convert_if_old(state, ())
    with open_transaction(state) as txn:
        anchor, *events = read_changes(txn, -1, 1000).records
    assert verify_chain(anchor, iter(events), {}) == events[-1]

    position, old = next(pair for pair in enumerate(events) if pair[1].other_repository)
    previous = events[position - 1]
    time_ms = to_milliseconds(datetime.fromisoformat(old.time))
    fields = (old.cursor, old.index, time_ms, old.type, old.principal, old.address, old.region, old.repository)
    fields += (old.tag, old.digest, old.previous, old.resource, old.detail, old.other_repository, "")
    new = replace(old, hash=chain_hash(bytes.fromhex(previous.hash), fields).hex())
    assert verify_chain(previous, iter([new]), {previous.cursor: previous.hash}) == new

    forgeries = [
        replace(old, other_repository="another"),
        replace(old, detail="another"),
        replace(old, changes=next(iter(compare({}, {"disabled": True})))),
        replace(new, other_repository=""),
        replace(new, detail=f"{new.detail}\n{new.other_repository}\n", other_repository=""),
        replace(new, resource=f"\n{new.detail}\n{new.other_repository}", detail="", other_repository=""),
    ]
    for forgery in forgeries:
        with pytest.raises(ChainBroken, match="was altered"):
            verify_chain(previous, iter([forgery]), {})

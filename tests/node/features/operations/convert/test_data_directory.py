"""The conversion of a member of the frozen cluster."""

import os
import shutil
from contextlib import closing, nullcontext, suppress
from functools import partial
from itertools import count

import msgspec
import pytest

from chaos.harness.ports import free_addresses
from consensus.db import files
from consensus.leases.last_confirmed import LastConfirmedFile
from consensus.leases.shared_status import boot_id
from consensus.log.wal import Wal
from consensus.system import sqlite
from node.config.loader import load
from node.features.loaded import KIND_CATALOG
from node.features.operations.backup.state import validate
from node.features.operations.convert import data_directory
from node.features.operations.convert.config_file import OldConfig
from node.features.operations.convert.report import ConversionRefused, Report
from node.features.operations.enrollment.new_node import NewNode
from node.features.operations.enrollment.protocol import EnrollmentFailed
from node.runtime.identity import IdentityError, NodeIdentity, check_data_format
from node.supervisor.handles import HandleUnavailable, locked


class Interrupted(BaseException):
    pass


def convert(member, confirm=lambda plan: None):
    return data_directory.convert_node(OldConfig(member / "meridian.toml", {}), KIND_CATALOG, confirm)


def state_of(directory):
    return closing(sqlite.connect(files.current(directory / "state")))


def contents(directory):
    kept = (path for path in directory.rglob("*") if path.is_file() and not path.name.endswith(("lock", "-shm")))
    return {path.relative_to(directory): path.read_bytes() for path in kept if path.stat().st_size}


def append(member, command):
    payload = bytes(8) + b"\0" + msgspec.msgpack.encode({"command": {"type": command}})
    with closing(Wal.open(member / "data/wal")) as wal:
        wal.append([payload])


def test_state_is_whole_and_the_old_files_are_kept(member):
    before = contents(member / "data")
    with pytest.raises(IdentityError, match="meridian admin convert"):
        check_data_format(member / "data")

    assert convert(member)

    (previous,) = (member / "data/previous").iterdir()
    assert before.items() <= (contents(member / "data") | contents(previous)).items()
    validate(files.current(member / "data/state"), None)
    same = [
        "SELECT cursor, detail, hash FROM events",
        "SELECT * FROM tags",
        "SELECT * FROM removed_tags",
        "SELECT * FROM blob_locations",
        "SELECT * FROM resources WHERE kind IN ('User', 'Robot', 'Webhook', 'Mirror', 'AuditKey', 'SecretKey')",
    ]
    with state_of(previous) as old, state_of(member / "data") as new:
        for query in same:
            assert new.execute(query).fetchall() == old.execute(query).fetchall() != []
        packages = "SELECT content, package FROM {} ORDER BY 1, 2"
        old_packages = old.execute(packages.format("image_packages")).fetchall()
        new_packages = new.execute(packages.format("image_package_sets JOIN set_packages USING (package_set)"))
        assert new_packages.fetchall() == old_packages != []
        assert new.execute("SELECT old_name, new_name FROM renames").fetchall() == [("staging/old", "staging/new")]
    assert not convert(member)


def test_charges_are_refunded_exactly(member):
    convert(member)
    results = "DELETE FROM job_results; DELETE FROM image_package_sets"
    usage = (
        "SELECT name, metadata_bytes FROM repositories"
        " UNION ALL SELECT replace(name, '/**', ''), metadata_bytes FROM quotas"
    )
    with state_of(next((member / "data/previous").iterdir())) as old, state_of(member / "data") as new:
        sqlite.run_script(old, "DELETE FROM job_results; DELETE FROM layer_results")
        sqlite.run_script(new, results)
        assert set(new.execute(usage)) <= set(old.execute(usage))


def test_interruption_at_each_rename(member, tmp_path, monkeypatch):
    """Every durable step ends with a rename. All runs share one conversion of the state, which only writes a file."""
    original = shutil.copytree(member, tmp_path / "original", ignore=shutil.ignore_patterns("tls"))
    convert(member)
    converted = files.current(member / "data/state")
    monkeypatch.setattr(data_directory, "convert_state", lambda _, new, __: (shutil.copy(converted, new), Report())[1])
    monkeypatch.setattr(data_directory, "invalid_resources", lambda *_: [])
    monkeypatch.setattr("consensus.system.disk.sync_file", lambda _: None)
    monkeypatch.setattr("consensus.system.disk.sync_directory", lambda _: None)
    expected = ("meridian.toml", "meridian.toml.rc1", "data/identity", "data/converted", "data/state/db-1.sqlite")

    for step in count():
        copy = shutil.copytree(original, tmp_path / str(step))
        with monkeypatch.context() as patch:
            interrupt_after(patch, step)
            with suppress(Interrupted):
                convert(copy)
                break

        convert(copy)
        for name in expected:
            assert (copy / name).read_bytes() == (member / name).read_bytes(), (step, name)
        (previous,) = (copy / "data/previous").iterdir()
        assert contents(previous / "wal") == contents(original / "data/wal")
    assert step > 10


def interrupt_after(patch, renames):
    calls = count()

    def interrupted(rename, *arguments):
        if next(calls) >= renames:
            raise Interrupted
        rename(*arguments)

    for name in ("rename", "replace"):
        patch.setattr(os, name, partial(interrupted, getattr(os, name)))


@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("UPDATE meta SET cluster_version = 10", "version 10. Run it with Meridian 1.0.0rc1"),
        ("UPDATE resources SET kind = 'PullOnlyRule' WHERE kind = 'ResidencyRule'", "PullOnlyRule eu-only"),
    ],
)
def test_refusal_changes_nothing(member, script, message):
    with state_of(member / "data") as state:
        state.execute(script)
    before = contents(member)
    with pytest.raises(ConversionRefused, match=message):
        convert(member)
    assert contents(member) == before


def test_configured_file_that_would_move_is_refused(member):
    with (member / "meridian.toml").open("a") as file:
        file.write('listen.tls_certificate = "data/tls/server.crt"\nlisten.tls_key = "server.key"\n')
    before = contents(member)
    with pytest.raises(ConversionRefused, match=r"listen\.tls_certificate is .*server\.crt"):
        convert(member)
    assert contents(member) == before


def test_old_key_beside_newer_data_does_not_turn_authentication_off(tmp_path):
    (tmp_path / "data").mkdir()
    NodeIdentity.load_or_create(tmp_path / "data")
    path = tmp_path / "meridian.toml"
    path.write_text('node.data_dir = "data"\ngc.grace_seconds = 60\n')
    with pytest.raises(ConversionRefused, match=r"Set auth\.mode"):
        convert(tmp_path)

    path.write_text(path.read_text() + 'auth.mode = "rbac"\n')
    assert convert(tmp_path)
    assert load(path, {}).auth.mode == "rbac"


def test_unapplied_write_is_refused_but_housekeeping_is_not(member):
    append(member, "end_intents")
    append(member, "put_manifest")
    append(member, "remove_lease_holder")
    with closing(Wal.open(member / "data/wal")) as wal:
        write = wal.last_index - 1
    with pytest.raises(ConversionRefused, match=f"entry {write} is a write"):
        convert(member)


def test_member_on_etcd_needs_a_clean_stop_only_if_its_machine_has_restarted(member):
    etcd = '{"id": "1", "endpoints": ["http://etcd.example.com:2379"], "prefix": "/meridian", "term": 1}'
    edit = "UPDATE resources SET spec = CAST(json_set(CAST(spec AS TEXT), '$.etcd', json(?)) AS BLOB) WHERE kind = ?"
    with state_of(member / "data") as state:  # The open connection keeps its commit in the `-wal` file.
        state.execute(edit, (etcd, "Membership"))
        LastConfirmedFile(member / "data/last-confirmed", bytes(16)).write(1.0, 1, 1.0, 1)
        with pytest.raises(ConversionRefused, match="may not have stopped cleanly"):
            convert(member)

        LastConfirmedFile(member / "data/last-confirmed", boot_id()).write(1.0, 1, 1.0, 1)
        assert convert(member)


def test_running_node_is_refused(member, monkeypatch):
    monkeypatch.setattr(data_directory, "LOCK_SECONDS", 0)
    with locked(member / "data/lock", 0), pytest.raises(HandleUnavailable):
        convert(member)


async def test_cluster_is_created_only_on_a_member_with_the_newest_data(member, tmp_path):
    convert(member)
    other = shutil.copytree(member, tmp_path / "us")
    index = int((member / "data/converted").read_text())
    (other / "data/converted").write_text(str(index + 1))
    raft, peer_api = free_addresses(2)
    listeners = {"MERIDIAN_LISTEN_RAFT": raft, "MERIDIAN_LISTEN_PEER_API": peer_api}
    waiting = NewNode(load(other / "meridian.toml", listeners), nullcontext)
    founder = NewNode(load(member / "meridian.toml", {"MERIDIAN_CLUSTER_JOIN": peer_api}), nullcontext)

    async with waiting.listen():
        with pytest.raises(EnrollmentFailed, match=f"newer data, up to log index {index + 1}"):
            await founder.create()
        (other / "data/converted").write_text(str(index))
        await founder.create()

    assert not (member / "data/converted").exists()
    assert load(member / "meridian.toml", {}).cluster.members

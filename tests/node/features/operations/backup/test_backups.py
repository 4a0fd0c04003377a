"""Creating, verifying, pruning and restoring backups of a state and a store, without a running node."""

from __future__ import annotations

import asyncio
import gc
import hashlib
import json
import os
from contextlib import closing
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from consensus.db.damage import read_damage
from consensus.db.reader import open_reader
from consensus.log.port import Entry
from consensus.model.names import Digest, RepositoryName
from consensus.model.rules import Violation
from consensus.state.commands.base import Envelope
from consensus.state.commands.blobs import DeleteBlob
from consensus.state.commands.cluster import RegisterProposer
from consensus.state.commands.codec import encode
from consensus.state.commands.repositories import RenameRepository
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.machine import StateMachine
from consensus.state.read.rules import quotas
from consensus.state.read.view import StateReader
from consensus.system import clock, sqlite
from node.features.operations.backup import cli
from node.features.operations.backup.archive import STATES, open_archive
from node.features.operations.backup.restore import choose_backup
from node.features.operations.backup.scratch import SCRATCH_PREFIX, scratch_directory
from node.features.operations.backup.source import open_source
from node.features.operations.backup.streams import BackupError, DamagedContent
from node.resources.keys import KeyFiles, id_of
from node.runtime.identity import STORE_REFUSAL_FILE, IdentityError, NodeIdentity
from tests.support.access import advance_wall_clock
from tests.support.backups import KEY, Registry, node_config
from tests.support.consensus import damage
from tests.support.consensus.images import manifest
from tests.support.consensus.invariants import recount_quotas
from tests.support.consensus.manifests import APP
from tests.support.waiting import until

both_formats = pytest.mark.parametrize("registry", ["", "passphrase"], indirect=True, ids=["plain", "encrypted"])


@both_formats
async def test_restore_has_the_data_but_not_the_old_cluster(registry: Registry) -> None:
    blobs = [registry.push("v1"), registry.upload(b"")]
    KeyFiles(node_config(registry.root)).store(KEY)
    registry.put_resource("BackupSchedule", destination="/backups", passphrase=f"{id_of(KEY)}:sealed")
    registry.put_resource("ExternalUser", subject="the owner of the name")
    registry.put_resource("SomeInternalKind", key="private-to-the-cluster")
    created, encrypted = await registry.create(), registry.archive.cipher is not None
    assert created.manifest.lost_secrets == (() if encrypted else ("BackupSchedule/a/passphrase",))
    files = [path for path in (registry.root / "backup").rglob("*") if path.is_file()]
    stored = b"".join(bytes(path) + path.read_bytes() for path in files)
    assert b"private-to-the-cluster" not in stored
    assert (b"team/app" in stored, blobs[0].hex.encode() in stored) == (not encrypted, not encrypted)

    restored, data = await registry.restore(), registry.root / "new"
    identity = NodeIdentity.load_or_create(data)
    assert KeyFiles(node_config(data)).load(id_of(KEY)) == (KEY if encrypted else None)
    with closing(StateReader(data / "state")) as reader, reader.snapshot() as txn:
        assert reader.cluster_id == identity.cluster_id == restored.cluster_id != created.manifest.cluster_id
        assert txn.applied == registry.node.state.applied
        assert txn.unobserved_rows("SELECT kind FROM resources ORDER BY kind") == [
            ("BackupSchedule",),
            ("ExternalUser",),
            ("OutboundPause",),
        ]
        assert [txn.blob_locations(each) for each in blobs] == [[identity.store_id]] * 2
    with pytest.raises(BackupError, match="already holds a node's data"):
        await registry.restore()


async def test_restore_has_the_projects_and_names_their_lost_secrets(registry: Registry) -> None:
    webhook = msgspec.json.encode({"url": "https://example.com/", "secret": f"{id_of(KEY)}:sealed"})
    writes = (ResourceWrite("Project", "pay", b"{}"), ResourceWrite("Webhook", "pay/deploy", webhook))
    registry.node.apply(WriteResources(writes))
    assert (await registry.create()).manifest.lost_secrets == ("Webhook/pay/deploy/secret",)

    await registry.restore()
    with closing(StateReader(registry.root / "new/state")) as reader, reader.snapshot() as txn:
        assert txn.unobserved_rows("SELECT name FROM resources ORDER BY kind") == [
            ("restore",),
            ("pay",),
            ("pay/deploy",),
        ]


@pytest.mark.e2e
@both_formats
async def test_verify_names_damage_and_the_next_backup_repairs_it(registry: Registry) -> None:
    flipped, deleted = registry.file_of(registry.push("v1")), registry.file_of(registry.push("v2"))
    registry.push("v3")
    first = await registry.create()
    assert (first.copied_bytes, (await registry.create()).copied_bytes, await registry.verify()) == (6, 0, [])
    flipped.write_bytes(bytes(flipped.stat().st_size))
    deleted.unlink()
    found = {registry.root / "backup" / each.file: (each.images, len(each.backups)) for each in await registry.verify()}
    assert found == {flipped: (["team/app:v1"], 2), deleted: (["team/app:v2"], 2)}

    with pytest.raises(BackupError, match=r"2 images \(team/app:v1, team/app:v2\): their files are damaged"):
        await registry.restore()
    with pytest.raises(IdentityError, match="has not finished"):
        NodeIdentity.load_or_create(registry.root / "new")
    assert ((await registry.create()).copied_bytes, await registry.verify()) == (4, [])
    assert (await registry.restore()).missing_images == []

    for name in (f"states/{first.manifest.id}", f"backups/{first.manifest.id}"):
        path = registry.root / "backup" / name
        path.write_bytes(path.read_bytes()[:-1].replace(b'"blobs":3', b'"blobs":2'))
        assert [each.file for each in await registry.verify()] == [name]


@pytest.mark.e2e
@pytest.mark.parametrize("part", ["manifest", "page", "schema"])
async def test_state_that_could_not_be_restored_is_not_backed_up(registry: Registry, part: str) -> None:
    registry.push("v1")
    good = await registry.create()
    state_dir = registry.root / "state"
    if part == "manifest":
        ((content,),) = registry.node.views.read_blocking(lambda txn: txn.query("SELECT bytes FROM contents"))
        damage.change_manifest(state_dir, content)
    elif part == "page":
        damage.zero_root_page(state_dir, "tags")
    else:
        with closing(sqlite.connect(damage.database_in(state_dir))) as connection:
            connection.execute("DROP INDEX tags_by_mod_index")

    with pytest.raises(BackupError, match="no backup was made"):
        await registry.create()
    assert await registry.archive.ids() == await registry.archive.ids(STATES) == [good.manifest.id]
    assert bool(read_damage(state_dir)) == (part != "schema")
    assert (await registry.restore()).missing_images == []


async def test_blobs_that_no_store_supplies_are_reported(registry: Registry) -> None:
    registry.push("v1")
    registry.store.path(registry.push("v2")).write_bytes(b"xx")
    collected = registry.upload(b"no image needs this")
    registry.store.path(collected).unlink()
    created = await registry.create()
    assert (created.unavailable_images, created.manifest.unavailable_blobs) == (["team/app:v2"], 1)
    assert await registry.verify() == []
    with pytest.raises(BackupError, match="is incomplete"):
        await registry.restore()
    assert (await registry.restore(allow_missing=True)).missing_images == ["team/app:v2"]
    with closing(StateReader(registry.root / "new" / "state")) as reader:
        assert reader.read_blocking(lambda txn: txn.blob(RepositoryName("team/app"), collected)) is None


async def test_residency_rules_apply(registry: Registry) -> None:
    file = registry.file_of(registry.push("v1"))
    registry.put_resource("ResidencyRule", repositories=["team/*"], denied_regions=["us"])
    assert ((await registry.create(region="us")).denied_images, file.exists()) == (["team/app:v1"], False)
    assert ((await registry.create()).denied_images, file.exists()) == ([], True)
    with pytest.raises(BackupError, match="a residency rule denies them"):
        await registry.restore("us")
    registry.put_resource("ResidencyRule", repositories=["team/*"], denied_regions=["eu"])
    report = await registry.create(region="ap")
    assert report.denied_images == ["team/app:v1"]  # It would pass through eu.
    assert (report.manifest.source_region, report.manifest.region) == ("eu", "ap")


@pytest.mark.e2e
async def test_pruning_removes_only_what_the_schedule_no_longer_needs(registry: Registry) -> None:
    async def create_with(content: bytes, schedule: str) -> tuple[str, Path]:
        digest = registry.upload(content)
        created = await registry.create(schedule=schedule)
        registry.node.apply(DeleteBlob(APP, digest))
        return created.manifest.id, registry.file_of(digest)

    manual, old, complete = [await create_with(b"%d" % n, name) for n, name in enumerate(("", "daily", "daily"))]
    registry.store.path(registry.push("v1")).unlink()
    incomplete = await create_with(b"3", "daily")
    assert await registry.prune(keep=1, cluster_id="another cluster") == []
    async with registry.archive.lock("create") as lock:
        assert await registry.prune(keep=1) == []
        os.utime(registry.root / "backup" / lock, (0, 0))  # The lock has expired.
        assert await registry.prune(keep=1) == [old[0]]
    assert await registry.archive.ids() == [manual[0], complete[0], incomplete[0]]
    assert (old[1].exists(), await registry.verify()) == (False, [])

    await create_with(b"4", "daily")
    (registry.root / "backup" / "states" / manual[0]).unlink()
    with pytest.raises(DamagedContent):
        await registry.prune(keep=1)
    assert manual[1].exists()


async def test_backups_wait_for_pruning_but_not_for_each_other(registry: Registry) -> None:
    file = registry.file_of(registry.push("v1"))
    await registry.create()
    async with registry.archive.lock("prune"):
        both = asyncio.gather(registry.create(), registry.create())
        await until(lambda: len(list((registry.root / "backup" / "locks").iterdir())) == 3)
        file.unlink()
    await both
    assert (len(await registry.archive.ids()), await registry.verify()) == (3, [])


async def test_an_interrupted_backup_is_not_listed_and_its_blobs_are_reused(registry: Registry) -> None:
    registry.push("v1")
    obstacle = registry.root / "backup" / "states"
    obstacle.touch()
    with pytest.raises(OSError, match="states"):
        await registry.create()
    with pytest.raises(BackupError, match="no finished backup"):
        await registry.restore()
    obstacle.unlink()
    assert (await registry.create()).copied_bytes == 0


@pytest.mark.e2e
@pytest.mark.parametrize(
    "statement",
    [
        "CREATE TRIGGER t AFTER INSERT ON tags BEGIN DELETE FROM links; END",
        "PRAGMA writable_schema = ON; CREATE TRIGGER sqlite_t AFTER INSERT ON tags BEGIN DELETE FROM links; END",
        "DROP TABLE meta; CREATE VIEW meta AS WITH r(n) AS (SELECT 1 UNION ALL SELECT n FROM r) SELECT n FROM r",
        "UPDATE contents SET bytes = x'00'",
        "UPDATE meta SET applied = 1",
    ],
)
async def test_a_forged_state_is_rejected(registry: Registry, statement: str) -> None:
    registry.push("v1")
    manifest = (await registry.create()).manifest
    path = registry.root / "backup" / "states" / manifest.id
    with closing(sqlite.connect(path)) as connection:
        sqlite.run_script(connection, statement)
    fields = {"state_digest": hashlib.sha256(path.read_bytes()).hexdigest(), "state_bytes": path.stat().st_size}
    await registry.archive.write_manifest(msgspec.structs.replace(manifest, **fields))
    with pytest.raises(DamagedContent, match=r"unexpected schema or log index|the manifest sha256"):
        await registry.restore()


@pytest.mark.parametrize("registry", ["passphrase"], indirect=True)
async def test_unsuitable_destinations_are_refused(registry: Registry) -> None:
    async def refused(name: str, passphrase: str, message: str) -> None:
        with pytest.raises(BackupError, match=message):
            async with open_archive(str(registry.root / name), passphrase, create=True):
                pass

    manifest, header = (await registry.create()).manifest, registry.root / "backup" / "meridian-backup.json"
    other = msgspec.structs.replace(manifest, id="20000101T000000.000Z-00000000", cluster_id="other")
    await registry.archive.write_manifest(other)
    with pytest.raises(BackupError, match="several clusters"):
        await choose_backup(registry.archive)
    await refused("backup", "", "is encrypted")
    await refused("backup", "other", "is wrong")
    header.write_text('{"format": 2}')
    await refused("backup", "passphrase", "is not encrypted")
    header.write_text('{"format": 3}')
    await refused("backup", "", "upgrade Meridian")
    header.unlink()
    await refused("backup", "passphrase", "must be empty")


async def test_restore_keeps_quotas_and_treats_later_pulls_as_unknown(registry: Registry) -> None:
    registry.push("v1")
    registry.node.apply(WriteResources((ResourceWrite("Quota", "team", b'{"max_tags": 2}'),)))
    registry.push("v2")
    await registry.create()
    started_ms, restored = clock.wall_ms(), await registry.restore()
    directory = registry.root / "new" / "state"
    with closing(StateMachine.open(directory, restored.cluster_id)) as state, closing(open_reader(directory)) as db:
        recounted = recount_quotas(db)
        assert "team" in recounted
        assert {name: quotas.usage(db, name)[:3] for name in recounted} == recounted
        assert db.execute("SELECT tracked_since_ms FROM meta").fetchone()[0] >= started_ms
        index, push = state.applied + 1, manifest("app", "v3", into="team/new")
        envelopes = (Envelope(0, 0, 0, 1, RegisterProposer("test")), Envelope(index, 1, 0, 1, push))
        _, result = state.apply([Entry(number, encode(each)) for number, each in enumerate(envelopes, index)])
        assert result.violation == Violation("tags", "team", usage=2, needed=1, limit=2)


@pytest.mark.e2e
@pytest.mark.parametrize("days", [100, -100])
async def test_backups_are_ordered_by_the_log_and_not_by_the_clock(registry: Registry, days: int) -> None:
    ids = []
    for number, shift in enumerate((0, days, 0, -days)):
        with pytest.MonkeyPatch.context() as patch:
            advance_wall_clock(patch, shift * 86400)
            registry.push(f"v{number}")
            ids.append((await registry.create(schedule="daily")).manifest.id)
        assert (await choose_backup(registry.archive)).id == ids[-1]
    assert await registry.archive.select("") == ids
    assert await registry.prune(keep=2) == ids[:2]


async def test_backups_from_before_the_log_went_back_are_older_and_are_kept(registry: Registry) -> None:
    first = (await registry.create(schedule="daily")).manifest
    await registry.archive.write_manifest(msgspec.structs.replace(first, index=first.index + 1000))
    latest = (await registry.create(schedule="daily")).manifest
    assert await choose_backup(registry.archive) == latest
    assert await registry.prune(keep=1) == []


@pytest.mark.e2e
@both_formats
async def test_pruning_keeps_files_that_no_listed_backup_accounts_for(registry: Registry) -> None:
    shared = registry.upload(b"shared")
    unlisted = (await registry.create()).manifest
    old = (await registry.create(schedule="daily")).manifest
    registry.node.apply(DeleteBlob(APP, shared))
    await registry.create(schedule="daily")
    (registry.root / "backup/backups" / unlisted.id).unlink()
    unknown = registry.root / "backup/objects/unknown"
    unknown.touch()

    assert await registry.prune(keep=1) == [old.id]
    await registry.archive.write_manifest(unlisted)
    assert await registry.verify() == []
    assert unknown.exists()


async def test_clean_command_deletes_unneeded_files_only_when_confirmed(registry: Registry) -> None:
    async def clean(*options: str) -> str:
        arguments = [str(registry.root / "backup"), "--json", *options]
        return (await asyncio.to_thread(CliRunner().invoke, cli.clean, arguments)).output

    registry.push("v1")
    await registry.create()
    blob = registry.push("v2")
    removed = (await registry.create()).manifest.id
    (registry.root / "backup/backups" / removed).unlink()

    assert json.loads(await clean())["files"] == [registry.archive.object_name(blob), f"states/{removed}"]
    async with registry.archive.lock("create"):
        assert "try again" in await clean("--yes")
    assert registry.file_of(blob).exists()
    await clean("--yes")
    assert not registry.file_of(blob).exists()
    assert await registry.verify() == []


async def test_lock_from_a_fast_clock_expires_and_an_unlisted_lock_is_an_error(registry: Registry) -> None:
    async with registry.archive.lock("prune") as stale, registry.archive.lock("create") as own:
        os.utime(registry.root / "backup" / stale, (2**32, 2**32))
        assert await registry.archive.other_locks(own) == []
        with pytest.raises(BackupError, match="does not list the lock"):
            await registry.archive.other_locks(stale)


async def test_node_that_refuses_its_store_is_not_backed_up(tmp_path: Path) -> None:
    (tmp_path / STORE_REFUSAL_FILE).write_text("the store belongs to another cluster")
    with pytest.raises(BackupError, match="another cluster"):
        async with open_source(node_config(tmp_path)):
            pass


async def test_backup_of_an_unsupported_version_is_named_and_hides_no_damage(registry: Registry) -> None:
    old = (await registry.create(schedule="daily")).manifest
    name = STATES + old.id
    path = registry.root / "backup" / name
    with closing(sqlite.connect(path)) as connection:
        connection.execute("UPDATE meta SET cluster_version = 9")
    content = path.read_bytes()
    old = msgspec.structs.replace(old, state_digest=hashlib.sha256(content).hexdigest())
    await registry.archive.write_manifest(old)

    refusal = f"{name}: .* Run it with Meridian 1.0.0rc1"
    with pytest.raises(BackupError, match=refusal):
        await registry.restore()

    blob = registry.push("v1")
    await registry.create(schedule="daily")
    with pytest.raises(BackupError, match=refusal):
        await registry.prune(keep=1)

    registry.file_of(blob).unlink()
    assert [damaged.file for damaged in await registry.verify()] == [registry.archive.object_name(blob), name]
    assert path.read_bytes() == content


async def test_rename_during_a_backup_leaves_it_complete(registry: Registry, monkeypatch: pytest.MonkeyPatch) -> None:
    async def rename(*_: object) -> None:
        registry.node.apply(RenameRepository(APP, 1, RepositoryName("shop/api")))
        assert not registry.node.views.read_blocking(lambda txn: txn.blob(APP, blob))

    blob = registry.push("v1")
    monkeypatch.setattr("node.features.operations.backup.create._wait_for_pruning", rename)
    assert (await registry.create()).manifest.blobs == 1
    await registry.restore()
    with closing(StateReader(registry.root / "new" / "state")) as reader:
        assert reader.read_blocking(lambda txn: txn.blob(APP, blob))


async def test_a_device_is_not_read_as_a_state(registry: Registry) -> None:
    backup_id = (await registry.create()).manifest.id
    path = registry.root / "backup" / STATES / backup_id
    path.unlink()
    path.symlink_to(os.devnull)  # With /dev/zero, pruning would fill the disk.
    with pytest.raises(DamagedContent, match="not a regular file"):
        async with registry.archive.fetch_unlisted_state(backup_id, registry.root):
            pass


async def test_copy_of_the_state_is_in_the_data_directory(registry: Registry) -> None:
    async with registry.archive.lock("prune"):
        creation = asyncio.create_task(registry.create())
        await until(lambda: list(registry.root.glob("scratch/*/state")))
    await creation
    assert list(registry.root.glob("scratch/*")) == []


async def test_backup_removes_the_copy_that_a_killed_one_has_left(registry: Registry) -> None:
    (registry.root / "scratch" / f"{SCRATCH_PREFIX}killed").mkdir(parents=True)
    with scratch_directory(registry.root / "scratch") as in_use:
        await registry.create()
        assert list(registry.root.glob("scratch/*")) == [in_use]


@pytest.mark.e2e
async def test_blobs_in_memory_do_not_grow_with_the_state(registry: Registry, monkeypatch: pytest.MonkeyPatch) -> None:
    def count_digests() -> int:
        return sum(type(value) is Digest for value in gc.get_objects())

    counts: list[int] = []
    object_name = registry.archive.object_name

    def name_and_count(digest: Digest) -> str:
        if digest == last:
            counts.append(count_digests())
        return object_name(digest)

    monkeypatch.setattr("node.features.operations.backup.streams.BATCH_SIZE", 4)
    monkeypatch.setattr(registry.archive, "object_name", name_and_count)
    for number in range(60):
        last = registry.upload(b"%d" % number)
    gc.collect()
    before = count_digests()

    first = await registry.create(schedule="daily")
    second = await registry.create(schedule="daily")
    assert (first.manifest.blobs, second.manifest.blobs, second.copied_bytes) == (60, 60, 0)
    assert await registry.prune(keep=1) == [first.manifest.id]
    assert await registry.verify() == []
    await registry.restore()
    assert 0 < max(counts) - before < 30

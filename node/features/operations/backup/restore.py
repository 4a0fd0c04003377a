"""Restoring a backup into an empty data directory, as a standalone node of a new cluster.

On a node with a `[cluster]` section, `meridian cluster create` follows the restore.

The node refuses to start while it has `RESTORE_DIRECTORY` and no identity. The blobs are restored first. The identity,
the state, the log and the keys then appear in one step.
"""

from __future__ import annotations

import asyncio
import shutil
from contextlib import AsyncExitStack, closing
from pathlib import Path
from typing import NamedTuple

from consensus.db import files
from consensus.log.wal import Wal
from consensus.model.names import Digest
from consensus.system import atomic_file, entropy
from consensus.system.directories import make_directory
from node.access import SystemCaller
from node.config.contacts import CONTACTS_FILE
from node.config.schema import Config
from node.features.operations.backup import old_states, state
from node.features.operations.backup.archive import BackupArchive, BackupManifest
from node.features.operations.backup.queries import Blobs
from node.features.operations.backup.scratch import remove_leftovers
from node.features.operations.backup.streams import (
    BackupError,
    DamagedContent,
    Progress,
    ShowProgress,
    for_each_blob,
    write_file,
)
from node.features.operations.convert.report import Report
from node.registry.purposes import Purpose, Requester
from node.registry.rules import Addition
from node.resources.keys import id_of
from node.resources.kinds import KindCatalog
from node.runtime.data_swap import swap_entries
from node.runtime.identity import RESTORE_DIRECTORY, NodeIdentity
from node.storage.base import NodeStore
from node.storage.factory import BUCKET_RECORD_FILE, open_store
from node.telemetry.audit import no_audit

MAX_NAMED_IMAGES = 10


class RestoredBackup(NamedTuple):
    """The backup that was restored, the id of the new cluster, the images that cannot be pulled, and any changes."""

    manifest: BackupManifest
    cluster_id: str
    missing_images: list[str]
    conversion_notes: list[str]


def begin_restore(config: Config) -> NodeIdentity:
    """Mark a locked data directory as being restored, and return the new identity, which is the same on every attempt.

    Raises:
        BackupError: the node has data.
    """
    marker = config.data / RESTORE_DIRECTORY
    names = ["identity", "wal", "state", CONTACTS_FILE]
    if not marker.exists():  # Otherwise, an earlier attempt may have created the store.
        names += ["blobs/STORE", BUCKET_RECORD_FILE]
    if any((config.data / name).exists() for name in names):
        raise BackupError(f"{config.data} already holds a node's data: restore into an empty data directory")

    make_directory(marker)
    remove_leftovers(marker)

    return NodeIdentity.load_or_create(marker)


async def choose_backup(archive: BackupArchive, backup_id: str = "") -> BackupManifest:
    """Return the backup with an id, or else the last in the log. Raises BackupError if the choice is not clear."""
    try:
        manifests = [await archive.manifest(selected_id) for selected_id in await archive.select(backup_id)]
    except DamagedContent as error:
        raise BackupError(f"{error}. Choose another backup with --id") from error
    if len({manifest.cluster_id for manifest in manifests}) > 1:
        raise BackupError("the destination has backups of several clusters: list them, and choose one with --id")
    return manifests[-1]


async def restore_backup(
    config: Config,
    archive: BackupArchive,
    manifest: BackupManifest,
    show: ShowProgress,
    *,
    kinds: KindCatalog,
    allow_missing: bool = False,
) -> RestoredBackup:
    """Restore a backup into a locked data directory. Blobs that an earlier attempt has restored are kept.

    Raises:
        BackupError: the backup is unusable, or some images would lack blobs and `allow_missing` is false.
        OSError, StoreError, sqlite.Error: the destination or the node's store failed.
    """
    identity = begin_restore(config)
    marker = config.data / RESTORE_DIRECTORY

    notes: list[str] = []

    def check_conversion(converted: Path, report: Report) -> None:
        old_states.require_complete(converted, report, kinds)
        notes.extend(report.notes)

    async with AsyncExitStack() as stack:
        path = await stack.enter_async_context(archive.fetch_state(manifest, marker, check_conversion))

        async def check_missing_images(reason: str) -> list[str]:
            images = await state.missing_images(path)
            if images and not allow_missing:
                names = ", ".join(images[:MAX_NAMED_IMAGES])
                if len(images) > MAX_NAMED_IMAGES:
                    names += ", ..."
                raise BackupError(
                    f"cannot restore {len(images)} images ({names}): {reason}. Choose another backup with --id, or "
                    "restore everything else with --allow-missing"
                )
            return images

        await check_missing_images(f"backup {manifest.id} is incomplete")

        await _drop_denied_blobs(path, config.node.region)
        await check_missing_images(f"a residency rule denies them in this node's region, {config.node.region}")

        store = await open_store(config, identity, stack)
        await _restore_blobs(archive, store, path, Progress(show, manifest.size_bytes))
        images = await check_missing_images("their files are damaged or missing, as `meridian backup verify` shows")

        state.detach(path, kinds, store.store_id, identity.cluster_id)
        _install(config.data, identity, manifest, path)

    shutil.rmtree(marker)
    return RestoredBackup(manifest, identity.cluster_id, images, notes)


async def _drop_denied_blobs(path: Path, region: str) -> None:
    requester = Requester(Purpose.RESTORE, SystemCaller("restore"), no_audit)
    with state.open_checks(path, region) as checks:
        allowed = await state.allowed_repositories(path, lambda name: checks.authorize_add(requester, Addition(name)))

    async for sizes in state.blob_batches(path, Blobs.STORED):
        repositories = state.repositories_by_blob(path, sizes, allowed)
        state.mark_missing(path, sizes.keys() - repositories.keys())


async def _restore_blobs(archive: BackupArchive, store: NodeStore, path: Path, progress: Progress) -> None:
    """Copy the stored blobs of a state into the node's store, and record the damaged ones as missing."""
    staging = store.directory / "restored-blobs"  # A rename into the store must stay within one file system.

    async def restore(digest: Digest, size_bytes: int) -> None:
        is_restored = await asyncio.to_thread(store.confirm, digest, size_bytes)
        if is_restored:
            progress.advance(size_bytes)
            return

        file = staging / entropy.new_uuid() / "data"  # A store in a bucket expects this name.
        file.parent.mkdir(parents=True)
        await write_file(file, progress.counted(archive.read_blob(digest, size_bytes)))
        await asyncio.to_thread(store.adopt, file, digest, size_bytes)
        shutil.rmtree(file.parent)

    shutil.rmtree(staging, ignore_errors=True)
    try:
        async for sizes in state.blob_batches(path, Blobs.STORED):
            damaged = await for_each_blob(sizes, restore)
            state.mark_missing(path, damaged)
    finally:
        shutil.rmtree(staging, ignore_errors=True)


def _install(data_dir: Path, identity: NodeIdentity, manifest: BackupManifest, database: Path) -> None:
    with swap_entries(data_dir, ()) as staging:
        for name in ("state", "keys"):
            make_directory(staging / name)
        files.install(staging / "state", database)
        for key in manifest.keys:
            atomic_file.put(staging / "keys" / id_of(key), key)
        with closing(Wal.open(staging / "wal")) as wal:
            wal.reset(manifest.index + 1)
        identity.store(staging)

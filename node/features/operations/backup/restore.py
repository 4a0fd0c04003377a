"""Restoring a backup into an empty data directory, as a standalone node of a new cluster.

On a node with a `[cluster]` section, `meridian cluster create` follows the restore.

The node refuses to start while it has `RESTORE_DIRECTORY` and no identity. The blobs are restored first. The identity,
the state, the log and the keys then appear in one step.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterable, Iterator
from contextlib import AsyncExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import msgspec

from consensus.db import files
from consensus.errors import DECODE_ERRORS
from consensus.log.wal import Wal
from consensus.model.names import Digest
from consensus.system import atomic_file, disk, entropy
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
    name_some,
    write_file,
)
from node.features.operations.convert.report import Report
from node.registry.purposes import Purpose, Requester
from node.registry.rules import Addition
from node.resources.keys import id_of
from node.resources.kinds import KindCatalog
from node.runtime.data_swap import swap_entries
from node.runtime.identity import IDENTITY_FILE, LOG_CREATED_FILE, RESTORE_DIRECTORY, NodeIdentity
from node.storage.base import NodeStore
from node.storage.factory import BUCKET_RECORD_FILE, open_store
from node.telemetry.audit import no_audit

RESTORED_FILE = "restored"  # Describes the restore that has filled the data directory.
REFUSED_DIRECTORY = "restore-refused"  # Keeps the identity of a refused restore, which the node's bucket may have.

_STORE_FILES = ("blobs/STORE", BUCKET_RECORD_FILE)


class RestoredBackup(NamedTuple):
    """The backup that was restored, the id of the new cluster, the images that cannot be pulled, and any changes."""

    manifest: BackupManifest
    cluster_id: str
    missing_images: list[str]
    conversion_notes: list[str]


class _Record(msgspec.Struct, frozen=True):
    backup: str
    missing_images: list[str]
    conversion_notes: list[str]


@contextmanager
def restoring(config: Config) -> Iterator[None]:
    """Mark a locked data directory as being restored. Every attempt gives the node the same identity.

    If the block fails before the node has a store, a mark that it has made is removed, so the node can start empty.

    Raises:
        BackupError: the node has data.
    """
    marker = config.data / RESTORE_DIRECTORY
    refused = config.data / REFUSED_DIRECTORY
    is_first_attempt = not marker.exists()
    names = ["identity", "wal", "state", CONTACTS_FILE]
    if is_first_attempt:  # Otherwise, an earlier attempt may have created the store.
        names += _STORE_FILES
    if _has_any(config, names) and not _unreported_restore(config):
        raise _has_data_error(config)

    if is_first_attempt and refused.exists():
        refused.rename(marker)
    try:
        make_directory(marker)
        remove_leftovers(marker)
        yield
    except Exception:
        if is_first_attempt and not _has_any(config, _STORE_FILES):
            if (
                config.bucket and (marker / IDENTITY_FILE).exists()
            ):  # A write whose response was lost may have named it.
                marker.rename(refused)
            shutil.rmtree(marker, ignore_errors=True)
            disk.sync_directory(config.data)
        raise


def _has_any(config: Config, names: Iterable[str]) -> bool:
    return any((config.data / name).exists() for name in names)


def _read_record(config: Config) -> _Record | None:
    with suppress(FileNotFoundError, *DECODE_ERRORS):
        return msgspec.json.decode((config.data / RESTORED_FILE).read_bytes(), type=_Record)
    return None


def _unreported_restore(config: Config) -> _Record | None:
    """Return the record of a restore that was interrupted after its last step, unless the node has run since."""
    was_interrupted = (config.data / RESTORE_DIRECTORY).exists()
    has_run = _has_any(config, (LOG_CREATED_FILE, CONTACTS_FILE))
    return _read_record(config) if was_interrupted and not has_run else None


def _has_data_error(config: Config) -> BackupError:
    problem = f"{config.data} already holds a node's data"
    if record := _read_record(config):
        return BackupError(
            f"{problem}, because the restore of backup {record.backup} has finished there: start the node, or restore "
            "into an empty data directory"
        )
    return BackupError(f"{problem}: restore into an empty data directory")


async def choose_backup(archive: BackupArchive, backup_id: str = "") -> BackupManifest:
    """Return the backup with an id, or else the last in the log. Raises BackupError if the choice is not clear."""
    try:
        manifests = [await archive.manifest(selected_id) for selected_id in await archive.select(backup_id)]
    except DamagedContent as error:
        raise BackupError(f"{error}. Choose another backup with --id") from error
    if len({manifest.cluster_id for manifest in manifests}) > 1:
        raise BackupError("the destination has backups of several clusters: list them, and choose one with --id")
    return manifests[-1]


async def restore_backup(  # noqa: PLR0913
    config: Config,
    archive: BackupArchive,
    manifest: BackupManifest,
    show: ShowProgress,
    *,
    kinds: KindCatalog,
    allow_missing: bool = False,
    resumes_outbound: bool = False,
) -> RestoredBackup:
    """Restore a backup within `restoring`. Blobs that an earlier attempt has restored are kept.

    Raises:
        BackupError: the backup is unusable, or some images would lack blobs and `allow_missing` is false.
        OSError, StoreError, sqlite.Error: the destination or the node's store failed.
    """
    marker = config.data / RESTORE_DIRECTORY
    if record := _unreported_restore(config):
        if record.backup != manifest.id:
            raise _has_data_error(config)
    else:
        record = await _restore(
            config, archive, manifest, show, kinds=kinds, allow_missing=allow_missing, resumes_outbound=resumes_outbound
        )

    identity = NodeIdentity.load_or_create(config.data)
    shutil.rmtree(marker)
    return RestoredBackup(manifest, identity.cluster_id, record.missing_images, record.conversion_notes)


async def _restore(  # noqa: PLR0913
    config: Config,
    archive: BackupArchive,
    manifest: BackupManifest,
    show: ShowProgress,
    *,
    kinds: KindCatalog,
    allow_missing: bool,
    resumes_outbound: bool,
) -> _Record:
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
                raise BackupError(
                    f"cannot restore {len(images)} images ({name_some(images)}): {reason}. Choose another backup with "
                    "--id, or restore everything else with --allow-missing"
                )
            return images

        await check_missing_images(f"backup {manifest.id} is incomplete")

        await _drop_denied_blobs(path, config.node.region)
        await check_missing_images(f"a residency rule denies them in this node's region, {config.node.region}")

        identity = NodeIdentity.load_or_create(marker)
        store = await open_store(config, identity, stack)
        await _restore_blobs(archive, store, path, Progress(show, manifest.size_bytes))
        images = await check_missing_images("their files are damaged or missing, as `meridian backup verify` shows")

        state.detach(path, kinds, store.store_id, identity.cluster_id)
        if not resumes_outbound:
            state.pause_outbound(path, manifest.id)
        record = _Record(manifest.id, images, notes)
        _install(config.data, identity, manifest, path, record)
    return record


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


def _install(data_dir: Path, identity: NodeIdentity, manifest: BackupManifest, database: Path, record: _Record) -> None:
    with swap_entries(data_dir, ()) as staging:
        for name in ("state", "keys"):
            make_directory(staging / name)
        files.install(staging / "state", database)
        for key in manifest.keys:
            atomic_file.put(staging / "keys" / id_of(key), key)
        with closing(Wal.open(staging / "wal")) as wal:
            wal.reset(manifest.index + 1)
        atomic_file.put(staging / RESTORED_FILE, msgspec.json.encode(record))
        identity.store(staging)

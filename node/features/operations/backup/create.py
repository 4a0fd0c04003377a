"""Taking a backup: the state at one log index, then the blobs of that state, and the manifest last.

Nothing holds garbage collection back. It deletes an image's blobs only after the rollback window and the grace period,
and a backup that takes longer than that reports them as unavailable.
"""

from __future__ import annotations

import asyncio
import hashlib
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import NamedTuple

from consensus.db import files
from consensus.system import clock, disk, entropy
from node.config.schema import Config
from node.features.operations.backup import state
from node.features.operations.backup.archive import (
    STATES,
    BackupArchive,
    BackupManifest,
)
from node.features.operations.backup.blobs import BlobCopier
from node.features.operations.backup.scratch import remove_leftovers, scratch_directory
from node.features.operations.backup.source import BackupSource
from node.features.operations.backup.streams import (
    BackupError,
    DamagedContent,
    ShowProgress,
    read_file,
)
from node.resources.kinds import KindCatalog
from node.runtime.disk_space import SpaceLimit
from node.runtime.launch import SCRATCH_DIRECTORY
from node.units import format_size

LOCK_POLL_SECONDS = 0.5


class CreatedBackup(NamedTuple):
    """A finished backup, the bytes of blobs that were new to the destination, and the images that it lacks."""

    manifest: BackupManifest
    copied_bytes: int
    unavailable_images: list[str]
    denied_images: list[str]


class _StateFile(NamedTuple):
    sha256: str
    size_bytes: int


async def create_backup(
    source: BackupSource,
    archive: BackupArchive,
    show: ShowProgress,
    *,
    kinds: KindCatalog,
    region: str = "",
    schedule: str = "",
) -> CreatedBackup:
    """Back up to a destination in `region`, by default the node's. Several backups may run at once.

    A backup that lacks blobs is finished all the same, so the caller must check the result.

    Raises:
        BackupError, OSError, StoreError, sqlite.Error: the backup was not finished.
    """
    region = region or source.config.node.region
    earlier, _ = await archive.manifests()
    scratch = source.config.data / SCRATCH_DIRECTORY
    await asyncio.to_thread(remove_leftovers, scratch)
    await asyncio.to_thread(_require_space, source.config)

    with scratch_directory(scratch) as directory:
        path = directory / "state"
        backup_id = _new_backup_id()
        cluster_id, index = await asyncio.to_thread(state.copy_state, source.config.data / "state", path)
        allowed = await state.allowed_repositories(path, partial(source.authorize, region))
        blobs = BlobCopier(source, archive, path, region, allowed)

        key_ids = await asyncio.to_thread(state.secret_key_ids, path, kinds)
        keys = await _fetch_keys(source, set(key_ids.values())) if archive.cipher else {}

        async with archive.lock("create") as lock:
            await _wait_for_pruning(archive, lock)
            await blobs.run(show)
            state_file = await _store_state(archive, backup_id, path, kinds, blobs)

            manifest = BackupManifest(
                id=backup_id,
                cluster_id=cluster_id,
                schedule=schedule,
                region=region,
                source_region=source.config.node.region,
                generation=_generation(earlier, cluster_id, index),
                index=index,
                state_digest=state_file.sha256,
                state_bytes=state_file.size_bytes,
                blobs=blobs.stored.blobs,
                size_bytes=blobs.stored.size_bytes,
                unavailable_blobs=blobs.unavailable.blobs,
                denied_blobs=blobs.denied.blobs,
                lost_secrets=tuple(sorted(name for name, key_id in key_ids.items() if key_id not in keys)),
                keys=tuple(keys.values()),
            )
            await archive.write_manifest(manifest)

    unavailable_images = sorted(blobs.unavailable.images)
    denied_images = sorted(blobs.denied.images)
    return CreatedBackup(manifest, blobs.copied.size_bytes, unavailable_images, denied_images)


def _require_space(config: Config) -> None:
    """Raise BackupError if a copy of the state would leave too little space for the node to accept uploads."""
    database = files.current(config.data / "state")
    state_bytes = database.stat().st_size if database else 0
    lacking_bytes = state_bytes + SpaceLimit.UPLOADS.bytes_for(config) - disk.free_bytes(config.data)
    if lacking_bytes > 0:
        raise BackupError(
            f"no backup was made, because a temporary copy of the state needs {format_size(lacking_bytes)} more free "
            f"space in {config.data}. Free some space, or back up on another member"
        )


def _new_backup_id() -> str:
    time = datetime.fromtimestamp(clock.cluster_ms() / 1000, UTC)
    return f"{time:%Y%m%dT%H%M%S}.{time.microsecond // 1000:03}Z-{entropy.token_bytes(4).hex()}"


async def _fetch_keys(source: BackupSource, key_ids: set[str]) -> dict[str, bytes]:
    """Return the secret keys by id, without those that no reachable member has."""
    keys = {}
    for key_id in key_ids:
        if key := await source.key(key_id):
            keys[key_id] = key
    return keys


async def _wait_for_pruning(archive: BackupArchive, own_lock: str) -> None:
    while await archive.other_locks(own_lock, "prune"):  # noqa: ASYNC110
        await asyncio.sleep(LOCK_POLL_SECONDS)


async def _store_state(
    archive: BackupArchive, backup_id: str, path: Path, kinds: KindCatalog, blobs: BlobCopier
) -> _StateFile:
    """Write the state, once its blobs are stored.

    Raises:
        BackupError: a restore would refuse the state, or the destination no longer has all of the blobs.
    """
    await asyncio.to_thread(state.detach, path, kinds)
    try:
        await asyncio.to_thread(state.validate, path, None)
    except DamagedContent as error:
        raise BackupError(
            f"no backup was made, because it could not be restored: {error}. Run `meridian doctor`, and check the disk "
            f"of {path.parent.parent}"
        ) from error

    state_file = await asyncio.to_thread(_describe, path)
    await archive.write(STATES + backup_id, read_file(path), state_file.size_bytes)

    if not await blobs.are_all_intact():  # For example, this process was suspended until its lock expired.
        await archive.destination.delete([STATES + backup_id])
        raise BackupError("files in the destination were deleted or found damaged meanwhile: back up again")
    return state_file


def _generation(earlier: list[BackupManifest], cluster_id: str, index: int) -> int:
    """Return the generation of a new backup, given those that were finished before it began, in log order."""
    own = [manifest for manifest in earlier if manifest.cluster_id == cluster_id]
    if not own:
        return 0
    newest = own[-1]
    return newest.generation + 1 if index < newest.index else newest.generation


def _describe(path: Path) -> _StateFile:
    with path.open("rb") as file:
        return _StateFile(hashlib.file_digest(file, "sha256").hexdigest(), path.stat().st_size)

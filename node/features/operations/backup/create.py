"""Taking a backup: the state at one log index, then the blobs of that state, and the manifest last.

Nothing holds garbage collection back. It deletes an image's blobs only after the rollback window and the grace period,
and a backup that takes longer than that reports them as unavailable.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Iterable
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import NamedTuple

from consensus.system import clock, entropy
from node.features.operations.backup import state
from node.features.operations.backup.archive import (
    STATES,
    BackupArchive,
    BackupManifest,
)
from node.features.operations.backup.blobs import BlobCopier
from node.features.operations.backup.scope import BackupScope
from node.features.operations.backup.scratch import choose_scratch, scratch_directory
from node.features.operations.backup.source import BackupSource
from node.features.operations.backup.streams import (
    BackupError,
    DamagedContent,
    ShowProgress,
    name_some,
    read_file,
)
from node.resources.kinds import KindCatalog

LOCK_POLL_SECONDS = 0.5


class CreatedBackup(NamedTuple):
    """A finished backup, the bytes of blobs that were new to the destination, and the images that it lacks."""

    manifest: BackupManifest
    copied_bytes: int
    unavailable_images: list[str]
    denied_images: list[str]
    excluded_images: list[str]

    def failures(self, denial_remedy: str) -> list[str]:
        """Describe what the backup lacks of its scope, with the remedies. It has failed unless the list is empty."""
        failures = []
        if self.denied_images:
            failures.append(
                f"the backup lacks {len(self.denied_images)} images ({name_some(self.denied_images)}), because a "
                f"residency rule denies them in the region of the destination or of the node: {denial_remedy}"
            )
        if self.unavailable_images:
            failures.append(
                f"the backup lacks {len(self.unavailable_images)} images ({name_some(self.unavailable_images)}), "
                "because no reachable member has their blobs: start the members that are down, or push the images again"
            )
        if secrets := self.manifest.unavailable_secrets:
            failures.append(
                f"the backup lacks {len(secrets)} secrets ({name_some(secrets)}), because no reachable member has "
                "their key: start the members that are down, or apply the secrets again"
            )
        return failures


class _StateFile(NamedTuple):
    sha256: str
    size_bytes: int


async def create_backup(
    source: BackupSource,
    archive: BackupArchive,
    show: ShowProgress,
    *,
    kinds: KindCatalog,
    scope: BackupScope,
    schedule: str = "",
) -> CreatedBackup:
    """Take a backup. It has no secrets if the destination is not encrypted. Several backups may run at once.

    A backup that lacks a part of its scope is finished all the same, so the caller must check its `failures`.

    Raises:
        BackupError, OSError, StoreError, sqlite.Error: the backup was not finished.
    """
    without_secrets = scope.without_secrets or archive.cipher is None
    earlier, _ = await archive.manifests()
    scratch = await asyncio.to_thread(choose_scratch, source.config, archive.destination)

    with scratch_directory(scratch) as directory:
        path = directory / "state"
        backup_id = _new_backup_id()
        cluster_id, index = await asyncio.to_thread(state.copy_state, source.config.data / "state", path)
        allowed = await state.allowed_repositories(path, partial(source.authorize, scope.regions), scope.includes)
        blobs = BlobCopier(source, archive, path, scope, allowed)

        key_ids = await asyncio.to_thread(state.secret_key_ids, path, kinds)
        keys = {} if without_secrets else await _fetch_keys(source, path, key_ids.values())
        accounts = await asyncio.to_thread(state.remove_credentials, path, kinds) if without_secrets else 0

        async with archive.lock("create") as lock:
            await _wait_for_pruning(archive, lock)
            await blobs.run(show)
            state_file = await _store_state(archive, backup_id, path, kinds, blobs)

            manifest = BackupManifest(
                id=backup_id,
                cluster_id=cluster_id,
                schedule=schedule,
                region=scope.regions[0] if len(scope.regions) == 1 else "",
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
                except_repositories=scope.except_repositories,
                excluded_blobs=blobs.excluded.blobs,
                without_secrets=without_secrets,
                accounts_without_credentials=accounts,
            )
            await archive.write_manifest(manifest)

    return CreatedBackup(
        manifest,
        blobs.copied.size_bytes,
        unavailable_images=sorted(blobs.unavailable.images),
        denied_images=sorted(blobs.denied.images),
        excluded_images=sorted(blobs.excluded.images),
    )


def _new_backup_id() -> str:
    time = datetime.fromtimestamp(clock.cluster_ms() / 1000, UTC)
    return f"{time:%Y%m%dT%H%M%S}.{time.microsecond // 1000:03}Z-{entropy.token_bytes(4).hex()}"


async def _fetch_keys(source: BackupSource, path: Path, used_ids: Iterable[str]) -> dict[str, bytes]:
    """Return the secret keys of a state by id, without those that no reachable member has."""
    recorded_ids = await asyncio.to_thread(state.recorded_key_ids, path)
    keys = {}
    for key_id in recorded_ids.union(used_ids):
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

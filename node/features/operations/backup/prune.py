"""Removal of a schedule's old backups, and of the blobs that only those backups need.

A blob is deleted only if a removed backup lists it. Files that no backup lists are kept and reported, until
an operator runs `meridian admin clean-backups`.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

from node.features.operations.backup import state
from node.features.operations.backup.archive import (
    DAMAGED,
    MANIFESTS,
    OBJECTS,
    STATES,
    BackupArchive,
    BackupManifest,
    damage_marker,
)
from node.features.operations.backup.destination import PARTIAL_PREFIX
from node.features.operations.backup.queries import Blobs
from node.features.operations.backup.scratch import FileTable, scratch_directory
from node.features.operations.backup.streams import BackupError, DamagedContent

log = logging.getLogger(__name__)


async def prune_backups(archive: BackupArchive, cluster_id: str, schedule: str, keep: int, scratch: Path) -> list[str]:
    """Keep the last `keep` backups of one cluster's schedule in log order, and return the ids of the removed ones.

    Failed backups never displace the last successful one. Nothing is removed while another process writes to the
    destination, because a running backup relies on the blobs that it found there. The states of the backups are
    downloaded into `scratch`, one at a time.

    Raises:
        DamagedContent: a backup cannot be read, so the blobs that it needs are unknown. Nothing was removed.
        BackupError, OSError, StoreError, sqlite.Error: the destination or the local disk failed.
    """
    with scratch_directory(scratch) as directory:
        async with archive.lock("prune") as lock:
            if await archive.other_locks(lock):
                return []
            # These are listed first, so that files which appear after the lock has expired are never candidates.
            unneeded = await archive.list_files(directory, OBJECTS, DAMAGED)
            deletable = await archive.list_files(directory, PARTIAL_PREFIX)
            state_ids = await archive.ids(STATES)

            manifests, damaged = await archive.manifests()
            if damaged:
                raise damaged[min(damaged)]
            removed = _superseded(manifests, cluster_id, schedule, keep)
            if not removed:
                return []

            listed_ids = sorted(manifest.id for manifest in manifests)
            unlisted_ids = sorted(set(state_ids).difference(listed_ids))
            kept = [manifest for manifest in manifests if manifest not in removed]
            await _discard_needed(archive, unneeded, kept, unlisted_ids, directory)
            for manifest in removed:
                with suppress(DamagedContent):  # Its blobs are unknown, so they stay.
                    async with archive.fetch_state(manifest, directory) as path:
                        async for names in _files_of(archive, path):
                            await deletable.add(await unneeded.find(names))
                            await unneeded.discard(names)

            has_changed = await archive.ids() != listed_ids or await archive.ids(STATES) != state_ids
            if has_changed or await archive.other_locks(lock):
                return []

            for prefix in (MANIFESTS, STATES):
                await archive.destination.delete(prefix + manifest.id for manifest in removed)
            async for names in deletable.batches():
                await archive.destination.delete(names)

        await _report_unknown(schedule, unlisted_ids, unneeded)
    return [manifest.id for manifest in removed]


async def clean_destination(archive: BackupArchive, *, delete: bool) -> list[str]:
    """Return the names of the files that no finished backup needs. With `delete`, also delete them.

    Raises:
        BackupError: a backup cannot be read, or another process writes to the destination. Nothing was deleted.
        OSError, StoreError: the destination failed.
    """
    with scratch_directory(None) as directory:
        async with archive.lock("prune") as lock:
            unneeded = await archive.list_files(directory, STATES, OBJECTS, DAMAGED, PARTIAL_PREFIX)
            ids = await archive.ids()
            await unneeded.discard(STATES + backup_id for backup_id in ids)
            manifests = [await archive.manifest(backup_id) for backup_id in ids]
            await _discard_needed(archive, unneeded, manifests, [], directory)
            if await archive.other_locks(lock) or await archive.ids() != ids:
                raise BackupError("a backup is being written to the destination: try again when it has finished")

            names = [name async for batch in unneeded.batches() for name in batch]
            if delete:
                await archive.destination.delete(names)
            return names


def _superseded(manifests: list[BackupManifest], cluster_id: str, schedule: str, keep: int) -> list[BackupManifest]:
    """Select from backups in log order. Earlier generations stay, because they have writes that the log has lost."""
    own = [manifest for manifest in manifests if (manifest.cluster_id, manifest.schedule) == (cluster_id, schedule)]
    current = [manifest for manifest in own if manifest.generation == own[-1].generation]
    available = [manifest for manifest in current if not manifest.unavailable_blobs]
    successful = [manifest for manifest in available if not (manifest.denied_blobs or manifest.unavailable_secrets)]
    protected = successful[-1:] + available[-1:]
    if available and available[-1].denied_blobs:
        # A member in another region may have backed up images that this one cannot.
        newest_by_regions = {(backup.source_region, backup.region): backup for backup in available}
        protected += newest_by_regions.values()
    return [manifest for manifest in current[:-keep] if manifest not in protected]


async def _discard_needed(
    archive: BackupArchive, files: FileTable, kept: list[BackupManifest], unlisted_ids: list[str], directory: Path
) -> None:
    """Remove from a table the files of the kept backups, and of the states whose manifest is not listed."""
    downloads = [archive.fetch_state(manifest, directory) for manifest in kept]
    downloads += [archive.fetch_unlisted_state(backup_id, directory) for backup_id in unlisted_ids]
    for download in downloads:
        async with download as path:
            async for names in _files_of(archive, path):
                await files.discard(names)


async def _files_of(archive: BackupArchive, path: Path) -> AsyncIterator[list[str]]:
    """Yield the names of the blob files of a state, and of the markers that those files may have."""
    async for sizes in state.blob_batches(path, Blobs.STORED):
        names = [archive.object_name(digest) for digest in sizes]
        yield [*names, *map(damage_marker, names)]


async def _report_unknown(schedule: str, unlisted_ids: list[str], unneeded: FileTable) -> None:
    count = len(unlisted_ids)
    first = STATES + unlisted_ids[0] if unlisted_ids else ""
    async for names in unneeded.batches():
        count += len(names)
        first = first or names[0]
    if count:
        log.warning("backup_files_unknown", extra={"schedule": schedule, "files": count, "first": first})

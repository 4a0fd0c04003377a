"""Removal of a schedule's old backups, and of the blobs that only those backups need.

A blob is deleted only if a removed backup lists it. Files that no backup lists are kept and reported, until
an operator runs `meridian admin clean-backups`.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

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
from node.features.operations.backup.streams import BackupError, DamagedContent

log = logging.getLogger(__name__)


async def prune_backups(archive: BackupArchive, cluster_id: str, schedule: str, keep: int) -> list[str]:
    """Keep the last `keep` backups of one cluster's schedule in log order, and return the ids of the removed ones.

    The newest backup without unavailable blobs is always kept. Nothing is removed while another process writes to the
    destination, because a running backup relies on the blobs that it found there.

    Raises:
        DamagedContent: a backup cannot be read, so the blobs that it needs are unknown. Nothing was removed.
        BackupError, OSError, StoreError: the destination failed.
    """
    destination = archive.destination
    async with archive.lock("prune") as lock:
        if await archive.other_locks(lock):
            return []
        # These are listed first, so that files which appear after the lock has expired are never candidates.
        objects = set(await destination.files(OBJECTS))
        markers = set(await destination.files(DAMAGED))
        partial_files = await destination.files(PARTIAL_PREFIX)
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
        unneeded = objects - await _needed_objects(archive, kept, unlisted_ids)
        released = set[str]()
        for manifest in removed:
            with suppress(DamagedContent):  # Its blobs are unknown, so they stay.
                released |= unneeded & await _objects_of(archive, manifest)

        has_changed = await archive.ids() != listed_ids or await archive.ids(STATES) != state_ids
        if has_changed or await archive.other_locks(lock):
            return []

        for prefix in (MANIFESTS, STATES):
            await destination.delete(prefix + manifest.id for manifest in removed)
        released_markers = markers.intersection(map(damage_marker, released))
        await destination.delete([*released, *released_markers, *partial_files])

    unknown = [*(STATES + backup_id for backup_id in unlisted_ids), *sorted(unneeded - released)]
    if unknown:
        log.warning("backup_files_unknown", extra={"schedule": schedule, "files": len(unknown), "first": unknown[0]})
    return [manifest.id for manifest in removed]


async def clean_destination(archive: BackupArchive, *, delete: bool) -> list[str]:
    """Return the names of the files that no finished backup needs. With `delete`, also delete them.

    Raises:
        BackupError: a backup cannot be read, or another process writes to the destination. Nothing was deleted.
        OSError, StoreError: the destination failed.
    """
    async with archive.lock("prune") as lock:
        files = set[str]()
        for prefix in (STATES, OBJECTS, DAMAGED, PARTIAL_PREFIX):
            files.update(await archive.destination.files(prefix))

        ids = await archive.ids()
        manifests = [await archive.manifest(backup_id) for backup_id in ids]
        objects = await _needed_objects(archive, manifests, unlisted_ids=[])
        needed = {*objects, *map(damage_marker, objects), *(STATES + backup_id for backup_id in ids)}
        if await archive.other_locks(lock) or await archive.ids() != ids:
            raise BackupError("a backup is being written to the destination: try again when it has finished")

        unneeded = sorted(files - needed)
        if delete:
            await archive.destination.delete(unneeded)
        return unneeded


def _superseded(manifests: list[BackupManifest], cluster_id: str, schedule: str, keep: int) -> list[BackupManifest]:
    """Select from backups in log order. Earlier generations stay, because they have writes that the log has lost."""
    own = [manifest for manifest in manifests if (manifest.cluster_id, manifest.schedule) == (cluster_id, schedule)]
    current = [manifest for manifest in own if manifest.generation == own[-1].generation]
    complete = [manifest for manifest in current if not manifest.unavailable_blobs]
    protected = complete[-1:]
    if complete and complete[-1].denied_blobs:
        # The leader may have moved to a region that cannot back up what the previous leaders could.
        newest_by_regions = {(backup.source_region, backup.region): backup for backup in complete}
        protected += newest_by_regions.values()
    return [manifest for manifest in current[:-keep] if manifest not in protected]


async def _needed_objects(archive: BackupArchive, kept: list[BackupManifest], unlisted_ids: list[str]) -> set[str]:
    """Return the blob files of the kept backups, and of the states whose manifest is missing from the listing."""
    needed = set[str]()
    for manifest in kept:
        needed |= await _objects_of(archive, manifest)
    for backup_id in unlisted_ids:
        needed.update(map(archive.object_name, await archive.blobs_of_unlisted(backup_id)))
    return needed


async def _objects_of(archive: BackupArchive, manifest: BackupManifest) -> set[str]:
    async with archive.fetch_state(manifest) as path:
        blobs = await asyncio.to_thread(state.stored_blob_sizes, path)
    return {archive.object_name(digest) for digest in blobs}

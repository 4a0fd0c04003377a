"""Removal of a schedule's old backups, and of the files that no remaining backup needs."""

from __future__ import annotations

import asyncio

from node.features.backup import state
from node.features.backup.archive import DAMAGED, MANIFESTS, OBJECTS, STATES, BackupArchive, damage_marker
from node.features.backup.destination import PARTIAL_PREFIX


async def prune_backups(archive: BackupArchive, cluster_id: str, schedule: str, keep: int) -> list[str]:
    """Keep the newest `keep` backups of one cluster's schedule, and return the ids of those that were removed.

    The newest backup without unavailable blobs is always kept. Nothing is removed while another process writes to the
    destination, because a running backup relies on the blobs that it found there.

    Raises:
        DamagedContent: a backup cannot be read, so the blobs that it needs are unknown. Nothing was removed.
        OSError, StoreError: the destination failed.
    """
    async with archive.lock("prune") as lock:
        if await archive.other_locks(lock):
            return []
        # These are listed first, so that files which appear after the lock has expired are never candidates.
        prefixes = (STATES, OBJECTS, DAMAGED, PARTIAL_PREFIX)
        files = [name for prefix in prefixes for name in await archive.destination.files(prefix)]
        manifests = [await archive.manifest(each) for each in await archive.ids()]
        own = [each for each in manifests if (each.cluster_id, each.schedule) == (cluster_id, schedule)]
        complete = [each for each in own if not each.unavailable_blobs]
        removed = [each.id for each in own[:-keep] if each not in complete[-1:]]
        if not removed:
            return []
        needed = set[str]()
        for manifest in (each for each in manifests if each.id not in removed):
            async with archive.fetch_state(manifest) as path:
                blobs = await asyncio.to_thread(state.blob_sizes, path, "blob_locations")
            needed |= {STATES + manifest.id, *map(archive.object_name, blobs)}
        needed |= {damage_marker(name) for name in needed}
        if await archive.other_locks(lock) or await archive.ids() != [each.id for each in manifests]:
            return []
        await archive.destination.delete(MANIFESTS + each for each in removed)
        await archive.destination.delete(name for name in files if name not in needed)
        return removed

"""Taking a backup: the state at one log index, then the blobs of that state, and the manifest last.

Nothing holds garbage collection back. It deletes an image's blobs only after the rollback window and the grace period,
and a backup that takes longer than that reports them as unavailable.
"""

from __future__ import annotations

import asyncio
import hashlib
import tempfile
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from consensus.model.names import Digest, RepositoryName
from consensus.system import clock, entropy
from node.access import ReadGrant
from node.errors import RegionDenied
from node.features.operations.backup import state
from node.features.operations.backup.archive import (
    DAMAGED,
    OBJECTS,
    STATES,
    BackupArchive,
    BackupManifest,
    damage_marker,
)
from node.features.operations.backup.source import BackupSource
from node.features.operations.backup.streams import (
    BackupError,
    Chunks,
    DamagedContent,
    ShowProgress,
    for_each_blob,
    read_file,
    verified,
)
from node.resources.kinds import KindCatalog

LOCK_POLL_SECONDS = 0.5
PASSES = 2  # The second pass retries the blobs whose members were restarting, for example.


class CreatedBackup(NamedTuple):
    """A finished backup, the bytes of blobs that were new to the destination, and the images that it lacks."""

    manifest: BackupManifest
    copied_bytes: int
    unavailable_images: list[str]
    denied_images: list[str]


class _BlobResults(NamedTuple):
    """The sizes of the blobs that a backup holds, the blobs that it lacks, and the bytes that had to be copied."""

    stored: dict[Digest, int]
    unavailable: set[Digest]
    denied: set[Digest]
    copied_bytes: int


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
        BackupError, OSError, StoreError, sqlite3.Error: the backup was not finished.
    """
    region = region or source.config.node.region
    earlier, _ = await archive.manifests()

    with tempfile.TemporaryDirectory(prefix="meridian-backup-") as directory:
        path = Path(directory, "state")
        backup_id = _new_backup_id()
        cluster_id, index = await asyncio.to_thread(state.copy_state, source.config.data / "state", path)

        linked = await asyncio.to_thread(state.linked_blob_sizes, path)
        repositories = await asyncio.to_thread(state.repositories_by_blob, path)
        denied = await state.denied_blobs(repositories, partial(source.authorize, region))
        grant_for = partial(_grant_for, source, region, repositories)

        key_ids = await asyncio.to_thread(state.secret_key_ids, path, kinds)
        keys = await _fetch_keys(source, set(key_ids.values())) if archive.cipher else {}

        async with archive.lock("create") as lock:
            await _wait_for_pruning(archive, lock)
            blobs = await _store_blobs(source, archive, linked, grant_for, show, denied=denied)
            unavailable = await asyncio.to_thread(state.images_of, path, blobs.unavailable)
            excluded = await asyncio.to_thread(state.images_of, path, blobs.denied)
            state_file = await _store_state(archive, backup_id, path, kinds, blobs.stored)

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
                blobs=len(blobs.stored),
                size_bytes=sum(blobs.stored.values()),
                unavailable_blobs=len(unavailable),
                denied_blobs=len(excluded),
                lost_secrets=tuple(sorted(name for name, key_id in key_ids.items() if key_id not in keys)),
                keys=tuple(keys.values()),
            )
            await archive.write_manifest(manifest)

    return CreatedBackup(manifest, blobs.copied_bytes, all_images(unavailable), all_images(excluded))


def all_images(images_by_blob: Mapping[Digest, list[str]]) -> list[str]:
    """Return the distinct images in a result of `state.images_of`."""
    return sorted({*chain.from_iterable(images_by_blob.values())})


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


async def _store_blobs(
    source: BackupSource,
    archive: BackupArchive,
    sizes: Mapping[Digest, int],
    grant_for: Callable[[Digest], Awaitable[ReadGrant | None]],
    show: ShowProgress,
    *,
    denied: set[Digest],
) -> _BlobResults:
    """Copy the blobs that are neither `denied` nor in the destination already."""
    wanted = {digest: size for digest, size in sizes.items() if digest not in denied}
    new = await _absent(archive, wanted)
    failed = await _copy_blobs(source, archive, new, grant_for, show)
    newly_denied = {digest for digest in failed if not await grant_for(digest)}

    return _BlobResults(
        stored={digest: size for digest, size in wanted.items() if digest not in failed},
        unavailable=failed.keys() - newly_denied,
        denied=denied | newly_denied,
        copied_bytes=sum(size for digest, size in new.items() if digest not in failed),
    )


async def _store_state(
    archive: BackupArchive, backup_id: str, path: Path, kinds: KindCatalog, blobs: Mapping[Digest, int]
) -> _StateFile:
    """Write a state that lists `blobs`.

    Raises:
        BackupError: a restore would refuse the state, or the destination no longer has all of the blobs.
    """
    await asyncio.to_thread(state.detach, path, kinds, blobs)
    try:
        await asyncio.to_thread(state.validate, path, None)
    except DamagedContent as error:
        raise BackupError(
            f"no backup was made, because it could not be restored: {error}. Run `meridian doctor`, and check the disk "
            f"of {path.parent.parent}"
        ) from error

    state_file = await asyncio.to_thread(_describe, path)
    await archive.write(STATES + backup_id, read_file(path), state_file.size_bytes)

    if await _absent(archive, blobs):  # For example, this process was suspended until its lock expired.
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


async def _absent(archive: BackupArchive, sizes: Mapping[Digest, int]) -> dict[Digest, int]:
    """Return the blobs whose file is missing, has the wrong size, or is marked as damaged."""
    files = await archive.destination.files(OBJECTS)
    markers = await archive.destination.files(DAMAGED)

    def is_intact(name: str, size_bytes: int) -> bool:
        has_size = name in files and files[name].size_bytes == archive.stored_size(size_bytes)
        return has_size and damage_marker(name) not in markers

    return await asyncio.to_thread(
        lambda: {digest: size for digest, size in sizes.items() if not is_intact(archive.object_name(digest), size)}
    )


async def _grant_for(
    source: BackupSource, region: str, repositories: Mapping[Digest, list[RepositoryName]], digest: Digest
) -> ReadGrant | None:
    """Return a grant from any repository that has the blob, or None if the current rules deny all of them."""
    for repository in repositories[digest]:
        with suppress(RegionDenied):
            return await source.authorize(region, repository, digest)
    return None


async def _copy_blobs(
    source: BackupSource,
    archive: BackupArchive,
    sizes: dict[Digest, int],
    grant_for: Callable[[Digest], Awaitable[ReadGrant | None]],
    show: ShowProgress,
) -> dict[Digest, int]:
    """Copy the blobs, and return those that no store supplied or that a new residency rule denies."""
    markers = await archive.destination.files(DAMAGED)

    async def copy(digest: Digest, counted: Callable[[Chunks], Chunks]) -> None:
        name = archive.object_name(digest)
        size_bytes = sizes[digest]
        grant = await grant_for(digest)
        copies = source.copies(grant, size_bytes) if grant else ()
        for chunks in copies:
            with suppress(DamagedContent):
                await archive.write(name, counted(verified(chunks, digest, size_bytes)), size_bytes)
                if damage_marker(name) in markers:
                    await archive.destination.delete([damage_marker(name)])
                return
        raise DamagedContent("no reachable member has the blob")

    remaining = sizes
    for _ in range(PASSES):
        if not remaining:
            break
        await source.find_stores()
        failures = await for_each_blob(remaining, copy, show)
        remaining = {digest: sizes[digest] for digest in failures}
    return remaining


def _describe(path: Path) -> _StateFile:
    with path.open("rb") as file:
        return _StateFile(hashlib.file_digest(file, "sha256").hexdigest(), path.stat().st_size)

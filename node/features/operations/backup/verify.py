"""Verification of the backups in a destination, by reading all of their files."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from consensus.model.names import Digest
from node.features.operations.backup import state
from node.features.operations.backup.archive import OBJECTS, BackupArchive, BackupManifest, damage_marker
from node.features.operations.backup.queries import Blobs
from node.features.operations.backup.scratch import FileTable, scratch_directory
from node.features.operations.backup.streams import (
    DamagedContent,
    Progress,
    ShowProgress,
    UnsupportedBackup,
    for_each_blob,
    stream_of,
)
from node.features.operations.backup.verifications import BackupVerification
from replication.stores import StoreError


class DamagedFile(msgspec.Struct):
    """A damaged, missing or unsupported file, with the backups and images that need it.

    `marked` is whether the file holds a blob and the next backup will replace it, if the registry still has the blob.
    """

    file: str
    reason: str
    backups: list[str] = []
    images: list[str] = []
    marked: bool = False


def remedy_for(damaged: Sequence[DamagedFile]) -> str:
    """Return a clause that tells the operator what to do about the files."""
    blobs = [file for file in damaged if file.file.startswith(OBJECTS)]
    if len(blobs) < len(damaged):
        return (
            "a backup whose own files are listed cannot be restored by this release. Run `meridian doctor`, in case "
            "the node's database is the cause, and take a new backup. Then delete backups/ID of each damaged one"
        )
    if all(file.marked for file in blobs):
        return "the next backup replaces them"
    return "delete them and take a new backup, which replaces them"


def results_of(
    ids: Sequence[str], manifests: Sequence[BackupManifest], damaged: Sequence[DamagedFile], incomplete: dict[str, str]
) -> list[BackupVerification]:
    """Return the result for each backup. One with a damaged manifest counts for the cluster of the newest other one."""
    clusters = {manifest.id: manifest.cluster_id for manifest in manifests}
    newest_cluster = manifests[-1].cluster_id if manifests else ""

    results = []
    for backup_id in ids:
        count = sum(backup_id in file.backups for file in damaged)
        problem = f"damaged or missing files: {count}" if count else incomplete.get(backup_id, "")
        results.append(BackupVerification(backup_id, clusters.get(backup_id, newest_cluster), problem))
    return results


async def incomplete_backups(archive: BackupArchive, ids: Sequence[str]) -> dict[str, str]:
    """Describe what each of these backups lacks of its scope, by id. Whole and unreadable backups are left out."""
    manifests, _ = await archive.manifests()
    incomplete = {}
    for manifest in manifests:
        secrets = manifest.unavailable_secrets if archive.cipher else ()  # Only encrypted backups ever had secrets.
        counts = {
            "blobs that a residency rule denied": manifest.denied_blobs,
            "blobs that no member had": manifest.unavailable_blobs,
            "secrets whose key no member had": len(secrets),
        }
        lacking = [f"{count} {description}" for description, count in counts.items() if count]
        if lacking and manifest.id in ids:
            incomplete[manifest.id] = f"it lacks {' and '.join(lacking)}"
    return incomplete


async def verify_backups(archive: BackupArchive, ids: Sequence[str], show: ShowProgress) -> list[DamagedFile]:
    """Read every file of these backups once, and return the damaged ones. Raises if the destination fails."""
    damaged: dict[str, DamagedFile] = {}
    reasons: dict[Digest, str] = {}  # For each damaged blob.

    with scratch_directory(None) as directory:
        read_files = FileTable(directory)
        for backup_id in reversed(ids):
            try:
                manifest = await archive.manifest(backup_id)
                async with archive.fetch_state(manifest, directory) as path:
                    reasons |= await _read_new_blobs(archive, path, read_files, Progress(show, manifest.size_bytes))
                    failed = await asyncio.to_thread(state.stored_among, path, reasons)
                    images = await asyncio.to_thread(state.images_of, path, failed)
            except (DamagedContent, UnsupportedBackup) as error:
                name, _, reason = str(error).partition(": ")
                damaged[name] = DamagedFile(name, reason, [backup_id])
                continue

            for digest in failed:
                name = archive.object_name(digest)
                file = damaged.setdefault(name, DamagedFile(name, reasons[digest]))
                file.backups.append(backup_id)
                file.images = sorted({*file.images, *images.get(digest, ())})
                with suppress(OSError, StoreError):  # The destination may be read-only.
                    await archive.destination.write(damage_marker(name), stream_of(b""))
                    file.marked = True
    return list(damaged.values())


async def _read_new_blobs(
    archive: BackupArchive, path: Path, read_files: FileTable, progress: Progress
) -> dict[Digest, str]:
    """Read the blobs of a state that are not in `read_files`, and add them. Return the reason for each damaged one."""

    async def read(digest: Digest, size_bytes: int) -> None:
        async for _ in progress.counted(archive.read_blob(digest, size_bytes)):
            pass

    reasons: dict[Digest, str] = {}
    async for sizes in state.blob_batches(path, Blobs.STORED):
        names = {digest: archive.object_name(digest) for digest in sizes}
        known = await read_files.find(names.values())
        progress.advance(sum(known.values()))

        unread = {digest: size_bytes for digest, size_bytes in sizes.items() if names[digest] not in known}
        reasons |= await for_each_blob(unread, read)
        await read_files.add({names[digest]: size_bytes for digest, size_bytes in unread.items()})
    return reasons

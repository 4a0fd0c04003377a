"""Copying the blobs of a state into a destination, one batch at a time.

The state's copy records the progress: a blob has a location there once the destination has it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from consensus.model.names import Digest, RepositoryName
from node.access import ReadGrant
from node.errors import RegionDenied
from node.features.operations.backup import state
from node.features.operations.backup.archive import DAMAGED, OBJECTS, BackupArchive, damage_marker
from node.features.operations.backup.queries import Blobs, repository_of
from node.features.operations.backup.scope import BackupScope
from node.features.operations.backup.scratch import FileTable
from node.features.operations.backup.source import BackupSource
from node.features.operations.backup.streams import DamagedContent, Progress, ShowProgress, for_each_blob, verified

PASSES = 2  # The second pass retries the blobs whose members were restarting, for example.


@dataclass
class BlobTotal:
    """A number of blobs, and their size."""

    blobs: int = 0
    size_bytes: int = 0

    def add(self, sizes: Mapping[Digest, int]) -> None:
        """Count more blobs."""
        self.blobs += len(sizes)
        self.size_bytes += sum(sizes.values())


@dataclass
class LackingBlobs:
    """The number of blobs that images need and that a backup lacks for one reason, and those images."""

    blobs: int = 0
    images: set[str] = field(default_factory=set)


@dataclass
class BlobCopier:
    """The blobs of the state at `path`, on their way to a destination. Hold the destination's lock.

    Attributes:
        allowed: The result of `state.allowed_repositories`.
        stored: The blobs that the backup holds.
        copied: Those of them that were new to the destination.
        unavailable: The blobs that no member supplied.
        denied: The blobs that a residency rule keeps out.
        excluded: The blobs that only the images outside the scope need.
    """

    source: BackupSource
    archive: BackupArchive
    path: Path
    scope: BackupScope
    allowed: Mapping[int, RepositoryName]
    stored: BlobTotal = field(default_factory=BlobTotal)
    copied: BlobTotal = field(default_factory=BlobTotal)
    unavailable: LackingBlobs = field(default_factory=LackingBlobs)
    denied: LackingBlobs = field(default_factory=LackingBlobs)
    excluded: LackingBlobs = field(default_factory=LackingBlobs)

    async def run(self, show: ShowProgress) -> None:
        """Copy the blobs that are neither denied nor in the destination already, and fill in the results."""
        await asyncio.to_thread(state.mark_all_missing, self.path)
        files = await self._list_files()
        new = await self._record_existing(files)

        progress = Progress(show, new.size_bytes)
        for _ in range(PASSES):
            if self.copied.blobs == new.blobs:
                break
            await self.source.find_stores()
            async for sizes in state.blob_batches(self.path, Blobs.MISSING):
                await self._copy_batch(sizes, files, progress)

        async for sizes in state.blob_batches(self.path, Blobs.MISSING):
            await self._record_lacking(sizes)

    async def are_all_intact(self) -> bool:
        """List the destination again, and return whether it still has every stored blob."""
        files = await self._list_files()
        async for sizes in state.blob_batches(self.path, Blobs.STORED):
            if await self._intact_among(sizes, files) != sizes:
                return False
        return True

    async def _list_files(self) -> FileTable:
        return await self.archive.list_files(self.path.parent, OBJECTS, DAMAGED)

    async def _intact_among(self, sizes: Mapping[Digest, int], files: FileTable) -> dict[Digest, int]:
        """Return the blobs whose file exists, has the right size, and is not marked as damaged."""
        names = {digest: self.archive.object_name(digest) for digest in sizes}
        found = await files.find([*names.values(), *map(damage_marker, names.values())])

        intact = {}
        for digest, name in names.items():
            has_size = found.get(name) == self.archive.stored_size(sizes[digest])
            if has_size and damage_marker(name) not in found:
                intact[digest] = sizes[digest]
        return intact

    async def _record_existing(self, files: FileTable) -> BlobTotal:
        """Record the allowed blobs that the destination has, and return the total of the other allowed ones."""
        new = BlobTotal()
        async for sizes in state.blob_batches(self.path, Blobs.MISSING):
            wanted = {digest: sizes[digest] for digest in await self._repositories_of(sizes)}
            existing = await self._intact_among(wanted, files)
            await self._record_stored(existing)
            new.add({digest: size_bytes for digest, size_bytes in wanted.items() if digest not in existing})
        return new

    async def _copy_batch(self, sizes: Mapping[Digest, int], files: FileTable, progress: Progress) -> None:
        repositories = await self._repositories_of(sizes)
        wanted = {digest: sizes[digest] for digest in repositories}
        markers = await files.find(damage_marker(self.archive.object_name(digest)) for digest in wanted)

        async def copy(digest: Digest, size_bytes: int) -> None:
            name = self.archive.object_name(digest)
            grant = await self._grant_for(digest, repositories[digest])
            copies = self.source.copies(grant, size_bytes) if grant else ()
            for chunks in copies:
                with suppress(DamagedContent):
                    await self.archive.write(name, progress.counted(verified(chunks, digest, size_bytes)), size_bytes)
                    if damage_marker(name) in markers:
                        await self.archive.destination.delete([damage_marker(name)])
                    return
            raise DamagedContent("no reachable member has the blob")

        failures = await for_each_blob(wanted, copy)
        copied = {digest: size_bytes for digest, size_bytes in wanted.items() if digest not in failures}
        await self._record_stored(copied)
        self.copied.add(copied)

    async def _record_stored(self, sizes: Mapping[Digest, int]) -> None:
        await asyncio.to_thread(state.mark_stored, self.path, sizes)
        self.stored.add(sizes)

    async def _record_lacking(self, sizes: Mapping[Digest, int]) -> None:
        repositories = await self._repositories_of(sizes)
        images_by_blob = await asyncio.to_thread(state.images_of, self.path, sizes)
        for digest, images in images_by_blob.items():
            wanted = {image for image in images if self.scope.includes(repository_of(image))}
            self.excluded.images.update(set(images) - wanted)
            if not wanted:
                self.excluded.blobs += 1
                continue

            grant = await self._grant_for(digest, repositories.get(digest, []))
            lacking = self.unavailable if grant else self.denied
            lacking.blobs += 1
            lacking.images.update(wanted)

    async def _repositories_of(self, sizes: Mapping[Digest, int]) -> dict[Digest, list[RepositoryName]]:
        return await asyncio.to_thread(state.repositories_by_blob, self.path, sizes, self.allowed)

    async def _grant_for(self, digest: Digest, repositories: list[RepositoryName]) -> ReadGrant | None:
        """Return a grant from any of the blob's repositories, or None if the current rules deny all of them."""
        for repository in repositories:
            with suppress(RegionDenied):
                return await self.source.authorize(self.scope.regions, repository, digest)
        return None

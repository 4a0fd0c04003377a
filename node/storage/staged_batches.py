"""Storage for the small blobs of a batch, each of which arrives whole.

Each blob has one file among the downloads, `<hex digest>.<uuid>.batch`, because the directory and the state file of a
resumable download would double its cost. The file is created before the blob is requested, and the blob is stored only
if the file still exists. A purge that deletes the file therefore also stops a blob that is on its way.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path

from consensus.model.names import Digest
from consensus.system import entropy
from consensus.system.disk import write_all
from node.runtime import threads
from node.storage.base import NodeStore, disk_errors
from node.storage.download_files import LockedDownload, sync_and_adopt
from node.storage.download_state import DownloadStateHeader, checksum_parts
from node.storage.hashing import new_hash
from replication.pieces import piece_size_for
from replication.stores import DigestMismatch, StoreError

_SUFFIX = ".batch"


class StagedBatch:
    """A DownloadBatch in local files. `check_allowed` raises StoreError for a blob that may not be stored here."""

    def __init__(
        self, store: NodeStore, directory: Path, incarnation: str, check_allowed: Callable[[Digest], None]
    ) -> None:
        self._store = store
        self._directory = directory
        self._incarnation = incarnation
        self._check_allowed = check_allowed
        self._files: dict[Digest, Path] = {}

    @property
    def missing(self) -> Collection[Digest]:
        """The blobs that have not been stored yet."""
        return self._files.keys()

    async def commit(self, digest: Digest, content: bytes) -> None:
        """Verify one of the missing blobs, and store it durably."""
        self._check_allowed(digest)
        await threads.run(self._store.committers, partial(self._commit, self._files[digest], digest, content))
        del self._files[digest]

    def create_files(self, digests: Iterable[Digest]) -> None:
        """Create an empty file for each blob. Blocks, and raises StoreFull or StoreFailed."""
        batch_id = entropy.new_uuid()
        self._files = {digest: self._directory / f"{digest.hex}.{batch_id}{_SUFFIX}" for digest in digests}
        try:
            with disk_errors("creating a download"):
                for path in self._files.values():
                    path.touch(mode=0o640, exist_ok=False)
        except StoreError:
            self.remove_files()
            raise

    def remove_files(self) -> None:
        """Delete the files of the blobs that were not stored. Blocks. Any leftovers expire later."""
        for path in list(self._files.values()):
            with suppress(OSError):
                path.unlink()

    def _commit(self, path: Path, digest: Digest, content: bytes) -> None:
        if not self._store.stores_locally:
            self._commit_as_download(path, digest, content)
            return

        content_hash = new_hash(digest.algorithm)
        content_hash.update(content)
        actual = Digest(digest.algorithm, content_hash.hexdigest())
        if actual != digest:
            raise DigestMismatch(digest, actual)

        with disk_errors("writing a download"):
            descriptor = os.open(path, os.O_WRONLY | os.O_CLOEXEC | os.O_NOFOLLOW)
            try:
                write_all(descriptor, content, 0)
                sync_and_adopt(self._store, descriptor, path, digest, len(content))
            finally:
                os.close(descriptor)

    def _commit_as_download(self, path: Path, digest: Digest, content: bytes) -> None:
        """Store the blob in a bucket, which needs the directory of a download."""
        piece_bytes = piece_size_for(len(content))
        header = DownloadStateHeader(digest, len(content), piece_bytes, self._incarnation, checksum_parts(b""))
        download = LockedDownload.begin(self._store, self._directory / entropy.new_uuid(), header, None)
        try:
            with disk_errors("writing a download"):
                path.unlink()  # From now on, a purge waits for the download.
            download.write_at(0, content)
            download.commit(digest)
        finally:
            with suppress(StoreError):  # Any leftovers expire later.
                download.remove()


def discard_staged_files(directory: Path, digests: Collection[Digest]) -> None:
    """Delete the files of these blobs, so that no current batch stores them. Blocks, and raises StoreFailed."""
    names = {digest.hex for digest in digests}
    with disk_errors("deleting a download"):
        for path in directory.glob(f"*{_SUFFIX}"):
            if path.name.partition(".")[0] in names:
                path.unlink(missing_ok=True)


def remove_old_staged_files(directory: Path, before: float) -> int:
    """Delete the files that were last written before a Unix time in seconds, and return their number. Blocks."""
    removed = 0
    for path in directory.glob(f"*{_SUFFIX}"):
        with suppress(OSError):
            if path.stat().st_mtime < before:
                path.unlink()
                removed += 1
    return removed

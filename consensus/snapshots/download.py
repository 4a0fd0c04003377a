"""A partly downloaded snapshot, stored in a file so that the download can resume after a restart.

The download neither fsyncs nor records an offset. When the directory is opened again, the chunk hashes show how much of
the file is valid. The file is fsynced when the snapshot is installed.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from consensus.db.snapshot import SnapshotMeta, VerifiedSnapshot, is_name, verify
from consensus.errors import SnapshotDamaged, SnapshotFull, SnapshotUnavailable
from consensus.snapshots.store import DATABASE_SUFFIX, DISK_FULL_ERRNOS, META_SUFFIX, check_free_space
from consensus.system import disk


class PartialSnapshot:
    """The download of at most one snapshot. Use it from one thread at a time.

    Its directory must be on the same file system as the state.
    """

    def __init__(self, directory: Path, free_bytes: int) -> None:
        self._directory = directory
        self._free_bytes = free_bytes
        self._metadata: SnapshotMeta | None = None
        self._descriptor = -1
        self._offset = 0

    @classmethod
    def open(cls, directory: Path, *, free_bytes: int = 0) -> PartialSnapshot:
        """Open the directory, and verify and resume any download that an earlier process left there.

        A download fails if it would leave less than `free_bytes` of disk space.

        Raises:
            OSError: a disk operation failed.
        """
        directory.mkdir(parents=True, exist_ok=True)
        partial = cls(directory, free_bytes)
        for path in sorted(directory.glob(f"*{META_SUFFIX}")):
            with suppress(SnapshotDamaged):
                if is_name(path.stem):
                    partial._resume(SnapshotMeta.decode(path.read_bytes(), path.stem))
                    break
        partial._remove_all_but(partial.name)
        return partial

    @property
    def name(self) -> str:
        """The name of the snapshot being downloaded, or an empty string."""
        return self._metadata.name if self._metadata else ""

    @property
    def applied(self) -> int:
        """The index of the last entry in the snapshot, or 0 if there is no download."""
        return self._metadata.applied if self._metadata else 0

    @property
    def offset(self) -> int:
        """The number of bytes downloaded and verified."""
        return self._offset

    @property
    def complete(self) -> bool:
        """Whether the whole snapshot has been downloaded."""
        return self._metadata is not None and self._offset == self._metadata.size_bytes

    def begin(self, metadata: SnapshotMeta) -> None:
        """Start downloading this snapshot, discarding any other. A download of the same snapshot continues.

        Raises:
            SnapshotFull: there is not enough disk space.
            SnapshotUnavailable: the files cannot be written.
        """
        if self.name == metadata.name:
            return
        self.discard()
        check_free_space(self._directory, metadata.size_bytes, self._free_bytes)
        try:
            self._path(metadata.name, META_SUFFIX).write_bytes(metadata.encode())
            self._resume(metadata)
        except OSError as error:
            raise self._discard_after_error(error) from error

    def add(self, chunk: bytes) -> None:
        """Verify and write the chunk at `offset`.

        After a disk error the whole download is discarded, to free the space for other uses.

        Raises:
            SnapshotDamaged: the chunk does not match the metadata. Nothing was written.
            SnapshotFull: there is not enough disk space.
            SnapshotUnavailable: the file cannot be written.
        """
        if self._metadata is None:
            raise SnapshotDamaged("received a snapshot chunk before the snapshot metadata")

        self._metadata.verify_chunk(self._offset, chunk)
        try:
            check_free_space(self._directory, len(chunk), self._free_bytes)
            written = 0
            while written < len(chunk):
                written += os.pwrite(self._descriptor, memoryview(chunk)[written:], self._offset + written)
            if (self._offset + len(chunk)) % disk.WRITEBACK_CHUNK_BYTES == 0:
                disk.writeback(self._descriptor)
        except OSError as error:
            raise self._discard_after_error(error) from error
        except SnapshotFull:
            self.discard()
            raise
        self._offset += len(chunk)

    def verify(self, cluster_id: str) -> VerifiedSnapshot:
        """Verify the whole download and return it, ready to be installed. A download that fails is discarded.

        Raises:
            SnapshotUnavailable: the download is not complete yet. It is kept.
            SnapshotRejected: the snapshot belongs to another cluster or has another schema version.
            SnapshotDamaged: the file does not match its metadata.
            OSError: the file cannot be read.
        """
        if self._metadata is None or not self.complete:
            raise SnapshotUnavailable(f"the snapshot is incomplete: only {self._offset} bytes have been downloaded")
        try:
            return verify(self._path(self.name, DATABASE_SUFFIX), self._metadata, cluster_id)
        except BaseException:
            self.discard()
            raise

    def discard(self) -> None:
        """Delete the download, either to abandon it or to clean up after it was installed."""
        self.close()
        self._metadata = None
        self._offset = 0
        self._remove_all_but("")

    def close(self) -> None:
        """Close the file, keeping the download so that it can resume. Calling this again has no effect."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def _resume(self, metadata: SnapshotMeta) -> None:
        path = self._path(metadata.name, DATABASE_SUFFIX)
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        self._metadata = metadata
        self._offset = 0
        with suppress(SnapshotDamaged):
            while self._offset < metadata.size_bytes:
                chunk = os.pread(self._descriptor, metadata.chunk_bytes, self._offset)
                metadata.verify_chunk(self._offset, chunk)
                self._offset += len(chunk)
        os.ftruncate(self._descriptor, self._offset)

    def _discard_after_error(self, error: OSError) -> SnapshotFull | SnapshotUnavailable:
        with suppress(OSError):
            self.discard()
        error_type = SnapshotFull if error.errno in DISK_FULL_ERRNOS else SnapshotUnavailable
        return error_type(f"cannot write the downloaded snapshot to {self._directory}: {error}")

    def _path(self, name: str, suffix: str) -> Path:
        return self._directory / f"{name}{suffix}"

    def _remove_all_but(self, name: str) -> None:
        for path in self._directory.iterdir():
            if path.stem != name:
                path.unlink(missing_ok=True)

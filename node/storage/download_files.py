"""The files of one download, and the tracking of which bytes are received and verified.

Everything in this module blocks and runs in worker threads.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from consensus.model.names import Digest
from consensus.model.parts import PART_DIGEST_BYTES, part_start
from consensus.system.disk import SAFE_OPEN_FLAGS, sync_file
from node.storage.base import NodeStore, disk_errors
from node.storage.download_state import HEADER_BYTES, DownloadStateHeader, checksum_parts, read_entries, write_entry
from node.storage.hashing import new_hash, restore_hash
from node.storage.syscalls import start_write_back
from node.storage.upload_session import lock_directory
from node.storage.upload_state import UploadState
from replication.fetch.verify import PartDigests, Verifier
from replication.pieces import Pieces
from replication.stores import DigestMismatch, StoreError, StoreFailed

_READ_BYTES = 256 * 1024  # It stays in the processor's cache between the read and the hash.
_DATA_OPEN_FLAGS = os.O_RDWR | SAFE_OPEN_FLAGS


class LockedDownload:
    """A download whose directory this process has locked.

    All methods block and run in threads. `append` may have one call in progress per piece, and `hash_up_to` may have
    one caller at a time. The other methods must not overlap with any other call.
    """

    def __init__(
        self,
        store: NodeStore,
        directory: Path,
        lock: int,
        header: DownloadStateHeader,
        part_digests: PartDigests | None,
    ) -> None:
        self.directory = directory
        self.pieces = Pieces(0, 1)
        self._store = store
        self._lock = lock
        self._header = header
        self._part_digests = part_digests
        self._verifiers: dict[int, Verifier] = {}
        self._data = self._state = -1
        self._hash = new_hash(header.digest.algorithm)
        self._hashed_bytes = 0
        self._has_imported_hash = False
        self._unchecked_bytes = 0  # Bytes written since the last free-space check.

    @classmethod
    def begin(
        cls,
        store: NodeStore,
        directory: Path,
        header: DownloadStateHeader,
        part_digests: PartDigests | None,
        *,
        is_resumable: bool = True,
    ) -> LockedDownload:
        """Create a new download in a new directory. One that is not resumable supports only `commit_whole`.

        Raises:
            StoreFull: the disk is full.
            StoreFailed: the disk failed.
        """
        try:
            with disk_errors("creating a download"):
                directory.mkdir(mode=0o700)
            download = cls(store, directory, lock_directory(directory), header, part_digests)
            try:
                download._create(is_resumable=is_resumable)
            except BaseException:
                download.release()
                raise
        except StoreError:
            shutil.rmtree(directory, ignore_errors=True)
            raise
        return download

    @classmethod
    def resume(
        cls, store: NodeStore, directory: Path, header: DownloadStateHeader, part_digests: PartDigests | None
    ) -> LockedDownload | None:
        """Resume the interrupted download in `directory` if it is for the same blob.

        Returns None if the download is for another blob, is locked, or is unusable.

        Raises:
            StoreError: the store failed.
        """
        with suppress(StoreError):
            download = cls(store, directory, lock_directory(directory), header, part_digests)
            try:
                with disk_errors("resuming a download"):
                    download._reopen()
            except BaseException:
                download.release()
                raise
            return download
        return None

    @classmethod
    def from_upload(
        cls, store: NodeStore, directory: Path, header: DownloadStateHeader, part_digests: PartDigests, upload: Path
    ) -> LockedDownload | None:
        """Create a download in a new directory from the leading parts of an upload that match the blob.

        Returns None if no part matches, the upload is locked, or it was written in another incarnation of the node.

        Raises:
            StoreError: the store failed.
        """
        upload_state = UploadState.read(upload / "state")
        if (
            upload_state is None
            or upload_state.incarnation != header.incarnation
            or not _count_matching_parts(upload_state, part_digests)
        ):
            return None

        with suppress(StoreError):
            lock = lock_directory(upload)
            try:
                upload_state = UploadState.read(upload / "state")
                if upload_state is None or not (upload / "data").exists():
                    return None
                return cls._create_from_upload(
                    store, directory, header, part_digests, upload=upload, upload_state=upload_state
                )
            finally:
                os.close(lock)
        return None

    @property
    def is_locked(self) -> bool:
        """Whether this process still holds the lock."""
        return self._lock >= 0

    @property
    def missing_bytes(self) -> int:
        """The number of bytes that have not been received yet."""
        return self.pieces.size_bytes - self.pieces.received_bytes

    def write_at(self, offset: int, chunk: bytes) -> None:
        """Write `chunk` at `offset`, where nothing has been received yet, without verifying it.

        Raises:
            StoreFull: the disk is full.
            StoreFailed: the disk failed.
        """
        self._unchecked_bytes += len(chunk)
        if self._unchecked_bytes >= self._store.space_check_bytes:
            self._unchecked_bytes = 0
            self._store.require_free_space()

        with disk_errors("writing a download"):
            view = memoryview(chunk)
            while view:
                count = os.pwrite(self._data, view, offset)
                view = view[count:]
                offset += count

    def append(self, piece: int, reached: int, chunk: bytes, position: int) -> tuple[int, int, bool]:
        """Write `chunk` at `reached`, the end of the piece's received bytes, and verify the new bytes.

        The bytes between the end of the chunk and `position` must already have been written with `write_at`. Returns
        the offset up to which the piece is now received, the offset up to which it is verified, and whether all parts
        matched their digests.

        Raises:
            StoreFull: the disk is full.
            StoreFailed: the disk failed.
        """
        is_valid = True
        start = self.pieces.start(piece)
        verified = self.pieces.verified_end(piece)
        with disk_errors("reading a download"):
            verifier = self._verifier_at(piece, reached)

        self.write_at(reached, chunk)
        with disk_errors("writing a download"):
            if verifier:
                is_valid = verifier.add(chunk) and all(map(verifier.add, self._read(reached + len(chunk), position)))
                position = verifier.position
                verified = verifier.verified_end
            write_entry(self._state, piece, position - start)

        if position == self.pieces.stop(piece):
            self._verifiers.pop(piece, None)
            if self._store.stores_locally:
                start_write_back(self._data, start, position - start)
        return position, verified, is_valid

    def discard_part_digests(self) -> None:
        """Stop verifying against the part digests, and record only the verified bytes as received.

        The caller is responsible for updating `pieces`.

        Raises:
            StoreFull: the disk is full.
            StoreFailed: the disk failed.
        """
        self._part_digests = None
        self._verifiers.clear()
        self._header = replace(self._header, parts_checksum=checksum_parts(b""))
        with disk_errors("writing a download"):
            for piece in range(self.pieces.count):
                write_entry(self._state, piece, self.pieces.verified_end(piece) - self.pieces.start(piece))
            self._write_header()

    def hash_up_to(self, stop: int) -> int:
        """Continue hashing the blob up to offset `stop` at most, and return the offset reached.

        Raises:
            StoreFailed: the disk failed.
        """
        with disk_errors("reading a download"):
            for part in self._read(self._hashed_bytes, stop):
                self._hash.update(part)
                self._hashed_bytes += len(part)
        return self._hashed_bytes

    def has_digest(self, digest: Digest) -> bool:
        """Return whether the bytes that have been hashed have the digest. This does not block."""
        return self._hash.hexdigest() == digest.hex

    def commit(self, digest: Digest) -> int:
        """Verify the complete download, store it durably as the blob, and return its size in bytes.

        Raises:
            DigestMismatch: the content does not match `digest`.
            StoreFull: the disk is full.
            StoreFailed: the disk or service failed.
        """
        size_bytes = self.hash_up_to(self.pieces.size_bytes)
        if self._has_imported_hash and not self.has_digest(digest):  # It may cover bytes that were fetched again.
            self._hash = new_hash(digest.algorithm)
            self._hashed_bytes = 0
            self.hash_up_to(size_bytes)

        self._require_digest(digest)
        if not self._store.confirm(digest, size_bytes):
            self._sync_and_adopt()
        return size_bytes

    def commit_whole(self, content: bytes) -> None:
        """Verify the blob's whole content, store it durably, and remove the download. Errors are as for `commit`."""
        try:
            self._hash.update(content)
            self._require_digest(self._header.digest)
            self.write_at(0, content)
            self._sync_and_adopt()
        finally:
            with suppress(StoreError):  # Any leftovers expire later.
                self.remove()

    def _require_digest(self, digest: Digest) -> None:
        if not self.has_digest(digest):
            raise DigestMismatch(digest, Digest(digest.algorithm, self._hash.hexdigest()))

    def _sync_and_adopt(self) -> None:
        if self._store.stores_locally:
            with disk_errors("syncing a download"):
                sync_file(self._data)
        self._store.adopt(self.directory / "data", self._header.digest, self._header.size_bytes)

    def release(self) -> None:
        """Close the files and release the lock."""
        for descriptor in (self._data, self._state, self._lock):
            if descriptor >= 0:
                os.close(descriptor)
        self._data = self._state = self._lock = -1

    def remove(self) -> None:
        """Delete the download's directory and release the lock.

        Raises:
            StoreFailed: the disk failed.
        """
        try:
            with disk_errors("removing a download"), suppress(FileNotFoundError):
                shutil.rmtree(self.directory)
        finally:
            self.release()

    def _create(self, *, is_resumable: bool) -> None:
        header = self._header
        with disk_errors("creating a download"):
            self._data = os.open(self.directory / "data", _DATA_OPEN_FLAGS | os.O_CREAT | os.O_EXCL, 0o640)
            if not is_resumable:
                return
            os.ftruncate(self._data, header.size_bytes)
            self._state = os.open(self.directory / "state", _DATA_OPEN_FLAGS | os.O_CREAT | os.O_EXCL, 0o640)
            self._write_header()
        self.pieces = Pieces(header.size_bytes, header.piece_bytes, verifiable=self._part_digests is not None)

    @classmethod
    def _create_from_upload(
        cls,
        store: NodeStore,
        directory: Path,
        header: DownloadStateHeader,
        part_digests: PartDigests,
        *,
        upload: Path,
        upload_state: UploadState,
    ) -> LockedDownload:
        """Create a download from the data file of an upload, and delete the upload."""
        download = cls.begin(store, directory, header, part_digests)
        try:
            with disk_errors("converting an upload into a download"):
                os.close(download._data)
                download._data = -1
                (upload / "data").rename(directory / "data")
                download._data = os.open(directory / "data", _DATA_OPEN_FLAGS)
                os.ftruncate(download._data, header.size_bytes)
                download._import_progress(upload_state, part_digests)
                shutil.rmtree(upload, ignore_errors=True)
        except BaseException:
            download.remove()
            raise
        return download

    def _import_progress(self, upload_state: UploadState, part_digests: PartDigests) -> None:
        """Mark the upload's bytes as received, as far as its part digests match those of the blob.

        The upload hashed its parts as they were written, except for the last one.
        """
        matching_parts = _count_matching_parts(upload_state, part_digests)
        header = self._header
        all_parts_match = (
            matching_parts * PART_DIGEST_BYTES == len(upload_state.parts or b"")
            and upload_state.offset <= header.size_bytes
        )
        reached = upload_state.offset if all_parts_match else part_start(matching_parts)

        pieces = Pieces(header.size_bytes, header.piece_bytes)
        last = pieces.index_at(reached)
        received = [pieces.stop(piece) - pieces.start(piece) for piece in range(min(last, pieces.count))]
        verified = [*received]
        if last < pieces.count:
            start = pieces.start(last)
            verified_bytes = self._verify_prefix(start, reached - start)
            are_whole_parts_valid = start + verified_bytes == part_digests.start(reached)
            verified.append(verified_bytes)
            received.append(reached - start if are_whole_parts_valid else verified_bytes)

        for piece, count in enumerate(received):
            write_entry(self._state, piece, count)
        self.pieces = Pieces(header.size_bytes, header.piece_bytes, received, verified, verifiable=True)

        if sum(received) != upload_state.offset:
            return
        restored_hash = restore_hash(upload_state.algorithm, upload_state.hash_state, reached)
        if restored_hash and restored_hash.algorithm == header.digest.algorithm:
            self._hash = restored_hash
            self._hashed_bytes = reached
            self._has_imported_hash = True

    def _reopen(self) -> None:
        header = self._header
        self._data = os.open(self.directory / "data", _DATA_OPEN_FLAGS)
        self._state = os.open(self.directory / "state", _DATA_OPEN_FLAGS)
        stored_header = DownloadStateHeader.decode(os.pread(self._state, HEADER_BYTES, 0))
        is_same_blob = stored_header and (stored_header.digest, stored_header.piece_bytes) == (
            header.digest,
            header.piece_bytes,
        )
        if stored_header is None or not is_same_blob or os.fstat(self._data).st_size != header.size_bytes:
            raise StoreFailed("the state file of a download does not describe its blob")

        pieces = Pieces(header.size_bytes, header.piece_bytes)
        piece_sizes = [pieces.stop(piece) - pieces.start(piece) for piece in range(pieces.count)]
        received = [
            min(entry, piece_size)
            for entry, piece_size in zip(read_entries(self._state, pieces.count), piece_sizes, strict=True)
        ]

        has_other_part_digests = self._part_digests and stored_header.parts_checksum != header.parts_checksum
        if stored_header.incarnation != header.incarnation or has_other_part_digests:
            # After a power loss a file may have the right length but not the right content.
            received = [self._verify_prefix(pieces.start(piece), count) for piece, count in enumerate(received)]
            for piece, count in enumerate(received):
                write_entry(self._state, piece, count)

        # Also when the part digests are gone: bytes received from now on must not count as verified later.
        if stored_header != header:
            self._write_header()
        verified = [self._recorded_verified_bytes(pieces.start(piece), count) for piece, count in enumerate(received)]
        self.pieces = Pieces(
            header.size_bytes, header.piece_bytes, received, verified, verifiable=self._part_digests is not None
        )

    def _verify_prefix(self, start: int, count: int) -> int:
        """Read and verify `count` bytes of the piece at `start`, and return how many of them are valid."""
        if self._part_digests is None:
            return 0
        verifier = Verifier(self._part_digests, start)
        for chunk in self._read(start, start + count):
            if not verifier.add(chunk):
                break
        return verifier.verified_end - start

    def _recorded_verified_bytes(self, start: int, count: int) -> int:
        """Return how many of a piece's first `count` bytes are verified, assuming the state file is right."""
        return self._part_digests.start(start + count) - start if self._part_digests else 0

    def _verifier_at(self, piece: int, reached: int) -> Verifier | None:
        """Return the verifier of a piece that has been received up to `reached`.

        If bytes were dropped or the download was resumed, the unverified bytes are read again to rebuild the verifier.
        """
        verifier = self._verifiers.get(piece)
        if self._part_digests and (verifier is None or verifier.position != reached):
            verifier = self._verifiers[piece] = Verifier(self._part_digests, self._part_digests.start(reached))
            for part in self._read(verifier.position, reached):
                verifier.add(part)
        return verifier

    def _read(self, position: int, stop: int) -> Iterator[bytes]:
        while position < stop:
            part = os.pread(self._data, min(_READ_BYTES, stop - position), position)
            if not part:
                raise StoreFailed("a download's data file was truncated while it was being read")
            yield part
            position += len(part)

    def _write_header(self) -> None:
        if os.pwrite(self._state, self._header.encode(), 0) != HEADER_BYTES:
            raise StoreFailed("writing the state file of a download: short write")


def _count_matching_parts(upload_state: UploadState, part_digests: PartDigests) -> int:
    """Return how many leading parts of an upload have the same digests as the blob's parts."""
    parts = upload_state.parts or b""
    expected = part_digests.parts
    count = min(len(parts), len(expected)) // PART_DIGEST_BYTES
    for index in range(count):
        span = slice(index * PART_DIGEST_BYTES, (index + 1) * PART_DIGEST_BYTES)
        if parts[span] != expected[span]:
            return index
    return count

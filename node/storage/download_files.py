"""The files of one download, and the tracking of which bytes are received and verified.

Everything in this module blocks, runs in worker threads, and raises StoreError.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from itertools import takewhile
from pathlib import Path

from consensus.model.names import Digest
from consensus.model.parts import PART_DIGEST_BYTES, part_start
from consensus.system.disk import SAFE_OPEN_FLAGS, sync_file
from node.storage.base import NodeStore, disk_errors
from node.storage.download_state import StateHeader, header_for, read_state, write_entry, write_header
from node.storage.hashing import new_hash, restore_hash
from node.storage.syscalls import start_write_back
from node.storage.upload_session import lock_directory
from node.storage.upload_state import UploadState
from replication.fetch.verify import PartDigests, Verifier
from replication.pieces import Pieces, piece_size_for
from replication.stores import DigestMismatch, StoreError, StoreFailed

_READ_BYTES = 256 * 1024  # It stays in the processor's cache between the read and the hash.
_DATA_OPEN_FLAGS = os.O_RDWR | SAFE_OPEN_FLAGS


class LockedDownload:
    """A download whose directory this process has locked.

    Call `begin`, `resume` or `take_over` first. `append` may have one call in progress per piece, and `hash_up_to` may
    have one caller at a time. The other methods must not overlap with any other call.
    """

    def __init__(self, store: NodeStore, incarnation: str, digest: Digest, size_bytes: int, parts: bytes = b"") -> None:
        self.directory = Path()
        self._store = store
        self._incarnation = incarnation
        self._digest = digest
        self._part_digests = PartDigests.for_blob(digest, size_bytes, parts)
        self.pieces = Pieces(size_bytes, piece_size_for(size_bytes), verifiable=self._part_digests is not None)
        self._verifiers: dict[int, Verifier] = {}
        self._data = self._state = self._lock = -1
        self._hash = new_hash(digest.algorithm)
        self._hashed_bytes = 0
        self._has_imported_hash = False
        self._unchecked_bytes = 0  # Bytes written since the last free-space check.

    def begin(self, directory: Path, *, is_resumable: bool = True, data: Path | None = None) -> None:
        """Create a new directory, with the file `data` or an empty one. `commit_whole` needs no resumable one."""
        self.directory = directory
        try:
            with disk_errors("creating a download"):
                directory.mkdir(mode=0o700)
                self._lock = lock_directory(directory)
                if data:
                    data.rename(directory / "data")
                self._data = os.open(directory / "data", _DATA_OPEN_FLAGS | os.O_CREAT, 0o640)
                if is_resumable:
                    os.ftruncate(self._data, self.pieces.size_bytes)
                    self._state = os.open(directory / "state", _DATA_OPEN_FLAGS | os.O_CREAT | os.O_EXCL, 0o640)
                    write_header(self._state, self._header)
        except BaseException:
            self.release()
            shutil.rmtree(directory, ignore_errors=True)
            raise

    def resume(self, directory: Path) -> bool:
        """Resume an interrupted download. Return False if it is for another blob, is locked, or is unusable."""
        self.directory = directory
        with suppress(StoreError), disk_errors("resuming a download"):
            self._lock = lock_directory(directory)
            self._reopen()
            return True
        self.release()
        return False

    def take_over(self, directory: Path, upload: Path) -> bool:
        """Begin with the leading parts of an upload that match the blob, and delete the upload.

        Return False if no part matches, the upload is locked, or it was written in another incarnation of the node.
        """
        if not self._count_matching_parts(UploadState.read(upload / "state")):
            return False

        with suppress(StoreError), ExitStack() as stack, disk_errors("converting an upload into a download"):
            stack.callback(os.close, lock_directory(upload))
            if upload_state := UploadState.read(upload / "state"):
                self.begin(directory, data=upload / "data")
                self._import_progress(upload_state)
                shutil.rmtree(upload, ignore_errors=True)
                return True
        self.release()
        return False

    @property
    def _header(self) -> StateHeader:
        parts = self._part_digests.parts if self._part_digests else b""
        return header_for(self._digest, self.pieces.piece_bytes, self._incarnation, parts)

    @property
    def is_locked(self) -> bool:
        """Whether this process still holds the lock."""
        return self._lock >= 0

    @property
    def missing_bytes(self) -> int:
        """The number of bytes that have not been received yet."""
        return self.pieces.size_bytes - self.pieces.received_bytes

    def write_at(self, offset: int, chunk: bytes) -> None:
        """Write `chunk` at `offset`, where nothing has been received yet, without verifying it."""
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
        """Stop using the part digests, and record only verified bytes as received. The caller updates `pieces`."""
        self._part_digests = None
        self._verifiers.clear()
        with disk_errors("writing a download"):
            for piece in range(self.pieces.count):
                write_entry(self._state, piece, self.pieces.verified_end(piece) - self.pieces.start(piece))
            write_header(self._state, self._header)

    def hash_up_to(self, stop: int) -> int:
        """Continue hashing the blob up to offset `stop` at most, and return the offset reached."""
        with disk_errors("reading a download"):
            for part in self._read(self._hashed_bytes, stop):
                self._hash.update(part)
                self._hashed_bytes += len(part)
        return self._hashed_bytes

    def has_digest(self, digest: Digest) -> bool:
        """Return whether the bytes that have been hashed have the digest. This does not block."""
        return self._hash.hexdigest() == digest.hex

    def commit(self, digest: Digest) -> int:
        """Verify the complete download, store it durably as the blob, and return its size in bytes."""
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
            self._require_digest(self._digest)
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
        self._store.adopt(self.directory / "data", self._digest, self.pieces.size_bytes)

    def release(self) -> None:
        """Close the files and release the lock."""
        for descriptor in (self._data, self._state, self._lock):
            if descriptor >= 0:
                os.close(descriptor)
        self._data = self._state = self._lock = -1

    def remove(self) -> None:
        """Delete the download's directory and release the lock."""
        try:
            with disk_errors("removing a download"), suppress(FileNotFoundError):
                shutil.rmtree(self.directory)
        finally:
            self.release()

    def _count_matching_parts(self, upload_state: UploadState | None) -> int:
        """Return how many leading parts of an upload of this incarnation have the digests of the blob's parts."""
        if upload_state is None or upload_state.incarnation != self._incarnation or self._part_digests is None:
            return 0
        pairs = zip(upload_state.parts or b"", self._part_digests.parts, strict=False)
        return sum(takewhile(bool, (first == second for first, second in pairs))) // PART_DIGEST_BYTES

    def _import_progress(self, upload_state: UploadState) -> None:
        """Mark the upload's bytes as received, as far as they match. It has hashed all parts but the last one."""
        assert self._part_digests
        pieces = self.pieces
        matching_parts = self._count_matching_parts(upload_state)
        all_parts_match = matching_parts * PART_DIGEST_BYTES == len(upload_state.parts or b"")
        is_prefix = all_parts_match and upload_state.offset <= pieces.size_bytes
        reached = upload_state.offset if is_prefix else min(part_start(matching_parts), pieces.size_bytes)
        verified_end = self._verify_prefix(pieces.start(pieces.index_at(max(0, reached - 1))), reached)
        if verified_end != self._part_digests.start(reached):
            reached = verified_end
        self._restore([min(max(reached, pieces.start(piece)), pieces.stop(piece)) for piece in range(pieces.count)])

        if reached == upload_state.offset:
            restored_hash = restore_hash(upload_state.algorithm, upload_state.hash_state, reached)
            if restored_hash and restored_hash.algorithm == self._digest.algorithm:
                self._hash = restored_hash
                self._hashed_bytes = reached
                self._has_imported_hash = True

    def _reopen(self) -> None:
        pieces = self.pieces
        header = self._header
        self._data = os.open(self.directory / "data", _DATA_OPEN_FLAGS)
        self._state = os.open(self.directory / "state", _DATA_OPEN_FLAGS)
        stored, entries = read_state(self._state, pieces.count)
        if stored.blob != header.blob or os.fstat(self._data).st_size != pieces.size_bytes:
            raise StoreFailed("the state file of a download does not describe its blob")

        ends = [min(pieces.start(piece) + received, pieces.stop(piece)) for piece, received in enumerate(entries)]
        # After a power loss a file may have the right length but not the right content.
        if stored.incarnation != header.incarnation or (self._part_digests and stored.parts != header.parts):
            ends = [self._verify_prefix(pieces.start(piece), end) for piece, end in enumerate(ends)]
        self._restore(ends)

    def _restore(self, received_ends: list[int]) -> None:
        """Record the offset up to which each piece is received. Its whole parts have been verified."""
        for piece, end in enumerate(received_ends):
            write_entry(self._state, piece, end - self.pieces.start(piece))
        write_header(self._state, self._header)
        for piece, end in enumerate(received_ends):
            verified_end = self._part_digests.start(end) if self._part_digests else self.pieces.start(piece)
            self.pieces.set_progress(piece, end, verified_end)

    def _verify_prefix(self, start: int, stop: int) -> int:
        """Read and verify the first bytes of the piece at `start`, and return the end of the valid ones."""
        if self._part_digests is None:
            return start
        verifier = Verifier(self._part_digests, start)
        for chunk in self._read(start, stop):
            if not verifier.add(chunk):
                break
        return verifier.verified_end

    def _verifier_at(self, piece: int, reached: int) -> Verifier | None:
        """Return the verifier of a piece at `reached`. After a drop or a resumption, it reads some bytes again."""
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

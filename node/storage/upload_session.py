"""One upload's directory while a request has it locked.

The directory contains `data`, the bytes received so far, and `state`, which describes them. After a commit, `data` has
become the blob and only `state` remains, with the blob's digest.

The directory is created with the first write, and replaces the upload's entry in `node.storage.empty_uploads` when that
request ends. A small blob that is written and committed at once needs no directory, only the file `<uuid>.data`.

Unless a method says otherwise, it blocks and runs in a thread, with one call at a time per upload. The lock is a flock,
which the kernel releases when the process exits, so the death of a gateway frees its uploads.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from pathlib import Path
from typing import NoReturn

from consensus.model.names import Digest
from consensus.model.parts import PartHasher, part_count, valid_part_digests
from consensus.state.commands.blobs import BlobDescriptor
from consensus.system import clock
from consensus.system.disk import SAFE_OPEN_FLAGS, sync_file
from consensus.system.locks import flock
from node.storage.base import NodeStore, disk_errors
from node.storage.empty_uploads import CONTENDED_MS, EmptyUpload
from node.storage.hashing import RunningHash, new_hash, restore_hash
from node.storage.syscalls import open_cached, start_write_back
from node.storage.upload_state import MAX_STATE_BYTES, UploadState
from replication.stores import (
    BlobNotFound,
    DigestMismatch,
    ReceivedBody,
    RecordBlob,
    StoreError,
    StoreFailed,
    UploadBusy,
    UploadNotFound,
)

WHOLE_BLOB_SUFFIX = ".data"

_READ_BYTES = 1024 * 1024
_PARALLEL_HASH_MIN_BYTES = 1024 * 1024  # Smaller batches are not worth hashing in another thread.
_MAX_IOVECS = 512  # Chunks per system call. The kernel's limit is 1,024.
_WRITE_BACK_BYTES = 8 * 1024 * 1024
_FILE_SERVER_SKEW_MS = 3_600_000  # On a network file system, the times of files come from another clock.
_DATA_OPEN_FLAGS = os.O_RDWR | SAFE_OPEN_FLAGS
# The CLI imports this module on systems that lack these flags. Updating an access time could wait for the disk.
_LOCK_OPEN_FLAGS = os.O_RDONLY | getattr(os, "O_DIRECTORY", 0) | SAFE_OPEN_FLAGS
_STATE_OPEN_FLAGS = os.O_RDONLY | getattr(os, "O_NOATIME", 0) | SAFE_OPEN_FLAGS


def lock_directory(directory: Path | str) -> int:
    """Lock an upload's directory and return the file descriptor that holds the lock.

    Raises:
        UploadNotFound: the directory does not exist.
        UploadBusy: the directory is already locked.
        StoreFailed: the disk failed.
    """
    with disk_errors("locking an upload"):
        try:
            lock = os.open(directory, _LOCK_OPEN_FLAGS)
        except FileNotFoundError, NotADirectoryError:
            raise UploadNotFound(os.path.basename(directory)) from None
        try:
            flock(lock, wait=False)
        except BlockingIOError:
            os.close(lock)
            raise UploadBusy(os.path.basename(directory)) from None
        except OSError:
            os.close(lock)
            raise
    return lock


def discard(directory: Path, touched_before: float | None = None) -> bool:
    """Delete an unlocked upload, and return whether it was deleted.

    If `touched_before` (Unix time, in seconds) is given, the upload is deleted only if it has not changed since then.

    Raises:
        UploadNotFound: the directory does not exist.
        UploadBusy: the upload is locked.
        StoreFailed: the disk failed.
    """
    if touched_before is not None and _is_used_since(directory, touched_before):
        return False
    lock = lock_directory(directory)
    try:
        if touched_before is not None and _is_used_since(directory, touched_before):
            return False  # Another request used the upload between the first check and the lock.
        _remove(directory)
    finally:
        os.close(lock)
    return True


def _is_used_since(directory: Path, since: float) -> bool:
    return is_recent(last_modified(directory), since)


def is_recent(modified: float, since: float) -> bool:
    """Return whether a Unix time in seconds is not before `since`, and does not come from a clock that was fast."""
    now_ms = max(clock.wall_ms(), clock.cluster_ms())
    return modified >= since and not clock.is_future(1000 * modified, now_ms + _FILE_SERVER_SKEW_MS)


def last_modified(directory: Path) -> float:
    """Return the Unix time at which an upload last changed, or 0 if it does not exist."""
    latest = 0.0
    for path in (directory, directory / "data", directory / "state"):
        with suppress(OSError):
            latest = max(latest, path.stat().st_mtime)
    return latest


def _remove(directory: Path | str) -> None:
    with disk_errors("removing an upload"), suppress(FileNotFoundError):
        try:  # Most uploads are committed, so only the state file is left.
            os.unlink(f"{directory}/state")
            os.rmdir(directory)
        except OSError:
            shutil.rmtree(directory)


def _hash_chunks(hasher: RunningHash, chunks: Sequence[bytes]) -> RunningHash:
    for chunk in chunks:
        hasher.update(chunk)
    return hasher


class LockedUpload:
    """An upload that this process has locked. `offset` is the number of bytes written and hashed.

    `entry` is its entry in the table of empty uploads, if it has one. `has_ended` means that it has been removed.
    """

    def __init__(
        self, store: NodeStore, incarnation: str, directory: str, algorithm: str, entry: EmptyUpload | None = None
    ) -> None:
        self.directory = directory
        self.upload_id = directory.rpartition("/")[2]
        self._store = store
        self._incarnation = incarnation
        self._entry = entry
        self._data_path = f"{directory}/data"
        self._state_path = f"{directory}/state"
        self._lock = -1  # The directory, once it exists.
        self._data = -1
        self._hash: RunningHash = new_hash(algorithm)
        self._parts = PartHasher()  # It can be behind `offset`.
        self._committed: BlobDescriptor | None = None
        # The offset of the last check of the free space. The first write makes a check.
        self._space_checked_offset = -self._store.space_check_bytes
        self._write_back_offset = 0  # The offset up to which writeback has been started.
        self._is_state_saved = False
        self.has_ended = False
        self.failure: StoreError | None = None
        self.offset = 0
        self.bodies: list[ReceivedBody] = []

    @classmethod
    def begin(cls, store: NodeStore, incarnation: str, directory: str, algorithm: str) -> LockedUpload:
        """Create an upload with its directory, and without an entry in the table of empty uploads.

        Raises:
            StoreFull: the disk is full.
            StoreFailed: the disk failed.
        """
        upload = cls(store, incarnation, directory, algorithm)
        try:
            upload._create_data(needs_directory=True)
        except StoreError:
            upload._release()
            shutil.rmtree(directory, ignore_errors=True)
            raise
        return upload

    @classmethod
    def resume(cls, store: NodeStore, incarnation: str, directory: str) -> LockedUpload:
        """Lock and reopen an upload that has a directory.

        Raises:
            UploadNotFound: the upload does not exist or is unusable.
            UploadBusy: another request has locked it.
            StoreFull: the disk is full.
            StoreFailed: the disk failed.
        """
        upload = cls(store, incarnation, directory, "sha256")
        try:
            upload._lock = lock_directory(directory)
        except UploadBusy:
            # An access time in the future signals the lock's holder. It needs no disk space and has no other cause.
            now_ms = clock.wall_ms()
            with suppress(OSError):
                os.utime(directory, ((now_ms + CONTENDED_MS) / 1000, now_ms / 1000))
            raise
        try:
            upload._reopen(UploadState.read(upload._state_path))
        except BaseException:
            upload._release()
            raise
        return upload

    @classmethod
    def reset(cls, store: NodeStore, incarnation: str, directory: str, entry: EmptyUpload) -> LockedUpload:
        """Return an empty upload, after deleting the files of its first request, which failed. Raises StoreFailed."""
        try:
            _remove(directory)
            with disk_errors("removing an upload"), suppress(FileNotFoundError):
                os.unlink(directory + WHOLE_BLOB_SUFFIX)
        except StoreError:
            entry.release()
            raise
        entry.may_have_files = False
        return cls(store, incarnation, directory, entry.algorithm, entry)

    @classmethod
    def resume_if_cached(cls, store: NodeStore, incarnation: str, directory: str) -> LockedUpload | None:
        """Return the result of `resume` without blocking, or None if that would wait for the disk or fail."""
        upload = cls(store, incarnation, directory, "sha256")
        with suppress(OSError, StoreError):
            if not store.has_file_server and upload._reopen_cached():
                return upload
        upload._release()
        return None

    @property
    def committed(self) -> bool:
        """Whether the upload has been committed as a blob."""
        return self._committed is not None

    @property
    def has_files(self) -> bool:
        """Whether the upload is more than an entry in the table. If not, `suspend` and `abort` do not block."""
        return self._lock >= 0 or self._data >= 0

    def is_contended(self) -> bool:
        """Return whether a `resume` has just failed. The directory is open, so this does not wait for the disk."""
        if entry := self._entry:
            return entry.is_contended()
        with suppress(OSError):
            return 0 < os.fstat(self._lock).st_atime_ns // 1_000_000 - clock.wall_ms() <= CONTENDED_MS
        return False

    def read(self, offset: int, length: int) -> bytes:
        """Read `length` bytes, or fewer at the end of the upload.

        Raises:
            StoreFailed: the disk failed.
        """
        with disk_errors("reading an upload"):
            return b"".join(self._read_chunks(offset, min(offset + length, self.offset)))

    def has_digest(self, digest: Digest) -> bool:
        """Return whether the bytes have the digest.

        Raises:
            StoreFailed: the disk failed.
        """
        self._hash = self._hash_with(digest.algorithm)
        return self._hash.hexdigest() == digest.hex

    def append(self, chunks: Sequence[bytes], *, last: bool = False) -> None:
        """Append all of `chunks`, or none of them on failure.

        Set `last` if `commit` is the next call. After a failure, every later call raises the same error.

        Raises:
            StoreFull: the disk is full.
            StoreFailed: the disk failed.
        """
        self._raise_if_failed()
        size = sum(map(len, chunks))
        # Hashing takes about as long as everything else together. It runs on a copy of the hash, which replaces the
        # original only after the bytes are written.
        get_hash: Callable[[], RunningHash] = partial(_hash_chunks, self._hash.copy(), tuple(chunks))
        if size >= _PARALLEL_HASH_MIN_BYTES:
            get_hash = self._store.hashers.submit(get_hash).result

        try:
            if self.offset + size - self._space_checked_offset >= self._store.space_check_bytes:
                self._store.require_free_space(size)
                self._space_checked_offset = self.offset
            if self._data < 0:
                self._create_data(needs_directory=not last)
            with disk_errors("writing an upload"):
                self._write(chunks)
                # A download can adopt the parts of an unfinished upload, however short it is.
                if not last or part_count(self.offset + size):
                    self._hash_parts(chunks)
        except StoreError as error:
            self.failure = error
            with suppress(OSError):
                os.ftruncate(self._data, self.offset)
            raise

        self.offset += size
        if self._store.stores_locally and self.offset - self._write_back_offset >= _WRITE_BACK_BYTES:
            # Start writeback early. Otherwise the final sync of a large upload would have to write all its bytes.
            start_write_back(self._data, self._write_back_offset, self.offset - self._write_back_offset)
            self._write_back_offset = self.offset
        self._hash = get_hash()

    def suspend(self) -> None:
        """Save the state and release the lock, so that the upload can be resumed.

        If saving fails, the previously saved state applies.

        Raises:
            StoreFull: the disk is full.
            StoreFailed: the disk failed.
        """
        try:
            if self.has_files and not self.committed:
                with disk_errors("suspending an upload"):
                    self._save_state(None)
        finally:
            self._release()

    def commit(self, digest: Digest, record: RecordBlob | None = None) -> BlobDescriptor:
        """Verify the upload and store it durably as the blob, as `Upload.commit` does. The lock is always released."""
        try:
            blob = self._commit_again(digest) if self.committed else self._commit(digest)
            if record and record(blob):
                with suppress(StoreError):  # Upload expiry removes any leftovers.
                    self._end()
            return blob
        finally:
            if self._lock < 0 and self._data >= 0 and not self.has_ended:
                self._keep_for_retry(digest)
            self._release()

    def abort(self) -> None:
        """Delete the upload and release the lock.

        Raises:
            StoreFailed: the disk failed.
        """
        try:
            self._end()
        finally:
            self._release()

    def _create_data(self, *, needs_directory: bool) -> None:
        if self._entry:
            self._entry.may_have_files = True
        if needs_directory or not self._store.stores_locally:
            self._create_directory()
        else:
            self._data_path = self.directory + WHOLE_BLOB_SUFFIX
        with disk_errors("creating an upload"):
            self._data = os.open(self._data_path, _DATA_OPEN_FLAGS | os.O_CREAT | os.O_TRUNC, 0o640)

    def _create_directory(self) -> None:
        with disk_errors("creating an upload"):
            os.mkdir(self.directory, mode=0o700)
        self._lock = lock_directory(self.directory)

    def _keep_for_retry(self, digest: Digest) -> None:
        """Give a directory to an upload that was written and committed at once. If that fails, it stays empty."""
        with suppress(OSError, StoreError):
            self._create_directory()
            with suppress(FileNotFoundError):  # It has become the blob.
                os.rename(self._data_path, f"{self.directory}/data")
            self._save_state(self._describe(digest))
        with suppress(OSError):
            os.unlink(self._data_path)

    def _end(self) -> None:
        self.has_ended = True
        if self._lock >= 0:
            _remove(self.directory)
        elif self._data >= 0 and not self.committed:
            with disk_errors("removing an upload"), suppress(FileNotFoundError):
                os.unlink(self._data_path)

    def _reopen_cached(self) -> bool:
        """Lock and open an intact upload of this incarnation from the kernel's caches, and return whether it did."""
        self._lock = open_cached(self.directory, _LOCK_OPEN_FLAGS) or -1
        if self._lock < 0:
            return False
        flock(self._lock, wait=False)

        state_file = open_cached(self._state_path, _STATE_OPEN_FLAGS)
        if state_file is None:
            return False
        try:
            content = self._store.read_cached(state_file, 0, MAX_STATE_BYTES)
            state = UploadState.decode(content) if len(content) == os.fstat(state_file).st_size else None
        finally:
            os.close(state_file)

        self._data = open_cached(self._data_path, _DATA_OPEN_FLAGS) or -1
        return state is not None and os.fstat(self._data).st_size == state.offset and self._restore(state)

    def _reopen(self, state: UploadState | None) -> None:
        with disk_errors("resuming an upload"):
            try:
                self._data = os.open(self._data_path, _DATA_OPEN_FLAGS)
            except FileNotFoundError:
                self._reopen_committed(state)
                return
            size_bytes = os.fstat(self._data).st_size
            if state is None or size_bytes < state.offset:
                self._discard_as_lost()
            if size_bytes > state.offset:
                os.ftruncate(self._data, state.offset)
            if self._restore(state):
                return

            self._hash = new_hash(state.algorithm)
            for chunk in self._read_chunks(0, state.offset):
                self._hash.update(chunk)
                self._parts.update(chunk)
            if self._hash.hexdigest() != state.hexdigest:
                self._discard_as_lost()

    def _restore(self, state: UploadState) -> bool:
        """Take over a state, and return whether that includes the hash, so that the data need not be read again.

        Within one incarnation the page cache is intact. A later incarnation must hash what is really on the disk.
        """
        self.offset = self._write_back_offset = state.offset
        self.bodies = [  # A request whose bytes could not all be stored has failed.
            ReceivedBody(start, min(stop, self.offset), acknowledged and stop <= self.offset)
            for start, stop, acknowledged in state.bodies or [(0, self.offset, True)]
            if start < self.offset
        ]

        saved_hash = state.hash_state if state.incarnation == self._incarnation else None
        restored_hash = restore_hash(state.algorithm, saved_hash, state.offset)
        if restored_hash is None or restored_hash.hexdigest() != state.hexdigest:
            return False
        self._hash = restored_hash
        self._parts = PartHasher.resume(state.parts or b"", state.offset) or PartHasher()
        return True

    def _hash_parts(self, chunks: Sequence[bytes] = ()) -> None:
        """Hash the chunks that follow `offset`, after reading any earlier bytes that the part digests lack.

        These are the incomplete part of a resumed upload.
        """
        hashed_bytes = self.offset if self._parts.full else self._parts.offset
        for chunk in chain(self._read_chunks(hashed_bytes, self.offset), chunks):
            self._parts.update(chunk)

    def _describe(self, digest: Digest) -> BlobDescriptor:
        if not part_count(self.offset):
            return BlobDescriptor(digest, self.offset)
        with disk_errors("reading an upload"):
            self._hash_parts()
        return BlobDescriptor(digest, self.offset, self._parts.digests(self.offset))

    def _discard_as_lost(self) -> NoReturn:
        self._end()
        raise UploadNotFound(self.upload_id)

    def _reopen_committed(self, state: UploadState | None) -> None:
        with suppress(BlobNotFound):
            if state and state.digest and self._store.size_of(state.digest) == state.offset:
                digests = state.parts if state.parts and valid_part_digests(state.parts, state.offset) else b""
                self._committed = BlobDescriptor(state.digest, state.offset, digests)
                self.offset = state.offset
                return
        self._discard_as_lost()

    def _commit(self, digest: Digest) -> BlobDescriptor:
        if self._data < 0 and self.failure is None:
            self.append((), last=True)
        blob = self._describe(digest)
        if self._lock >= 0:
            with disk_errors("committing an upload"):
                # Save the digest before moving the data. If this process dies, the state shows where the data went.
                self._save_state(blob)
        self._raise_if_failed()

        actual_hex = self._hash_with(digest.algorithm).hexdigest()
        if actual_hex != digest.hex:
            with suppress(StoreError):
                self._end()
            raise DigestMismatch(digest, Digest(digest.algorithm, actual_hex))

        if self._store.confirm(digest, self.offset):
            with disk_errors("removing the upload of an already stored blob"):
                os.unlink(self._data_path)
        else:
            if self._store.stores_locally:
                self._sync()
            self._store.adopt(self._data_path, digest, self.offset)
        self._committed = blob
        return blob

    def _commit_again(self, digest: Digest) -> BlobDescriptor:
        committed = self._committed
        if committed and digest == committed.digest and self._store.confirm(digest, self.offset):
            return committed
        self._end()
        if committed and digest != committed.digest:
            raise DigestMismatch(digest, committed.digest)
        raise UploadNotFound(self.upload_id)

    def _sync(self) -> None:
        try:
            with disk_errors("syncing an upload"):
                sync_file(self._data)
        except StoreError:
            # The kernel reports lost writes once and then marks the pages clean, so a retry would wrongly succeed.
            with suppress(StoreError):
                self._end()
            raise

    def _raise_if_failed(self) -> None:
        if self.failure:
            raise type(self.failure)(str(self.failure)) from self.failure

    def _hash_with(self, algorithm: str) -> RunningHash:
        if self._hash.algorithm == algorithm:
            return self._hash
        hasher = new_hash(algorithm)
        with disk_errors("reading an upload"):
            for chunk in self._read_chunks(0, self.offset):
                hasher.update(chunk)
        return hasher

    def _read_chunks(self, position: int, stop: int) -> Iterator[bytes]:
        while position < stop:
            chunk = os.pread(self._data, min(_READ_BYTES, stop - position), position)
            if not chunk:
                raise StoreFailed("an upload's data file was truncated while it was being read")
            yield chunk
            position += len(chunk)

    def _write(self, chunks: Sequence[bytes]) -> None:
        position = self.offset
        for first in range(0, len(chunks), _MAX_IOVECS):
            vector: list[bytes | memoryview] = [*chunks[first : first + _MAX_IOVECS]]
            while vector:
                count = os.pwritev(self._data, vector, position)
                position += count
                while vector and count >= len(vector[0]):
                    count -= len(vector.pop(0))
                if count:
                    vector[0] = memoryview(vector[0])[count:]

    def _save_state(self, blob: BlobDescriptor | None) -> None:
        hasher = self._hash
        state = UploadState(
            incarnation=self._incarnation,
            algorithm=hasher.algorithm,
            offset=self.offset,
            hexdigest=hasher.hexdigest(),
            hash_state=hasher.state(),
            digest=blob.digest if blob else None,
            parts=blob.parts if blob else self._parts.finished,
            bodies=tuple(self.bodies),
        )
        state.write(self._state_path)
        self._is_state_saved = True

    def _release(self) -> None:
        for descriptor in (self._data, self._lock):
            if descriptor >= 0:
                os.close(descriptor)
        self._data = self._lock = -1

        entry = self._entry
        self._entry = None
        if entry and (self._is_state_saved or self.has_ended):
            entry.remove()
        elif entry:
            entry.release()

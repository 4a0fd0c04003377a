"""The table of the uploads that have no files yet, which all processes of a node share.

Creating a file can wait for the disk, so it needs a thread. Most uploads get all of their bytes with their second
request, and until then they are only an entry in this memory-mapped table. Like the files of an upload, an entry
survives a restart, but not necessarily a power loss.

An entry is locked with an open file description lock on its first byte, which the kernel releases when the process
exits.
"""

from __future__ import annotations

import mmap
import os
import struct
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from consensus.system import clock
from consensus.system.disk import SAFE_OPEN_FLAGS
from consensus.system.locks import set_byte_lock
from node.storage.hashing import ALGORITHMS
from replication.stores import UploadBusy

MAX_ENTRIES = 1024  # Further uploads get their files at once.
CONTENDED_MS = 1000  # How long a failed attempt to lock an upload is reported to the request that has the lock.

# The Unix time of the start in milliseconds, the index in ALGORITHMS, `may_have_files` and the id. The id comes
# last and has no zero byte, so the first run of zeros that is as long as an entry is a free entry.
_ENTRY = struct.Struct("<QB?2x36s")
_FILES_FLAG_OFFSET = 9
_TIME = struct.Struct("<Q")  # The entries are followed by the time at which each one last failed to be locked.
_ID_BYTES = 36
_FREE = bytes(_ENTRY.size)
_ENTRIES_BYTES = MAX_ENTRIES * _ENTRY.size
_TABLE_BYTES = _ENTRIES_BYTES + MAX_ENTRIES * _TIME.size


def table_path(uploads_directory: Path) -> Path:
    """Return the table's file. It is beside the directory, which may be a link to a file server."""
    return uploads_directory.with_name(f"{uploads_directory.name}.table")


def _contention_offset(entry_offset: int) -> int:
    return _ENTRIES_BYTES + entry_offset // _ENTRY.size * _TIME.size


class EmptyUpload:
    """An entry that this process has locked. Call `release` or `remove` once, from any thread."""

    def __init__(self, table: EmptyUploads, memory: mmap.mmap, offset: int) -> None:
        self._table = table
        self._memory = memory
        self._offset = offset

    @property
    def algorithm(self) -> str:
        """The digest algorithm that the client is expected to use."""
        _, algorithm, *_ = _ENTRY.unpack_from(self._memory, self._offset)
        return ALGORITHMS[int(algorithm) % len(ALGORITHMS)]

    @property
    def may_have_files(self) -> bool:
        """Whether a request has begun to create files. They remain if it crashes, and none of them is acknowledged."""
        return bool(self._memory[self._offset + _FILES_FLAG_OFFSET])

    @may_have_files.setter
    def may_have_files(self, value: bool) -> None:
        self._memory[self._offset + _FILES_FLAG_OFFSET] = value

    def is_contended(self) -> bool:
        """Return whether another request has just failed to lock the upload."""
        (contended_ms,) = _TIME.unpack_from(self._memory, _contention_offset(self._offset))
        return bool(0 <= clock.wall_ms() - contended_ms <= CONTENDED_MS)

    def release(self) -> None:
        """Unlock the entry."""
        self._table.unlock(self._offset)

    def remove(self) -> None:
        """Free the entry, because the upload has ended or has files now."""
        self._memory[self._offset : self._offset + _ENTRY.size] = _FREE
        self.release()


class EmptyUploads:
    """One process's access to the table in `path`. Close it.

    It is thread-safe, and has no entries while the file is unusable.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._descriptor = -1
        self._locked: dict[int, object] = {}  # By offset. The kernel does not refuse a second lock to this process.
        self._memory: mmap.mmap | None = None
        self._map()

    def add(self, upload_id: str, algorithm: str) -> EmptyUpload | None:
        """Add and lock an entry, or return None if there is no room."""
        memory = self._map()
        offset = 0
        while memory and (free := memory.find(_FREE, offset, _ENTRIES_BYTES)) >= 0:
            offset = free + -free % _ENTRY.size  # An entry may be half written at the moment.
            if self._try_lock(offset):
                if memory[offset : offset + _ENTRY.size] == _FREE:
                    fields = (clock.wall_ms(), ALGORITHMS.index(algorithm), False, upload_id.encode())
                    _ENTRY.pack_into(memory, offset, *fields)
                    return EmptyUpload(self, memory, offset)
                self.unlock(offset)
            offset += _ENTRY.size
        return None

    def lock(self, upload_id: str, *, is_request: bool = True) -> EmptyUpload | None:
        """Lock the entry of an upload, or return None if it has none.

        Raises:
            UploadBusy: the entry is locked. With `is_request`, its holder then finds it contended.
        """
        memory = self._map()
        key = upload_id.encode()
        position = memory.find(key, 0, _ENTRIES_BYTES) if memory else -1
        if memory is None or position < 0:
            return None

        offset = position - position % _ENTRY.size
        is_locked = self._try_lock(offset)
        is_present = memory[position : position + _ID_BYTES] == key
        if is_present and is_locked:
            return EmptyUpload(self, memory, offset)
        if is_locked:
            self.unlock(offset)
        elif is_present:
            if is_request:
                _TIME.pack_into(memory, _contention_offset(offset), clock.wall_ms())
            raise UploadBusy(upload_id)
        return None

    def started_ms(self) -> dict[str, int]:
        """Return the Unix time at which each upload was started, by its id."""
        return {upload_id.decode("latin-1"): time_ms for time_ms, upload_id in self._entries()}

    def close(self) -> None:
        """Release all locks. The table must not be used afterwards."""
        if self._memory is not None and not self._memory.closed:
            self._memory.close()
            os.close(self._descriptor)

    def unlock(self, offset: int) -> None:
        """Release the lock of the entry at `offset`."""
        set_byte_lock(self._descriptor, offset, is_locked=False)
        del self._locked[offset]

    def _entries(self) -> Iterator[tuple[int, bytes]]:
        memory = self._map()
        for time_ms, *_, upload_id in _ENTRY.iter_unpack(memory[:_ENTRIES_BYTES] if memory else b""):
            if 0 not in upload_id:
                yield time_ms, upload_id

    def _try_lock(self, offset: int) -> bool:
        token = object()
        if self._locked.setdefault(offset, token) is not token:
            return False
        try:
            set_byte_lock(self._descriptor, offset, is_locked=True)
        except OSError:
            del self._locked[offset]
            return False
        return True

    def _map(self) -> mmap.mmap | None:
        if self._memory is not None:
            return self._memory
        with suppress(OSError):
            descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | SAFE_OPEN_FLAGS, 0o600)
            try:
                if os.fstat(descriptor).st_size < _TABLE_BYTES:
                    os.posix_fallocate(descriptor, 0, _TABLE_BYTES)  # On a full disk, a hole would raise SIGBUS.
                memory = mmap.mmap(descriptor, _TABLE_BYTES)
            except OSError:
                os.close(descriptor)
                raise
            self._descriptor = descriptor
            self._memory = memory
        return self._memory

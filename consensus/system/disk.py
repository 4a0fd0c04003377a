"""The only module that calls fsync.

`chaos` removes each call to it in turn to show that the call is needed. A file is durable once both its data and its
directory entry have been synced.
"""

import ctypes
import os
import struct
from pathlib import Path

WRITEBACK_CHUNK_BYTES = 4 * 1024 * 1024  # How much of a large file to write between calls to `writeback`.

_AT_FDCWD = -100
_STATX_BTIME = 0x800
_STATX = struct.Struct("=I76xqI")  # The fields stx_mask and stx_btime of struct statx.


def write_all(descriptor: int, content: bytes, offset: int) -> None:
    """Write all of `content` at `offset`, without syncing it.

    Raises:
        OSError: the write failed. Part of the content may have been written.
    """
    remaining = memoryview(content)
    while remaining:
        written = os.pwrite(descriptor, remaining, offset)
        remaining = remaining[written:]
        offset = offset + written


def sync_data(descriptor: int) -> None:
    """Sync the data and size of an open file to disk (fdatasync).

    Raises:
        OSError: the sync failed. The content of the file on disk is then unknown.
    """
    os.fdatasync(descriptor)


def sync_file(descriptor: int) -> None:
    """Sync the data and all metadata of an open file to disk (fsync). Raises OSError on failure."""
    os.fsync(descriptor)


def sync_directory(path: Path) -> None:
    """Sync a directory, making created, renamed and removed entries durable. Raises OSError on failure."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def free_bytes(directory: Path) -> int:
    """Return the bytes available to unprivileged users on the directory's file system.

    Raises OSError on failure.
    """
    volume = os.statvfs(directory)
    return volume.f_bavail * volume.f_frsize


def writeback(descriptor: int) -> None:
    """Flush the dirty pages of a large file that is still being written.

    This keeps the file's final sync from queueing gigabytes ahead of other syncs. Callers must not rely on it for
    durability.

    Raises:
        OSError: the flush failed.
    """
    os.fdatasync(descriptor)


def file_identity(path: Path) -> tuple[int, int]:
    """Return a file's inode number and creation time in nanoseconds, which a rename keeps and a copy does not.

    The time is 0 if the system does not report it (see statx(2)). Raises OSError on failure.
    """
    inode = path.stat().st_ino
    result = ctypes.create_string_buffer(256)
    statx = getattr(ctypes.CDLL(None), "statx", None)
    if statx is None or statx(_AT_FDCWD, bytes(path), 0, _STATX_BTIME, result) != 0:
        return inode, 0
    mask, seconds, nanoseconds = _STATX.unpack_from(result)
    return inode, seconds * 10**9 + nanoseconds if mask & _STATX_BTIME else 0

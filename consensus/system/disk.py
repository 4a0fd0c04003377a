"""The only module that calls fsync, and the measurement of free space.

`chaos` removes each fsync in turn to show that it is needed. A file is durable once both its data and its directory
entry have been synced.
"""

import ctypes
import errno
import os
import struct
import tempfile
from pathlib import Path
from typing import NamedTuple

WRITEBACK_CHUNK_BYTES = 4 * 1024 * 1024  # How much of a large file to write between calls to `writeback`.
FULL_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
SPARE_INODES = 256  # With fewer free inodes, a volume counts as full. A small volume keeps an eighth of its inodes.
# The flags for opening a node's own files. Windows lacks them, and the CLI imports their users there.
SAFE_OPEN_FLAGS: int = getattr(os, "O_CLOEXEC", 0) | getattr(os, "O_NOFOLLOW", 0)

_AT_FDCWD = -100
_STATX_BTIME = 0x800
_STATX = struct.Struct("=I76xqI")  # The fields stx_mask and stx_btime of struct statx.


class DiskSpace(NamedTuple):
    """The size of a volume, and what unprivileged users can still use. A volume may report no inodes at all."""

    total_bytes: int
    free_bytes: int
    total_inodes: int = 0
    free_inodes: int = 0
    is_read_only: bool = False

    @property
    def lacks_inodes(self) -> bool:
        """Whether only the spare inodes are left."""
        return self.free_inodes < min(SPARE_INODES, self.total_inodes // 8)

    @property
    def usable_bytes(self) -> int:
        """The free bytes, or 0 if there are no inodes for the files that would hold them."""
        return 0 if self.lacks_inodes else self.free_bytes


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


def sync_directory(path: Path | str) -> None:
    """Sync a directory, making created, renamed and removed entries durable. Raises OSError on failure."""
    if not hasattr(os, "O_DIRECTORY"):  # Windows, where only the CLI runs, cannot open a directory.
        return
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def space(directory: Path | str) -> DiskSpace:
    """Measure the directory's file system. Every decision about free space starts here. Raises OSError on failure."""
    volume = os.statvfs(directory)
    return DiskSpace(
        total_bytes=volume.f_blocks * volume.f_frsize,
        free_bytes=volume.f_bavail * volume.f_frsize,
        total_inodes=volume.f_files,
        free_inodes=volume.f_favail,
        is_read_only=bool(volume.f_flag & os.ST_RDONLY),
    )


def free_bytes(directory: Path | str) -> int:
    """Return `DiskSpace.usable_bytes` for the directory's file system. Raises OSError on failure."""
    return space(directory).usable_bytes


def try_allocate(directory: Path, size_bytes: int) -> None:
    """Allocate a temporary file and delete it again. Raises the OSError that prevents that."""
    with tempfile.TemporaryFile(dir=directory) as file:
        os.posix_fallocate(file.fileno(), 0, size_bytes)


def has_room(directory: Path, size_bytes: int) -> bool:
    """Return whether this process can write `size_bytes`. Raises OSError if the volume cannot be measured."""
    volume = space(directory)
    if volume.free_bytes >= size_bytes:
        return not volume.is_read_only
    try:
        try_allocate(directory, size_bytes)  # A privileged process may use the blocks that the file system reserves.
    except OSError:
        return False
    return True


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

"""Linux system calls that Python does not expose.

Each has a fallback, so a kernel that rejects one only costs performance.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import struct
from functools import cache

from consensus.system.disk import writeback
from consensus.system.linux import libc

_OPENAT2 = ctypes.c_long(437)  # These system call numbers are the same on every architecture.
_CACHESTAT = ctypes.c_long(451)
_AT_FDCWD = -100
_RESOLVE_CACHED = 0x20
_SYNC_FILE_RANGE_WAIT_BEFORE = 1
_SYNC_FILE_RANGE_WRITE = 2
_OPEN_HOW = struct.Struct("QQQ")  # struct open_how: flags, mode, resolve
_OPEN_HOW_BYTES = ctypes.c_size_t(_OPEN_HOW.size)
_RANGE = struct.Struct("QQ")  # struct cachestat_range: offset, length
_CacheStat = ctypes.c_uint64 * 5  # struct cachestat, whose first field is the number of cached pages
_UNSUPPORTED_ERRNOS = {errno.ENOSYS, errno.EINVAL, errno.EOPNOTSUPP}

_StatFs = ctypes.c_uint32 * 64  # Larger than struct statfs. The first field is the type, on a little-endian machine.
# FUSE, NFS, CIFS, SMB2, Ceph, 9P and Lustre (see statfs(2)).
_SERVED_FILE_SYSTEMS = {0x65735546, 0x6969, 0xFF534D42, 0xFE534D42, 0x00C36400, 0x01021997, 0x0BD00BD0}


@cache
def _has_write_back() -> bool:
    """Return whether the C library has sync_file_range, which musl omits on some architectures, and declare it."""
    if not hasattr(libc(), "sync_file_range"):
        return False
    libc().sync_file_range.argtypes = (ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint)
    return True


def has_file_server(path: str) -> bool:
    """Return whether a path is on a network or FUSE file system, or may be. Blocks.

    There, even opening or closing a cached file can wait for the server.
    """
    result = _StatFs()
    failed = libc().statfs(os.fsencode(path), result)
    return bool(failed) or result[0] in _SERVED_FILE_SYSTEMS


def open_cached(path: str, flags: int) -> int | None:
    """Open a file only if its whole path is in the kernel's cache (openat2, Linux 5.12).

    This never waits for a local disk. It returns None on any failure. Call `os.open` in a thread to find the reason.
    """
    descriptor: int = libc().syscall(
        _OPENAT2, _AT_FDCWD, os.fsencode(path), _OPEN_HOW.pack(flags, 0, _RESOLVE_CACHED), _OPEN_HOW_BYTES
    )
    return descriptor if descriptor >= 0 else None


def is_cached(descriptor: int, offset: int, length: int) -> bool:
    """Return whether a whole byte range is in the page cache (cachestat, Linux 6.5)."""
    stats = _CacheStat()
    failed = libc().syscall(_CACHESTAT, descriptor, _RANGE.pack(offset, length), stats, 0)
    pages = (offset + length - 1) // mmap.PAGESIZE - offset // mmap.PAGESIZE + 1
    return not failed and stats[0] >= pages


def start_write_back(descriptor: int, offset: int, length: int) -> None:
    """Start writing a range to disk without waiting for completion.

    This does not guarantee durability. It reports no errors and does not consume an error that a later sync would
    report.
    """
    if _has_write_back():
        libc().sync_file_range(descriptor, offset, length, _SYNC_FILE_RANGE_WRITE)


def check_write_back(descriptor: int) -> None:
    """Check that the kernel has not failed to write back any part of the file.

    After such a failure, reads of the file may have returned different bytes than were written. Pages whose writeback
    has not started cannot have been lost, so this does not wait for them. The kernel reports each error only once.

    Raises:
        OSError: writeback failed.
    """
    if _has_write_back():
        if not libc().sync_file_range(descriptor, 0, 0, _SYNC_FILE_RANGE_WAIT_BEFORE):
            return
        if (number := ctypes.get_errno()) not in _UNSUPPORTED_ERRNOS:
            raise OSError(number, os.strerror(number))
    writeback(descriptor)

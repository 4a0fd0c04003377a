"""Linux system calls that only some builds of Python expose.

Python omits a call if the headers that it was compiled with lack it. Portable builds, such as conda-forge's, use old
headers. These functions call the C library of the running system instead. They raise OSError, as those of `os` do.
"""

from __future__ import annotations

import ctypes
import errno
import os
from functools import cache

TCP_NOTSENT_LOWAT = 25  # The socket option, which `socket` lacks in those builds.

_PIDFD_SEND_SIGNAL = 424  # These system call numbers are the same on every architecture.
_PIDFD_OPEN = 434
_MFD_CLOEXEC = 1
_RWF_NOWAIT = 8
_PYTHON_HAS_NOWAIT = hasattr(os, "RWF_NOWAIT")
_IoVector = ctypes.c_size_t * 2  # struct iovec: address, length


@cache
def libc() -> ctypes.CDLL:
    """Return the C library. It is loaded on first use, because the CLI imports this module on other systems too."""
    return ctypes.CDLL(None, use_errno=True)


def memfd_create(name: str) -> int:
    """Create an anonymous file in memory, and return a descriptor that is closed on exec."""
    return _checked(libc().memfd_create(os.fsencode(name), _MFD_CLOEXEC))


def pidfd_open(pid: int) -> int:
    """Return a descriptor that becomes readable when the process exits, and is closed on exec (Linux 5.3)."""
    return _syscall(_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(descriptor: int, signum: int) -> None:
    """Send a signal to the process of a descriptor from `pidfd_open`."""
    _syscall(_PIDFD_SEND_SIGNAL, descriptor, signum, 0, 0)


def tgkill(pid: int, thread_id: int, signum: int) -> None:
    """Send a signal to one thread of a process (glibc 2.30)."""
    if not hasattr(libc(), "tgkill"):
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    _checked(libc().tgkill(pid, thread_id, signum))


def read_nowait(descriptor: int, buffer: memoryview, offset: int) -> int:
    """Read from the page cache into `buffer` without waiting for the disk, and return the number of bytes.

    Raises:
        OSError: EAGAIN if the first byte is not cached, or EOPNOTSUPP if the system does not support such reads.
    """
    if _PYTHON_HAS_NOWAIT:  # Every pull of a small blob gets here, and ctypes is slower.
        return os.preadv(descriptor, (buffer,), offset, _RWF_NOWAIT)
    if not hasattr(libc(), "preadv64v2"):
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))
    if not buffer:
        return 0

    address = ctypes.addressof(ctypes.c_char.from_buffer(buffer))
    vector = _IoVector(address, buffer.nbytes)
    return _checked(libc().preadv64v2(descriptor, vector, 1, ctypes.c_int64(offset), _RWF_NOWAIT))


def _syscall(*arguments: int) -> int:
    return _checked(libc().syscall(*map(ctypes.c_long, arguments)))


def _checked(result: int) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result

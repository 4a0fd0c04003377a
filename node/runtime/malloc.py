"""Tunes glibc's malloc so that freed memory returns to the operating system at the right time.

By default, malloc retains free chunks that lie between live allocations. After a thousand uploads that sent a burst and
then slowed down, those chunks made up half of a gateway's memory. In contrast, malloc releases the top of the heap too
early, so that every upload had to fault its pages in again.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
from typing import BinaryIO

CHECK_INTERVAL_SECONDS = 0.5
TRIM_THRESHOLD_BYTES = 8 * 1024 * 1024  # Growth since the last trim that justifies the milliseconds that a trim takes.
# From malloc.h. Setting either one disables the dynamic adjustment of both.
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_MMAP_THRESHOLD_BYTES = 2 * 1024 * 1024
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


async def trim_periodically() -> None:
    """Trim the heap whenever resident memory has grown, until cancelled.

    This returns immediately if the C library is not glibc and has no `malloc_trim`.
    """
    libc = ctypes.CDLL(None)
    trim = getattr(libc, "malloc_trim", None)
    if trim is None:
        return
    libc.mallopt(_M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES)
    libc.mallopt(_M_MMAP_THRESHOLD, _MMAP_THRESHOLD_BYTES)
    with open("/proc/self/statm", "rb", buffering=0) as statm:  # noqa: ASYNC230  # Reading /proc does no disk I/O.
        baseline_bytes = _resident_bytes(statm)
        while True:
            await asyncio.sleep(CHECK_INTERVAL_SECONDS)
            resident_bytes = _resident_bytes(statm)
            if resident_bytes > baseline_bytes + TRIM_THRESHOLD_BYTES:
                trim(0)
                baseline_bytes = _resident_bytes(statm)
            else:
                baseline_bytes = min(baseline_bytes, resident_bytes)


def _resident_bytes(statm: BinaryIO) -> int:
    statm.seek(0)
    _, resident_pages, *_ = statm.read(256).split()
    return int(resident_pages) * _PAGE_BYTES

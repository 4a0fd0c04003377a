"""Tunes glibc's malloc so that freed memory returns to the operating system at the right time.

By default, malloc retains free chunks that lie between live allocations. After a thousand uploads that sent a burst and
then slowed down, those chunks made up half of a gateway's memory. In contrast, malloc releases the top of the heap too
early, so that every upload had to fault its pages in again.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
import mmap
import os
from typing import BinaryIO

from consensus.system import clock
from consensus.system.ticks import next_tick
from node import pace

COLLECT_INTERVAL_SECONDS = 30.0
CHECK_INTERVAL_SECONDS = 0.5
# The growth in objects that starts a collection. With Python's 2,000, each one visits requests that are still waiting.
COLLECT_AFTER_OBJECTS = 50_000
TRIM_THRESHOLD_BYTES = 8 * 1024 * 1024  # Growth since the last trim that justifies the milliseconds that a trim takes.
# From malloc.h. Setting either one disables the dynamic adjustment of both.
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_MMAP_THRESHOLD_BYTES = 2 * 1024 * 1024
_M_ARENA_MAX = -8
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
_madvise = ctypes.CDLL(None).madvise


def use_one_arena() -> None:
    """Make the threads that start after this call allocate from the main heap (M_ARENA_MAX in mallopt(3)).

    By default, each thread has its own arena, whose free top `malloc_trim` does not release. Every thread of a pool
    would then keep the largest buffer that it has ever used. This does nothing if the C library has no `mallopt`.
    """
    set_option = getattr(ctypes.CDLL(None), "mallopt", None)
    if set_option:
        set_option(_M_ARENA_MAX, 1)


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
            await next_tick(CHECK_INTERVAL_SECONDS)
            resident_bytes = _resident_bytes(statm)
            if resident_bytes > baseline_bytes + TRIM_THRESHOLD_BYTES:
                trim(0)
                baseline_bytes = _resident_bytes(statm)
            else:
                baseline_bytes = min(baseline_bytes, resident_bytes)


def discard_pages(buffer: memoryview) -> None:
    """Return the whole pages of a writable buffer to the operating system. They read as zeros afterwards."""
    address = ctypes.addressof(ctypes.c_char.from_buffer(buffer))
    start = address + -address % _PAGE_BYTES
    length = (address + len(buffer) - start) // _PAGE_BYTES * _PAGE_BYTES
    _madvise(ctypes.c_void_p(start), ctypes.c_size_t(max(length, 0)), mmap.MADV_DONTNEED)


def freeze_startup_objects() -> None:
    """Exempt the objects that exist now from garbage collection, so that the periodic collections skip them."""
    gc.collect()
    gc.freeze()


def collect_periodically(loop: asyncio.AbstractEventLoop) -> None:
    """Free reference cycles and trim the heap at intervals, for as long as the loop runs.

    Python starts a full collection after a number of objects, whatever their size. The traceback of a failed TLS
    connection is a few objects that hold a buffer of 256 KiB, so a quiet process would keep many megabytes of them.
    """
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)

    def collect() -> None:
        started_at = clock.thread_cpu_seconds()
        gc.collect()
        if trim:
            trim(0)
        used_seconds = clock.thread_cpu_seconds() - started_at
        loop.call_later(max(COLLECT_INTERVAL_SECONDS, pace.CYCLE_COLLECTION.pause_after(used_seconds)), collect)

    gc.set_threshold(COLLECT_AFTER_OBJECTS)
    loop.call_later(COLLECT_INTERVAL_SECONDS, collect)


def _resident_bytes(statm: BinaryIO) -> int:
    statm.seek(0)
    _, resident_pages, *_ = statm.read(256).split()
    return int(resident_pages) * _PAGE_BYTES

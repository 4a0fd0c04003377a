"""The heartbeats with which the threads of a process show its supervisor that they make progress.

The heartbeats are in shared memory, so they need neither a disk nor a running supervisor. Each watched thread has a
slot, which it rewrites whenever it advances. The supervisor looks into a slot that stays the same
(`node.supervisor.silence`). Until `attach` is called, the functions that write heartbeats do nothing.
"""

from __future__ import annotations

import itertools
import mmap
import struct
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from enum import IntEnum
from typing import NamedTuple

_SLOT = struct.Struct("<QIB51s")  # The fields of `Heartbeat`.
_SLOTS = 16
HEARTBEAT_BYTES = _SLOT.size * _SLOTS


class Work(IntEnum):
    """The kind of work of a thread, which sets the rate of progress that the supervisor may expect."""

    LOOP = 1  # An event loop, which beats about once per second.
    JOB = 2  # Work that normally ends within seconds.
    LONG_JOB = 3  # Work whose duration grows with the size of the data.


class Heartbeat(NamedTuple):
    """The latest sign of life of a thread. `thread_id` is the kernel's, and `activity` is a name such as "Raft"."""

    sequence: int
    thread_id: int
    work: Work
    activity: str


class _WatchedThread(threading.local):
    """The slot of the current thread, and what it wrote there last."""

    offset: int | None = None
    work = Work.JOB
    activity = ""


_memory: mmap.mmap | None = None
_free_offsets: list[int] = []
_sequence = itertools.count(1)
_current = _WatchedThread()


def attach(descriptor: int) -> None:
    """Write heartbeats to shared memory of HEARTBEAT_BYTES from now on. The calling thread stays watched for good."""
    global _memory  # noqa: PLW0603
    _memory = mmap.mmap(descriptor, HEARTBEAT_BYTES)
    _free_offsets[:] = range(_SLOT.size, HEARTBEAT_BYTES, _SLOT.size)
    _current.offset = 0
    _write(Work.JOB, "start-up")


def beat() -> None:
    """Record that the event loop of the thread that called `attach` is running."""
    _write(Work.LOOP, "event loop")


@contextmanager
def job(activity: str) -> Iterator[None]:
    """Watch the current thread during the block. If the block hangs, the supervisor replaces the process."""
    if _memory is None or _current.offset is not None:
        yield
        return

    offset = _free_offsets.pop()
    _current.offset = offset
    _write(Work.JOB, activity)
    try:
        yield
    finally:
        _SLOT.pack_into(_memory, offset, 0, 0, 0, b"")
        _current.offset = None
        _free_offsets.append(offset)


@contextmanager
def long_job(activity: str) -> Iterator[None]:
    """Allow a watched thread to spend any amount of CPU time in the block, and to wait for minutes."""
    outer_work = _current.work
    outer_activity = _current.activity
    _write(Work.LONG_JOB, activity)
    try:
        yield
    finally:
        _write(outer_work, outer_activity)


def read_heartbeats(memory: mmap.mmap) -> list[Heartbeat]:
    """Return the heartbeats of the watched threads. A slot that is being written looks like a new heartbeat."""
    return [
        Heartbeat(sequence, thread_id, Work(work), activity.rstrip(b"\0").decode(errors="replace"))
        for sequence, thread_id, work, activity in _SLOT.iter_unpack(memory[:])
        if work
    ]


def _write(work: Work, activity: str) -> None:
    if _memory is not None and _current.offset is not None:
        _current.work = work
        _current.activity = activity
        _SLOT.pack_into(_memory, _current.offset, next(_sequence), threading.get_native_id(), work, activity.encode())

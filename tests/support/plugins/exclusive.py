"""A readers-writer lock across the workers of one pytest run, for tests that need the whole machine."""

from __future__ import annotations

import fcntl
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def machine_lock(directory: Path, *, exclusive: bool) -> Iterator[None]:
    """Hold the lock in `directory` during the block. While an exclusive holder waits, no new holder enters."""
    with (directory / "queue.lock").open("a") as queue, (directory / "machine.lock").open("a") as machine:
        fcntl.flock(queue, fcntl.LOCK_EX)
        fcntl.flock(machine, fcntl.LOCK_EX if exclusive else fcntl.LOCK_SH)
        fcntl.flock(queue, fcntl.LOCK_UN)
        try:
            yield
        finally:
            fcntl.flock(machine, fcntl.LOCK_UN)  # A process that the test has forked may still have the file open.

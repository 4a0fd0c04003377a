"""An exclusive lock on a directory.

The kernel releases it when the process exits, for whatever reason.
"""

from __future__ import annotations

import os
import threading
from pathlib import Path

from consensus.errors import LogUnavailable
from consensus.system import clock
from consensus.system.locks import flock

_POLL_SECONDS = 0.02


def lock_directory(directory: Path, timeout_seconds: float) -> int:
    """Lock the file `lock` in the directory and return its descriptor. Close the descriptor to unlock.

    Raises:
        LogUnavailable: another process still holds the lock after `timeout_seconds`.
        OSError: the lock file cannot be opened or locked.
    """
    descriptor = os.open(directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    deadline = clock.monotonic() + timeout_seconds
    sleeper = threading.Event()
    while True:
        try:
            flock(descriptor, wait=False)
        except BlockingIOError:
            if clock.monotonic() >= deadline:
                os.close(descriptor)
                raise LogUnavailable(
                    f"cannot lock the log in {directory}: another process has held it for {timeout_seconds:g} s"
                ) from None
            sleeper.wait(_POLL_SECONDS)
        else:
            return descriptor

"""Stops and resumes one of the node's processes, for the fault "hang"."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from pathlib import Path


def signal_sibling(name: str, signum: signal.Signals) -> bool:
    """Send a signal to the process with this name, such as "metadata", that has the same supervisor as this one.

    Returns whether there is such a process. It is found by the title that the fork server has given it.
    """
    title = f"meridian: {name} of ".encode()
    parent_line = f"\nPPid:\t{os.getppid()}\n".encode()
    for directory in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # The process has exited, or belongs to another user.
            is_sibling = parent_line in (directory / "status").read_bytes()
            if is_sibling and (directory / "cmdline").read_bytes().startswith(title):
                os.kill(int(directory.name), signum)
                return True
    return False

"""Memory that the processes of a node share through a file in the runtime directory."""

from __future__ import annotations

import mmap
import os
from contextlib import suppress
from pathlib import Path


def map_shared_file(path: Path | None, size_bytes: int) -> mmap.mmap:
    """Map a file, which is created if necessary. Without a usable file, the memory is private to this process."""
    if path:
        with suppress(OSError), path.open("a+b") as file:
            os.posix_fallocate(file.fileno(), 0, size_bytes)  # Writing to a hole raises SIGBUS when the disk is full.
            return mmap.mmap(file.fileno(), size_bytes)
    return mmap.mmap(-1, size_bytes)

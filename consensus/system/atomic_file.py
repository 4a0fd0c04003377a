"""Atomic replacement of a small file.

Even after a power loss, it has either the old or the new content.
"""

from __future__ import annotations

import os
from pathlib import Path

from consensus.system import disk

TEMPORARY_SUFFIX = ".new"


def temporary_path(path: Path) -> Path:
    """Return the file that `put` writes and then renames to `path`. If it exists, `put` keeps its inode."""
    return path.with_name(path.name + TEMPORARY_SUFFIX)


def put(path: Path | str, content: bytes, *, mode: int = 0o600) -> None:
    """Replace the file at `path` with `content`, atomically and durably.

    Only one writer may replace a given file at a time.

    Raises:
        OSError: the write failed. The file then has either the old or the new content.
    """
    temp_path = f"{path}{TEMPORARY_SUFFIX}"  # Each pushed blob writes such a file, and a Path takes longer than that.
    # An existing file is shortened only after the write, so that it keeps its blocks.
    descriptor = os.open(temp_path, os.O_WRONLY | os.O_CREAT | getattr(os, "O_BINARY", 0), mode)
    try:  # A file object would make four more system calls, each of which hands the interpreter to another thread.
        unwritten = memoryview(content)
        while unwritten:
            unwritten = unwritten[os.write(descriptor, unwritten) :]
        os.ftruncate(descriptor, len(content))
        disk.sync_file(descriptor)
    finally:
        os.close(descriptor)
    os.replace(temp_path, path)
    disk.sync_directory(os.path.dirname(path) or os.curdir)

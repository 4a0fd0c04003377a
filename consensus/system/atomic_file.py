"""Atomic replacement of a small file.

Even after a power loss, it has either the old or the new content.
"""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path

from consensus.system import disk

_TEMPORARY_SUFFIX = ".new"


def temporary_path(path: Path) -> Path:
    """Return the file that `put` writes and then renames to `path`. If it exists, `put` keeps its inode."""
    return path.with_name(path.name + _TEMPORARY_SUFFIX)


def put(path: Path | str, content: bytes, *, mode: int = 0o600) -> None:
    """Replace the file at `path` with `content`, atomically and durably.

    Only one writer may replace a given file at a time.

    Raises:
        OSError: the write failed. The file then has either the old or the new content.
    """
    temp_path = f"{path}{_TEMPORARY_SUFFIX}"  # Each pushed blob writes such a file, and a Path takes longer than that.
    with open(temp_path, "wb", opener=partial(os.open, mode=mode)) as file:
        file.write(content)
        file.flush()
        disk.sync_file(file.fileno())
    os.replace(temp_path, path)
    disk.sync_directory(os.path.dirname(path) or os.curdir)

"""Atomic replacement of a small file.

Even after a power loss, it has either the old or the new content.
"""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path

from consensus.system import disk


def temporary_path(path: Path) -> Path:
    """Return the file that `put` writes and then renames to `path`. If it exists, `put` keeps its inode."""
    return path.with_name(f"{path.name}.new")


def put(path: Path, content: bytes, *, mode: int = 0o600) -> None:
    """Replace the file at `path` with `content`, atomically and durably.

    Only one writer may replace a given file at a time.

    Raises:
        OSError: the write failed. The file then has either the old or the new content.
    """
    temp_path = temporary_path(path)
    with open(temp_path, "wb", opener=partial(os.open, mode=mode)) as file:
        file.write(content)
        file.flush()
        disk.sync_file(file.fileno())
    temp_path.replace(path)
    disk.sync_directory(path.parent)

"""Durable writes of the files that a member keeps for a former one."""

from __future__ import annotations

import os
from pathlib import Path

from consensus.system import disk
from consensus.system.directories import make_directory


def replace_end(path: Path, offset: int, content: bytes, modified: float) -> None:
    """Replace the bytes of a file from an offset on. An audit file expires by its time `modified`."""
    make_directory(path.parent)
    with path.open("ab") as file:
        file.truncate(offset)
        file.write(content)
        file.flush()
        if modified:
            os.utime(path, (modified, modified))
        disk.sync_file(file.fileno())
    disk.sync_directory(path.parent)


def rename_file(path: Path, target: Path) -> None:
    """Give a whole file its name in the same directory."""
    path.replace(target)
    disk.sync_directory(target.parent)

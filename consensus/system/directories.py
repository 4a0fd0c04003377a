"""Durable creation of directories, and durable removal of files."""

import contextlib
from pathlib import Path

from consensus.system import disk


def make_directory(path: Path, *, mode: int = 0o700) -> None:
    """Durably create a directory and its missing parents, by default accessible only to the owner.

    Raises:
        OSError: a directory could not be created or synced.
    """
    missing = [directory for directory in (path, *path.parents) if not directory.exists()]
    existing = missing[-1].parent if missing else path
    with contextlib.suppress(PermissionError):  # If the parent is unreadable, this user did not create the directory.
        # An earlier process may have been killed between creating this directory and syncing it. At most one directory
        # can be in that state.
        disk.sync_directory(existing.parent)
    for directory in reversed(missing):
        directory.mkdir(mode=mode, exist_ok=True)
        disk.sync_directory(directory.parent)


def remove_file(path: Path) -> None:
    """Durably remove a file, if it exists.

    Raises:
        OSError: the file could not be removed, or its directory is missing or could not be synced.
    """
    path.unlink(missing_ok=True)
    disk.sync_directory(path.parent)

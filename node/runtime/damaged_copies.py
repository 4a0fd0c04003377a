"""The damaged databases that repairs have replaced. They are kept as evidence, and their times limit the repairs."""

from __future__ import annotations

import shutil
from contextlib import suppress
from pathlib import Path

from consensus.db import files
from consensus.errors import StateDamaged
from consensus.system import clock, disk
from consensus.system.directories import make_directory

DAMAGED_DIRECTORY = "damaged"
MAX_COPIES = 3
RECENT_SECONDS = 24 * 3600


def copy_directory(data_dir: Path) -> Path:
    """Return the directory for a copy of the present state. A repair that is repeated after a crash gets the same."""
    database = None
    with suppress(StateDamaged):
        database = files.current(data_dir / "state")
    generation = files.generation_number(database) if database else files.newest_generation(data_dir / "state")
    return data_dir / DAMAGED_DIRECTORY / f"generation-{generation}"


def keep_copy(data_dir: Path) -> Path:
    """Durably keep the files of the state, which must have no writer, and delete the oldest copies beyond MAX_COPIES.

    The copy consists of hard links, so it needs no space until the state is replaced.

    Raises:
        OSError: a disk operation failed.
    """
    target = copy_directory(data_dir)
    shutil.rmtree(target, ignore_errors=True)
    make_directory(target)
    for path in (data_dir / "state").iterdir():
        with suppress(FileNotFoundError):  # Readers create and remove some of the files.
            (target / path.name).hardlink_to(path)
    disk.sync_directory(target)

    earlier = [copy for copy in _copies(data_dir) if copy != target]
    for copy in earlier[MAX_COPIES - 1 :]:
        shutil.rmtree(copy)
    return target


def recent_copies(data_dir: Path) -> list[Path]:
    """Return the copies from the repairs of the last RECENT_SECONDS, newest first. Raises OSError on failure."""
    now = clock.wall_ms() / 1000
    return [copy for copy in _copies(data_dir) if abs(now - copy.stat().st_mtime) < RECENT_SECONDS]


def _copies(data_dir: Path) -> list[Path]:
    copies = (data_dir / DAMAGED_DIRECTORY).glob("generation-*")
    return sorted(copies, key=lambda copy: copy.stat().st_mtime_ns, reverse=True)

"""Replacement of several entries of a data directory as one step, for commands that run while the node is stopped.

The new entries are built in a staging directory, and one rename commits the change. The old entries are never deleted.
They move to `previous/<time>/`. If the command is interrupted after the commit, the next command or start finishes it.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

from consensus.system import atomic_file, clock, disk
from consensus.system.directories import make_directory

PREVIOUS_DIRECTORY = "previous"
NEXT_DIRECTORY = "next"  # Holds the new entries from the commit until they are in place.

_STAGING = "next.partial"
_PLAN = "PLAN"  # The directory for the old entries, followed by their names. It is removed once they have moved.


@contextmanager
def swap_entries(data_dir: Path, set_aside: Iterable[str]) -> Iterator[Path]:
    """Yield an empty directory, whose entries replace those of `data_dir` if the block succeeds.

    The entries named in `set_aside` are moved away even if they have no replacement. The caller must hold the lock of
    the data directory, and must sync what it writes.

    Raises:
        OSError: a disk operation failed.
    """
    finish_swap(data_dir)
    staging = data_dir / _STAGING
    shutil.rmtree(staging, ignore_errors=True)
    make_directory(staging)
    try:
        yield staging
    except BaseException:
        shutil.rmtree(staging, ignore_errors=True)
        raise

    time = datetime.fromtimestamp(clock.wall_ms() / 1000, UTC).strftime("%Y%m%dT%H%M%S.%fZ")
    names = sorted({*set_aside, *(path.name for path in staging.iterdir())})
    atomic_file.put(staging / _PLAN, "\n".join([time, *names]).encode())
    staging.rename(data_dir / NEXT_DIRECTORY)
    finish_swap(data_dir)


def has_unfinished_swap(data_dir: Path) -> bool:
    """Return whether the directory has a mix of old and new entries until `finish_swap` is called."""
    return (data_dir / NEXT_DIRECTORY).exists()


def finish_swap(data_dir: Path) -> None:
    """Finish a replacement that was committed, if there is one. Raises OSError on failure."""
    committed = data_dir / NEXT_DIRECTORY
    if not committed.exists():
        return

    disk.sync_directory(data_dir)
    if (committed / _PLAN).exists():
        time, *names = (committed / _PLAN).read_text().split("\n")
        old_entries = [data_dir / name for name in names if (data_dir / name).exists()]
        _move(old_entries, data_dir / PREVIOUS_DIRECTORY / time)
        (committed / _PLAN).unlink()
        disk.sync_directory(committed)

    _move(list(committed.iterdir()), data_dir)
    committed.rmdir()


def _move(paths: list[Path], target: Path) -> None:
    if paths:
        make_directory(target)
        for path in paths:
            path.rename(target / path.name)
        for directory in (target, paths[0].parent):
            disk.sync_directory(directory)

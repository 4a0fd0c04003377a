"""The directories of pending records across a power loss.

The files are real. A power loss undoes, at random, the changes that a directory has had since it was last synced.
"""

from __future__ import annotations

import shutil
from collections import Counter
from pathlib import Path
from random import Random

from node.registry.intents import pending


class SyncedDirectories:
    """The entries that each directory had when it was last synced. A subdirectory has the content None.

    `syncs` counts the syncs of each directory by its name.
    """

    def __init__(self) -> None:
        self.syncs = Counter[str]()
        self._synced: dict[Path, dict[Path, bytes | None]] = {}

    def sync(self, name: Path | str) -> None:
        """Replace `consensus.system.disk.sync_directory`. Raises FileNotFoundError as that does."""
        directory = Path(name)
        if pending.DIRECTORY in (directory.name, directory.parent.name):
            self.syncs[directory.name] += 1
            paths = directory.iterdir()
            self._synced[directory] = {path: None if path.is_dir() else path.read_bytes() for path in paths}

    def lose_power(self, directory: Path, rng: Random) -> int:
        """Undo unsynced changes in a directory and below it, and return the number of files that came back."""
        if not directory.exists():
            return 0
        synced = self._synced.get(directory, {})
        restored = 0
        for path in sorted({*synced, *directory.iterdir()}):
            is_unsynced = path.exists() != (path in synced)
            if is_unsynced and rng.random() < 0.7:
                restored += _undo(path, synced.get(path))
            if path.is_dir():
                restored += self.lose_power(path, rng)
        self.sync(directory)
        return restored


def _undo(path: Path, content: bytes | None) -> bool:
    """Undo the creation or the removal of a path, and return whether that brought a file back."""
    if path.is_dir():
        shutil.rmtree(path)
    elif path.exists():
        path.unlink()
    elif content is None:
        path.mkdir()
    else:
        path.write_bytes(content)
        return True
    return False

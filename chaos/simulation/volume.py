"""Simulated disks that lose unsynced data.

A volume records the contents of each file and directory at its last fsync. A power loss restores those contents, either
exactly or, like a real disk, with parts of the data that was written since.

The production code only syncs through `consensus.system.disk`, so that module's three sync functions are replaced
during a simulation. The files are real, but nothing is really synced. A full disk is simulated by a file size limit
while the member runs.
"""

from __future__ import annotations

import errno
import os
import resource
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

from consensus.system import disk

_DIRECTORY = -1  # Stored instead of an inode number for a directory.
_NO_LIMIT = resource.getrlimit(resource.RLIMIT_FSIZE)


class SimulatedCrash(BaseException):
    """A crash of the member's process at the current fsync, with or without a power loss.

    This derives from BaseException so that the production code does not catch it.
    """

    def __init__(self, *, power_lost: bool) -> None:
        super().__init__(power_lost)
        self.power_lost = power_lost


class SimulatedVolume:
    """The disk of one member: a directory and its subdirectories."""

    def __init__(self, root: Path, rng: Random, *, sector_bytes: int) -> None:
        self.root = root
        self._rng = rng
        self._sector_bytes = sector_bytes
        self._synced_contents: dict[int, bytes] = {}  # The synced contents of each file, by inode.
        # The synced entries of each directory, from name to inode.
        self._synced_entries: dict[str, dict[str, int]] = {}
        # Open file descriptors, by inode. They prevent the reuse of inode numbers.
        self._pinned_fds: dict[int, int] = {}
        self.syncs = 0
        self.syncs_until_crash = 0  # Counts down to the fsync at which the process crashes.
        self.crash_keeps_power = False  # Whether that crash is a kill instead of a power loss.
        self.crash_on_overwrite = False  # Lose power at the next fsync that would change previously synced data.
        self.crash_on_removal = False  # Lose power at the next fsync that would make a file's removal durable.
        self.syncs_until_error = 0  # Counts down to an fsync that fails with EIO.
        self.max_sync_seconds = 0.0  # The maximum duration of an fsync.
        self.busy_seconds = 0.0  # The time spent in fsyncs since the machine last reset this value.
        self.full = False
        self.truncations = 0
        root.mkdir(parents=True)
        self._synced_entries[str(root)] = {}

    def sync_file(self, descriptor: int) -> None:
        """Make the current contents of a file durable."""
        self._before_sync()
        inode = self._pin(descriptor)
        content = _read(self._pinned_fds[inode])
        if self.crash_on_overwrite and not content.startswith(self._synced_contents.get(inode, b"")):
            self.crash_on_overwrite = False
            raise SimulatedCrash(power_lost=True)
        self._synced_contents[inode] = content
        self._after_sync()

    def truncate(self, descriptor: int) -> None:
        """Handle a file that is about to be truncated.

        A disk may write dirty data at any time, so the current contents become durable in half of the cases.
        """
        self.truncations += 1
        if self._rng.random() < 0.5:
            inode = self._pin(descriptor)
            self._synced_contents[inode] = _read(self._pinned_fds[inode])

    def sync_directory(self, path: str) -> None:
        """Make the entries of a directory durable, but not the contents of its files."""
        self._before_sync()
        present = self._current_entries(path)
        if self.crash_on_removal and not present.keys() >= self._synced_entries.get(path, {}).keys():
            self.crash_on_removal = False
            raise SimulatedCrash(power_lost=True)
        self._synced_entries[path] = present
        self._after_sync()

    def lose_power(self, torn_write_probability: float) -> None:
        """Restore the directory tree to its durable contents.

        With `torn_write_probability`, parts of the unsynced data survive as well.
        """
        is_torn = self._rng.random() < torn_write_probability
        tree = {
            path: self._surviving_entries(path, is_torn)
            for path in self._surviving_directories(str(self.root), is_torn)
        }
        files = {}
        for path, entries in tree.items():
            for name, inode in entries.items():
                if inode != _DIRECTORY:
                    files[f"{path}/{name}"] = self._surviving_content(inode, is_torn)

        self.close()
        shutil.rmtree(self.root)
        self._synced_entries = {}
        for path in tree:
            Path(path).mkdir()

        for name, content in sorted(files.items()):
            Path(name).write_bytes(content)
        for path in tree:
            self._synced_entries[path] = self._current_entries(path)
        self._synced_contents = {inode: _read(pin) for inode, pin in self._pinned_fds.items()}

    def wipe(self) -> None:
        """Replace the disk with an empty one."""
        self.close()
        shutil.rmtree(self.root)
        self.root.mkdir()
        self._synced_entries = {str(self.root): {}}

    def close(self) -> None:
        """Close all pinned file descriptors."""
        for pin in self._pinned_fds.values():
            os.close(pin)
        self._pinned_fds = {}
        self._synced_contents = {}

    @contextmanager
    def size_limited(self) -> Iterator[None]:
        """Simulate a full disk with a file size limit that lets the log grow by at most a few entries."""
        small_limit = self._newest_segment_bytes() + self._rng.randint(0, 300)
        limit = self._rng.choice((0, 60, small_limit, small_limit, small_limit))
        resource.setrlimit(resource.RLIMIT_FSIZE, (limit, _NO_LIMIT[1]))
        try:
            yield
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, _NO_LIMIT)

    def _before_sync(self) -> None:
        self.syncs += 1
        if self.max_sync_seconds:
            self.busy_seconds += self.max_sync_seconds * self._rng.random()
        if self.syncs_until_error:
            self.syncs_until_error -= 1
            if not self.syncs_until_error:
                raise OSError(errno.EIO, "the simulated disk has failed")
        if self.syncs_until_crash == 1 and self._rng.random() < 0.6:
            self.syncs_until_crash = 0
            raise SimulatedCrash(power_lost=not self.crash_keeps_power)

    def _after_sync(self) -> None:
        if self.syncs_until_crash:
            self.syncs_until_crash -= 1
            if not self.syncs_until_crash:
                raise SimulatedCrash(power_lost=not self.crash_keeps_power)

    def _newest_segment_bytes(self) -> int:
        """Return the size of the newest log segment, in bytes."""
        newest = max(self.root.rglob("*.log"), key=lambda file: file.name, default=None)
        return newest.stat().st_size if newest else 0

    def _pin(self, descriptor: int) -> int:
        inode = os.fstat(descriptor).st_ino
        if inode not in self._pinned_fds:
            self._pinned_fds[inode] = os.open(f"/proc/self/fd/{descriptor}", os.O_RDONLY | os.O_CLOEXEC)
        return inode

    def _current_entries(self, path: str) -> dict[str, int]:
        inodes = {}
        with os.scandir(path) as entries:
            for entry in sorted(entries, key=lambda entry: entry.name):
                inodes[entry.name] = _DIRECTORY if entry.is_dir() else entry.inode()
                if not entry.is_dir() and entry.inode() not in self._pinned_fds:
                    self._pinned_fds[entry.inode()] = os.open(entry.path, os.O_RDONLY | os.O_CLOEXEC)
        return inodes

    def _surviving_directories(self, path: str, is_torn: bool) -> list[str]:
        known = self._synced_entries.get(path, {})
        subdirectories = [name for name, inode in known.items() if inode == _DIRECTORY]
        if is_torn:
            unsynced = [
                name
                for name, inode in self._current_entries(path).items()
                if inode == _DIRECTORY and name not in subdirectories
            ]
            subdirectories += [name for name in unsynced if self._rng.random() < 0.5]
        directories = [path]
        for name in subdirectories:
            directories += self._surviving_directories(f"{path}/{name}", is_torn)
        return directories

    def _surviving_entries(self, path: str, is_torn: bool) -> dict[str, int]:
        """Return the directory entries that survive a power loss.

        Each has its synced or, randomly, its current state.
        """
        synced = self._synced_entries.get(path, {})
        current = self._current_entries(path)
        inodes = {}
        for name in sorted({*synced, *current}):
            chosen = current if is_torn and self._rng.random() < 0.5 else synced
            if name in chosen:
                inodes[name] = chosen[name]
        return inodes

    def _surviving_content(self, inode: int, is_torn: bool) -> bytes:
        synced = self._synced_contents.get(inode, b"")
        current = _read(self._pinned_fds[inode])
        if not is_torn or current == synced:
            return synced

        min_length, max_length = sorted((len(synced), len(current)))
        length = self._rng.choice((min_length, max_length, max_length, self._rng.randint(min_length, max_length)))
        size = self._sector_bytes
        starts = range(0, length, size)
        dirty_sectors = [start for start in starts if current[start : start + size] != synced[start : start + size]]
        split_at = self._rng.randint(0, len(dirty_sectors))
        probability = self._rng.choice((0.0, 0.5, 0.9, 1.0))
        random_sectors = [start for start in dirty_sectors if self._rng.random() < probability]
        written = set(self._rng.choice((dirty_sectors[:split_at], dirty_sectors[split_at:], random_sectors)))
        parts = [(current if start in written else synced)[start : start + size].ljust(size, b"\0") for start in starts]
        return b"".join(parts)[:length]


class SimulatedDisks:
    """The volumes of all members. They receive the production code's fsyncs while `installed` is active."""

    def __init__(self) -> None:
        self._volumes: dict[str, SimulatedVolume] = {}
        self._ftruncate = os.ftruncate

    def add(self, root: Path, rng: Random, *, sector_bytes: int) -> SimulatedVolume:
        """Create an empty volume that keeps or loses data in units of `sector_bytes`."""
        volume = SimulatedVolume(root, rng, sector_bytes=sector_bytes)
        self._volumes[str(root)] = volume
        return volume

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Redirect the production code's fsyncs to the volumes. An fsync outside all volumes does nothing."""
        originals = (disk.sync_data, disk.sync_file, disk.sync_directory)
        self._ftruncate = os.ftruncate
        disk.sync_data = disk.sync_file = self._sync_file
        disk.sync_directory = self._sync_directory
        os.ftruncate = self._truncate
        try:
            yield
        finally:
            disk.sync_data, disk.sync_file, disk.sync_directory = originals
            os.ftruncate = self._ftruncate
            for volume in self._volumes.values():
                volume.close()

    def _sync_file(self, descriptor: int) -> None:
        if volume := self._find(os.readlink(f"/proc/self/fd/{descriptor}")):
            volume.sync_file(descriptor)

    def _truncate(self, descriptor: int, length: int) -> None:
        if volume := self._find(os.readlink(f"/proc/self/fd/{descriptor}")):
            volume.truncate(descriptor)
        self._ftruncate(descriptor, length)

    def _sync_directory(self, path: Path | str) -> None:
        if volume := self._find(f"{path}/"):
            volume.sync_directory(str(path))

    def _find(self, path: str) -> SimulatedVolume | None:
        return next((volume for root, volume in self._volumes.items() if path.startswith(f"{root}/")), None)


def _read(descriptor: int) -> bytes:
    return os.pread(descriptor, os.fstat(descriptor).st_size, 0)

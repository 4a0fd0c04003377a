"""An in-memory file system model that tracks durable data separately from data that was only written.

POSIX guarantees little, and this model guarantees no more:

- Syncing a file makes its size and the data written before the sync durable.
- A directory entry (create, mkdir, link, rename, unlink, rmdir) is durable once its directory has been synced. Syncing
  the file is not enough, and a file whose entry is lost is lost with all its data.
- After a crash, a truncated file may still have its old size, but with zeros from the new end to the end of that
  sector.
- A rename is atomic. Syncing either of its two directories makes both entries durable.
- A failed sync discards the dirty data, and retrying does not help, because Linux marks those pages clean. They stay
  readable only while the kernel caches them, and must be written again.

`crash` discards everything that is not durable. If `survival_probability` is above 0, each sector and each entry
survives at random instead, as on a real disk. Modes, owners and times are durable immediately. Paths are absolute
("/a/b"), and errors are `OSError` with the matching errno.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import count
from random import Random

SECTOR_BYTES = 4096


@dataclass(eq=False)
class Inode:
    """The attributes common to files and directories. Times are in nanoseconds."""

    number: int
    mode: int
    owner: int = 0
    group: int = 0
    accessed: int = 0
    modified: int = 0


@dataclass(eq=False)
class FileInode(Inode):
    """A file with its visible content (`data`) and the content that would survive a crash (`durable`)."""

    data: bytearray = field(default_factory=bytearray)
    durable: bytearray = field(default_factory=bytearray)
    dirty: list[tuple[int, int]] = field(default_factory=list)  # [start, end) ranges written since the last sync.
    min_length: int = 0  # The smallest length since the last sync. Durable bytes beyond it are stale.

    def write(self, offset: int, content: bytes) -> None:
        """Write `content` at `offset`. It is visible immediately and becomes durable at the next sync."""
        if offset > len(self.data):
            self._mark_dirty(len(self.data), offset)
            self.data.extend(bytes(offset - len(self.data)))
        end = offset + len(content)
        self.data[offset:end] = content
        self._mark_dirty(offset, end)

    def truncate(self, length: int) -> None:
        """Set the file's length, padding with zeros if it grows."""
        if length > len(self.data):
            self.write(len(self.data), bytes(length - len(self.data)))
        else:
            del self.data[length:]
            self.min_length = min(self.min_length, length)

    def _mark_dirty(self, start: int, end: int) -> None:
        if self.dirty:
            last_start, last_end = self.dirty[-1]
            if last_start <= start <= last_end:
                self.dirty[-1] = (last_start, max(last_end, end))
                return
        self.dirty.append((start, end))

    def sync(self) -> None:
        """Make the file's data and size durable."""
        del self.durable[self.min_length :]
        self._persist(self.dirty)
        self._resize(len(self.data))
        self._mark_clean()

    def sync_failed(self) -> None:
        """Revert the dirty ranges to their durable content, as after a failed fsync. The length does not change."""
        for start, end in self.dirty:
            end = min(end, len(self.data))
            self.data[start:end] = self.durable[start:end].ljust(end - start, b"\0")
        self._mark_clean()

    def crash(self, survival_probability: float, rng: Random) -> None:
        """Revert to the durable content. Each dirty sector survives with `survival_probability`."""
        if survival_probability > 0:
            self._persist_truncation(survival_probability, rng)
            self._persist([sector for sector in self._dirty_sectors() if rng.random() < survival_probability])
        self.data = bytearray(self.durable)
        self._mark_clean()

    def _persist_truncation(self, survival_probability: float, rng: Random) -> None:
        """Apply an unsynced truncation completely, partially or not at all.

        A partial truncation has zeroed the rest of the last sector but has not changed the size yet.
        """
        if self.min_length < len(self.durable) and rng.random() < survival_probability:
            del self.durable[self.min_length :]
        elif self.min_length < len(self.durable) and rng.random() < survival_probability:
            end = min(self.min_length - self.min_length % SECTOR_BYTES + SECTOR_BYTES, len(self.durable))
            self.durable[self.min_length : end] = bytes(end - self.min_length)

    def _dirty_sectors(self) -> list[tuple[int, int]]:
        offsets = set[int]()
        for start, end in self.dirty:
            offsets.update(range(start - start % SECTOR_BYTES, end, SECTOR_BYTES))
        return [(offset, offset + SECTOR_BYTES) for offset in sorted(offsets)]

    def _persist(self, ranges: list[tuple[int, int]]) -> None:
        for start, end in ranges:
            content = self.data[start:end]
            if content:
                self._resize(max(len(self.durable), start))
                self.durable[start : start + len(content)] = content

    def _resize(self, length: int) -> None:
        del self.durable[length:]
        self.durable.extend(bytes(length - len(self.durable)))

    def _mark_clean(self) -> None:
        self.dirty.clear()
        self.min_length = len(self.data)


@dataclass(eq=False)
class DirectoryInode(Inode):
    """A directory with its visible entries (`entries`) and the entries that would survive a crash (`durable`)."""

    entries: dict[str, Inode] = field(default_factory=dict)
    durable: dict[str, Inode] = field(default_factory=dict)


Entry = tuple[DirectoryInode, str]


@dataclass(eq=False)
class DirectoryChange:
    """An atomic directory operation that is not durable yet. `targets` holds each affected entry's new value."""

    targets: dict[Entry, Inode | None]
    is_hiding: bool = False  # libfuse hid an open file, which is the first half of an unlink or a rename.

    def persist(self) -> None:
        """Make the change durable."""
        for (directory, name), node in self.targets.items():
            if node is None:
                directory.durable.pop(name, None)
            else:
                directory.durable[name] = node


class Volume:
    """A complete in-memory file system. It is not thread-safe."""

    def __init__(self) -> None:
        self._numbers = count(1)
        self.root = DirectoryInode(next(self._numbers), stat.S_IFDIR | 0o755)
        self._pending: list[DirectoryChange] = []

    def find(self, path: str) -> Inode:
        """Return the inode at `path`.

        Raises:
            OSError: ENOENT or ENOTDIR.
        """
        node: Inode = self.root
        for name in path.split("/"):
            if name:
                child = _entries(node).get(name)
                if child is None:
                    raise _error(errno.ENOENT, path)
                node = child
        return node

    def create(self, path: str, mode: int) -> FileInode:
        """Create an empty file. If the file exists, truncate and return it."""
        directory, name = self._resolve_entry(path)
        existing = directory.entries.get(name)
        if isinstance(existing, FileInode):
            existing.truncate(0)
            return existing
        file = FileInode(next(self._numbers), stat.S_IFREG | stat.S_IMODE(mode))
        self._apply({(directory, name): file})
        return file

    def mkdir(self, path: str, mode: int) -> DirectoryInode:
        """Create a directory.

        Raises:
            OSError: EEXIST.
        """
        directory, name = self._resolve_entry(path)
        if name in directory.entries:
            raise _error(errno.EEXIST, path)
        created = DirectoryInode(next(self._numbers), stat.S_IFDIR | stat.S_IMODE(mode))
        self._apply({(directory, name): created})
        return created

    def link(self, existing: str, path: str) -> None:
        """Create a hard link at `path` to the file `existing`.

        Raises:
            OSError: EEXIST, or EPERM if `existing` is a directory.
        """
        node = self.find(existing)
        directory, name = self._resolve_entry(path)
        if name in directory.entries:
            raise _error(errno.EEXIST, path)
        if isinstance(node, DirectoryInode):
            raise _error(errno.EPERM, existing)
        self._apply({(directory, name): node})

    def unlink(self, path: str, *, is_hiding: bool = False) -> Inode:
        """Remove a directory entry and return its file, which stays usable through open handles."""
        node = self.find(path)
        if isinstance(node, DirectoryInode):
            raise _error(errno.EISDIR, path)
        self._apply({self._resolve_entry(path): None}, is_hiding=is_hiding)
        return node

    def rmdir(self, path: str) -> None:
        """Remove an empty directory.

        Raises:
            OSError: ENOTDIR or ENOTEMPTY.
        """
        if _entries(self.find(path)):
            raise _error(errno.ENOTEMPTY, path)
        self._apply({self._resolve_entry(path): None})

    def rename(self, old: str, new: str) -> None:
        """Rename `old` to `new` atomically, replacing an existing file or empty directory."""
        node = self.find(old)
        source = self._resolve_entry(old)
        target = self._resolve_entry(new)
        target_directory, target_name = target
        replaced = target_directory.entries.get(target_name)
        if replaced is node:
            return
        if isinstance(replaced, DirectoryInode) and replaced.entries:
            raise _error(errno.ENOTEMPTY, new)
        self._drop_hiding_change(target)
        self._apply({source: None, target: node})

    def sync_directory(self, directory: DirectoryInode) -> None:
        """Make every entry of the directory durable, along with the earlier changes that those entries depend on."""
        dependencies: set[Entry] = set()
        to_persist: set[DirectoryChange] = set()
        for change in reversed(self._pending):
            if any(entry[0] is directory or entry in dependencies for entry in change.targets):
                dependencies.update(change.targets)
                to_persist.add(change)
        for change in self._pending:
            if change in to_persist:
                change.persist()
        self._pending = [change for change in self._pending if change not in to_persist]

    def crash(self, survival_probability: float = 0.0, rng: Random | None = None) -> None:
        """Discard everything that is not durable.

        Each unsynced change survives with `survival_probability`, provided that the changes it depends on also survive.
        """
        rng = rng or Random(0)
        lost: set[Entry] = set()
        for change in self._pending:
            if rng.random() < survival_probability and lost.isdisjoint(change.targets):
                change.persist()
            else:
                lost.update(change.targets)
        self._pending.clear()
        for node in self._walk_durable():
            if isinstance(node, DirectoryInode):
                node.entries = dict(node.durable)
            elif isinstance(node, FileInode):
                node.crash(survival_probability, rng)

    def _walk_durable(self) -> Iterator[Inode]:
        visited: set[Inode] = set()
        stack: list[Inode] = [self.root]
        while stack:
            node = stack.pop()
            if node not in visited:
                visited.add(node)
                yield node
                if isinstance(node, DirectoryInode):
                    stack.extend(node.durable.values())

    def _resolve_entry(self, path: str) -> Entry:
        parent, _, name = path.rpartition("/")
        directory = self.find(parent)
        _entries(directory)
        assert isinstance(directory, DirectoryInode)
        return directory, name

    def _apply(self, targets: dict[Entry, Inode | None], *, is_hiding: bool = False) -> None:
        for (directory, name), node in targets.items():
            if node is None:
                del directory.entries[name]
            else:
                directory.entries[name] = node
        self._pending.append(DirectoryChange(targets, is_hiding))

    def _drop_hiding_change(self, target: Entry) -> None:
        # libfuse hides an open file before another file is renamed over it. The two steps form one atomic rename.
        for position in range(len(self._pending) - 1, -1, -1):
            if target in self._pending[position].targets:
                if self._pending[position].is_hiding:
                    del self._pending[position]
                return


def _entries(node: Inode) -> dict[str, Inode]:
    if not isinstance(node, DirectoryInode):
        raise OSError(errno.ENOTDIR, os.strerror(errno.ENOTDIR))
    return node.entries


def _error(code: int, path: str) -> OSError:
    return OSError(code, os.strerror(code), path)

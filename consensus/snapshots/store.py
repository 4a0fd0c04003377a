"""The snapshots that a node takes of its own state. Only the newest is kept, and many receivers can read it at once.

A snapshot consists of two files. `<name>.meta` is put in place last, after `<name>.sqlite` is complete and fsynced. Any
other file in the directory is left over from a crash.
"""

from __future__ import annotations

import errno
import logging
import os
import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from consensus.db import files
from consensus.db.backup import STEP_SECONDS
from consensus.db.damage import find_damage, report_damage
from consensus.db.snapshot import SnapshotMeta, describe, is_name
from consensus.errors import SnapshotDamaged, SnapshotFull, SnapshotUnavailable, StateRejected
from consensus.state.machine import StateMachine
from consensus.system import disk, sqlite

DATABASE_SUFFIX = ".sqlite"
META_SUFFIX = ".meta"

DISK_FULL_ERRNOS = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}
_UNFINISHED = "unfinished.sqlite"

_logger = logging.getLogger(__name__)


class SnapshotStore:
    """The snapshots in one directory. It is thread-safe. Create it with `open`, once per directory."""

    def __init__(self, directory: Path, free_bytes: int, newest: SnapshotMeta | None) -> None:
        self._directory = directory
        self._free_bytes = free_bytes
        self._newest = newest
        self._writing = False
        self._lock = threading.Lock()  # Held while `_newest` and the files are modified.

    @classmethod
    def open(cls, directory: Path, *, free_bytes: int = 0) -> SnapshotStore:
        """Open the store, keeping the newest complete snapshot and removing all other files.

        The store does not take a snapshot that would leave less than `free_bytes` of disk space.

        Raises:
            OSError: a disk operation failed.
        """
        directory.mkdir(parents=True, exist_ok=True)
        disk.sync_directory(directory.parent)
        # The previous process may have been killed between its last rename and the fsync. Make that rename durable
        # before removing older snapshots.
        disk.sync_directory(directory)
        snapshots = filter(None, map(_read_metadata, directory.glob(f"*{META_SUFFIX}")))
        newest = max(snapshots, key=lambda metadata: metadata.applied, default=None)
        _remove_all_but(directory, newest)
        return cls(directory, free_bytes, newest)

    @property
    def newest(self) -> SnapshotMeta | None:
        """The snapshot that a new receiver would get, if there is one."""
        return self._newest

    def begin(self, state: StateMachine, *, step_seconds: float = STEP_SECONDS) -> SnapshotWriter:
        """Start taking a snapshot. Call this in the state's thread.

        The snapshot will contain the state as of its last step.

        Raises:
            SnapshotUnavailable: another snapshot is being taken, or the directory is not accessible.
            SnapshotFull: there is not enough disk space.
        """
        with self._lock:
            if self._writing:
                raise SnapshotUnavailable("another snapshot is already being taken")
            check_free_space(self._directory, state.size_bytes, self._free_bytes)
            self._writing = True
        return SnapshotWriter(self._directory / _UNFINISHED, state, step_seconds, self._finish)

    def read(self, name: str = "", offset: int = 0) -> tuple[SnapshotReader, int]:
        """Open the newest snapshot, and return a reader and the offset to start from.

        The offset is `offset` if the newest snapshot is still `name`, and 0 otherwise.

        Raises:
            SnapshotUnavailable: there is no readable snapshot.
        """
        with self._lock:
            newest = self._newest
            if newest is None:
                raise SnapshotUnavailable("this node has no snapshot")
            resumed = newest.name == name and 0 <= offset <= newest.size_bytes and offset % newest.chunk_bytes == 0
            try:
                reader = SnapshotReader(newest, self._directory / f"{newest.name}{DATABASE_SUFFIX}", self._drop)
            except OSError as error:
                raise SnapshotUnavailable(f"cannot read this node's snapshot: {error}") from error
        return reader, offset if resumed else 0

    def _finish(self, unfinished: Path, term: int | None) -> SnapshotMeta | None:
        try:
            return None if term is None else self._publish(unfinished, term)
        except OSError as error:
            error_type = SnapshotFull if error.errno in DISK_FULL_ERRNOS else SnapshotUnavailable
            raise error_type(f"cannot write the snapshot: {error}") from error
        except (sqlite.Error, StateRejected) as error:
            raise SnapshotUnavailable(f"the copy of the state is not a valid database: {error}") from error
        finally:
            unfinished.unlink(missing_ok=True)
            self._writing = False

    def _publish(self, unfinished: Path, term: int) -> SnapshotMeta:
        with unfinished.open("rb") as file:
            disk.sync_data(file.fileno())
        metadata = describe(unfinished, term)
        pending = self._directory / "unfinished.meta"
        with pending.open("wb") as file:
            file.write(metadata.encode())
            file.flush()
            disk.sync_data(file.fileno())

        with self._lock:
            unfinished.rename(self._directory / f"{metadata.name}{DATABASE_SUFFIX}")
            pending.rename(self._directory / f"{metadata.name}{META_SUFFIX}")
            disk.sync_directory(self._directory)
            self._newest = metadata
            # Readers of an older snapshot have its file open, so they can continue.
            _remove_all_but(self._directory, metadata)
        return metadata

    def _drop(self, damaged: SnapshotMeta) -> None:
        # No receiver could get past the damaged chunk. Once this snapshot is gone, receivers retry until a new one
        # exists.
        _logger.error("snapshot_damaged", extra={"snapshot": damaged.name})
        with self._lock:
            if self._newest is not None and self._newest.name == damaged.name:
                self._newest = None
                _remove_all_but(self._directory, None, _UNFINISHED)


class SnapshotWriter:
    """A snapshot being taken. Call `step` and `abandon` in the state's thread, and `finish` in another thread."""

    def __init__(
        self,
        unfinished: Path,
        state: StateMachine,
        step_seconds: float,
        finish: Callable[[Path, int | None], SnapshotMeta | None],
    ) -> None:
        self._unfinished = unfinished
        self._state = state
        self._generation = state.generation
        self._finish = finish
        self._applied: int | None = None
        self._ended = False
        try:
            unfinished.unlink(missing_ok=True)
            self._backup = state.start_backup(unfinished, step_seconds=step_seconds)
        except BaseException:
            finish(unfinished, None)
            raise

    @property
    def applied(self) -> int:
        """The index of the last entry in the snapshot.

        Raises:
            ValueError: the last step has not run yet.
        """
        if self._applied is None:
            raise ValueError("the snapshot has not been fully copied yet")
        return self._applied

    def step(self) -> bool:
        """Copy for a few milliseconds, and return whether more remains.

        Entries may be applied between steps. Call `abandon` after an error.

        Raises:
            SnapshotFull: the disk is full.
            SnapshotUnavailable: the copy failed for another reason.
        """
        if self._backup.step():
            return True
        if self._applied is None:
            self._applied = self._state.applied
        return False

    def finish(self, term: int) -> SnapshotMeta:
        """Fsync the snapshot and make it the newest. Call this after the last step.

        `term` is the term of the entry at `applied`. The time taken is proportional to the size of the state, so do not
        call this in the thread that applies entries. After an error the snapshot is abandoned.

        Raises:
            SnapshotFull: the disk is full.
            SnapshotUnavailable: the snapshot cannot be written, or is damaged. The state is then reported as damaged.
        """
        if self._applied is None or self._ended:
            raise ValueError("cannot finish a snapshot that is not fully copied or has already ended")
        self._ended = True
        try:
            self._require_intact()
        except BaseException:
            self._finish(self._unfinished, None)
            raise

        metadata = self._finish(self._unfinished, term)
        assert metadata is not None
        return metadata

    def abandon(self) -> None:
        """Stop and remove the unfinished file. This has no effect after `finish` or an earlier `abandon`."""
        if not self._ended:
            self._ended = True
            self._backup.abandon()
            self._finish(self._unfinished, None)

    def _require_intact(self) -> None:
        try:
            with closing(files.open_immutable(self._unfinished)) as connection:
                damage = find_damage(connection)
        except sqlite.Error as error:
            raise SnapshotUnavailable(f"the copy of the state is not a valid database: {error}") from error
        if damage:
            report_damage(self._state.directory, damage, self._generation)
            raise SnapshotUnavailable(f"the copy of the state is not a valid database: {damage.reason}")


class SnapshotReader:
    """A snapshot opened for one receiver. It stays readable after a newer snapshot replaces it."""

    def __init__(self, metadata: SnapshotMeta, path: Path, on_damaged: Callable[[SnapshotMeta], None]) -> None:
        self.metadata = metadata
        self._on_damaged = on_damaged
        self._descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)

    def chunk(self, offset: int) -> bytes:
        """Return the verified chunk that starts at `offset`, or empty bytes at the end of the snapshot.

        Raises:
            SnapshotDamaged: the chunk does not match the metadata. The snapshot is removed from the store.
            OSError: the file cannot be read.
        """
        if offset >= self.metadata.size_bytes:
            return b""
        chunk = os.pread(self._descriptor, self.metadata.chunk_bytes, offset)
        try:
            self.metadata.verify_chunk(offset, chunk)
        except SnapshotDamaged:
            self._on_damaged(self.metadata)
            raise
        return chunk

    def close(self) -> None:
        """Close the file. Calling this again has no effect."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


def _read_metadata(path: Path) -> SnapshotMeta | None:
    try:
        metadata = SnapshotMeta.decode(path.read_bytes(), path.stem) if is_name(path.stem) else None
        size_bytes = path.with_suffix(DATABASE_SUFFIX).stat().st_size
    except SnapshotDamaged, FileNotFoundError:
        return None
    return metadata if metadata is not None and size_bytes == metadata.size_bytes else None


def _remove_all_but(directory: Path, retained: SnapshotMeta | None, *names: str) -> None:
    keep = set(names)
    if retained is not None:
        keep |= {f"{retained.name}{DATABASE_SUFFIX}", f"{retained.name}{META_SUFFIX}"}

    # Remove metadata files first, because a database file without one is recognized as a leftover.
    for path in sorted(directory.iterdir(), key=lambda path: path.suffix):
        if path.name not in keep:
            path.unlink(missing_ok=True)


def check_free_space(directory: Path, size_bytes: int, free_bytes: int) -> None:
    """Check that writing `size_bytes` to `directory` would leave at least `free_bytes` of disk space.

    Raises:
        SnapshotFull: there is not enough disk space.
        SnapshotUnavailable: the directory is not accessible.
    """
    try:
        free = disk.space(directory).free_bytes
    except OSError as error:
        raise SnapshotUnavailable(f"cannot check the free space in {directory}: {error}") from error
    if free < size_bytes + free_bytes:
        raise SnapshotFull(
            f"not enough disk space in {directory} for a snapshot: it needs {size_bytes} bytes, {free} are free, "
            f"and {free_bytes} must stay free (see storage.min_free_bytes)"
        )

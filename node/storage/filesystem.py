"""The filesystem blob store, with one file per blob at `<algorithm>/<first two hex digits>/<hex>`.

A file gets its final name only after its content is verified and synced, and a commit returns only after that name is
synced too. All shard directories are created and synced with the store, so a commit has to sync only one file and one
directory.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from itertools import batched, groupby
from pathlib import Path
from typing import Self

from consensus.errors import InvalidName
from consensus.model.names import Digest, StoreId
from consensus.system import atomic_file, clock, disk
from consensus.system.directories import remove_file
from consensus.system.disk import SAFE_OPEN_FLAGS, sync_directory
from consensus.system.locks import flock
from node.runtime import threads
from node.storage.base import (
    ERASE_DELAY_SECONDS,
    MAX_RECORD_BYTES,
    NodeStore,
    StillUnused,
    StoreRecord,
    disk_errors,
)
from node.storage.hashing import ALGORITHMS
from node.storage.layout import MARKER_FILE, SHARD_NAMES, initialize, write_probe_file
from node.storage.reader import CHANGE_MARKS, FileReader, change_mark, read_uncached
from node.storage.syscalls import has_file_server, open_cached
from replication.stores import BlobNotFound, StoreFailed, StoreUnavailable

SHARDS = len(SHARD_NAMES)
SHARD_PREFIXES = tuple(Digest(algorithm, prefix).packed for algorithm, prefix in SHARD_NAMES)  # Of the packed digests.
_TIME_RESOLUTION_SECONDS = 2.0  # The coarsest timestamps of any file system.
QUARANTINE_DIRECTORY = "quarantine"
_MAX_FUTURE_SECONDS = 300.0  # A file time that is further ahead comes from a wrong clock.
_LIST_BATCH_SIZE = 1000
_MAX_SINGLE_LOOKUPS = 32  # Up to here, `stat` is faster, because a cached path needs no thread.
_MAX_LOCK_SECONDS = 0.005  # How long a removal keeps a shard locked. Pushes to that shard wait meanwhile.
_MAX_UNREADABLE_SHARDS = 8  # If more directories than this cannot be listed, the disk itself is considered faulty.
_GC_CHECKPOINT_FILE = "gc-checkpoint"
_BLOB_OPEN_FLAGS = os.O_RDONLY | SAFE_OPEN_FLAGS


log = logging.getLogger(__name__)


class FilesystemStore(NodeStore):
    """A BlobStore in a local directory.

    Deleted shard directories are recreated. If `recreate_if_deleted` is true, so is the whole store directory.
    Operations raise StoreUnavailable while `injected_outage` returns a reason.
    """

    def __init__(
        self, directory: Path, store_id: StoreId, min_free_bytes: int, *, recreate_if_deleted: bool = False
    ) -> None:
        super().__init__(directory, min_free_bytes)
        self.injected_outage: Callable[[], str] = lambda: ""
        self._root = str(directory)
        self._store_id = store_id
        self._recreate_if_deleted = recreate_if_deleted
        self._device: int | None = None  # That of the directory, once `prepare` has succeeded.
        self._probers = ThreadPoolExecutor(2, thread_name_prefix="blob-probe")  # Not queued behind other work.

    @classmethod
    def at(cls, directory: Path, *, store_id: StoreId, min_free_bytes: int, recreate_if_deleted: bool = False) -> Self:
        """Open the store in `directory`, creating it if necessary. Blocks.

        Writes are rejected when free space falls below `min_free_bytes`. Set `recreate_if_deleted` if other nodes have
        copies of the blobs.

        Raises:
            InvalidStore: the directory belongs to another store.
            StoreFull: the disk is full.
            StoreFailed: the disk failed.
        """
        store = cls(directory, store_id, min_free_bytes, recreate_if_deleted=recreate_if_deleted)
        store.prepare()
        return store

    def prepare(self) -> None:
        """Check the directory, and create the store in it if necessary. Blocks, and raises the errors of `at`."""
        with disk_errors(f"opening the blob store in {self.directory}"):
            initialize(self.directory, self._store_id)
            self._device = self.directory.stat().st_dev
        self.has_file_server = has_file_server(self._root)
        self.is_prepared = True

    def close(self) -> None:
        """Wait for running jobs and shut down the thread pools. Idempotent."""
        self._probers.shutdown()
        super().close()

    @staticmethod
    def is_initialized(directory: Path) -> bool:
        """Return whether `at` has ever succeeded for this directory. Blocks."""
        return (directory / MARKER_FILE).exists()

    @staticmethod
    def was_deleted(directory: Path) -> bool:
        """Return whether a missing store was deleted, as opposed to being on an unmounted disk. Blocks.

        Deleted means that the marker file or the whole directory was removed. The store can only be on a separate disk
        if `directory` is a symlink, because uploads are renamed into the store and a rename cannot cross a mount point.
        """
        return not directory.is_symlink() or any((directory / algorithm).is_dir() for algorithm in ALGORITHMS)

    @property
    def store_id(self) -> StoreId:
        """The id that identifies this store as a blob location in the log."""
        return self._store_id

    @property
    def location(self) -> str:
        """The store as an operator knows it."""
        return f"the directory {self.directory}"

    async def probe_read(self, seconds: float) -> None:
        """Read the marker file from the disk, and prepare the store if the disk did not work at the start."""
        await threads.run(self._probers, self._probe_read)

    async def probe_write(self, seconds: float) -> None:
        """Overwrite the probe file, sync it, and read it back from the disk."""
        await threads.run(self._probers, self._probe_write)

    def require_readable(self) -> None:
        """Check that the disk as a whole works, and still holds this store, by reading the marker file. Blocks.

        Raises:
            StoreUnavailable: the marker file cannot be read, is missing, or belongs to another store.
        """
        marker = f"{self._root}/{MARKER_FILE}"
        try:
            stored_id = self._with_directory(marker, read_uncached).decode("ascii", "replace").strip()
        except OSError as error:
            raise StoreUnavailable(f"reading {marker}: {error.strerror}") from error
        if stored_id != self._store_id:
            raise StoreUnavailable(f"{marker} names another store: check that the right disk is mounted")

    async def stat(self, digest: Digest) -> int:
        """Return the size of a blob in bytes, using a thread only if the path is not cached."""
        descriptor = self._open_cached(digest)
        if descriptor is None:
            return await threads.run(self.readers, partial(self.size_of, digest))
        try:
            return os.fstat(descriptor).st_size
        finally:
            os.close(descriptor)

    async def present(self, digests: Sequence[Digest]) -> list[Digest]:
        """Return those of some blobs that the store has. A long list takes one job in a thread for each batch."""
        if len(digests) <= _MAX_SINGLE_LOOKUPS:
            return await super().present(digests)

        found = []
        for batch in batched(digests, _LIST_BATCH_SIZE, strict=False):
            found += await threads.run(self.readers, partial(self._existing, batch))
        return found

    async def open(self, digest: Digest) -> FileReader:
        """Open a blob for reading, using a thread only if the path is not cached."""
        if reader := self.open_if_cached(digest):
            return reader
        return await threads.acquire(self.readers, partial(self._open, digest), FileReader.close)

    def open_if_cached(self, digest: Digest) -> FileReader | None:
        """Open a blob without waiting for the disk. Return None if that is impossible or fails."""
        descriptor = self._open_cached(digest)
        return None if descriptor is None else FileReader(self, descriptor)

    async def delete(self, digest: Digest) -> None:
        """Delete a blob durably. Deleting a missing blob is not an error."""
        await threads.run(self.writers, partial(self._delete, digest))

    async def digests(self) -> AsyncIterator[Digest]:
        """Yield the digest of every blob.

        Directories that cannot be listed are skipped, unless there are too many of them.
        """
        shards = iter(range(SHARDS))
        errors = list[StoreFailed]()
        while found := await threads.run(self.readers, partial(self._list_next_batch, shards, errors)):
            for digest in found:
                yield digest

    async def latest_time_ms(self) -> int:
        """Return the latest ctime of any blob, even if it is in the future. This scans the whole store."""
        shards = iter(range(SHARDS))
        errors: list[StoreFailed] = []
        latest_ms = 0
        while found := await threads.run(self.readers, partial(self._list_next_batch, shards, errors)):
            batch_ms = await threads.run(self.readers, partial(self._latest_ctime_ms, found))
            latest_ms = max(latest_ms, batch_ms)
        return latest_ms

    async def read_record(self, record: StoreRecord) -> bytes:
        """Return the content of a record's file, or no bytes if it does not exist."""
        return await threads.run(self.readers, partial(self._read_record, record))

    async def write_record(self, record: StoreRecord, content: bytes) -> None:
        """Replace a record's file atomically and durably."""
        with disk_errors(f"writing {self.directory / record}"):
            await threads.run(self.writers, partial(self._replace_file, self.directory / record, content))

    async def erase(
        self, digests: Collection[Digest], still_unused: StillUnused, sizes: Mapping[Digest, int]
    ) -> set[Digest]:
        """Delete the files of blobs, including quarantined ones. A file that a push touches meanwhile is kept."""
        found = await threads.run(self.readers, lambda: {digest: self._change_times(digest) for digest in digests})
        if not any(found.values()):
            return set()
        await asyncio.sleep(ERASE_DELAY_SECONDS)

        erased = set()
        for digest in await still_unused():
            if not found[digest]:
                continue
            if await threads.run(self.writers, partial(self._erase, digest, found[digest])):
                erased.add(digest)
        return erased

    async def read_gc_checkpoint(self) -> str:
        """Return the garbage collection checkpoint, or "" if there is none."""
        return await threads.run(self.readers, self._read_gc_checkpoint)

    async def write_gc_checkpoint(self, text: str) -> None:
        """Durably save the garbage collection checkpoint.

        The file is next to the blob directory, so it is backed up together with the blobs.
        """
        await threads.run(self.writers, partial(self._write_gc_checkpoint, text))

    def size_of(self, digest: Digest) -> int:
        """Return the size of a blob in bytes. This is the blocking variant of `stat`."""
        with self._read_errors(f"looking up {digest}"):
            try:
                return self.path(digest).stat().st_size
            except FileNotFoundError:
                self._require_present()
                raise BlobNotFound(str(digest)) from None

    def confirm(self, digest: Digest, size_bytes: int) -> bool:
        """Return whether the blob is stored with this size. If so, touch it and sync its directory."""
        path = self._path_string(digest)
        with disk_errors(f"confirming {digest}"), self._lock_shard(path.rpartition("/")[0]):
            return _confirm(path, size_bytes)

    def adopt(self, source: Path | str, digest: Digest, size_bytes: int) -> None:
        """Rename the verified and synced file `source` into the store, and sync the shard directory."""
        path = self._path_string(digest)
        shard = path.rpartition("/")[0]
        with disk_errors(f"committing {digest}"), self._lock_shard(shard):
            if _confirm(path, size_bytes):
                os.unlink(source)
                return
            os.rename(source, path)
            try:
                sync_directory(shard)
            except OSError:
                # The kernel reports a write failure only once, so a second sync would succeed without persisting the
                # name. Undo the rename so that a retry creates the name again. No other commit can have relied on the
                # name, because that requires the shard lock.
                os.rename(path, source)
                raise

    def list_shard(self, shard: int) -> list[Digest]:
        """Return the digests in shard number `shard`, which must be below SHARDS. Blocks.

        Raises:
            StoreFailed: the directory cannot be listed.
        """
        algorithm, prefix = SHARD_NAMES[shard]
        directory = f"{self._root}/{algorithm}/{prefix}"
        with self._read_errors(f"listing {directory}"):
            names = self._with_directory(directory, os.listdir)

        found = []
        for name in names:
            with suppress(InvalidName):
                if name.startswith(prefix):
                    found.append(Digest.parse(f"{algorithm}:{name}"))
        return found

    def accessible_blobs(self, shard: int) -> list[Digest]:
        """Return the result of `list_shard` without the files that the disk cannot look up. Blocks."""
        listed = self.list_shard(shard)
        accessible = [digest for digest in listed if os.access(self._path_string(digest), os.F_OK)]
        if len(accessible) < len(listed):
            self.require_readable()
        return accessible

    def shard_version(self, shard: int) -> int | None:
        """Return a number that changes whenever a file enters or leaves the shard. Blocks.

        The result is None if the directory is inaccessible, or has changed so recently that a further change could get
        the same timestamp.
        """
        algorithm, prefix = SHARD_NAMES[shard]
        try:
            directory = os.stat(f"{self._root}/{algorithm}/{prefix}")
        except OSError:
            return None
        is_recent = abs(clock.wall_ms() / 1000 - directory.st_ctime) < _TIME_RESOLUTION_SECONDS
        return None if is_recent else directory.st_ctime_ns

    def quarantine(self, digest: Digest, inode: int) -> bool:
        """Move a blob's file to the quarantine directory, if the file still has this inode. Blocks.

        Returns whether the file was moved. A quarantined file no longer counts as a blob. The move is not durable,
        because the scrub would detect the corruption again.

        Raises:
            StoreFailed: the disk failed.
        """
        path = self.path(digest)
        quarantine_directory = self.directory / QUARANTINE_DIRECTORY
        with disk_errors(f"quarantining {digest}"), self._lock_shard(path.parent):
            quarantine_directory.mkdir(mode=0o700, exist_ok=True)
            try:
                if path.stat().st_ino != inode:
                    return False
                path.rename(self._quarantine_path(digest))
            except FileNotFoundError:
                return False
            return True

    def older_than(self, digests: Iterable[Digest], cutoff: float) -> list[Digest]:
        """Return the digests whose files exist and have a ctime before `cutoff`."""
        found = []
        with disk_errors("checking the age of blobs"):
            for digest in digests:
                with suppress(FileNotFoundError):
                    if _stat_with_valid_times(self._path_string(digest)).st_ctime < cutoff:
                        found.append(digest)
        return found

    def access_times(self, digests: Iterable[Digest]) -> list[tuple[Digest, int, float]]:
        """Return the digest, size and last access time of each blob that can be stat'ed. Blocks.

        The time (Unix, in seconds) is that of the last `touch`, or otherwise the time at which the blob was stored.
        """
        found = []
        for digest in digests:
            with suppress(OSError):
                file = _stat_with_valid_times(self._path_string(digest))
                found.append((digest, file.st_size, file.st_mtime))
        return found

    def touch(self, digests: Iterable[Digest]) -> None:
        """Record that these blobs have just been read, in this order. Blocks.

        Raises:
            StoreFailed: the disk failed.
        """
        read_ns = 0
        with disk_errors("updating blob access times"):
            for digest in digests:
                path = self._path_string(digest)
                with suppress(FileNotFoundError):
                    mark = change_mark(os.stat(path))
                    os.utime(path)
                    # The clock of a file system advances only every few milliseconds, which would lose the order.
                    read_ns = max(os.stat(path).st_mtime_ns, read_ns + CHANGE_MARKS)
                    read_ns += mark - read_ns % CHANGE_MARKS
                    with suppress(PermissionError):  # Only the owner of a file can choose its time.
                        os.utime(path, ns=(read_ns, read_ns))

    def remove_older_than(self, digests: Iterable[Digest], cutoff: float) -> int:
        """Remove the blobs whose ctime is before `cutoff`, and return the number of bytes freed."""
        size_bytes = 0
        with disk_errors("removing blobs"):
            for shard, shard_files in groupby(map(self._path_string, digests), os.path.dirname):
                files = [*shard_files]
                while files:
                    with self._lock_shard(shard):
                        deadline = clock.monotonic() + _MAX_LOCK_SECONDS
                        while files and clock.monotonic() < deadline:
                            size_bytes += _remove_if_older(files.pop(), cutoff)
        return size_bytes

    def path(self, digest: Digest) -> Path:
        """Return the path of a blob's file, whether or not it exists."""
        return Path(self._path_string(digest))

    def _path_string(self, digest: Digest) -> str:
        """Return the path as a string, because building a Path takes longer than opening the file."""
        self._check_injected_outage()
        return f"{self._root}/{digest.algorithm}/{digest.hex[:2]}/{digest.hex}"

    def _check_injected_outage(self) -> None:
        if outage := self.injected_outage():
            raise StoreUnavailable(outage)

    def _existing(self, digests: Sequence[Digest]) -> list[Digest]:
        found = []
        with self._read_errors("looking up blobs"):
            for digest in digests:
                try:
                    os.stat(self._path_string(digest))
                except FileNotFoundError:
                    continue
                found.append(digest)
            if len(found) < len(digests):
                self._require_present()
        return found

    def _open_cached(self, digest: Digest) -> int | None:
        return None if self.has_file_server else open_cached(self._path_string(digest), _BLOB_OPEN_FLAGS)

    @contextmanager
    def _read_errors(self, operation: str) -> Iterator[None]:
        """Translate errors as `disk_errors` does, but raise StoreUnavailable if the whole disk is affected."""
        with disk_errors(operation):
            try:
                yield
            except OSError:
                self.require_readable()
                raise

    def _require_present(self) -> None:
        """Raise StoreUnavailable if the store has vanished, in which case a missing file proves nothing."""
        self._check_injected_outage()
        if not os.path.exists(f"{self._root}/{MARKER_FILE}") and not self._may_recreate_store():
            raise StoreUnavailable(f"{self.directory / MARKER_FILE} is missing: check that the disk is mounted")

    def _may_recreate_store(self) -> bool:
        """Return whether a store without its marker file was deleted from a disk that is still mounted."""
        with suppress(OSError):
            nearest = self.directory if self.directory.exists() else self.directory.parent
            is_same_disk = nearest.stat().st_dev == self._device
            return self._recreate_if_deleted and is_same_disk and self.was_deleted(self.directory)
        return False

    def _probe_read(self) -> None:
        self.require_readable()
        if not self.is_prepared:
            self.prepare()

    def _probe_write(self) -> None:
        self._require_present()
        write_probe_file(self.directory)

    @contextmanager
    def _lock_shard(self, shard: Path | str) -> Iterator[None]:
        """Lock a shard, so that only one commit or delete runs in it at a time on the whole node."""
        descriptor = self._with_directory(str(shard), _open_directory)
        try:
            flock(descriptor)
            yield
        finally:
            os.close(descriptor)

    def _with_directory[T](self, directory: str, action: Callable[[str], T]) -> T:
        """Call `action` on the store directory, a shard directory or the marker file, recreating it if it is missing.

        Nothing is recreated if the disk may have disappeared, because the store must not look empty in that case.
        """
        self._check_injected_outage()
        try:
            return action(directory)
        except FileNotFoundError:
            self._require_present()
            log.warning("blobs_removed", extra={"directory": directory})
            initialize(self.directory, self._store_id)
            return action(directory)

    def _free_bytes(self) -> int:
        return self._with_directory(self._root, disk.free_bytes)

    def _read_record(self, record: StoreRecord) -> bytes:
        self._require_present()
        path = self.directory / record
        with disk_errors(f"reading {path}"), suppress(FileNotFoundError), path.open("rb") as file:
            return file.read(MAX_RECORD_BYTES)
        return b""

    def _quarantine_path(self, digest: Digest) -> Path:
        return self.directory / QUARANTINE_DIRECTORY / f"{digest.algorithm}-{digest.hex}"

    def _change_times(self, digest: Digest) -> dict[Path, int]:
        """Return the ctime in nanoseconds of each file that holds the blob."""
        self._require_present()
        times = {}
        for path in (self.path(digest), self._quarantine_path(digest)):
            with disk_errors(f"looking up {digest}"), suppress(FileNotFoundError):
                times[path] = path.stat().st_ctime_ns
        return times

    def _erase(self, digest: Digest, change_times: Mapping[Path, int]) -> bool:
        """Delete the files of a blob unless a push has touched it since `change_times`, and return whether it did."""
        blob_path = self.path(digest)
        with disk_errors(f"deleting {digest}"), self._lock_shard(blob_path.parent):
            current = self._change_times(digest)
            if blob_path in current and current[blob_path] != change_times.get(blob_path):
                return False
            for path in current:
                remove_file(path)
        return True

    def _read_gc_checkpoint(self) -> str:
        with disk_errors("reading the GC checkpoint"), suppress(FileNotFoundError):
            return self.directory.with_name(_GC_CHECKPOINT_FILE).read_text("ascii", "replace")
        return ""

    def _write_gc_checkpoint(self, text: str) -> None:
        with disk_errors("writing the GC checkpoint"):
            self._replace_file(self.directory.with_name(_GC_CHECKPOINT_FILE), f"{text}\n".encode("ascii"))

    def _replace_file(self, path: Path, content: bytes) -> None:
        """Replace a file under the store directory's lock, because several of the node's processes write it."""
        self._require_present()
        with self._lock_shard(self.directory):
            atomic_file.put(path, content)

    def _open(self, digest: Digest) -> FileReader:
        with disk_errors(f"opening {digest}"):
            try:
                return FileReader(self, os.open(self.path(digest), _BLOB_OPEN_FLAGS))
            except FileNotFoundError:
                self._require_present()
                raise BlobNotFound(str(digest)) from None

    def _delete(self, digest: Digest) -> None:
        path = self.path(digest)
        with disk_errors(f"deleting {digest}"), self._lock_shard(path.parent):
            path.unlink(missing_ok=True)
            sync_directory(path.parent)

    def _latest_ctime_ms(self, digests: Iterable[Digest]) -> int:
        latest_ns = 0
        for digest in digests:
            with suppress(OSError):
                latest_ns = max(latest_ns, os.stat(self._path_string(digest)).st_ctime_ns)
        return latest_ns // 1_000_000

    def _list_next_batch(self, shards: Iterator[int], errors: list[StoreFailed]) -> list[Digest]:
        """List further shards until _LIST_BATCH_SIZE blobs are found. Return [] when no shards are left.

        Shards are batched because one thread job per shard would cost far more than the listing itself.
        """
        found: list[Digest] = []
        for shard in shards:
            try:
                found += self.list_shard(shard)
            except StoreUnavailable:
                raise
            except StoreFailed as error:
                errors.append(error)
                if len(errors) > _MAX_UNREADABLE_SHARDS:
                    raise
                log.warning("directory_unreadable", extra={"reason": str(error)})
            if len(found) >= _LIST_BATCH_SIZE:
                break
        return found


def _open_directory(path: str) -> int:
    return os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)


def _stat_with_valid_times(file: str) -> os.stat_result:
    """Stat a file. Times in the future are reset first, or the file would not age until the clock reached them."""
    file_stat = os.stat(file)
    if max(file_stat.st_ctime, file_stat.st_mtime) <= clock.wall_ms() / 1000 + _MAX_FUTURE_SECONDS:
        return file_stat
    os.utime(file)
    return os.stat(file)


def _remove_if_older(file: str, cutoff: float) -> int:
    with suppress(FileNotFoundError):
        file_stat = os.stat(file)
        if file_stat.st_ctime < cutoff:
            os.unlink(file)
            return file_stat.st_size
    return 0


def _confirm(path: str, size_bytes: int) -> bool:
    try:
        if os.stat(path).st_size != size_bytes:
            return False
        os.utime(path)  # Refresh the timestamps, so that the blob does not look long unused.
    except FileNotFoundError:
        return False
    sync_directory(os.path.dirname(path))  # A process may have died after the rename and before syncing the directory.
    return True

"""The base class of a node's blob stores: staging on local disk, thread pools and error translation.

Uploads and downloads are always staged as local files, whichever back end stores the blobs. In addition to the
`BlobStore` interface, a `NodeStore` checks the free space for these files and turns them into blobs once they are
complete.
"""

from __future__ import annotations

import asyncio
import errno
import os
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import ExitStack, suppress
from enum import StrEnum
from functools import partial
from pathlib import Path

from consensus.model.names import Digest, StoreId
from consensus.system import clock, disk, linux
from node.runtime.threads import run as run_in_thread
from replication.stores import (
    BlobNotFound,
    BlobReader,
    BlobStore,
    InvalidStore,
    StoreFailed,
    StoreFull,
    StoreUnavailable,
)

CACHED_READ_MAX_BYTES = 1024 * 1024  # The longest read that is attempted on the event loop.
ERASE_DELAY_SECONDS = 1.0  # The time in which a push that has just found its blob here records that in the log.
THREADS = 8
MAX_CONCURRENT_STATS = 8
MAX_RECORD_BYTES = 1024 * 1024
PROBE_CONTENT = b"Meridian writes this object to check the store. It is not a blob.\n"
MAX_UNKNOWN_OBJECTS = 100_000  # Per scan.
MIN_UNCHECKED_BYTES = 64 * 1024
MAX_UNCHECKED_BYTES = 16 * 1024 * 1024
_NOT_CACHED_ERRNOS = {errno.EAGAIN, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS}


StillUnused = Callable[[], Awaitable[Collection[Digest]]]


class StoreRecord(StrEnum):
    """The names of the small records that a store keeps beside its blobs, for all nodes that share it."""

    OWNER = "OWNER"  # See `node.cluster.store_owner`.
    PROTECTED = "PROTECTED"  # See `node.storage.protection`.


def time_for_ages() -> float:
    """Return the Unix time in seconds against which blobs age. A clock that is ahead of the majority's adds no age."""
    return min(clock.wall_ms(), clock.cluster_ms()) / 1000


def age_cutoff(jumps: clock.ClockJumps, min_age_seconds: float) -> float:
    """Return the Unix time in seconds before which a blob must have been stored to have this age.

    A jump of the clock can make a new blob look old, so the result is 0 until that age has passed since the jump.
    """
    cutoff = time_for_ages() - min_age_seconds
    return cutoff if jumps.steady_seconds() >= min_age_seconds else 0.0


async def require_not_erased(blobs: BlobStore, digest: Digest, size_bytes: int, started: float) -> None:
    """Check a blob that has just been recorded in the log, if that took longer than `NodeStore.erase` waits.

    `started` is the monotonic time before the blob was committed to the store.

    Raises:
        StoreUnavailable: the blob has been erased, or is about to be.
        StoreFailed: the disk or service failed.
    """
    was_slow = clock.monotonic() - started > ERASE_DELAY_SECONDS / 2
    if was_slow and not await blobs.retain(digest, size_bytes):
        raise StoreUnavailable(f"{digest} was purged during this push: push it again")


class disk_errors:  # noqa: N801  # It is used like a function, and a generator would cost three times as much.
    """A context manager that translates an OSError into a store error whose message starts with `operation`.

    Raises:
        StoreFull: the disk is full, or a quota or file size limit was exceeded.
        StoreFailed: any other OSError occurred.
    """

    __slots__ = ("_operation",)

    def __init__(self, operation: str) -> None:
        self._operation = operation

    def __enter__(self) -> None:
        pass

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        if isinstance(error, OSError):
            error_type = StoreFull if error.errno in disk.FULL_ERRNOS else StoreFailed
            raise error_type(f"{self._operation}: {error.strerror}") from error


class NodeStore(ABC):
    """A node's BlobStore, with the extra operations that staging and maintenance need.

    Any number of the node's processes may have the store open. Each process uses it from one event loop and calls the
    blocking methods from threads. `directory` holds the store's local files. Writes are rejected when free space falls
    below `min_free_bytes`.
    """

    # Runs `confirm` and `adopt`, which may wait for a remote service and must not block other work.
    committers: Executor
    is_prepared = True  # False while a store that was opened during an outage of its disk has not been checked.
    stores_locally = True  # A committed file stays on the local disk, so it must be synced before the commit.
    # Safety margin: a blob counts as old only if it predates the caller's cutoff by this much.
    age_margin_seconds = 0.0

    def __init__(self, directory: Path, min_free_bytes: int, threads: int = THREADS) -> None:
        self.directory = directory
        self.is_full_in_drill: Callable[[], bool] = lambda: False
        self.staging = ExitStack()  # Closes the resources of uploads with the store.
        self._min_free_bytes = min_free_bytes
        self._scratch = memoryview(bytearray(CACHED_READ_MAX_BYTES))
        self._nowait_supported = True
        # Whether opening, reading or closing a local file can wait for a server, even if the file is cached.
        self.has_file_server = False
        # Separate pools, so that reads continue while every writer thread is waiting for the disk.
        self.readers = ThreadPoolExecutor(threads, thread_name_prefix="blob-read")
        self.writers = self.committers = ThreadPoolExecutor(threads, thread_name_prefix="blob-write")
        # Writer threads wait for jobs in this pool.
        self.hashers = ThreadPoolExecutor(threads, thread_name_prefix="blob-hash")

    def close(self) -> None:
        """Wait for running jobs and shut down the thread pools. Idempotent."""
        self.readers.shutdown()
        self.writers.shutdown()
        self.committers.shutdown()
        self.hashers.shutdown()
        self.staging.close()

    @property
    @abstractmethod
    def store_id(self) -> StoreId:
        """The id that identifies this store as a blob location in the log."""

    @property
    @abstractmethod
    def location(self) -> str:
        """The store as an operator knows it, such as "the bucket images"."""

    @abstractmethod
    async def probe_read(self, seconds: float) -> None:
        """Read the store's marker, bypassing caches. A bucket gives up after `seconds`, and a disk may hang.

        Raises:
            StoreError: the read failed, or the marker is missing or belongs to another store.
        """

    @abstractmethod
    async def probe_write(self, seconds: float) -> None:
        """Write PROBE_CONTENT durably to this node's probe object, and read it back. `seconds` is as for `probe_read`.

        Raises:
            StoreFull: the disk is full.
            StoreFailed: the disk or service failed.
        """

    @abstractmethod
    async def stat(self, digest: Digest) -> int:
        """Return the size of a blob in bytes.

        Raises:
            BlobNotFound: the blob is not in the store.
            StoreFailed: the disk or service failed.
        """

    async def present(self, digests: Sequence[Digest]) -> list[Digest]:
        """Return those of some blobs that the store has, in their order.

        Raises:
            StoreFailed: the disk or service failed.
        """
        remaining = iter(digests)
        found = set[Digest]()

        async def look_up_remaining() -> None:
            for digest in remaining:
                with suppress(BlobNotFound):
                    await self.stat(digest)
                    found.add(digest)
                await asyncio.sleep(0)  # A store may respond from its cache, and an image may have very many blobs.

        await asyncio.gather(*(look_up_remaining() for _ in range(MAX_CONCURRENT_STATS)))
        return [digest for digest in digests if digest in found]

    @abstractmethod
    async def open(self, digest: Digest) -> BlobReader:
        """Open a blob for reading.

        Raises:
            BlobNotFound: the blob is not in the store.
            StoreFailed: the disk or service failed.
        """

    @abstractmethod
    async def delete(self, digest: Digest) -> None:
        """Delete a blob durably. Deleting a missing blob is not an error.

        Raises:
            StoreFailed: the disk or service failed.
        """

    @abstractmethod
    def digests(self) -> AsyncIterator[Digest]:
        """Yield the digest of every blob in the store, in no particular order."""

    async def is_maintainer(self) -> bool:
        """Return whether this node is responsible for maintaining the store, which nodes may share.

        Raises:
            StoreFailed: the service failed.
        """
        return True

    async def is_empty(self) -> bool:
        """Return whether the store has no content. Raises StoreFailed."""
        return await anext(self.digests(), None) is None

    @abstractmethod
    async def read_record(self, record: StoreRecord) -> bytes:
        """Return up to MAX_RECORD_BYTES of a record, or no bytes if it does not exist. Raises StoreFailed."""

    @abstractmethod
    async def write_record(self, record: StoreRecord, content: bytes) -> None:
        """Replace a record atomically and durably. Raises StoreFull and StoreFailed."""

    @abstractmethod
    async def erase(
        self, digests: Collection[Digest], still_unused: StillUnused, sizes: Mapping[Digest, int]
    ) -> set[Digest]:
        """Delete the content of blobs now and durably, whatever their age, and return those that had any.

        A concurrent push may rely on one of the blobs. The store gives it ERASE_DELAY_SECONDS to reach the log, and
        then deletes only the blobs that `still_unused` returns. From the start of that delay, `confirm` either saves
        the blob or returns False. A bucket is also searched for unlinked copies of the blobs whose size in bytes is in
        `sizes`.

        Raises:
            StoreFailed: the disk or service failed.
        """

    async def retained_copies(self) -> str:
        """Describe the copies of erased blobs that the storage service may keep, or return "". Raises StoreFailed."""
        return ""

    async def unknown_objects(self, min_age_seconds: float) -> dict[str, int]:
        """Return the sizes in bytes of old content that has no digest, by name. Only a bucket can have any.

        The result has at most MAX_UNKNOWN_OBJECTS items. Raises StoreFailed.
        """
        return {}

    async def delete_unknown_objects(self, names: Collection[str]) -> int:
        """Delete those results of `unknown_objects` that are still unknown, and count them. Raises StoreFailed."""
        return 0

    async def stored_before(self, digests: Collection[Digest], cutoff: float) -> list[Digest]:
        """Return the blobs that were last stored before a Unix time in seconds, with no margin. Raises StoreFailed."""
        return await run_in_thread(self.readers, partial(self.older_than, digests, cutoff + self.age_margin_seconds))

    @abstractmethod
    async def latest_time_ms(self) -> int:
        """Return the latest Unix time at which a blob was stored, by the store's clock, or 0. Raises StoreFailed."""

    @abstractmethod
    async def read_gc_checkpoint(self) -> str:
        """Return this node's last garbage collection checkpoint, or "" if there is none.

        The text may have trailing whitespace.

        Raises:
            StoreFailed: the disk or service failed.
        """

    @abstractmethod
    async def write_gc_checkpoint(self, text: str) -> None:
        """Durably save this node's garbage collection checkpoint, a text of up to 64 characters.

        The checkpoint is stored with the blobs, so it stays as recent as they are when the node's data directory is
        restored from a backup.

        Raises:
            StoreFull: the disk is full.
            StoreFailed: the disk or service failed.
        """

    @abstractmethod
    def size_of(self, digest: Digest) -> int:
        """Return the size of a blob in bytes. This is the blocking variant of `stat`."""

    def sizes_of(self, digests: Collection[Digest]) -> dict[Digest, int]:
        """Return the sizes in bytes of those blobs that are present. Blocks, and raises StoreFailed."""
        sizes = {}
        for digest in digests:
            with suppress(BlobNotFound):
                sizes[digest] = self.size_of(digest)
        return sizes

    @abstractmethod
    def confirm(self, digest: Digest, size_bytes: int) -> bool:
        """Return whether the blob is already stored with this size, and protect it if so. Blocks.

        After a True result the blob is durable, and cleanup leaves it alone for long enough to record it in the log.

        Raises:
            StoreFull: the disk is full.
            StoreFailed: the disk or service failed.
        """

    async def retain(self, digest: Digest, size_bytes: int) -> bool:
        """Run `confirm` in a thread."""
        return await run_in_thread(self.committers, partial(self.confirm, digest, size_bytes))

    @abstractmethod
    def adopt(self, source: Path | str, digest: Digest, size_bytes: int) -> None:
        """Durably turn the file `source` into the blob `digest`. Blocks.

        The caller must have verified the file, and synced it if `stores_locally` is true. If the blob has been stored
        in the meantime, the file is removed instead. After an error the file is still in place, unless the disk has
        lost part of it.

        Raises:
            StoreFull: the disk is full.
            StoreFailed: the disk or service failed.
        """

    @abstractmethod
    def older_than(self, digests: Iterable[Digest], cutoff: float) -> list[Digest]:
        """Return the digests whose blobs are present and were last stored or confirmed before `cutoff`.

        `cutoff` is a Unix time in seconds. A blob must predate it by at least `age_margin_seconds`. Blocks.

        Raises:
            StoreFailed: the disk or service failed.
        """

    @abstractmethod
    def remove_older_than(self, digests: Iterable[Digest], cutoff: float) -> int:
        """Remove these blobs, except any that were stored again since `cutoff`, and return the bytes freed.

        The removal is not durable, because a later scan finds any blob that reappears. Blocks.

        Raises:
            StoreFailed: the disk or service failed.
        """

    def contains(self, digest: Digest) -> bool:
        """Return whether the blob is present. Blocks.

        A blob that the disk fails to stat counts as absent: it cannot be read, and it must not stop a scan of other
        blobs.

        Raises:
            StoreUnavailable: the storage service is unavailable.
        """
        try:
            self.size_of(digest)
        except StoreUnavailable:
            raise
        except BlobNotFound, StoreFailed:
            return False
        return True

    def was_listed(self, digest: Digest) -> bool:
        """Return the result of `contains` for a scan of all blobs. Blocks, and raises StoreFailed.

        A bucket answers from its last listing, which can be a day old or absent.
        """
        return self.contains(digest)

    async def renew_listing(self) -> None:  # noqa: B027  # a disk needs no listing
        """List all blobs of a bucket again, for all of the node's processes. Raises StoreFailed."""

    def listed_ms(self) -> int:
        """Return the Unix time at which a bucket's last listing started, or 0. Blocks, and raises StoreFailed."""
        return 0

    def listed_with_prefix(self, prefix: bytes) -> set[bytes]:
        """Return the packed digests in a bucket's last listing that have a prefix. Blocks, and raises StoreFailed."""
        return set()

    def random_listed_blob(self) -> Digest | None:
        """Return a random blob of a bucket's last listing, or None. Blocks, and raises StoreFailed."""
        return None

    def prepare_staging(self, directory: Path, purpose: str) -> None:
        """Create the directory for "uploads" or "downloads", unless the store's disk is down. Blocks.

        Raises:
            InvalidStore: `directory` is not on the same file system as the blobs.
            StoreFull: the disk is full.
            StoreFailed: the disk failed.
        """
        if not self.is_prepared:
            return
        with disk_errors(f"opening the {purpose} directory {directory}"):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            if directory.stat().st_dev != self.directory.stat().st_dev:
                raise InvalidStore(f"{directory} must be on the same file system as {self.directory}")

    def require_free_space(self, size_bytes: int = 0) -> None:
        """Check that `size_bytes` more can be written without falling below the minimum free space. Blocks.

        Raises:
            StoreFull: too little space would remain.
        """
        if self.is_full_in_drill():
            raise StoreFull("not enough disk space: a drill has injected the fault disk-full")
        with disk_errors("checking free disk space"):
            free_bytes = self._free_bytes()
        if free_bytes < self._min_free_bytes + size_bytes:
            raise StoreFull(
                f"not enough disk space: less than the minimum of {self._min_free_bytes} bytes "
                f"(storage.min_free_bytes) would be free after writing {size_bytes} more bytes"
            )

    @property
    def space_check_bytes(self) -> int:
        """The bytes that one upload or download may write between two calls of `require_free_space`."""
        return min(MAX_UNCHECKED_BYTES, max(MIN_UNCHECKED_BYTES, self._min_free_bytes // 128))

    def _free_bytes(self) -> int:
        return disk.free_bytes(self.directory)

    def close_file(self, descriptor: int) -> None:
        """Close a file that was open for reading, without waiting for a file server."""
        if self.has_file_server:
            with suppress(RuntimeError):  # The store has been closed.
                self.readers.submit(os.close, descriptor)
                return
        os.close(descriptor)

    def read_cached(self, descriptor: int, offset: int, length: int) -> bytes:
        """Read the prefix of a byte range that is in the page cache, without waiting for the disk.

        Returns at most CACHED_READ_MAX_BYTES.
        """
        if not self._nowait_supported or self.has_file_server:
            return b""
        try:
            count = linux.read_nowait(descriptor, self._scratch[:length], offset)
        except OSError as error:
            if error.errno not in _NOT_CACHED_ERRNOS:
                raise StoreFailed(f"reading a blob: {error.strerror}") from error
            # Any other error means that this file system never supports RWF_NOWAIT.
            self._nowait_supported = error.errno == errno.EAGAIN
            return b""
        return bytes(self._scratch[:count])

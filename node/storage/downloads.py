"""Storage for blobs that are being fetched from other nodes.

Each download is a subdirectory with two files: `data`, which is filled in pieces, and `state`. Its name is
`<hex digest>.<uuid>`, and a small blob that arrives whole needs no `state`. One
process at a time locks a download (flock). Gateways open `data` to read the ranges that have been reported as
available. An interrupted download is resumed by the next fetch of the same blob, or removed after it has been idle for
a long time.
"""

import asyncio
import os
import re
import threading
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import Executor, Future, wait
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from consensus.model.names import Digest
from consensus.system import clock, entropy
from node.runtime import threads
from node.storage.base import NodeStore, disk_errors
from node.storage.download_files import LockedDownload
from node.storage.reader import FileReader
from node.storage.upload_session import discard
from replication.stores import BlobDenied, BlobNotFound, StoreError, StoreFailed, UploadBusy, UploadNotFound

DOWNLOADS_DIRECTORY = "downloads"
FOLLOWED_UPLOADS_DIRECTORY = "upload-mirrors"
CHECK_BYTES = 1024 * 1024  # A download checks this often that its blob is still allowed here.
MAX_WHOLE_BLOBS = 6  # That a process stores at a time. This leaves threads for the transfers that have readers.

_DOWNLOAD_ID = re.compile(r"([0-9a-f]{64,128}\.)?[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}")


class FilesystemDownload:
    """A Download in local files. `check_allowed` raises StoreError once the blob may not be stored here."""

    def __init__(self, store: NodeStore, locked: LockedDownload, check_allowed: Callable[[], None]) -> None:
        self.pieces = locked.pieces
        self.spans = locked.pieces.split(locked.pieces.piece_bytes)
        self._store = store
        self._locked = locked
        self._check_allowed = check_allowed
        self.has_digest = locked.has_digest
        self._jobs: set[Future[Any]] = set()

    @property
    def download_id(self) -> str:
        """The name of the download's directory."""
        return self._locked.directory.name

    def split(self, span_bytes: int) -> None:
        """Divide pieces into spans of `span_bytes` from now on, forgetting bytes received out of order."""
        self.spans = self.pieces.split(min(span_bytes, self.pieces.piece_bytes))

    async def write(self, span: int, chunk: bytes) -> bool:
        """Append `chunk` to a span, and return False if a part failed verification."""
        begin = self.spans.received_end(span)
        stop = begin + len(chunk)
        piece = self.pieces.index_at(begin)
        if begin // CHECK_BYTES != stop // CHECK_BYTES:
            self._check_allowed()
        if begin > self.pieces.received_end(piece):
            await self._run(partial(self._locked.write_at, begin, chunk))
            self.spans.add(span, len(chunk))
            return True

        if stop == self.spans.stop(span):
            stop = min(self.spans.received_extent(stop), self.pieces.stop(piece))
        reached, verified, is_valid = await self._run(partial(self._locked.append, piece, begin, chunk, stop))
        self.spans.add(span, len(chunk))
        self.pieces.set_progress(piece, reached, verified)
        if not is_valid:
            self.drop_unverified(piece)
        return is_valid

    def drop_unverified(self, piece: int) -> None:
        """Drop the unverified bytes of a piece."""
        self.pieces.drop_unverified(piece)
        self.spans.align(self.pieces.start(piece), self.pieces.stop(piece), self.pieces.received_end(piece))

    async def discard_part_digests(self) -> None:
        """Stop using the part digests and drop all unverified bytes. Only the blob's digest counts now."""
        for piece in self.pieces.unverified_pieces():
            self.pieces.drop_unverified(piece)
        self.split(self.spans.piece_bytes)
        self.pieces.verifiable = False
        await self._run(self._locked.discard_part_digests)

    async def hash_up_to(self, end: int) -> int:
        """Continue hashing the blob up to the given offset, and return the offset reached."""
        self._check_allowed()
        return await self._run(partial(self._locked.hash_up_to, end))

    async def commit(self, digest: Digest) -> int:
        """Verify the complete download, store it durably as the blob, and return its size in bytes."""
        self._check_allowed()
        return await self._run(partial(self._locked.commit, digest), self._store.committers)

    async def suspend(self) -> None:
        """Release the download so that a later fetch can resume it."""
        await self._run_last(self._locked.release)

    async def discard(self) -> None:
        """Delete the download's remaining files."""
        await self._run_last(self._locked.remove)

    async def _run[T](self, job: Callable[[], T], executor: Executor | None = None) -> T:
        future = (executor or self._store.writers).submit(job)
        self._jobs.add(future)
        future.add_done_callback(self._jobs.discard)
        return await threads.wait_for_result(future)

    async def _run_last(self, job: Callable[[], None]) -> None:
        """Run `job` after those whose callers were cancelled. They were queued earlier, so this cannot deadlock."""
        pending = [*self._jobs]

        def run() -> None:
            wait(pending)
            job()

        await self._run(run)


class FilesystemDownloads:
    """A DownloadStore in one directory, which must be on the same file system as the blobs."""

    def __init__(
        self,
        directory: Path,
        store: NodeStore,
        *,
        incarnation: str,
        uploads: Path | None = None,
        check_allowed: Callable[[Digest], None] = lambda _: None,
        push_room_bytes: int = 0,
    ) -> None:
        """Open the downloads in `directory`, creating it if necessary. This blocks, and raises StoreError.

        `incarnation` means the same as in `FilesystemUploads.open`. A download takes over the start of its blob from
        an upload in `uploads`. `check_allowed` raises StoreError for a blob that must not be stored here, also
        while its download runs. Downloads for the cache leave `push_room_bytes` free above the store's minimum.
        """
        store.prepare_staging(directory, "downloads")
        self._push_room_bytes = push_room_bytes
        self._directory = directory
        self._store = store
        self._incarnation = incarnation
        self._uploads = uploads
        self._check_allowed = check_allowed
        self._space_lock = threading.Lock()
        self._whole_blobs = asyncio.Semaphore(MAX_WHOLE_BLOBS)
        self._active: list[LockedDownload] = []

    async def open_download(
        self, digest: Digest, size_bytes: int, parts: bytes = b"", *, is_for_cache: bool = False
    ) -> FilesystemDownload:
        """Resume an interrupted download of the blob, or start a new one."""
        self._check_allowed(digest)
        spare_bytes = self._push_room_bytes if is_for_cache else 0
        job = partial(self._resume_or_begin, digest, size_bytes, parts, spare_bytes)
        locked = await threads.acquire(self._store.writers, job, LockedDownload.release)
        return FilesystemDownload(self._store, locked, partial(self._check_allowed, digest))

    async def find_missing(self, sizes: Mapping[Digest, int]) -> set[Digest]:
        """Return those of the blobs that are not stored, after checking residency and the free space."""
        for digest in sizes:
            self._check_allowed(digest)
        return await threads.run(self._store.writers, partial(self._find_missing, sizes))

    async def store_whole(self, digest: Digest, content: bytes, is_wanted: Callable[[Digest], bool]) -> None:
        """Verify a small blob and store it durably, unless it is already stored."""
        async with self._whole_blobs:
            begin = partial(self._begin_whole, digest, len(content))
            locked = await threads.acquire(self._store.committers, begin, _remove_if_any)
            if locked is None:
                return
            try:
                self._check_allowed(digest)
                if not is_wanted(digest):
                    raise BlobDenied(f"no repository has {digest} any more")
            except StoreError:
                await asyncio.shield(threads.run(self._store.writers, locked.remove))
                raise
            await asyncio.shield(threads.run(self._store.committers, partial(locked.commit_whole, content)))

    async def reader(self, download_id: str, size_bytes: int) -> FileReader:
        """Open the data of any process's download. It stays readable after its end. Raises BlobNotFound."""
        if not _DOWNLOAD_ID.fullmatch(download_id):
            raise BlobNotFound(download_id[:64])
        job = partial(self._open, self._directory / download_id / "data", size_bytes)
        return await threads.acquire(self._store.readers, job, FileReader.close)

    async def remove_expired(self, idle_seconds: float) -> int:
        """Delete unlocked downloads that have been idle for `idle_seconds`, and return their number."""
        return await threads.run(self._store.writers, partial(self._remove_idle, clock.wall_ms() / 1000 - idle_seconds))

    def _new_directory(self, digest: Digest) -> Path:
        return self._directory / f"{digest.hex}.{entropy.new_uuid()}"

    def _find_missing(self, sizes: Mapping[Digest, int]) -> set[Digest]:
        stored = self._store.sizes_of(sizes)
        missing = {digest for digest, size_bytes in sizes.items() if stored.get(digest) != size_bytes}
        if missing:
            with self._space_lock:
                self._require_free_space(sum(sizes[digest] for digest in missing))
        return missing

    def _begin_whole(self, digest: Digest, size_bytes: int) -> LockedDownload | None:
        if self._store.confirm(digest, size_bytes):
            return None
        self._store.require_free_space(size_bytes)
        locked = LockedDownload(self._store, self._incarnation, digest, size_bytes)
        locked.begin(self._new_directory(digest), is_resumable=False)
        return locked

    def _resume_or_begin(self, digest: Digest, size_bytes: int, parts: bytes, spare_bytes: int) -> LockedDownload:
        locked = LockedDownload(self._store, self._incarnation, digest, size_bytes, parts)
        is_open = any(map(locked.resume, _list_subdirectories(self._directory, digest.hex)))
        if not is_open and self._uploads and parts:
            uploads = _list_subdirectories(self._uploads)
            is_open = any(locked.take_over(self._new_directory(digest), upload) for upload in uploads)

        with self._space_lock:
            try:
                self._require_free_space(locked.missing_bytes + spare_bytes)
            except BaseException:
                locked.release()
                raise
            if not is_open:
                locked.begin(self._new_directory(digest))
            self._active.append(locked)
        return locked

    def _require_free_space(self, size_bytes: int) -> None:
        """Raise StoreFull unless there is space for these bytes, and for the holes in the active downloads."""
        self._active = [download for download in self._active if download.is_locked]
        self._store.require_free_space(size_bytes + sum(download.missing_bytes for download in self._active))

    def _open(self, path: Path, size_bytes: int) -> FileReader:
        with disk_errors("opening a download"):
            try:
                descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW)
            except FileNotFoundError:
                raise BlobNotFound(path.parent.name) from None
        return FileReader(self._store, descriptor, size_bytes)

    def _remove_idle(self, before: float) -> int:
        removed = 0
        for directory in _list_subdirectories(self._directory):
            with suppress(StoreError):  # The download is locked, already gone, or cannot be removed right now.
                removed += discard(directory, touched_before=before)
        return removed


def discard_partial_copies(data_dir: Path, digests: Collection[Digest]) -> None:
    """Delete a node's interrupted downloads of these blobs, and all idle data whose digest is unknown.

    This blocks. It raises StoreFailed if one of the blobs is being downloaded.
    """
    for followed in (data_dir / FOLLOWED_UPLOADS_DIRECTORY).glob("*/data"):
        with suppress(UploadNotFound, UploadBusy):
            discard(followed.parent)

    wanted = {digest.hex for digest in digests}
    active = ""
    for directory in (data_dir / DOWNLOADS_DIRECTORY).glob("*/"):
        digest_hex, has_digest, _ = directory.name.partition(".")
        if digest_hex in wanted or not has_digest:
            try:
                with suppress(UploadNotFound):
                    discard(directory)
            except UploadBusy:
                active = digest_hex
    if active:
        raise StoreFailed(f"the blob {active} is still being downloaded")


def _remove_if_any(download: LockedDownload | None) -> None:
    if download:
        download.remove()


def _list_subdirectories(directory: Path, prefix: str = "") -> list[Path]:
    with disk_errors("listing downloads"):
        names = [name for name in os.listdir(directory) if name.startswith(prefix)]
    return [directory / name for name in names if _DOWNLOAD_ID.fullmatch(name)]

"""Hashes the stored copies that clients pull, unless a gateway of this node has done so lately (decision 19).

A check reads the copy beside the responses, so those keep using sendfile and any number of them share one check. A
commit does not count as a check, because it hashes the bytes before the disk has them.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections import Counter
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from cachetools import FIFOCache

from consensus.model.names import Digest
from consensus.system.fair_queue import FairQueue
from consensus.system.turns import may_take_more
from node.registry.integrity.reader import CopyCheck
from node.registry.integrity.table import CopyState, CopyTable
from node.runtime import threads
from node.schemas.scrub import add_corrupt_blob
from node.storage.base import NodeStore
from node.storage.bucket.reader import BucketReader
from node.storage.reader import FileReader
from node.storage.verification import BlobHasher, quarantine_if_corrupt
from replication.stores import BlobNotFound, BlobReader, StoreError

FILE_TRUST_SECONDS = 3600.0
OBJECT_TRUST_SECONDS = 86400.0  # A bucket keeps checksums of its own, and each check downloads the object.
# A client that got wrong bytes downloads them again within this time. A small file is trusted no longer than this.
REPEAT_SECONDS = 60.0
CHECKING_SECONDS = 60.0  # How long a check that makes no progress keeps ranges from starting another one.
SLOW_BYTES_PER_SECOND = 1024 * 1024
SMALL_BLOB_BYTES = 1024 * 1024  # A blob up to this size is checked before the response starts.
# A whole pull of a file up to this size waits briefly for the result. It is then never aborted, which matters because
# clients resume after the bytes that they have.
HEAD_START_BYTES = 64 * 1024 * 1024
HEAD_START_SECONDS = 1.0
MAX_CHECKS = 512  # Per gateway. A pull beyond its project's share is served unchecked.
CONCURRENT_CHUNKS = 8

log = logging.getLogger(__name__)


class CorruptCopy(BlobNotFound):
    """The store has a copy that is known to be corrupt, and that could not be quarantined yet."""


class PullVerifier:
    """One gateway's checks of stored copies. Findings are added to the scrub report in `report_file`.

    `parts_of` returns the part digests of a blob, or no bytes if it has none.
    """

    def __init__(
        self, blobs: NodeStore, table: CopyTable, report_file: Path, parts_of: Callable[[Digest], bytes] = lambda _: b""
    ) -> None:
        self._parts_of = parts_of
        self._blobs = blobs
        self._table = table
        self._report_file = report_file
        self._trust_seconds = FILE_TRUST_SECONDS if blobs.stores_locally else OBJECT_TRUST_SECONDS
        self._checks: dict[bytes, CopyCheck] = {}
        self._checks_by_project = Counter[str]()
        self._doubted = FIFOCache[Digest, None](MAX_CHECKS)
        self._tasks: set[asyncio.Task[None]] = set()
        self._chunks = FairQueue(CONCURRENT_CHUNKS)

    async def close(self) -> None:
        """Cancel the checks."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def may_send_at_once(self, digest: Digest, file: FileReader) -> bool:
        """Return whether the file is known to be intact. A small file in the page cache is hashed right here.

        Raises:
            StoreFailed: the disk failed.
        """
        key = self._table.key(digest, file.copy_id)
        state = self._table.get(key)
        if state is not CopyState.UNKNOWN or file.size_bytes > SMALL_BLOB_BYTES:
            return state is CopyState.INTACT

        content = file.read_cached(0, file.size_bytes)
        if hashlib.new(digest.algorithm, content).hexdigest() != digest.hex:
            return False
        self._trust(key, file)
        return True

    def note_download(self, digest: Digest, size_bytes: int, client: str) -> None:
        """Record that a client is about to get a whole blob. A repetition has its file checked again, once a minute."""
        if size_bytes <= SMALL_BLOB_BYTES or not self._blobs.stores_locally:
            return
        download = self._table.key(digest, f"client {client}")
        repeated_check = self._table.key(digest, "repeated")
        if self._table.get(download) is CopyState.CHECKING and self._table.get(repeated_check) is CopyState.UNKNOWN:
            self._table.put(repeated_check, CopyState.CHECKING, REPEAT_SECONDS)
            self._doubted[digest] = None
        self._table.put(download, CopyState.CHECKING, REPEAT_SECONDS + size_bytes / SLOW_BYTES_PER_SECOND)

    def _trust(self, key: bytes, reader: BlobReader) -> None:
        is_small_file = isinstance(reader, FileReader) and reader.size_bytes <= SMALL_BLOB_BYTES
        self._table.put(key, CopyState.INTACT, REPEAT_SECONDS if is_small_file else self._trust_seconds)

    async def check(
        self, digest: Digest, reader: BlobReader, project: str, *, is_whole: bool, repair: Callable[[], None]
    ) -> CopyCheck | None:
        """Start or join the check of the copy that `reader` has open. Return None if the pull has none to follow.

        `is_whole` means that the gateway is about to send the whole blob. Other pulls of a large blob start no check
        while another gateway runs one. `repair` is called if this call starts a check that finds the copy corrupt.

        Raises:
            BlobNotFound: the copy is corrupt. The error is a CorruptCopy if the store may still return the copy.
        """
        assert isinstance(reader, FileReader | BucketReader)
        key = self._table.key(digest, reader.copy_id)
        if digest in self._doubted and self._table.get(key) is CopyState.INTACT:
            self._table.put(key, CopyState.UNKNOWN)
        self._doubted.pop(digest, None)

        state = self._table.get(key)
        if state is CopyState.INTACT:
            return None
        if state is CopyState.CORRUPT:
            raise CorruptCopy(str(digest))

        is_small = reader.size_bytes <= SMALL_BLOB_BYTES
        needs_check = state is CopyState.UNKNOWN or is_whole or is_small
        has_room = may_take_more(self._checks_by_project[project], len(self._checks), MAX_CHECKS)
        if key not in self._checks and needs_check and has_room:
            self._start(key, digest, reader.file_id, project, repair)

        check = self._checks.get(key)
        if check is None:
            return None
        if is_small:
            await check.reach(reader.size_bytes)
        elif is_whole and isinstance(reader, FileReader) and reader.size_bytes <= HEAD_START_BYTES:
            with suppress(TimeoutError):
                async with asyncio.timeout(HEAD_START_SECONDS):
                    await check.reach(reader.size_bytes)

        if check.is_corrupt:
            is_still_stored = self._table.get(key) is CopyState.CORRUPT
            raise CorruptCopy(str(digest)) if is_still_stored else BlobNotFound(str(digest))
        return check

    def _start(self, key: bytes, digest: Digest, opened_id: str, project: str, repair: Callable[[], None]) -> None:
        check = CopyCheck(project)
        self._checks[key] = check
        self._checks_by_project[project] += 1
        self._table.put(key, CopyState.CHECKING, CHECKING_SECONDS)
        task = asyncio.create_task(self._run(key, digest, opened_id, check, repair))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _run(
        self, key: bytes, digest: Digest, opened_id: str, check: CopyCheck, repair: Callable[[], None]
    ) -> None:
        try:
            with closing(await self._blobs.open(digest)) as reader:
                assert isinstance(reader, FileReader | BucketReader)
                if reader.file_id != opened_id:  # The copy has just been replaced.
                    check.is_corrupt = True
                elif not await self._is_intact(key, digest, reader, check, self._parts_of(digest)):
                    check.is_corrupt = True
                    await self._quarantine(key, digest, reader, repair)
        except BlobNotFound:  # Another process may have quarantined the copy that the responses have open.
            check.is_corrupt = True
        except StoreError as error:
            log.warning("blob_unreadable", extra={"digest": str(digest), "reason": str(error)})
        finally:
            del self._checks[key]
            self._checks_by_project -= Counter([check.project])
            check.end()

    async def _is_intact(self, key: bytes, digest: Digest, reader: BlobReader, check: CopyCheck, parts: bytes) -> bool:
        """Hash the copy, unless another gateway gets the result first. Projects take turns for each chunk."""
        hasher = BlobHasher(self._blobs, reader, digest, parts)
        while not hasher.is_done:
            state = self._table.get(key)
            if state in (CopyState.INTACT, CopyState.CORRUPT):
                return state is CopyState.INTACT
            self._table.put(key, CopyState.CHECKING, CHECKING_SECONDS)
            check.advance(max(check.sendable_bytes, hasher.offset))
            async with self._chunks.turn(check.project):
                await hasher.hash_next_chunk()

        if hasher.mismatch():  # Only the blob's own digest can prove that.
            return bool(parts) and await self._is_intact(key, digest, reader, check, b"")
        self._trust(key, reader)
        return True

    async def _quarantine(self, key: bytes, digest: Digest, reader: BlobReader, repair: Callable[[], None]) -> None:
        """Keep all gateways from using the copy, confirm the corruption, and have the copy replaced."""
        self._table.put(key, CopyState.CORRUPT, self._trust_seconds)
        corruption = None
        with suppress(BlobNotFound):
            corruption = await quarantine_if_corrupt(self._blobs, digest)

        if isinstance(reader, FileReader):
            await threads.run(self._blobs.readers, reader.drop_cached)  # The damage may be only in memory.
        # A later file can get the same inode. In a bucket, other processes still have the link in their caches.
        if self._blobs.stores_locally or corruption is None:
            self._table.put(key, CopyState.UNKNOWN)

        if corruption and corruption.was_quarantined:
            repair()
            report = partial(add_corrupt_blob, self._report_file, digest, corruption.reason)
            with suppress(OSError):
                await threads.run(self._blobs.writers, report)

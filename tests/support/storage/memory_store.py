"""In-memory blobs and uploads for simulations and tests.

They give the same guarantees as the real stores, except for durability.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

from consensus.model.names import Digest, StoreId
from consensus.model.parts import PartHasher
from consensus.state.commands.blobs import BlobDescriptor
from consensus.system import clock, entropy
from replication.stores import (
    NO_OWNER,
    BlobNotFound,
    BlobReader,
    DigestMismatch,
    ReceivedBody,
    RecordBlob,
    StoreFull,
    UploadBusy,
    UploadNotFound,
    owner_of,
)


class MemoryReader(BlobReader):
    """A BlobReader on a bytes object."""

    def __init__(self, content: bytes) -> None:
        self._content = content

    @property
    def size_bytes(self) -> int:
        """The size of the blob in bytes."""
        return len(self._content)

    async def read(self, offset: int, length: int) -> bytes:
        """Read up to `length` bytes at `offset`."""
        return self._content[offset : offset + max(length, 0)]

    def close(self) -> None:
        """Do nothing, because there is nothing to release."""


class MemoryStore:
    """A BlobStore in memory. Like a disk, `capacity_bytes` limits blobs and uploads together."""

    def __init__(self, store_id: StoreId, *, capacity_bytes: int | None = None) -> None:
        self._store_id = store_id
        self._capacity_bytes = capacity_bytes
        self._blobs: dict[Digest, bytes] = {}
        self._used_bytes = 0

    @property
    def store_id(self) -> StoreId:
        """The id of the store."""
        return self._store_id

    async def stat(self, digest: Digest) -> int:
        """Return the size of a blob in bytes."""
        return len(self._content(digest))

    async def retain(self, digest: Digest, size_bytes: int) -> bool:
        """Return whether the blob is stored with this size."""
        try:
            return await self.stat(digest) == size_bytes
        except BlobNotFound:
            return False

    async def open(self, digest: Digest) -> MemoryReader:
        """Open a blob for reading."""
        return MemoryReader(self._content(digest))

    async def delete(self, digest: Digest) -> None:
        """Delete a blob if it exists, and free its space."""
        self.free(len(self._blobs.pop(digest, b"")))

    async def digests(self) -> AsyncIterator[Digest]:
        """Yield the digest of every blob."""
        for digest in list(self._blobs):
            yield digest

    def allocate(self, size_bytes: int) -> None:
        """Allocate `size_bytes` of the capacity.

        Raises:
            StoreFull: the capacity would be exceeded.
        """
        if self._capacity_bytes is not None and self._used_bytes + size_bytes > self._capacity_bytes:
            raise StoreFull(f"the store's capacity of {self._capacity_bytes} bytes would be exceeded")
        self._used_bytes += size_bytes

    def free(self, size_bytes: int) -> None:
        """Free space that was reserved with `allocate`."""
        self._used_bytes -= size_bytes

    def contains(self, digest: Digest) -> bool:
        """Return whether the blob is present."""
        return digest in self._blobs

    def adopt(self, digest: Digest, content: bytes) -> None:
        """Store verified content, whose space is already allocated, as a blob."""
        if digest in self._blobs:
            self.free(len(content))
        else:
            self._blobs[digest] = content

    def _content(self, digest: Digest) -> bytes:
        try:
            return self._blobs[digest]
        except KeyError:
            raise BlobNotFound(str(digest)) from None


@dataclass(slots=True)
class _Session:
    upload_id: str
    content: bytearray = field(default_factory=bytearray)
    committed: BlobDescriptor | None = None
    locked: bool = True
    touched: float = field(default_factory=clock.monotonic)
    contended_at: float = float("-inf")
    bodies: list[ReceivedBody] = field(default_factory=list)

    def release(self) -> None:
        self.locked = False
        self.touched = clock.monotonic()


class MemoryUpload:
    """An Upload in memory."""

    def __init__(self, uploads: MemoryUploads, session: _Session) -> None:
        self._uploads = uploads
        self._session = session
        self._has_lock = True

    @property
    def upload_id(self) -> str:
        """The upload's UUID."""
        return self._session.upload_id

    @property
    def offset(self) -> int:
        """The number of bytes received so far."""
        return self._session.committed.size_bytes if self._session.committed else len(self._session.content)

    @property
    def bodies(self) -> list[ReceivedBody]:
        """The requests so far."""
        return self._session.bodies

    @property
    def is_committed(self) -> bool:
        """Whether the upload has been committed."""
        return self._session.committed is not None

    def is_contended(self) -> bool:
        """Return whether another request has just failed to lock the upload."""
        return clock.monotonic() - self._session.contended_at < 1

    async def read(self, offset: int, length: int) -> bytes:
        """Read `length` of the received bytes, or fewer at their end."""
        return bytes(self._session.content[offset : offset + length])

    async def has_digest(self, digest: Digest) -> bool:
        """Return whether the bytes received so far have the digest."""
        return _fact(digest.algorithm, bytes(self._session.content)).digest == digest

    async def write(self, chunk: bytes) -> None:
        """Append `chunk` to the upload.

        Raises:
            UploadNotFound: the upload is already committed.
        """
        self._require_lock()
        if self._session.committed and chunk:
            raise UploadNotFound(self.upload_id)
        self._uploads.store.allocate(len(chunk))
        self._session.content += chunk

    async def suspend(self) -> None:
        """Release the upload so that it can be resumed."""
        if self._has_lock:
            self._release()

    async def commit(self, digest: Digest, record: RecordBlob | None = None) -> BlobDescriptor:
        """Verify the upload, store it as the blob, and return the facts to record in the log."""
        self._require_lock()
        self._release()
        content = bytes(self._session.content)
        committed = self._session.committed
        if committed and not self._uploads.store.contains(committed.digest):
            self._uploads.remove(self._session)
            raise UploadNotFound(self.upload_id)
        fact = committed or _fact(digest.algorithm, content)
        if fact.digest != digest:
            self._uploads.remove(self._session)
            raise DigestMismatch(digest, fact.digest)
        if not committed:
            self._uploads.store.adopt(digest, content)
            self._session.content.clear()
            self._session.committed = fact
        if record and record(fact):
            self._uploads.remove(self._session)
        return fact

    async def abort(self) -> None:
        """Delete the upload, unless another request has resumed it."""
        if self._has_lock or not self._session.locked:
            self._has_lock = False
            self._uploads.remove(self._session)

    def _require_lock(self) -> None:
        if not self._has_lock:
            raise RuntimeError("this upload has already been suspended, committed or aborted")

    def _release(self) -> None:
        self._has_lock = False
        self._session.release()


def _fact(algorithm: str, content: bytes) -> BlobDescriptor:
    hasher = PartHasher()
    hasher.update(content)
    digest = Digest(algorithm, hashlib.new(algorithm, content).hexdigest())
    return BlobDescriptor(digest, len(content), hasher.digests(len(content)))


class MemoryUploads:
    """An UploadStore in memory."""

    def __init__(self, store: MemoryStore) -> None:
        self.store = store
        self._sessions: dict[str, _Session] = {}

    async def begin(self, algorithm: str = "sha256", owner: str = NO_OWNER, *, on_disk: bool = False) -> MemoryUpload:
        """Create a new, empty upload. The `algorithm` hint is ignored."""
        session = _Session(entropy.new_uuid(owner))
        self._sessions[session.upload_id] = session
        return MemoryUpload(self, session)

    async def require_space(self, size_bytes: int) -> None:
        """Do nothing, because memory is not limited."""

    async def resume(self, upload_id: str) -> MemoryUpload:
        """Lock and reopen an upload."""
        session = self._sessions.get(upload_id)
        if session is None:
            raise UploadNotFound(upload_id[:64])
        if session.locked:
            session.contended_at = clock.monotonic()
            raise UploadBusy(upload_id)
        if session.committed and not self.store.contains(session.committed.digest):
            self.remove(session)
            raise UploadNotFound(upload_id)
        session.locked = True
        if session.content and not session.bodies:
            session.bodies.append(ReceivedBody(0, len(session.content), acknowledged=True))
        return MemoryUpload(self, session)

    async def remove_expired(self, idle_seconds: float, owner: str = "") -> int:
        """Delete idle uploads, optionally only those of `owner`, and return their number."""
        before = clock.monotonic() - idle_seconds
        owned = [each for upload_id, each in self._sessions.items() if upload_id.startswith(owner)]
        idle = [session for session in owned if not session.locked and session.touched <= before]
        for session in idle:
            self.remove(session)
        return len(idle)

    async def count(self) -> Counter[str]:
        """Return the number of open uploads per owner."""
        return Counter(map(owner_of, self._sessions))

    def remove(self, session: _Session) -> None:
        """Delete an upload and free its space."""
        if self._sessions.pop(session.upload_id, None):
            self.store.free(len(session.content))
            session.content.clear()
            session.locked = False

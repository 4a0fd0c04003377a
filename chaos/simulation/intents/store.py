"""A blob store in memory, with the operations that uploads in one request and erasure use. It survives all crashes."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field

from consensus.model.names import Digest, StoreId
from consensus.state.commands.blobs import BlobDescriptor
from consensus.system import entropy
from node.storage.base import ERASE_DELAY_SECONDS
from replication.stores import BlobNotFound, ReceivedBody, RecordBlob


class SimulatedStore:
    """A store of blobs and of uploads, which several members can share. It keeps only the sizes of the blobs."""

    def __init__(self, store_id: StoreId) -> None:
        self.store_id = store_id
        self.sizes: dict[Digest, int] = {}
        self._touches = Counter[Digest]()

    async def stat(self, digest: Digest) -> int:
        """Return the size of a blob in bytes. Raises BlobNotFound."""
        if digest not in self.sizes:
            raise BlobNotFound(str(digest))
        return self.sizes[digest]

    async def retain(self, digest: Digest, size_bytes: int) -> bool:
        """Return whether the blob is stored, and save it from an erasure that is in progress."""
        self._touches[digest] += 1
        return self.sizes.get(digest) == size_bytes

    def adopt(self, digest: Digest, size_bytes: int) -> None:
        """Store a blob, and save it from an erasure that is in progress."""
        self._touches[digest] += 1
        self.sizes[digest] = size_bytes

    async def erase(self, digest: Digest, still_unused: Callable[[], Awaitable[Sequence[Digest]]]) -> bool:
        """Delete a blob as `NodeStore.erase` does, and return whether that happened."""
        if digest not in self.sizes:
            return False
        touches = self._touches[digest]
        await asyncio.sleep(ERASE_DELAY_SECONDS)
        if digest in await still_unused() and self._touches[digest] == touches:
            return self.sizes.pop(digest, None) is not None
        return False

    async def count(self) -> Counter[str]:
        """Return no open uploads, because the simulation does not test their limits."""
        return Counter()

    async def begin(self, _: str, owner: str, *, on_disk: bool) -> _Upload:
        """Start an upload. There is no disk that could be full."""
        del on_disk
        return _Upload(self, owner + entropy.token_bytes(8).hex())


@dataclass(slots=True)
class _Upload:
    store: SimulatedStore
    upload_id: str
    offset: int = 0
    bodies: list[ReceivedBody] = field(default_factory=list)

    async def write(self, chunk: bytes) -> None:
        self.offset += len(chunk)

    async def commit(self, digest: Digest, record: RecordBlob | None) -> BlobDescriptor:
        blob = BlobDescriptor(digest, self.offset)
        await asyncio.to_thread(self.store.adopt, digest, self.offset)
        if record:  # A real store does this in the same job, but other threads can run between the two steps.
            await asyncio.to_thread(record, blob)
        return blob

    async def abort(self) -> None:
        self.bodies.clear()

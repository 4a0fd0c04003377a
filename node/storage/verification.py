"""Checks a stored blob against its digest, and removes it from the store if it is corrupt."""

from __future__ import annotations

import hashlib
import logging
from contextlib import closing, suppress
from functools import partial

from consensus.model.names import Digest
from node.runtime import threads
from node.storage.base import NodeStore, disk_errors
from node.storage.filesystem import FilesystemStore
from replication.stores import BlobNotFound

CHUNK_BYTES = 4 * 1024 * 1024

log = logging.getLogger(__name__)


async def verify_stored(blobs: NodeStore, digest: Digest) -> bool:
    """Read a whole blob, and return whether it is intact. Call this only if another store has the blob.

    A corrupt file is quarantined and a corrupt object is deleted, so the blob counts as missing and is fetched again.

    Raises:
        StoreFailed: the disk or service failed.
    """
    with suppress(BlobNotFound):
        inode = await threads.run(blobs.readers, partial(_inode, blobs, digest))
        if await _hash(blobs, digest) == digest.hex:
            return True

        log.error("blob_corrupt", extra={"digest": str(digest), "reason": "the content does not match the digest"})
        if isinstance(blobs, FilesystemStore):
            await threads.run(blobs.writers, partial(blobs.quarantine, digest, inode))
        else:
            await blobs.delete(digest)
    return False


def _inode(blobs: NodeStore, digest: Digest) -> int:
    """Return the inode of the blob's file, so that a file which replaces it meanwhile is not quarantined."""
    with disk_errors(f"verifying {digest}"), suppress(FileNotFoundError):
        if isinstance(blobs, FilesystemStore):
            return blobs.path(digest).stat().st_ino
    return 0


async def _hash(blobs: NodeStore, digest: Digest) -> str:
    hasher = hashlib.new(digest.algorithm)
    with closing(await blobs.open(digest)) as reader:
        offset = 0
        while offset < reader.size_bytes:
            chunk = await reader.read(offset, min(CHUNK_BYTES, reader.size_bytes - offset))
            await threads.run(blobs.hashers, partial(hasher.update, chunk))
            offset += len(chunk)
    return hasher.hexdigest()

"""The snapshot format: a copy of the state database at one log index, plus metadata that describes the copy.

The metadata lists the hash of each chunk, so a receiver can verify a snapshot as it downloads it. A snapshot's name
includes the hash of its metadata, so snapshots with the same name have the same bytes, whichever node sends them.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator
from contextlib import closing
from dataclasses import astuple, dataclass
from pathlib import Path
from typing import Any

import msgpack

from consensus.db import files
from consensus.errors import SnapshotDamaged, SnapshotRejected, StateRejected, VersionUnsupported
from consensus.system import sqlite

CHUNK_BYTES = 1024 * 1024  # The smallest size of a chunk.
MAX_CHUNKS = 30_000  # Keeps the encoded metadata below 1 MiB. A larger file has larger chunks.
MAX_META_BYTES = 1024 * 1024

_VERSION = 3  # The newest format of the metadata that this build reads.
_OLDEST_VERSION = 3  # New snapshots have this format, because members of the previous release must read them.
_HASH_BYTES = 32
_NAME = re.compile(r"[0-9]{1,19}-[0-9a-f]{32}")


@dataclass(frozen=True, slots=True)
class SnapshotMeta:
    """The metadata of a snapshot.

    `applied` is the index of the last entry in the snapshot, and `term` is the term of that entry. `chunks` is the
    concatenation of the SHA-256 hashes of the file's chunks, which are `chunk_bytes` long.
    """

    cluster_id: str
    applied: int
    term: int
    size_bytes: int
    chunks: bytes
    version: int = _OLDEST_VERSION

    @property
    def name(self) -> str:
        """The name that identifies this snapshot on every node. It starts with the applied index."""
        return _name(self.applied, self.encode())

    @property
    def chunk_bytes(self) -> int:
        """The size of every chunk but the last."""
        return _chunk_bytes(self.size_bytes)

    def encode(self) -> bytes:
        """Encode the metadata for storage or transfer."""
        *fields, version = astuple(self)
        packed: bytes = msgpack.packb((version, *fields))
        return packed

    @classmethod
    def decode(cls, data: bytes, name: str | None = None) -> SnapshotMeta:
        """Decode snapshot metadata and, if `name` is given, check that it belongs to that snapshot.

        Raises:
            SnapshotDamaged: the data is malformed, has an unsupported version, or does not match `name`.
        """
        try:
            fields: Any = msgpack.unpackb(data) if len(data) <= MAX_META_BYTES else None
        except (ValueError, msgpack.UnpackException) as error:
            raise SnapshotDamaged(f"invalid snapshot metadata: {error}") from error
        if not _is_valid_meta(fields):
            raise SnapshotDamaged("invalid snapshot metadata: malformed, or an unsupported format version")
        version, cluster_id, applied, term, size_bytes, chunks = fields
        metadata = cls(cluster_id, applied, term, size_bytes, chunks, version)
        if name is not None and _name(metadata.applied, data) != name:
            raise SnapshotDamaged(f"the metadata does not belong to snapshot {name}")
        return metadata

    def verify_chunk(self, offset: int, chunk: bytes) -> None:
        """Verify the chunk that starts at `offset`.

        Raises:
            SnapshotDamaged: the offset, length or hash does not match the metadata.
        """
        number, misalignment = divmod(offset, self.chunk_bytes)
        expected = self.chunks[number * _HASH_BYTES :][:_HASH_BYTES]
        length = min(self.chunk_bytes, self.size_bytes - offset)
        if misalignment or len(chunk) != length or hashlib.sha256(chunk).digest() != expected:
            raise SnapshotDamaged(f"the chunk at offset {offset} of snapshot {self.name} does not match its metadata")


@dataclass(frozen=True, slots=True)
class VerifiedSnapshot:
    """A snapshot file that has passed `verify` and can be installed on this node."""

    path: Path
    metadata: SnapshotMeta


def is_name(text: object) -> bool:
    """Return whether the value is a valid snapshot name. A valid name is safe to use in a path."""
    return isinstance(text, str) and _NAME.fullmatch(text) is not None


def describe(path: Path, term: int) -> SnapshotMeta:
    """Compute the snapshot metadata for a copy of the state. This reads the whole file.

    Raises:
        StateRejected: the file is not a usable state database.
        OSError, sqlite.Error: the file cannot be read.
    """
    with closing(files.open_immutable(path)) as connection:
        meta = files.read_meta(connection)

    size_bytes = path.stat().st_size
    hashes = [hashlib.sha256(chunk).digest() for chunk in _chunks(path, _chunk_bytes(size_bytes))]
    return SnapshotMeta(meta.cluster_id, meta.applied, term, size_bytes, b"".join(hashes))


def verify(path: Path, metadata: SnapshotMeta, cluster_id: str) -> VerifiedSnapshot:
    """Check a snapshot file against its metadata. The sender has searched the same bytes for damage.

    This reads the whole file. Nothing else may use the file in the meantime.

    Raises:
        SnapshotRejected: the snapshot belongs to another cluster.
        VersionUnsupported: the snapshot has a cluster version that this build does not support.
        SnapshotDamaged: the file does not match the metadata, or is not a valid database.
        OSError: the file cannot be read.
    """
    if metadata.cluster_id != cluster_id:
        raise SnapshotRejected(
            f"the snapshot belongs to cluster {metadata.cluster_id}, but this node belongs to cluster {cluster_id}"
        )

    size_bytes = 0
    for chunk in _chunks(path, metadata.chunk_bytes):
        metadata.verify_chunk(size_bytes, chunk)
        size_bytes += len(chunk)
    if size_bytes != metadata.size_bytes:
        raise SnapshotDamaged(f"{path} is an incomplete copy of snapshot {metadata.name}")

    try:
        with closing(files.open_immutable(path)) as connection:
            meta = files.read_meta(connection)
    except VersionUnsupported:
        raise
    except (sqlite.Error, StateRejected) as error:
        raise SnapshotDamaged(f"snapshot {metadata.name} is not a valid database: {error}") from error
    if (meta.cluster_id, meta.applied) != (metadata.cluster_id, metadata.applied):
        raise SnapshotDamaged(
            f"snapshot {metadata.name} does not match its metadata: "
            f"the database is at entry {meta.applied} of cluster {meta.cluster_id}"
        )
    return VerifiedSnapshot(path, metadata)


def _name(applied: int, encoded: bytes) -> str:
    return f"{applied}-{hashlib.sha256(encoded).hexdigest()[:32]}"


def _chunk_bytes(size_bytes: int) -> int:
    """Return the smallest power of two, from CHUNK_BYTES on, that divides a file into at most MAX_CHUNKS chunks."""
    chunk_bytes = CHUNK_BYTES
    while chunk_bytes * MAX_CHUNKS < size_bytes:
        chunk_bytes *= 2
    return chunk_bytes


def _chunks(path: Path, chunk_bytes: int) -> Iterator[bytes]:
    with path.open("rb") as file:
        while chunk := file.read(chunk_bytes):
            yield chunk


def _is_valid_meta(fields: Any) -> bool:
    match fields:
        case [int(version), str(cluster_id), int(applied), int(term), int(size), bytes(chunks)]:
            count = -(-size // _chunk_bytes(size))
            return (
                _OLDEST_VERSION <= version <= _VERSION
                and len(cluster_id) <= 255
                and 0 <= applied < 2**63
                and 0 <= term < 2**63
                and size > 0
                and len(chunks) == count * _HASH_BYTES
            )
    return False

"""The queries of the registry's operations. Those of the image graph are in `node.registry.images.queries`."""

from __future__ import annotations

from typing import NamedTuple

import msgpack

from consensus.model.names import Digest, RepositoryName
from consensus.state.read.queries import OWN_BLOBS
from consensus.state.read.view import ReadTxn


class OwnBlob(NamedTuple):
    """A blob that a manifest references directly."""

    digest: Digest
    size_bytes: int


def own_blobs(txn: ReadTxn, repository: RepositoryName, manifest: Digest, limit: int) -> list[OwnBlob]:
    """Return up to `limit` blobs of a manifest, without those of its children. Use it only in a local read."""
    rows = txn.unobserved_rows(OWN_BLOBS, repository.value, manifest.packed, limit)
    return [OwnBlob(Digest.from_bytes(packed), size_bytes) for packed, size_bytes in rows]


def tags_after(txn: ReadTxn, repository: RepositoryName, manifest: Digest, after: str, limit: int) -> list[str]:
    """Return up to `limit` tags of a manifest that follow `after`, in ASCII order."""
    query = (
        "SELECT name FROM tags INDEXED BY tags_by_content"
        " WHERE repository = (SELECT id FROM repositories WHERE name = ?)"
        " AND content = (SELECT id FROM contents WHERE digest = ?) AND name > ? ORDER BY name LIMIT ?"
    )
    return [name for (name,) in txn.query(query, repository.value, manifest.packed, after, limit)]


def is_repository_used(txn: ReadTxn, repository: RepositoryName) -> bool | None:
    """Return whether a repository counts towards `max_repositories`, or None if it has never existed."""
    rows = txn.query("SELECT manifests + pending_blobs FROM repositories WHERE name = ?", repository.value)
    return rows[0][0] > 0 if rows else None


def is_referenced(txn: ReadTxn, repository: RepositoryName, blob: Digest) -> bool:
    """Return whether a manifest in the repository references a blob."""
    query = (
        "SELECT 1 FROM manifest_blobs WHERE repository = ? AND blob = (SELECT id FROM blobs WHERE digest = ?) LIMIT 1"
    )
    return bool(txn.query(query, txn.repository_id(repository), blob.packed))


def untagged_chart_push_ms(txn: ReadTxn, repository: RepositoryName, manifest: Digest, pusher: str) -> int | None:
    """Return when an account pushed a chart by digest, or None if that is not the chart's latest push."""
    query = (
        "SELECT max(time_ms, repushed_ms) FROM manifests WHERE repository = ?"
        " AND content = (SELECT id FROM contents WHERE digest = ?) AND chart_pusher = ?"
    )
    rows = txn.query(query, txn.repository_id(repository), manifest.packed, pusher)
    return rows[0][0] if rows else None


def entries_of_deleted(txn: ReadTxn, repository: RepositoryName, index: Digest) -> list[Digest]:
    """Return the manifests that a deleted index lists."""
    query = (
        "SELECT d.children FROM contents c CROSS JOIN deleted_manifests d ON d.content = c.id AND d.repository = ?"
        " WHERE c.digest = ?"
    )
    rows = txn.query(query, txn.repository_id(repository), index.packed)
    return [Digest.from_bytes(packed) for (children,) in rows for packed in msgpack.unpackb(children)]


def blobs_of_deleted(txn: ReadTxn, repository: RepositoryName, manifest: Digest, limit: int) -> list[Digest]:
    """Return up to `limit` blobs of a deleted manifest. Use it only in a local read."""
    query = (
        "SELECT b.digest FROM deleted_manifest_blobs d INDEXED BY deleted_manifest_blobs_by_content"
        " CROSS JOIN blobs b ON b.id = d.blob WHERE d.content = (SELECT id FROM contents WHERE digest = ?)"
        " AND d.repository = ? LIMIT ?"
    )
    rows = txn.query(query, manifest.packed, txn.repository_id(repository), limit)
    return [Digest.from_bytes(packed) for (packed,) in rows]

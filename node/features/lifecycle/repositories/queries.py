"""The queries about a whole repository, which is given by its name or its id. Digests are packed."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import msgpack

from consensus.model.names import Digest
from consensus.state.read.view import ReadTxn

_PAGE_SIZE = 2000


class RepositoryCounts(NamedTuple):
    """The id of a repository and the amount of its content. All are 0 if the name has never been used."""

    id: int = 0
    tags: int = 0
    manifests: int = 0
    size_bytes: int = 0
    metadata_bytes: int = 0


class DeletionRow(NamedTuple):
    """A deletion of a repository, with the numbers of tags and manifests that it removed."""

    id: int
    time_ms: int
    tags: int
    manifests: int
    is_open: bool  # Whether it has been neither finished nor partly undone.


def counts(txn: ReadTxn, name: str) -> RepositoryCounts:
    """Return the counts of a repository."""
    rows = txn.query("SELECT id, tags, manifests, size_bytes, metadata_bytes FROM repositories WHERE name = ?", name)
    return RepositoryCounts(*rows[0]) if rows else RepositoryCounts()


def all_tags(txn: ReadTxn, repository: int, prefix: str = "") -> Iterator[tuple[str, bytes]]:
    """Yield the name and the digest of each tag that starts with a prefix, sorted by name."""
    query = (
        "SELECT name, digest FROM tags CROSS JOIN contents ON id = content WHERE repository = ? AND name >= ?"
        " AND name < ? || '~' ORDER BY name LIMIT ?"
    )
    first = prefix
    while page := txn.query(query, repository, first, prefix, _PAGE_SIZE):
        yield from page
        last, _ = page[-1]
        first = f"{last}!"  # Every character of a tag sorts between "!" and "~".


def uncounted_bytes(txn: ReadTxn, repository: int, quota: str) -> int:
    """Return the size of the manifests and their blobs that a quota does not count yet."""
    query = (
        "SELECT total(size_bytes) FROM (SELECT id AS own, size_bytes FROM blobs"
        " WHERE id IN (SELECT blob FROM manifest_blobs WHERE repository = ?1)"
        " UNION ALL SELECT -id, size_bytes FROM manifests CROSS JOIN contents ON id = content WHERE repository = ?1)"
        " WHERE NOT EXISTS (SELECT 1 FROM quota_items"
        " WHERE quota = (SELECT id FROM quotas WHERE name = ?2) AND item = own AND uses > 0)"
    )
    return int(txn.query(query, repository, quota)[0][0])


def added_deleted_bytes(txn: ReadTxn, repository: int, quota: str) -> int:
    """Return by how much a quota's deleted blobs would grow if it got a repository.

    It is negative if the repository mostly uses blobs that the quota counts as deleted.
    """
    query = (
        "WITH used AS (SELECT blob FROM manifest_blobs WHERE repository = ?1)"
        " SELECT total(b.size_bytes) FILTER (WHERE i.item IS NULL AND l.blob NOT IN used)"
        " - total(b.size_bytes) FILTER (WHERE i.uses = 0 AND l.blob IN used)"
        " FROM links l CROSS JOIN blobs b ON b.id = l.blob"
        " LEFT JOIN quota_items i ON i.quota = (SELECT id FROM quotas WHERE name = ?2) AND i.item = l.blob"
        " WHERE l.repository = ?1"
        " AND NOT EXISTS (SELECT 1 FROM pending_links p WHERE p.repository = ?1 AND p.blob = l.blob)"
    )
    return int(txn.query(query, repository, quota)[0][0])


def deletions(txn: ReadTxn, repository: int, upto: int, limit: int) -> list[DeletionRow]:
    """Return up to `limit` deletions that can be undone and whose id is at most `upto`, newest first."""
    query = (
        "SELECT id, time_ms, tags, manifests, is_open FROM repository_deletions WHERE repository = ? AND id <= ?"
        " ORDER BY id DESC LIMIT ?"
    )
    return [DeletionRow(*row) for row in txn.query(query, repository, upto, limit)]


def deleted_tags(txn: ReadTxn, repository: int, after: str, limit: int) -> list[tuple[str, bytes, int]]:
    """Return the name, the digest and the time of deletion of up to `limit` tags that can be restored."""
    query = (
        "SELECT name, digest, removed_ms FROM removed_tags d CROSS JOIN contents c USING (digest)"
        " WHERE repository = ?1 AND name > ?2"
        " AND (EXISTS (SELECT 1 FROM manifests WHERE content = c.id AND repository = ?1)"
        " OR EXISTS (SELECT 1 FROM deleted_manifests WHERE content = c.id AND repository = ?1))"
        " AND NOT EXISTS (SELECT 1 FROM tags t WHERE t.repository = ?1 AND t.name = d.name) ORDER BY name LIMIT ?3"
    )
    return txn.query(query, repository, after, limit)


def deleted_untagged_images(txn: ReadTxn, repository: int) -> list[tuple[bytes, int]]:
    """Return the digest and the time of deletion of each manifest that no other restore brings back, newest first.

    This leaves out the targets of `deleted_tags`, and the children and attachments of deleted manifests.
    """
    query = (
        "SELECT c.digest, d.time_ms, d.subject, d.children FROM deleted_manifests d CROSS JOIN contents c"
        " ON c.id = d.content WHERE d.repository = ? ORDER BY d.time_ms DESC, d.content DESC"
    )
    rows = txn.query(query, repository)
    query = (
        "SELECT digest FROM removed_tags d WHERE repository = ?1"
        " AND NOT EXISTS (SELECT 1 FROM tags t WHERE t.repository = ?1 AND t.name = d.name)"
        " UNION SELECT a.digest FROM deleted_manifests d"
        " CROSS JOIN deleted_attachments a ON a.content = d.content AND a.repository = ?1 WHERE d.repository = ?1"
    )
    covered = {digest for (digest,) in txn.query(query, repository)}
    for *_, children in rows:
        covered.update(msgpack.unpackb(children))

    deleted = {digest for digest, *_ in rows}
    return [
        (digest, time_ms) for digest, time_ms, subject, _ in rows if digest not in covered and subject not in deleted
    ]


def deleted_target(txn: ReadTxn, repository: int, tag: str) -> bytes | None:
    """Return the digest that a tag had when it was last deleted within the rollback window, or None."""
    rows = txn.query("SELECT digest FROM removed_tags WHERE repository = ? AND name = ?", repository, tag)
    return rows[0][0] if rows else None


def targets_deleted_by(txn: ReadTxn, deletion: int) -> list[Digest]:
    """Return the targets of the tags that the deletion of a repository has removed, and that are not restored yet."""
    query = (
        "SELECT DISTINCT e.digest FROM repository_deletions d CROSS JOIN events e ON e.cursor BETWEEN d.id AND"
        " d.last_cursor WHERE d.id = ? AND e.type = 'tag.deleted' AND e.detail = 'repository deletion ' || d.id"
    )
    return [Digest.from_bytes(packed) for (packed,) in txn.query(query, deletion)]

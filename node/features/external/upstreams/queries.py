"""The queries of the pull-through cache."""

from __future__ import annotations

from typing import NamedTuple

from consensus.model.names import Digest, RepositoryName, Tag
from consensus.state.read.view import ReadTxn


def tag_actor(txn: ReadTxn, repository: RepositoryName, tag: Tag) -> str | None:
    """Return the actor that set a tag, or None if the tag does not exist.

    The query observes no log index, so that a pull does not have to wait for unrelated writes.
    """
    query = "SELECT actor FROM tags WHERE repository = (SELECT id FROM repositories WHERE name = ?) AND name = ?"
    rows = txn.unobserved_rows(query, repository.value, tag.value)
    return rows[0][0] if rows else None


class Candidate(NamedTuple):
    """An image that may be evicted, with the Unix time at which it was last stored or pulled."""

    repository: RepositoryName
    digest: Digest
    used_ms: int


def least_recently_pulled(txn: ReadTxn, prefix: str, actor: str, limit: int) -> list[Candidate]:
    """Return the images that an actor has stored below a prefix, without the platforms of indexes and referrers."""
    query = (
        "SELECT r.name, c.digest, max(m.time_ms, m.pulled_ms) FROM repositories r"
        " CROSS JOIN manifests m ON m.repository = r.id CROSS JOIN contents c ON c.id = m.content"
        " WHERE r.name >= ?1 AND r.name < ?1 || '~' AND m.actor = ?2 AND m.subject IS NULL"
        " AND NOT EXISTS (SELECT 1 FROM manifest_children k WHERE k.repository = r.id AND k.child = c.digest)"
        " AND NOT EXISTS (SELECT 1 FROM tags t WHERE t.repository = r.id AND t.content = c.id"
        " AND t.name GLOB 'sha256-*') ORDER BY 3, m.mod_index LIMIT ?3"
    )
    rows = txn.query(query, prefix, actor, limit)
    return [Candidate(RepositoryName(name), Digest.from_bytes(packed), used_ms) for name, packed, used_ms in rows]


def actors_of(txn: ReadTxn, manifest: Digest) -> set[str]:
    """Return the actors that have pushed or promoted a manifest into any repository."""
    query = "SELECT DISTINCT actor FROM manifests WHERE content = (SELECT id FROM contents WHERE digest = ?)"
    return {actor for (actor,) in txn.query(query, manifest.packed)}


def changed_repositories(txn: ReadTxn, after_index: int) -> list[RepositoryName]:
    """Return the repositories that have changed since a log index."""
    rows = txn.query("SELECT name FROM repositories WHERE changed_index > ? AND manifests > 0", after_index)
    return [RepositoryName(name) for (name,) in rows]


def tags_of_incomplete_indexes(txn: ReadTxn, repository: RepositoryName) -> list[tuple[str, Digest]]:
    """Return the tags and the digests of the indexes that list a manifest which the repository lacks."""
    query = (
        "SELECT t.name, c.digest FROM tags t CROSS JOIN contents c ON c.id = t.content WHERE t.repository = ?1"
        " AND EXISTS (SELECT 1 FROM manifest_children k WHERE k.content = t.content AND k.repository = ?1"
        " AND NOT EXISTS (SELECT 1 FROM contents d CROSS JOIN manifests m ON m.content = d.id AND m.repository = ?1"
        " WHERE d.digest = k.child))"
    )
    return [(tag, Digest.from_bytes(packed)) for tag, packed in txn.query(query, txn.repository_id(repository))]

"""The queries about the tags that a mirror copies."""

from __future__ import annotations

from consensus.model.names import RepositoryName, Tag
from consensus.state.read.view import ReadTxn


def tag_counts(txn: ReadTxn) -> dict[str, int]:
    """Return the number of tags in each repository, in the order of the repositories' names."""
    return dict(txn.query("SELECT name, tags FROM repositories ORDER BY name"))


def repositories_from(txn: ReadTxn, first: str) -> list[str]:
    """Return the sorted names of the repositories, from `first` on."""
    return [name for (name,) in txn.query("SELECT name FROM repositories WHERE name >= ? ORDER BY name", first)]


def tag_names(txn: ReadTxn, repository: RepositoryName, after: str, limit: int, *, with_deleted: bool) -> list[str]:
    """Return up to `limit` tags that sort after `after`. A deleted tag is known until its event is trimmed."""
    query = (
        "SELECT name FROM tags WHERE repository = ?1 AND name > ?2 UNION SELECT tag FROM events WHERE ?3"
        " AND repository = ?4 AND tag > ?2 AND tag <> '' AND type = 'tag.deleted' ORDER BY 1 LIMIT ?5"
    )
    rows = txn.query(query, txn.repository_id(repository), after, with_deleted, repository.value, limit)
    return [name for (name,) in rows]


def tag_time(txn: ReadTxn, repository: RepositoryName, tag: Tag) -> int | None:
    """Return the source time for a copy of a tag, in Unix milliseconds, or None if the tag does not exist."""
    query = "SELECT coalesce(t.source_ms, t.time_ms) FROM tags t WHERE repository = ? AND name = ?"
    rows = txn.query(query, txn.repository_id(repository), tag.value)
    return rows[0][0] if rows else None


def tag_actor(txn: ReadTxn, repository: RepositoryName, tag: Tag) -> str | None:
    """Return the actor that set a tag, or None if the tag does not exist."""
    query = "SELECT actor FROM tags WHERE repository = ? AND name = ?"
    rows = txn.query(query, txn.repository_id(repository), tag.value)
    return rows[0][0] if rows else None

"""Paginated listings of repositories, tags and manifests with their sizes and times. Digests are packed."""

from __future__ import annotations

from typing import NamedTuple

from consensus.state.read.view import ReadTxn
from consensus.system import sqlite

MAX_LISTED_TAGS = 20

_REPOSITORIES = (
    "SELECT name, tags, manifests, size_bytes, created_ms, updated_ms FROM repositories WHERE name > ?"
    " AND name < ? AND manifests > 0 ORDER BY name LIMIT ?"
)
TAG_SET_INDEX = "coalesce(t.set_index, t.mod_index)"  # The log index at which the row `t` of `tags` was set.
_TAGS = (
    f"SELECT t.name, c.digest, m.media_type, m.image_bytes, t.time_ms, t.actor, {TAG_SET_INDEX}, t.source_ms"  # noqa: S608
    " FROM tags t"
    " CROSS JOIN manifests m ON m.content = t.content AND m.repository = t.repository"
    " CROSS JOIN contents c ON c.id = t.content WHERE t.repository = ? AND t.name > ? ORDER BY t.name LIMIT ?"
)
_MANIFESTS = (
    "SELECT m.content, c.digest, m.media_type, m.artifact_type, m.subject, m.image_bytes,"
    " coalesce(m.first_ms, m.time_ms), m.actor,"
    " (SELECT group_concat(name, ' ') FROM (SELECT name FROM tags t INDEXED BY tags_by_content"
    " WHERE t.repository = ?1 AND t.content = m.content LIMIT ?4))"
    " FROM manifests m INDEXED BY manifests_by_repository CROSS JOIN contents c ON c.id = m.content"
    " WHERE m.repository = ?1 AND m.content > ?2 ORDER BY m.content LIMIT ?3"
)


class ListedRepository(NamedTuple):
    """A repository with its counts of tags and manifests, and the total size of its blobs."""

    name: str
    tags: int
    manifests: int
    size_bytes: int
    created_ms: int
    updated_ms: int


class ListedTag(NamedTuple):
    """A tag, the manifest that it points to, and the time and actor of its last change. See also `TagAge`."""

    name: str
    digest: bytes
    media_type: str
    image_bytes: int
    time_ms: int
    actor: str
    set_index: int
    source_ms: int | None


class ListedManifest(NamedTuple):
    """A manifest. `content` is its position in the listing, and `tags` has some of its tags, separated by spaces."""

    content: int
    digest: bytes
    media_type: str
    artifact_type: str | None
    subject: bytes | None
    image_bytes: int
    time_ms: int
    actor: str
    tags: str | None


def repositories(txn: ReadTxn, after: str, limit: int, prefix: str = "") -> list[ListedRepository]:
    """Return up to `limit` repositories that have manifests, and whose names extend `prefix` and follow `after`."""
    rows = txn.query(_REPOSITORIES, max(after, prefix), f"{prefix}~", limit)
    return [ListedRepository(*row) for row in rows]


def repositories_with_manifests(txn: ReadTxn, prefix: str) -> list[ListedRepository]:
    """Return the repositories that have manifests and whose names start with `prefix`, in ASCII order."""
    query = (
        "SELECT name, tags, manifests, size_bytes, created_ms, updated_ms FROM repositories"
        " WHERE manifests > 0 AND name >= ? AND name < ? ORDER BY name"
    )
    return [ListedRepository(*row) for row in txn.query(query, prefix, f"{prefix}~")]


def repositories_with_prefix(txn: ReadTxn, prefix: str) -> list[tuple[str, int]]:
    """Return the name and the number of tags of every repository whose name starts with `prefix`."""
    query = "SELECT name, tags FROM repositories WHERE name >= ? AND name < ? ORDER BY name"
    return txn.query(query, prefix, f"{prefix}~")


def tags(txn: ReadTxn, repository: int, after: str, limit: int) -> list[ListedTag]:
    """Return up to `limit` tags of a repository whose names follow `after` in ASCII order."""
    return [ListedTag(*row) for row in txn.query(_TAGS, repository, after, limit)]


def manifests(txn: ReadTxn, repository: int, after: int, limit: int) -> list[ListedManifest]:
    """Return up to `limit` manifests of a repository that follow the position `after`."""
    return [ListedManifest(*row) for row in txn.query(_MANIFESTS, repository, after, limit, MAX_LISTED_TAGS)]


class RepositoryTexts(NamedTuple):
    """A line of plain text and a Markdown document. Either can be empty."""

    description: str = ""
    readme: str = ""


def read_texts(connection: sqlite.Connection, repository: int) -> RepositoryTexts:
    """Return the texts of a repository."""
    query = "SELECT description, readme FROM repository_texts WHERE repository = ?"
    row = connection.execute(query, (repository,)).fetchone()
    return RepositoryTexts(*row) if row else RepositoryTexts()

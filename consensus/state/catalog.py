"""Paginated listings of repositories, tags and manifests with their sizes and times. Digests are packed."""

from __future__ import annotations

from typing import NamedTuple

from consensus.db.upgrades import SET_INDEX_FROM_EVENTS
from consensus.model.tag_order import TAG_ORDER_VERSION
from consensus.state.view import ReadTxn

MAX_LISTED_TAGS = 20

_REPOSITORIES = (
    "SELECT name, tags, manifests, size_bytes, created_ms, updated_ms FROM repositories WHERE name > ?"
    " AND manifests > 0 ORDER BY name LIMIT ?"
)
_TAGS = (
    "SELECT t.name, c.digest, m.media_type, m.image_bytes, t.time_ms, t.actor, {set_index}, {source_ms} FROM tags t"
    " CROSS JOIN manifests m ON m.content = t.content AND m.repository = t.repository"
    " CROSS JOIN contents c ON c.id = t.content WHERE t.repository = ? AND t.name > ? ORDER BY t.name LIMIT ?"
)
_MANIFESTS = (
    "SELECT m.content, c.digest, m.media_type, m.artifact_type, m.subject, m.image_bytes, m.time_ms, m.actor,"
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


def with_tag_order(txn: ReadTxn, query: str) -> str:
    """Replace {set_index} and {source_ms} in a query of `tags t` with expressions that suit the cluster version."""
    if txn.cluster_version < TAG_ORDER_VERSION:
        return query.format(set_index=SET_INDEX_FROM_EVENTS, source_ms="NULL")
    return query.format(set_index="coalesce(t.set_index, t.mod_index)", source_ms="t.source_ms")


def repositories(txn: ReadTxn, after: str, limit: int) -> list[ListedRepository]:
    """Return up to `limit` repositories that have manifests and whose names follow `after` in ASCII order."""
    return [ListedRepository(*row) for row in txn.query(_REPOSITORIES, after, limit)]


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
    return [ListedTag(*row) for row in txn.query(with_tag_order(txn, _TAGS), repository, after, limit)]


def has_only_pushed_tags(txn: ReadTxn, repository: str) -> bool:
    """Return whether a repository has tags, none of which an import has copied. This needs TAG_ORDER_VERSION."""
    query = (
        "SELECT count(*), count(t.source_ms) FROM repositories r CROSS JOIN tags t ON t.repository = r.id"
        " WHERE r.name = ?"
    )
    ((total, imported),) = txn.query(query, repository)
    return bool(total and not imported)


def manifests(txn: ReadTxn, repository: int, after: int, limit: int) -> list[ListedManifest]:
    """Return up to `limit` manifests of a repository that follow the position `after`."""
    return [ListedManifest(*row) for row in txn.query(_MANIFESTS, repository, after, limit, MAX_LISTED_TAGS)]

"""The queries behind searches and sorted lists. Digests are packed.

Those that scan a table are too slow for an event loop, so they are not in `consensus.state`.
"""

from __future__ import annotations

from functools import partial
from typing import Literal, NamedTuple

import msgspec

from consensus.db.damage import verified_manifest
from consensus.model.names import Digest
from consensus.model.rules import attachment_subject
from consensus.state.read.catalog import MAX_LISTED_TAGS, TAG_SET_INDEX, ListedManifest, ListedRepository, ListedTag
from consensus.state.read.reachability import is_ordinary_image
from consensus.state.read.view import ReadTxn

_REPOSITORY = "SELECT name, tags, manifests, size_bytes, created_ms, updated_ms FROM repositories WHERE id = ?"
_REPOSITORY_SORT_COLUMNS = {"updated": "updated_ms", "size": "size_bytes"}
_SELECT_TAGS = (
    f"SELECT t.name, c.digest, m.media_type, m.image_bytes, t.time_ms, t.actor, {TAG_SET_INDEX}, t.source_ms"  # noqa: S608
    " FROM tags t"
    " CROSS JOIN manifests m ON m.content = t.content AND m.repository = t.repository"
    " CROSS JOIN contents c ON c.id = t.content WHERE t.repository = ?1"
)
# The order of `consensus.model.tag_order`: no tag that was set here precedes one that is earlier in the log.
_TAG_RANK = (
    f"coalesce(t.source_ms, max(iif(t.source_ms IS NULL, t.time_ms, 0)) OVER (ORDER BY {TAG_SET_INDEX}, t.time_ms))"
)
_SELECT_MANIFESTS = (
    "SELECT m.content, c.digest, m.media_type, m.artifact_type, m.subject, m.image_bytes,"
    " coalesce(m.first_ms, m.time_ms), m.actor,"
    " (SELECT group_concat(name, ' ') FROM (SELECT name FROM tags t INDEXED BY tags_by_content"
    " WHERE t.repository = ?1 AND t.content = m.content LIMIT ?2))"
)
_MANIFESTS_BY_REPOSITORY = "manifests m INDEXED BY manifests_by_repository"
_MANIFESTS = f"{_MANIFESTS_BY_REPOSITORY} CROSS JOIN contents c ON c.id = m.content"
# Tags such as `sha256-<hex>.sig` attach artifacts to an image. They match only a search that asks for them.
_TAG_MATCHES = (
    "instr(lower(t.name), ?2) AND (?2 GLOB 'sha256*' OR NOT (t.name GLOB 'sha256-*' AND length(t.name) > 70))"
)
_IS_UNTAGGED = (
    "NOT EXISTS (SELECT 1 FROM tags t INDEXED BY tags_by_content WHERE t.repository = ?1 AND t.content = m.content)"
    " AND NOT EXISTS (SELECT 1 FROM manifest_children k WHERE k.repository = ?1 AND k.child = c.digest)"
    " AND NOT EXISTS (SELECT 1 FROM contents s CROSS JOIN manifests n ON n.content = s.id AND n.repository = ?1"
    " WHERE s.digest = m.subject)"
)

SortKey = Literal["name", "updated", "size"]


class Listing(NamedTuple):
    """A page of a search. `text` is in lower case, and matches the names that contain it."""

    text: str
    offset: int
    limit: int
    sort: SortKey = "name"
    descending: bool = False


class FoundRepository(NamedTuple):
    """A repository whose name matches a search."""

    id: int
    name: str


class FoundTag(NamedTuple):
    """A tag whose name matches a search."""

    repository_id: int
    repository: str
    name: str


class FoundManifest(NamedTuple):
    """A manifest in one repository. `digest` is in hexadecimal, with the byte of the algorithm."""

    digest: str
    repository: str
    repository_id: int


def find_by_digest(txn: ReadTxn, first: bytes, last: bytes) -> list[FoundManifest]:
    """Return the manifests of all repositories in a range of digests, sorted. This reads no other manifests."""
    source = (
        "(SELECT hex(c.digest) AS digest, r.name, r.id FROM contents c CROSS JOIN manifests m ON m.content = c.id"
        " CROSS JOIN repositories r ON r.id = m.repository WHERE c.digest BETWEEN ? AND ?)"
    )
    return sorted(_scan(txn, list[FoundManifest], "digest, name, id", source, first, last))


def tags_of(txn: ReadTxn, repository: int, digest: bytes, limit: int) -> list[str]:
    """Return up to `limit` tags of a manifest, sorted."""
    query = (
        "SELECT t.name FROM contents c CROSS JOIN tags t INDEXED BY tags_by_content"
        " ON t.repository = ? AND t.content = c.id WHERE c.digest = ? LIMIT ?"
    )
    return sorted(name for (name,) in txn.query(query, repository, digest, limit))


def get_tag(txn: ReadTxn, repository: int, name: str) -> ListedTag | None:
    """Return a tag, or None if it does not exist."""
    rows = txn.query(f"{_SELECT_TAGS} AND t.name = ?2", repository, name)
    return ListedTag(*rows[0]) if rows else None


def get_manifest(txn: ReadTxn, repository: int, digest: bytes) -> ListedManifest | None:
    """Return a manifest, or None if the repository does not have it."""
    tables = "contents c CROSS JOIN manifests m ON m.content = c.id AND m.repository = ?1"
    rows = txn.query(f"{_SELECT_MANIFESTS} FROM {tables} WHERE c.digest = ?3", repository, MAX_LISTED_TAGS, digest)
    return ListedManifest(*rows[0]) if rows else None


def is_whole_image(txn: ReadTxn, repository: int, manifest: ListedManifest) -> bool:
    """Return whether a manifest has a tag of its own, or is neither in an index nor attached to another manifest."""
    if manifest.tags:
        return not all(_attaches(txn, repository, tag, manifest.digest) for tag in manifest.tags.split())

    query = f"SELECT 1 FROM {_MANIFESTS} WHERE m.repository = ?1 AND m.content = ?2 AND {_IS_UNTAGGED}"  # noqa: S608
    return bool(txn.query(query, repository, manifest.content))


def manifest_bytes(txn: ReadTxn, content: int, max_bytes: int) -> bytes | None:
    """Return the bytes of a `ListedManifest`, or None if there are more than `max_bytes`. Raises ManifestDamaged."""
    rows = txn.query("SELECT digest, bytes FROM contents WHERE id = ? AND size_bytes <= ?", content, max_bytes)
    if not rows:
        return None

    packed, body = rows[0]
    return verified_manifest(Digest.from_bytes(packed), body)


def find_repositories(txn: ReadTxn, text: str, sort: SortKey, *, descending: bool) -> list[FoundRepository]:
    """Return the id and name of each repository that has manifests and whose name contains `text`. This scans all."""
    order = _order(_REPOSITORY_SORT_COLUMNS.get(sort), "name", descending)
    return _scan(
        txn, list[FoundRepository], "id, name", f"repositories WHERE manifests > 0 AND instr(name, ?) {order}", text
    )


def find_project_repositories(txn: ReadTxn, project: str, sort: SortKey, *, descending: bool) -> list[FoundRepository]:
    """Return the id and name of each repository of a project that has manifests. This reads no others."""
    order = _order(_REPOSITORY_SORT_COLUMNS.get(sort), "name", descending)
    source = f"repositories WHERE manifests > 0 AND name > ? AND name < ? {order}"
    return _scan(txn, list[FoundRepository], "id, name", source, f"{project}/", f"{project}0")  # "0" follows "/".


class LastDeletion(NamedTuple):
    """The name of a repository, and the last of its deletions that can be undone."""

    name: str
    time_ms: int
    tags: int
    manifests: int


def deleted_repositories(txn: ReadTxn, after: str, limit: int, prefix: str) -> list[LastDeletion]:
    """Return up to `limit` deleted repositories whose names extend `prefix` and follow `after`.

    A repository also counts as deleted if its last image was deleted.
    """
    query = (
        "SELECT r.name, d.time_ms, d.tags, d.manifests FROM repository_deletions d"
        " CROSS JOIN repositories r ON r.id = d.repository WHERE r.name > ?1 AND r.name < ?2"
        " AND d.id = (SELECT max(id) FROM repository_deletions WHERE repository = r.id)"
        " UNION ALL SELECT r.name, max(d.time_ms), (SELECT count(*) FROM removed_tags WHERE repository = r.id),"
        " count(*) FROM repositories r CROSS JOIN deleted_manifests d ON d.repository = r.id"
        " WHERE r.name > ?1 AND r.name < ?2 AND r.manifests = 0"
        " AND r.id NOT IN (SELECT repository FROM repository_deletions) GROUP BY r.name ORDER BY 1 LIMIT ?3"
    )
    return [LastDeletion(*row) for row in txn.query(query, max(after, prefix), f"{prefix}~", limit)]


def get_repository(txn: ReadTxn, repository: int) -> ListedRepository:
    """Return a repository by its id."""
    return ListedRepository(*txn.query(_REPOSITORY, repository)[0])


def repositories_from(txn: ReadTxn, first: str, limit: int) -> list[str]:
    """Return the names of up to `limit` repositories that have manifests, sorted and starting at the name `first`."""
    source = "repositories WHERE manifests > 0 AND name >= ? ORDER BY name LIMIT ?"
    return [name for (name,) in _scan(txn, list[tuple[str]], "name", source, first, limit)]


def tags_after(txn: ReadTxn, repositories: list[str], text: str, after: tuple[str, str], limit: int) -> list[FoundTag]:
    """Return up to `limit` matching tags of some repositories, sorted. This stops reading at the last of them.

    `after` is a repository that none of `repositories` precedes, and the last of its tags to leave out.
    """
    query = (
        "SELECT r.id, r.name, t.name FROM repositories r CROSS JOIN tags t ON t.repository = r.id"  # noqa: S608
        f" WHERE r.name IN (SELECT value FROM json_each(?1)) AND t.name > iif(r.name = ?3, ?4, '') AND {_TAG_MATCHES}"
        " ORDER BY r.name, t.name LIMIT ?5"
    )
    encoded_names = msgspec.json.encode(repositories).decode()
    return [FoundTag(*row) for row in txn.query(query, encoded_names, text, *after, limit)]


def find_tags(txn: ReadTxn, repository: int, listing: Listing) -> list[ListedTag]:
    """Return a page of the matching tags. This can scan all tags of the repository."""
    size = "(SELECT image_bytes FROM manifests m WHERE m.content = t.content AND m.repository = ?1)"
    direction = "DESC" if listing.descending else "ASC"
    updated = f"{_TAG_RANK} {direction}, {TAG_SET_INDEX}"
    if listing.sort == "updated" and not _has_imported_tags(txn, repository):
        # The rank then follows the log, which is several times faster to sort by.
        updated = f"{TAG_SET_INDEX} {direction}, t.time_ms"
    sort_columns = {"updated": updated, "size": size}
    order = _order(sort_columns.get(listing.sort), "t.name", listing.descending)

    query = f"SELECT t.name FROM tags t WHERE t.repository = ?1 AND {_TAG_MATCHES} {order} LIMIT ?3 OFFSET ?4"  # noqa: S608
    rows = txn.query(query, repository, listing.text, listing.limit, listing.offset)
    tags = [get_tag(txn, repository, name) for (name,) in rows]
    return [tag for tag in tags if tag]


def find_manifests(txn: ReadTxn, repository: int, listing: Listing, *, only_untagged: bool) -> list[bytes]:
    """Return the digests of a page of manifests, ignoring the listing's text. This scans all of the repository's.

    A manifest counts as untagged unless it has a tag, is in an index, or refers to a manifest that exists.
    """
    sort_columns = {"updated": "coalesce(m.first_ms, m.time_ms)", "size": "m.image_bytes"}
    column = sort_columns.get(listing.sort)
    if column and not only_untagged:  # Looking up only the digests of the page is faster than joining all.
        order = _order(column, "m.content", listing.descending)
        query = f"SELECT m.content FROM {_MANIFESTS_BY_REPOSITORY} WHERE m.repository = ? {order} LIMIT ? OFFSET ?"  # noqa: S608
        rows = txn.query(query, repository, listing.limit, listing.offset)
        return [txn.query("SELECT digest FROM contents WHERE id = ?", content)[0][0] for (content,) in rows]

    order = _order(column, "c.digest", listing.descending)
    condition = _IS_UNTAGGED if only_untagged else "1"

    query = f"SELECT c.digest FROM {_MANIFESTS} WHERE m.repository = ?1 AND {condition} {order} LIMIT ?2 OFFSET ?3"  # noqa: S608
    return [digest for (digest,) in txn.query(query, repository, listing.limit, listing.offset)]


def count_hidden_tags(txn: ReadTxn, repository: int) -> int:
    """Return the number of tags that `find_tags` lists only on request. This reads no other tags."""
    query = (
        "SELECT count(*) FROM tags t WHERE t.repository = ?1 AND t.name > 'sha256-' AND t.name < 'sha256.'"  # noqa: S608
        f" AND NOT ({_TAG_MATCHES})"
    )
    return int(txn.query(query, repository, "")[0][0])


def _attaches(txn: ReadTxn, repository: int, tag: str, target: bytes) -> bool:
    """Return whether a tag attaches its target to another manifest that the repository has."""
    subject = attachment_subject(tag)
    if subject is None or subject.packed == target or get_manifest(txn, repository, subject.packed) is None:
        return False
    return not txn.inspect(partial(is_ordinary_image, repository=repository, tag=tag, target=target))


def _has_imported_tags(txn: ReadTxn, repository: int) -> bool:
    query = "SELECT 1 FROM tags t WHERE t.repository = ?1 AND t.source_ms IS NOT NULL LIMIT 1"
    return bool(txn.query(query, repository))


def _order(column: str | None, unique_column: str, descending: bool) -> str:
    direction = "DESC" if descending else "ASC"
    return f"ORDER BY {column} {direction}, {unique_column}" if column else f"ORDER BY {unique_column} {direction}"


def _scan[Row](txn: ReadTxn, rows_type: type[list[Row]], columns: str, source: str, *values: object) -> list[Row]:
    """Return the rows of `SELECT columns FROM source`, where the columns are plain names of text or numbers.

    SQLite returns them as one JSON value, because every row that a thread fetches takes the global interpreter lock
    from the event loop.
    """
    query = f"SELECT json_group_array(json_array({columns})) FROM (SELECT {columns} FROM {source})"  # noqa: S608
    encoded_rows = txn.query(query, *values)[0][0]
    return msgspec.json.decode(encoded_rows, type=rows_type)

"""The manifests of a repository and the edges between them.

`repository` is always the result of `ReadTxn.repository_id`. If it is None, the queries find nothing. A *child* is an
entry of an index, or any digest in the text of an opaque manifest. Only entries carry trust (see `graph`).
"""

from __future__ import annotations

import json
from typing import NamedTuple

from consensus.db.damage import verified_manifest
from consensus.model.manifest import DOCKER_LIST, OCI_INDEX
from consensus.model.names import Digest, Tag
from consensus.state.read import reachability
from consensus.state.read.rows import select_in
from consensus.state.read.view import ReadTxn
from consensus.system import sqlite

# A tag without a suffix is for a list of referrers. Promotions and mirrors do not copy a signature under it.
_ATTACHED_IDS = """(
    SELECT content FROM tags WHERE repository = ?1 AND name > ?2 || '.' AND name < ?2 || '/'
    UNION ALL SELECT content FROM referrers WHERE repository = ?1 AND subject = ?3 LIMIT ?4
)"""
_ATTACHED = f"{_ATTACHED_IDS} CROSS JOIN contents ON id = content"


class ManifestRow(NamedTuple):
    """A manifest with its bytes. `content` is the id by which other tables refer to it."""

    content: int
    media_type: str
    subject: Digest | None
    pushed_ms: int
    body: bytes


class ChildEdge(NamedTuple):
    """A manifest and one of its children. The digests are packed, because a repository can have very many edges."""

    parent: bytes
    child: bytes


class AttachmentEdge(NamedTuple):
    """A manifest that is attached by a tag such as `sha256-<hex>.sig`, or by its subject if `tag` is None."""

    tag: Tag | None
    digest: Digest


class AttachedManifest(NamedTuple):
    """The content id and the packed digest of a manifest that is attached to another."""

    content: int
    packed_digest: bytes


def manifest(txn: ReadTxn, repository: int | None, digest: Digest) -> ManifestRow | None:
    """Return a manifest, or None if the repository does not have it. Raises ManifestDamaged."""
    query = (
        "SELECT c.id, m.media_type, m.subject, coalesce(m.first_ms, m.time_ms), c.bytes FROM contents c"
        " CROSS JOIN manifests m ON m.content = c.id AND m.repository = ? WHERE c.digest = ?"
    )
    rows = txn.query(query, repository, digest.packed)
    if not rows:
        return None

    content, media_type, packed_subject, pushed_ms, body = rows[0]
    subject = Digest.from_bytes(packed_subject) if packed_subject else None
    return ManifestRow(content, media_type, subject, pushed_ms, verified_manifest(digest, body))


def children(txn: ReadTxn, repository: int | None, parent: Digest) -> list[Digest]:
    """Return the children of a manifest, sorted by digest, whether or not the repository has them."""
    query = (
        "SELECT k.child FROM contents c CROSS JOIN manifest_children k ON k.content = c.id AND k.repository = ?"
        " WHERE c.digest = ? ORDER BY k.child"
    )
    return _digests(txn, query, repository, parent.packed)


def parents(
    txn: ReadTxn, repository: int | None, child: Digest, limit: int, *, newest_first: bool = False
) -> list[Digest]:
    """Return up to `limit` manifests that have this child, in the order in which their content was first stored."""
    query = (
        "SELECT c.digest FROM manifest_children k INDEXED BY manifest_children_by_child"
        " CROSS JOIN contents c ON c.id = k.content WHERE k.repository = ? AND k.child = ?"
    )
    direction = "DESC" if newest_first else "ASC"
    return _digests(txn, f"{query} ORDER BY k.content {direction} LIMIT ?", repository, child.packed, limit)


def parent_indexes(txn: ReadTxn, repository: int | None, entry: Digest, limit: int) -> list[Digest]:
    """Return up to `limit` parents that are OCI indexes or Docker manifest lists."""
    query = (
        "SELECT c.digest FROM manifest_children k INDEXED BY manifest_children_by_child"
        " CROSS JOIN manifests m USING (content, repository) CROSS JOIN contents c ON c.id = k.content"
        " WHERE k.repository = ? AND k.child = ? AND m.media_type IN (?, ?) LIMIT ?"
    )
    return _digests(txn, query, repository, entry.packed, OCI_INDEX, DOCKER_LIST, limit)


def ancestors(txn: ReadTxn, repository: int | None, digests: list[Digest], *, only_indexes: bool) -> list[Digest]:
    """Return the parents of some manifests at any depth. With `only_indexes`, opaque manifests are not followed.

    This reads no manifest's bytes. The project's limit on metadata bounds the number of edges.
    """
    query = (
        "SELECT DISTINCT c.digest FROM manifest_children k INDEXED BY manifest_children_by_child"
        " CROSS JOIN manifests m USING (content, repository) CROSS JOIN contents c ON c.id = k.content"
        " WHERE k.repository = ? AND (NOT ? OR m.media_type IN (?, ?)) AND k.child IN"
    )
    values = (repository, only_indexes, OCI_INDEX, DOCKER_LIST)

    def walk(connection: sqlite.Connection) -> list[bytes]:
        level = [digest.packed for digest in digests]
        seen = set(level)
        found = []
        while level:
            parents = {packed for (packed,) in select_in(connection, query, values, level)}
            level = sorted(parents - seen)
            seen.update(level)
            found += level
        return found

    return [Digest.from_bytes(packed) for packed in txn.inspect(walk)]


def child_edges(txn: ReadTxn, repository: int | None) -> list[ChildEdge]:
    """Return all edges from parents to children in a repository, sorted by child."""
    query = (
        "SELECT c.digest, k.child FROM manifest_children k CROSS JOIN contents c ON c.id = k.content"
        " WHERE k.repository = ? ORDER BY k.child, k.content"
    )
    return [ChildEdge(*row) for row in txn.query(query, repository)]


def referrers(txn: ReadTxn, repository: int | None, subject: Digest, limit: int) -> list[Digest]:
    """Return up to `limit` manifests whose `subject` field has this digest."""
    query = "SELECT digest FROM referrers WHERE repository = ? AND subject = ? LIMIT ?"
    return _digests(txn, query, repository, subject.packed, limit)


def attachments(txn: ReadTxn, repository: int | None, subject: Digest, limit: int) -> list[AttachmentEdge]:
    """Return up to `limit` tags that are named after the subject, followed by up to `limit` referrers."""
    edges = txn.inspect(lambda connection: reachability.attachments(connection, repository, subject, limit))
    return [AttachmentEdge(*edge) for edge in edges]


def attached_contents(txn: ReadTxn, repository: int | None, subject: Digest, limit: int) -> list[int]:
    """Return the content ids of up to `limit` manifests that are attached to a subject. Some can appear twice."""
    query = f"SELECT json_group_array(content) FROM {_ATTACHED_IDS}"  # noqa: S608
    ((encoded,),) = txn.query(query, repository, f"sha256-{subject.hex}", subject.packed, limit)
    contents: list[int] = json.loads(encoded)
    return contents


def attachment_totals(txn: ReadTxn, repository: int | None, subject: Digest, limit: int) -> tuple[int, int]:
    """Return the number of manifests that are attached to a subject, up to `limit`, and their size in bytes."""
    query = f"SELECT count(*), coalesce(sum(size_bytes), 0) FROM {_ATTACHED}"  # noqa: S608
    ((count, size_bytes),) = txn.query(query, repository, f"sha256-{subject.hex}", subject.packed, limit)
    return count, size_bytes


def attachments_containing(
    txn: ReadTxn, repository: int | None, subject: Digest, words: tuple[bytes, ...], limit: int
) -> list[AttachedManifest]:
    """Return those of the first `limit` manifests attached to a subject whose JSON contains any of the words.

    The words must not have the wildcards of GLOB, which is several times faster than `instr`.
    """
    condition = " OR ".join("CAST(bytes AS TEXT) GLOB ?" for _ in words)
    patterns = [f"*{word.decode()}*" for word in words]
    query = f"SELECT DISTINCT id, digest FROM {_ATTACHED} WHERE {condition}"  # noqa: S608
    rows = txn.query(query, repository, f"sha256-{subject.hex}", subject.packed, limit, *patterns)
    return [AttachedManifest(*row) for row in rows]


def _digests(txn: ReadTxn, query: str, *values: object) -> list[Digest]:
    return [Digest.from_bytes(packed) for (packed,) in txn.query(query, *values)]

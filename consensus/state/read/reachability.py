"""The checks that keep every tag pullable: whatever a tag reaches through indexes stays in the repository.

A manifest that a tagged index contains cannot be deleted. A manifest that only untagged indexes contain can, so pushing
an index checks all of its descendants. The state machine makes both checks. They change nothing, so a gateway can also
make them in a read transaction.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import msgpack

from consensus.model.manifest import OCI_INDEX
from consensus.model.names import Digest, Tag
from consensus.model.rules import attachment_subject
from consensus.state.read.rows import select_in
from consensus.system import sqlite

# A check gives up after following this many references between manifests, because it delays all other writes. The
# largest possible index has about 45,000 children. The children of the index that is being pushed do not count.
MAX_REFERENCES = 50_000
CHEAP_REFERENCES = 128  # The limit of a check that must take about as long as an ordinary push.
MAX_TAGS = 10
_EXAMINED_ENTRIES = 64  # Per index in `is_ordinary_image`. This bounds the work.

_TAGS = "SELECT name FROM tags INDEXED BY tags_by_content WHERE repository = ? AND content = ? ORDER BY name LIMIT ?"
_PARENTS = (
    "SELECT k.content, c.digest FROM manifest_children k INDEXED BY manifest_children_by_child"
    " CROSS JOIN contents c ON c.id = k.content WHERE k.repository = ? AND k.child = ? ORDER BY k.content LIMIT ?"
)
_IS_INDEX = "EXISTS (SELECT 1 FROM manifest_children g WHERE g.content = c.id AND g.repository = ?1)"
_INDEXES = f"SELECT c.id FROM contents c WHERE {_IS_INDEX} AND c.digest IN"  # noqa: S608
_CHILDREN = (
    f"SELECT k.child, m.content, {_IS_INDEX} FROM manifest_children k LEFT JOIN contents c ON c.digest = k.child"  # noqa: S608
    " LEFT JOIN manifests m ON m.content = c.id AND m.repository = ?1 WHERE k.content = ?2 AND k.repository = ?1"
    " ORDER BY k.child LIMIT ?3"
)
_OWN_CHILDREN = "SELECT child FROM manifest_children WHERE content = ? AND repository = ? ORDER BY child"
_REFERRERS = "SELECT digest FROM referrers WHERE repository = ? AND subject = ? ORDER BY digest LIMIT ?"
_ATTACHMENT_TAGS = (
    "SELECT name, digest FROM tags CROSS JOIN contents ON id = content WHERE repository = ?1 AND name = ?2 UNION ALL"
    " SELECT name, digest FROM tags CROSS JOIN contents ON id = content"
    " WHERE repository = ?1 AND name > ?2 || '.' AND name < ?2 || '/' ORDER BY name LIMIT ?3"
)
_LIVE_OR_DELETED = (
    "SELECT id, media_type, subject FROM contents CROSS JOIN manifests ON content = id AND repository = ?1"
    " WHERE digest = ?2 UNION ALL"
    " SELECT id, media_type, subject FROM contents CROSS JOIN deleted_manifests ON content = id AND repository = ?1"
    " WHERE digest = ?2"
)
_DELETED_CHILDREN = "SELECT children FROM deleted_manifests WHERE content = ? AND repository = ?"
_FIRST_CHILDREN = f"{_OWN_CHILDREN} LIMIT ?"


class Attachment(NamedTuple):
    """A manifest that is attached to a subject by its tag, or as a referrer if `tag` is None."""

    tag: Tag | None
    digest: Digest


def children_of(connection: sqlite.Connection, repository: int | None, content: int) -> list[Digest]:
    """Return the manifests that an index lists, whether or not the repository has them."""
    return [Digest.from_bytes(child) for (child,) in connection.execute(_OWN_CHILDREN, (content, repository))]


def attachments(connection: sqlite.Connection, repository: int | None, subject: Digest, limit: int) -> list[Attachment]:
    """Return up to `limit` tags of the form `sha256-<hex>.sig` with their targets, and up to `limit` referrers."""
    tagged = connection.execute(_ATTACHMENT_TAGS, (repository, f"sha256-{subject.hex}", limit)).fetchall()
    referrers = connection.execute(_REFERRERS, (repository, subject.packed, limit)).fetchall()
    return [
        *(Attachment(Tag(name), Digest.from_bytes(packed)) for name, packed in tagged),
        *(Attachment(None, Digest.from_bytes(packed)) for (packed,) in referrers),
    ]


def is_ordinary_image(connection: sqlite.Connection, repository: int | None, tag: str, target: bytes) -> bool:
    """Return whether a tag `sha256-<hex>` without a suffix points to an image, and not to a list of referrers.

    `target` is the packed digest of a live or deleted manifest. A list of referrers is an index that is empty, or that
    lists a referrer of the subject in the tag's name, but not that subject itself. Anything else counts as an image.
    """
    subject = attachment_subject(tag)
    if subject is None or "." in tag:
        return False

    row = connection.execute(_LIVE_OR_DELETED, (repository, target)).fetchone()
    if row is None:
        return False

    content, media_type, own_subject = row
    if own_subject == subject.packed:
        return False
    if media_type != OCI_INDEX:
        return True

    entries = _first_entries(connection, repository, content)
    if subject.packed in entries:
        return True

    for entry in entries:
        rows = connection.execute(_LIVE_OR_DELETED, (repository, entry)).fetchall()
        if any(entry_subject == subject.packed for _, _, entry_subject in rows):
            return False
    return bool(entries)


def first_entries(connection: sqlite.Connection, repository: int | None, index: Digest) -> list[Digest]:
    """Return up to 64 of the manifests that a live or deleted index lists. Any other digest has none."""
    row = connection.execute(_LIVE_OR_DELETED, (repository, index.packed)).fetchone()
    if row is None:
        return []
    return [Digest.from_bytes(packed) for packed in _first_entries(connection, repository, content=row[0])]


def _first_entries(connection: sqlite.Connection, repository: int | None, content: int) -> list[bytes]:
    """Return the lowest packed digests that a live or deleted index lists."""
    deleted = connection.execute(_DELETED_CHILDREN, (content, repository)).fetchone()
    if deleted:
        return sorted(msgpack.unpackb(deleted[0]))[:_EXAMINED_ENTRIES]
    return [child for (child,) in connection.execute(_FIRST_CHILDREN, (content, repository, _EXAMINED_ENTRIES))]


def tags_of(connection: sqlite.Connection, repository: int | None, content: int, limit: int) -> list[Tag]:
    """Return the first `limit` tags that point at a manifest, which is given by the id of its content."""
    return [Tag(name) for (name,) in connection.execute(_TAGS, (repository, content, limit)).fetchall()]


def tags_of_ancestors(
    connection: sqlite.Connection, repository: int | None, digest: Digest, *, cheap_only: bool = False
) -> list[Tag] | None:
    """Return up to MAX_TAGS tags of the indexes that contain a manifest at any depth.

    Returns None if no tag was found within MAX_REFERENCES, or within CHEAP_REFERENCES for `cheap_only`.
    """
    tags: list[Tag] = []
    pending = [digest.packed]
    seen = set[int]()
    remaining = CHEAP_REFERENCES if cheap_only else MAX_REFERENCES
    while pending:
        parents = connection.execute(_PARENTS, (repository, pending.pop(), remaining + 1)).fetchall()
        for content, packed in parents:
            if content not in seen:
                seen.add(content)
                pending.append(packed)
                tags += tags_of(connection, repository, content, MAX_TAGS - len(tags))
                if len(tags) == MAX_TAGS:
                    return tags
        remaining -= len(parents)
        if remaining < 0:
            return tags or None
    return tags


def missing_descendants(
    connection: sqlite.Connection, repository: int | None, children: Sequence[Digest], *, cheap_only: bool = False
) -> list[Digest] | None:
    """Return some of the manifests that `children` contain at any depth, but that the repository lacks.

    The result is empty if none is missing, and None if there are more than MAX_REFERENCES references to check, or
    more than CHEAP_REFERENCES for `cheap_only`.
    """
    packed_children = [child.packed for child in children]
    seen = {content for (content,) in select_in(connection, _INDEXES, (repository,), packed_children)}
    pending = sorted(seen)
    remaining = CHEAP_REFERENCES if cheap_only else MAX_REFERENCES
    while pending:
        limit = remaining + 1 if cheap_only else -1
        rows = connection.execute(_CHILDREN, (repository, pending.pop(), limit)).fetchall()
        if missing := [Digest.from_bytes(child) for child, content, _ in rows if content is None]:
            return missing
        remaining -= len(rows)
        if remaining < 0:
            return None
        indexes = [content for _, content, is_index in rows if is_index and content not in seen]
        seen.update(indexes)
        pending += indexes
    return []

"""Reads of the usage of quotas, and its comparison with their limits."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from consensus.model.names import Digest
from consensus.model.project_limits import QuotaLimits
from consensus.model.rules import Violation
from consensus.state.read.rows import select_in
from consensus.system import sqlite


class Usage(NamedTuple):
    """The usage of a quota. `logical_bytes` is what `size_bytes` would be if no manifests shared any content.

    `deleted_bytes` is the size of the blobs that its manifests no longer reference, or that were deleted from its
    repositories, and that garbage collection has not erased yet.
    """

    size_bytes: int = 0
    logical_bytes: int = 0
    tags: int = 0
    repositories: int = 0
    metadata_bytes: int = 0
    deleted_bytes: int = 0


_SELECT = "SELECT name, size_bytes, logical_bytes, tags, used_repositories, metadata_bytes, deleted_bytes FROM quotas"
_WITH_CREATOR = (
    f"{_SELECT} WHERE name = ?1"  # noqa: S608
    f" UNION ALL {_SELECT} WHERE name = (SELECT creator_quota FROM quotas WHERE name = ?1)"
)


def usage(connection: sqlite.Connection, name: str) -> Usage:
    """Return the usage of a project or of a `creator_quota`. It is zero if there is no repository."""
    row = connection.execute(f"{_SELECT} WHERE name = ?", (name,)).fetchone()
    return Usage(*row[1:]) if row else Usage()


def usage_with_creator(connection: sqlite.Connection, project: str) -> dict[str, Usage]:
    """Return the usage of a project and of its `creator_quota`, by name. It is empty if there is no repository."""
    return {name: Usage(*counts) for name, *counts in connection.execute(_WITH_CREATOR, (project,))}


def counted_blobs(connection: sqlite.Connection, name: str, blobs: Collection[Digest]) -> set[Digest]:
    """Return the blobs for which `is_counted` is true."""
    query = (
        "SELECT b.digest FROM quotas q CROSS JOIN blobs b CROSS JOIN quota_items i ON i.quota = q.id AND i.item = b.id"
        " WHERE q.name = ? AND i.uses > 0 AND b.digest IN"
    )
    rows = select_in(connection, query, (name,), [blob.packed for blob in blobs])
    return {Digest.from_bytes(packed) for (packed,) in rows}


def is_counted(connection: sqlite.Connection, name: str, blob: Digest) -> bool:
    """Return whether a blob is already part of a quota's usage, so that another reference to it is free."""
    return bool(references(connection, name, blob))


def references(connection: sqlite.Connection, name: str, blob: Digest) -> int | None:
    """Return the number of references to a blob in a quota. It is 0 for a deleted blob, and None for any other."""
    query = (
        "SELECT i.uses FROM quotas q CROSS JOIN blobs b CROSS JOIN quota_items i ON i.quota = q.id AND i.item = b.id"
        " WHERE q.name = ? AND b.digest = ?"
    )
    row = connection.execute(query, (name, blob.packed)).fetchone()
    return row[0] if row else None


def is_manifest_counted(connection: sqlite.Connection, name: str, manifest: Digest) -> bool:
    """Return whether a manifest is already part of a quota's usage."""
    query = (
        "SELECT 1 FROM quotas q CROSS JOIN contents c CROSS JOIN quota_items i ON i.quota = q.id AND i.item = -c.id"
        " WHERE q.name = ? AND c.digest = ?"
    )
    return connection.execute(query, (name, manifest.packed)).fetchone() is not None


def pending_blobs(connection: sqlite.Connection, name: str, limit: int) -> list[tuple[bytes, int]]:
    """Return the packed digests and sizes of up to `limit` blobs that wait for a manifest in a quota's repositories.

    A blob appears once for each repository. Its size is 0 if the quota already counts it.
    """
    query = (
        "SELECT b.digest, iif(i.uses > 0, 0, b.size_bytes) FROM quotas q"
        " CROSS JOIN repositories r ON r.quota = q.id CROSS JOIN pending_links p ON p.repository = r.id"
        " CROSS JOIN blobs b ON b.id = p.blob LEFT JOIN quota_items i ON i.quota = q.id AND i.item = b.id"
        " WHERE q.name = ? LIMIT ?"
    )
    return connection.execute(query, (name, limit)).fetchall()


def excess(name: str, quota: QuotaLimits, before: Usage, after: Usage) -> Violation | None:
    """Return a violation if a change has raised the usage and left it above a limit."""
    if quota.max_bytes is not None and after.size_bytes > max(before.size_bytes, quota.max_bytes):
        needed = after.size_bytes - before.size_bytes
        return Violation("bytes", name, usage=before.size_bytes, needed=needed, limit=quota.max_bytes)
    if quota.max_tags is not None and after.tags > max(before.tags, quota.max_tags):
        return Violation("tags", name, usage=before.tags, needed=after.tags - before.tags, limit=quota.max_tags)
    if quota.max_repositories is not None and after.repositories > max(before.repositories, quota.max_repositories):
        needed = after.repositories - before.repositories
        return Violation("repositories", name, usage=before.repositories, needed=needed, limit=quota.max_repositories)

    max_bytes = quota.max_metadata_bytes
    if max_bytes is not None and after.metadata_bytes > max(before.metadata_bytes, max_bytes):
        needed = after.metadata_bytes - before.metadata_bytes
        return Violation("metadata", name, usage=before.metadata_bytes, needed=needed, limit=max_bytes)
    return None

"""The usage of each quota: the distinct manifests in its repositories, the blobs that they reference, and the tags.

`quota_items` counts the references to each manifest and blob. Triggers keep it and the totals in `quotas` up to date
(see `consensus/db/schema.sql`). Uploaded blobs that no manifest references, and deleted manifests, are not counted.
Gateways limit their blobs separately, with `pending_blobs` and `Usage.deleted_bytes`.

A quota also counts repositories and metadata (see `consensus.db.metadata_prices`), and every project is counted like a
quota with the name `PROJECT/**`.
"""

from __future__ import annotations

import sqlite3
from typing import NamedTuple

import msgspec

from consensus.model import globs
from consensus.model.names import Digest
from consensus.model.project_limits import QuotaLimits
from consensus.model.projects import project_of, repositories_of
from consensus.model.rules import Quota, Rules, Violation
from consensus.state.context import ApplyContext, add_to_quota

_COUNT = " ON CONFLICT DO UPDATE SET uses = uses + 1"
_ADD_BLOBS = (
    "INSERT INTO quota_items SELECT ?1, n.blob, 1, b.size_bytes FROM manifest_blobs n"  # noqa: S608
    f" CROSS JOIN blobs b ON b.id = n.blob WHERE n.repository = ?2{_COUNT}"
)
_ADD_MANIFESTS = (
    "INSERT INTO quota_items SELECT ?1, -m.content, 1, c.size_bytes FROM manifests m"  # noqa: S608
    f" CROSS JOIN contents c ON c.id = m.content WHERE m.repository = ?2{_COUNT}"
)
_ADD_DELETED_BLOBS = (
    "INSERT OR IGNORE INTO quota_items SELECT ?1, l.blob, 0, b.size_bytes FROM links l"
    " CROSS JOIN blobs b ON b.id = l.blob WHERE l.repository = ?2"
    " AND NOT EXISTS (SELECT 1 FROM pending_links p WHERE p.repository = ?2 AND p.blob = l.blob) RETURNING size_bytes"
)
# These take the repository ?2 out of the quota ?1.
_REMOVE_REPOSITORY = (
    "DELETE FROM quota_repositories WHERE quota = ?1 AND repository = ?2",
    "UPDATE quotas SET tags = quotas.tags - r.tags, metadata_bytes = quotas.metadata_bytes - r.metadata_bytes,"
    " used_repositories = used_repositories - (r.manifests + r.pending_blobs > 0)"
    " FROM repositories r WHERE quotas.id = ?1 AND r.id = ?2",
    "UPDATE quota_items SET uses = uses - 1"
    " WHERE quota = ?1 AND item IN (SELECT -content FROM manifests WHERE repository = ?2)",
    "UPDATE quota_items SET uses = uses - (SELECT count(*) FROM manifest_blobs WHERE repository = ?2 AND blob = item)"
    " WHERE quota = ?1 AND item IN (SELECT blob FROM links WHERE repository = ?2)",
    "DELETE FROM quota_items WHERE quota = ?1 AND item IN (SELECT blob FROM links WHERE repository = ?2) AND uses < 1"
    " AND NOT EXISTS (SELECT 1 FROM links l CROSS JOIN quota_repositories k ON k.repository = l.repository"
    " AND k.quota = ?1 WHERE l.blob = item)",
)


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


def usage(connection: sqlite3.Connection, name: str) -> Usage:
    """Return the usage of a quota."""
    query = (
        "SELECT size_bytes, logical_bytes, tags, used_repositories, metadata_bytes, deleted_bytes FROM quotas"
        " WHERE name = ?"
    )
    row = connection.execute(query, (name,)).fetchone()
    return Usage(*row) if row else Usage()


def project_usage(connection: sqlite3.Connection, project: str) -> Usage:
    """Return the usage of a project. It is zero if the project has no repository."""
    return usage(connection, repositories_of(project))


def is_counted(connection: sqlite3.Connection, name: str, blob: Digest) -> bool:
    """Return whether a blob is already part of a quota's usage, so that another reference to it is free."""
    return bool(references(connection, name, blob))


def references(connection: sqlite3.Connection, name: str, blob: Digest) -> int | None:
    """Return the number of references to a blob in a quota. It is 0 for a deleted blob, and None for any other."""
    query = (
        "SELECT i.uses FROM quotas q CROSS JOIN blobs b CROSS JOIN quota_items i ON i.quota = q.id AND i.item = b.id"
        " WHERE q.name = ? AND b.digest = ?"
    )
    row = connection.execute(query, (name, blob.packed)).fetchone()
    return row[0] if row else None


def is_manifest_counted(connection: sqlite3.Connection, name: str, manifest: Digest) -> bool:
    """Return whether a manifest is already part of a quota's usage."""
    query = (
        "SELECT 1 FROM quotas q CROSS JOIN contents c CROSS JOIN quota_items i ON i.quota = q.id AND i.item = -c.id"
        " WHERE q.name = ? AND c.digest = ?"
    )
    return connection.execute(query, (name, manifest.packed)).fetchone() is not None


def pending_blobs(connection: sqlite3.Connection, name: str, limit: int) -> list[tuple[bytes, int]]:
    """Return the packed digests and sizes of up to `limit` blobs that wait for a manifest in a quota's repositories.

    A blob appears once for each repository. Its size is 0 if the quota already counts it.
    """
    query = (
        "SELECT b.digest, iif(i.uses > 0, 0, b.size_bytes) FROM quotas q"
        " CROSS JOIN quota_repositories r ON r.quota = q.id CROSS JOIN pending_links p ON p.repository = r.repository"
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


def write_quota(ctx: ApplyContext, name: str, old_spec: bytes | None, new_spec: bytes | None) -> None:
    """Count the usage of a quota that is new or has other repositories, and forget that of a deleted one.

    The time taken is proportional to the content of the repositories. A change to the limits alone takes none.
    """
    old = msgspec.json.decode(old_spec, type=Quota).repositories if old_spec else ()
    new = msgspec.json.decode(new_spec, type=Quota).repositories if new_spec else ()
    if old == new:
        return

    for glob in new:
        _release_from_creator(ctx, glob)
    for (quota,) in ctx.rows("DELETE FROM quotas WHERE name = ? RETURNING id", name):
        ctx.write("DELETE FROM quota_repositories WHERE quota = ?", quota)
        ctx.write("DELETE FROM quota_items WHERE quota = ?", quota)
    if not new:
        return

    quota = ctx.insert("INSERT INTO quotas (name) VALUES (?)", name)
    query = "SELECT id, name FROM repositories WHERE name >= ?1 AND name < ?1 || '~'"
    candidates = set()
    for prefix in {globs.literal_prefix(glob) for glob in new}:
        candidates.update(ctx.rows(query, prefix))

    for repository, repository_name in sorted(candidates):
        if globs.matches(new, repository_name):
            _add_repository(ctx, repository, quota, name)


def _add_repository(ctx: ApplyContext, repository: int, quota: int, name: str) -> None:
    add_to_quota(ctx, repository, name)
    query = "UPDATE quotas SET tags = tags + (SELECT tags FROM repositories WHERE id = ?) WHERE id = ?"
    ctx.write(query, repository, quota)
    ctx.write(_ADD_BLOBS, quota, repository)
    ctx.write(_ADD_MANIFESTS, quota, repository)


def counting(rules: Rules, repository: str) -> set[str]:
    """Return the names of the quotas that count a repository, including that of its project."""
    return {repositories_of(project_of(repository)), *rules.quotas.of(repository)}


def move_repository(ctx: ApplyContext, repository: int, old_name: str, new_name: str) -> None:
    """Move a repository's usage to the quotas of another name, in time proportional to its content if they differ."""
    old_quotas = counting(ctx.rules(), old_name)
    for name in sorted(old_quotas ^ counting(ctx.rules(), new_name)):
        quota, deleted_bytes = ctx.row("SELECT id, deleted_bytes FROM quotas WHERE name = ?", name)
        if name in old_quotas:
            for statement in _REMOVE_REPOSITORY:
                ctx.write(statement, quota, repository)
            continue

        # The blobs count as deleted until the references to them are added.
        deleted_bytes += sum(size_bytes for (size_bytes,) in ctx.rows(_ADD_DELETED_BLOBS, quota, repository))
        ctx.write("UPDATE quotas SET deleted_bytes = ? WHERE id = ?", min(deleted_bytes, 2**62), quota)
        _add_repository(ctx, repository, quota, name)


def write_project(ctx: ApplyContext, name: str, old_spec: bytes | None, new_spec: bytes | None) -> None:
    """Stop charging a project to the account that created it by pushing, now that it has a resource."""
    _release_from_creator(ctx, repositories_of(name))


def _release_from_creator(ctx: ApplyContext, project_quota: str) -> None:
    query = "SELECT metadata_bytes, creator_quota FROM quotas WHERE name = ? AND creator_quota IS NOT NULL"
    for metadata_bytes, creator in ctx.rows(query, project_quota):
        ctx.write("UPDATE quotas SET metadata_bytes = metadata_bytes - ? WHERE name = ?", metadata_bytes, creator)
        ctx.write("UPDATE quotas SET creator_quota = NULL WHERE name = ?", project_quota)

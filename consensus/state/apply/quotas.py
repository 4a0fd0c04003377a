"""The usage of each quota: the distinct manifests in its repositories, the blobs that they reference, and the tags.

`quota_items` counts the references to each manifest and blob. Triggers keep it and the totals in `quotas` up to date
(see `consensus/db/schema.sql`). Uploaded blobs that no manifest references, and deleted manifests, are not counted.
Gateways limit their blobs separately, with `pending_blobs` and `Usage.deleted_bytes`.

A quota also counts repositories and metadata (see `consensus.db.metadata_prices`), and every project is counted like a
quota with the name `PROJECT/**`.
"""

from __future__ import annotations

import msgspec

from consensus.model import globs
from consensus.model.projects import project_of, repositories_of
from consensus.model.rules import Quota, Rules
from consensus.state.apply.context import ApplyContext, add_to_quota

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

"""The usage of each project: the distinct manifests in its repositories, the blobs that they reference, and the tags.

`quota_items` counts the references to each manifest and blob. Triggers keep it and the totals in `quotas` up to date
(see `consensus/db/schema.sql`). Uploaded blobs that no manifest references, and deleted manifests, are not counted.
Gateways limit their blobs separately, with `pending_blobs` and `Usage.deleted_bytes`.

Repositories and metadata are counted too (see `consensus.db.metadata_prices`). Every project is counted, whether or not
it has a Quota, so writing a Quota counts nothing.
"""

from __future__ import annotations

from consensus.state.apply.context import ApplyContext

_COUNT = " ON CONFLICT DO UPDATE SET uses = uses + 1"
_ADD_BLOBS = (
    "INSERT INTO quota_items (quota, item, uses, size_bytes) SELECT ?1, n.blob, 1, b.size_bytes FROM manifest_blobs n"  # noqa: S608
    f" CROSS JOIN blobs b ON b.id = n.blob WHERE n.repository = ?2{_COUNT}"
)
_ADD_MANIFESTS = (
    "INSERT INTO quota_items (quota, item, uses, size_bytes) SELECT ?1, -m.content, 1, c.size_bytes FROM manifests m"  # noqa: S608
    f" CROSS JOIN contents c ON c.id = m.content WHERE m.repository = ?2{_COUNT}"
)
_ADD_DELETED_BLOBS = (
    "INSERT OR IGNORE INTO quota_items (quota, item, uses, size_bytes) SELECT ?1, l.blob, 0, b.size_bytes FROM links l"
    " CROSS JOIN blobs b ON b.id = l.blob WHERE l.repository = ?2"
    " AND NOT EXISTS (SELECT 1 FROM pending_links p WHERE p.repository = ?2 AND p.blob = l.blob) RETURNING size_bytes"
)
# This adds the counts of the repository ?2 to the quota ?1, or subtracts them if ?3 is -1.
_ADD_COUNTS = (
    "UPDATE quotas SET tags = quotas.tags + ?3 * r.tags,"
    " metadata_bytes = quotas.metadata_bytes + ?3 * r.metadata_bytes,"
    " used_repositories = used_repositories + ?3 * (r.manifests + r.pending_blobs > 0)"
    " FROM repositories r WHERE quotas.id = ?1 AND r.id = ?2"
)
# These take the content of the repository ?2 out of its former quota ?1.
_REMOVE_CONTENT = (
    "UPDATE quota_items SET uses = uses - 1"
    " WHERE quota = ?1 AND item IN (SELECT -content FROM manifests WHERE repository = ?2)",
    "UPDATE quota_items SET uses = uses - (SELECT count(*) FROM manifest_blobs WHERE repository = ?2 AND blob = item)"
    " WHERE quota = ?1 AND item IN (SELECT blob FROM links WHERE repository = ?2)",
    "DELETE FROM quota_items WHERE quota = ?1 AND item IN (SELECT blob FROM links WHERE repository = ?2) AND uses < 1"
    " AND NOT EXISTS (SELECT 1 FROM links l CROSS JOIN repositories k ON k.id = l.repository"
    " AND k.quota = ?1 WHERE l.blob = item)",
)


def move_repository(ctx: ApplyContext, repository: int, project: str) -> None:
    """Move a repository's usage to a project that is already counted, in time proportional to its content."""
    (old_quota,) = ctx.row("SELECT quota FROM repositories WHERE id = ?", repository)
    new_quota, deleted_bytes = ctx.row("SELECT id, deleted_bytes FROM quotas WHERE name = ?", project)
    if old_quota == new_quota:
        return

    ctx.write("UPDATE repositories SET quota = ? WHERE id = ?", new_quota, repository)
    ctx.write(_ADD_COUNTS, old_quota, repository, -1)
    ctx.write(_ADD_COUNTS, new_quota, repository, 1)
    for statement in _REMOVE_CONTENT:
        ctx.write(statement, old_quota, repository)

    # The blobs count as deleted until the references to them are added.
    deleted_bytes += sum(size_bytes for (size_bytes,) in ctx.rows(_ADD_DELETED_BLOBS, new_quota, repository))
    ctx.write("UPDATE quotas SET deleted_bytes = ? WHERE id = ?", min(deleted_bytes, 2**62), new_quota)
    ctx.write(_ADD_BLOBS, new_quota, repository)
    ctx.write(_ADD_MANIFESTS, new_quota, repository)


def release_from_creator(ctx: ApplyContext, project: str, old_spec: bytes | None, new_spec: bytes | None) -> None:
    """Stop charging a project to the account that created it by pushing, now that it has a Project or a Quota."""
    query = "SELECT metadata_bytes, creator_quota FROM quotas WHERE name = ? AND creator_quota IS NOT NULL"
    for metadata_bytes, creator in ctx.rows(query, project):
        ctx.write("UPDATE quotas SET metadata_bytes = metadata_bytes - ? WHERE name = ?", metadata_bytes, creator)
        ctx.write("UPDATE quotas SET creator_quota = NULL WHERE name = ?", project)

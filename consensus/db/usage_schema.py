"""The part of cluster version 11 that counts the content, the repositories and the metadata of every project.

Each project gets a row in `quotas` that is named `PROJECT/**`, so the triggers of quotas count its bytes and tags too.
Metadata is charged to `repositories.metadata_bytes` at fixed prices, which approximate the size of a row together with
its index entries. The prices are part of the state, and must never change after their release.

A row of `quota_items` without uses is a deleted blob: no manifest of the quota references it, but it is still stored.
`quotas.deleted_bytes` is the size of those rows. A push that references such a blob again only increments its uses.
"""

# ruff: noqa: S608
from __future__ import annotations

from typing import NamedTuple

REPOSITORY_BYTES = 512  # A repository's row is never deleted, so this charge stays.
MANIFEST_BYTES = 768  # In addition to the manifest's own bytes.
LINK_BYTES = 256
UNLINKED_BLOB_BYTES = 128  # The row of a blob that belongs to no repository any more.
TAG_BYTES = 256
REFERENCE_BYTES = 64  # A manifest's reference to a blob, or an image's reference to a package.
CHILD_BYTES = 140  # Four times the size of a child in `deleted_manifests.children`.


class _Charge(NamedTuple):
    """The price of a table's rows, as an SQL expression in which {row} stands for the row.

    `replaced_by` is the primary key of a table that is written with INSERT OR REPLACE, which fires no delete trigger.
    With `is_charged_by_handler`, the handler that inserts rows charges for all of them at once, which is faster.
    """

    table: str
    price: str
    replaced_by: tuple[str, ...] = ()
    is_charged_by_handler: bool = False


_MANIFEST = f"{MANIFEST_BYTES} + (SELECT size_bytes FROM contents WHERE id = {{row}}.content)"
_TEXTS = f"{REFERENCE_BYTES} + length(CAST({{row}}.description || {{row}}.readme AS BLOB))"
# A deleted manifest or tag costs about as much as a live one, because it stays for the rollback window.
_CHARGES = (
    _Charge("links", str(LINK_BYTES)),
    _Charge("unlinked_blobs", str(UNLINKED_BLOB_BYTES)),
    _Charge("intent_fences", str(REFERENCE_BYTES)),
    _Charge("manifests", _MANIFEST),
    _Charge("manifest_blobs", str(REFERENCE_BYTES), is_charged_by_handler=True),
    _Charge("manifest_children", str(CHILD_BYTES)),
    _Charge("referrers", "length({row}.annotations)", ("repository", "subject", "digest")),
    _Charge(
        "deleted_manifests", f"{_MANIFEST} + coalesce(length({{row}}.annotations), 0) + 4 * length({{row}}.children)"
    ),
    _Charge("deleted_manifest_blobs", str(REFERENCE_BYTES)),
    _Charge("removed_tags", str(TAG_BYTES), ("repository", "name")),
    _Charge("repository_texts", _TEXTS),
    _Charge("repository_deletions", _TEXTS, ("id",)),
    _Charge("job_results", "{row}.charged_bytes", ("content", "kind", "scanner")),
    _Charge("layer_results", "{row}.charged_bytes", ("blob",)),
)

_COLUMNS = (
    f"ALTER TABLE repositories ADD COLUMN metadata_bytes INTEGER NOT NULL DEFAULT {REPOSITORY_BYTES}",
    "ALTER TABLE repositories ADD COLUMN pending_blobs INTEGER NOT NULL DEFAULT 0",  # Its rows in `pending_links`.
    "ALTER TABLE quotas ADD COLUMN used_repositories INTEGER NOT NULL DEFAULT 0",
    "ALTER TABLE quotas ADD COLUMN metadata_bytes INTEGER NOT NULL DEFAULT 0",
    "ALTER TABLE quotas ADD COLUMN deleted_bytes INTEGER NOT NULL DEFAULT 0",
    # The usage of a project at the upgrade. The built-in limits are in addition to it.
    "ALTER TABLE quotas ADD COLUMN initial_repositories INTEGER NOT NULL DEFAULT 0",
    "ALTER TABLE quotas ADD COLUMN initial_metadata_bytes INTEGER NOT NULL DEFAULT 0",
    "ALTER TABLE quotas ADD COLUMN creator_quota TEXT",  # The name of the row that also counts this project's metadata.
    # Repositories share a result. It is charged to one of them, and results from before the upgrade to none.
    "ALTER TABLE job_results ADD COLUMN repository INTEGER",
    "ALTER TABLE job_results ADD COLUMN charged_bytes INTEGER NOT NULL DEFAULT 0",
    "ALTER TABLE layer_results ADD COLUMN repository INTEGER",
    "ALTER TABLE layer_results ADD COLUMN charged_bytes INTEGER NOT NULL DEFAULT 0",
)

# See `consensus.state.gc`. `repository` is the blob's last one, or 0. `time_ms` is when the blob left it.
_UNLINKED_BLOBS = (
    "CREATE TABLE unlinked_blobs (blob INTEGER PRIMARY KEY, repository INTEGER NOT NULL, time_ms INTEGER NOT NULL)"
    " STRICT",
    "CREATE INDEX unlinked_blobs_by_time ON unlinked_blobs (time_ms)",
    "CREATE INDEX deleted_manifest_blobs_by_blob ON deleted_manifest_blobs (blob)",
)

_PROJECT_QUOTA = "substr(r.name, 1, instr(r.name || '/', '/') - 1) || '/**'"
_PROJECT_REPOSITORIES = "quota_repositories k JOIN quotas q ON q.id = k.quota AND instr(q.name, '/')"
_COUNT_USE = "ON CONFLICT DO UPDATE SET uses = uses + 1"
_COUNT_PROJECTS = (
    f"INSERT INTO quotas (name) SELECT DISTINCT {_PROJECT_QUOTA} FROM repositories r ORDER BY 1",
    f"INSERT INTO quota_repositories SELECT r.id, q.id FROM repositories r JOIN quotas q ON q.name = {_PROJECT_QUOTA}",
    f"INSERT INTO quota_items SELECT q.id, n.blob, 1, b.size_bytes FROM {_PROJECT_REPOSITORIES}"
    f" JOIN manifest_blobs n ON n.repository = k.repository JOIN blobs b ON b.id = n.blob WHERE true {_COUNT_USE}",
    f"INSERT INTO quota_items SELECT q.id, -c.id, 1, c.size_bytes FROM {_PROJECT_REPOSITORIES}"
    f" JOIN manifests m ON m.repository = k.repository JOIN contents c ON c.id = m.content WHERE true {_COUNT_USE}",
    f"UPDATE repositories SET metadata_bytes = metadata_bytes + {TAG_BYTES} * tags",
    "UPDATE quotas SET (tags, used_repositories, metadata_bytes) = (SELECT coalesce(sum(r.tags), 0),"
    " coalesce(sum(r.manifests > 0), 0), coalesce(sum(r.metadata_bytes), 0) FROM quota_repositories k"
    " JOIN repositories r ON r.id = k.repository WHERE k.quota = quotas.id)",
    "UPDATE quotas SET initial_repositories = used_repositories, initial_metadata_bytes = metadata_bytes",
)

_OWN_QUOTAS = "id IN (SELECT quota FROM quota_repositories WHERE repository = new.id)"
_TOTALS = (
    "CREATE TRIGGER pending_link_counted AFTER INSERT ON pending_links BEGIN"
    " UPDATE repositories SET pending_blobs = pending_blobs + 1 WHERE id = new.repository; END",
    "CREATE TRIGGER pending_link_uncounted AFTER DELETE ON pending_links BEGIN"
    " UPDATE repositories SET pending_blobs = pending_blobs - 1 WHERE id = old.repository; END",
    "CREATE TRIGGER tags_charged AFTER UPDATE OF tags ON repositories WHEN new.tags <> old.tags BEGIN"
    f" UPDATE repositories SET metadata_bytes = metadata_bytes + {TAG_BYTES} * (new.tags - old.tags)"
    " WHERE id = new.id; END",
    "CREATE TRIGGER quota_repositories_changed AFTER UPDATE OF manifests, pending_blobs ON repositories"
    " WHEN (new.manifests + new.pending_blobs > 0) <> (old.manifests + old.pending_blobs > 0) BEGIN"
    " UPDATE quotas SET used_repositories = used_repositories + iif(new.manifests + new.pending_blobs, 1, -1)"
    f" WHERE {_OWN_QUOTAS}; END",
    "CREATE TRIGGER quota_metadata_changed AFTER UPDATE OF metadata_bytes ON repositories BEGIN"
    " UPDATE quotas SET metadata_bytes = metadata_bytes + new.metadata_bytes - old.metadata_bytes"
    f" WHERE {_OWN_QUOTAS}; END",
    "CREATE TRIGGER creator_metadata_changed AFTER UPDATE OF metadata_bytes ON quotas"
    " WHEN new.creator_quota IS NOT NULL BEGIN"
    " UPDATE quotas SET metadata_bytes = metadata_bytes + new.metadata_bytes - old.metadata_bytes"
    " WHERE name = new.creator_quota; END",
)

_IS_LINKED = "EXISTS (SELECT 1 FROM links WHERE blob = old.blob)"
_IS_STORED = "EXISTS (SELECT 1 FROM blob_locations WHERE blob = old.blob)"
_BLOB_SIZE = "(SELECT size_bytes FROM blobs WHERE id = old.blob)"
_USE_CHANGE = "((new.uses > 0) - (old.uses > 0)) * new.size_bytes"
# The first two triggers replace those of `schema.sql`. The upper limits only prevent an integer overflow.
_DELETED_BLOBS = (
    "DROP TRIGGER quota_item_added",
    "CREATE TRIGGER quota_item_added AFTER INSERT ON quota_items WHEN new.uses > 0 BEGIN"
    " UPDATE quotas SET size_bytes = min(size_bytes + new.size_bytes, 1 << 62),"
    " logical_bytes = min(logical_bytes + new.size_bytes, 1 << 62) WHERE id = new.quota; END",
    "DROP TRIGGER quota_item_changed",
    "CREATE TRIGGER quota_item_changed AFTER UPDATE OF uses ON quota_items BEGIN"
    f" UPDATE quotas SET size_bytes = max(min(size_bytes + {_USE_CHANGE}, 1 << 62), 0),"
    f" deleted_bytes = max(min(deleted_bytes - (new.item > 0) * {_USE_CHANGE}, 1 << 62), 0),"
    " logical_bytes = max(min(logical_bytes + (new.uses - old.uses) * new.size_bytes, 1 << 62), 0)"
    " WHERE id = new.quota; END",
    # A deleted manifest counts as metadata.
    "CREATE TRIGGER quota_manifest_unused AFTER UPDATE OF uses ON quota_items WHEN new.uses = 0 AND new.item < 0 BEGIN"
    " DELETE FROM quota_items WHERE quota = new.quota AND item = new.item; END",
    "CREATE INDEX deleted_quota_items ON quota_items (item) WHERE uses = 0",
    "CREATE TRIGGER deleted_blob_forgotten AFTER DELETE ON quota_items WHEN old.uses = 0 AND old.item > 0 BEGIN"
    " UPDATE quotas SET deleted_bytes = max(deleted_bytes - old.size_bytes, 0) WHERE id = old.quota; END",
    # The quotas of a blob's last repository are charged for it, even if no manifest has ever referenced it.
    f"CREATE TRIGGER last_link_removed AFTER DELETE ON links WHEN NOT {_IS_LINKED} AND {_IS_STORED} BEGIN"
    f" UPDATE quotas SET deleted_bytes = min(deleted_bytes + {_BLOB_SIZE}, 1 << 62)"
    " WHERE id IN (SELECT quota FROM quota_repositories WHERE repository = old.repository)"
    " AND NOT EXISTS (SELECT 1 FROM quota_items WHERE quota = quotas.id AND item = old.blob);"
    f" INSERT OR IGNORE INTO quota_items SELECT quota, old.blob, 0, {_BLOB_SIZE}"
    " FROM quota_repositories WHERE repository = old.repository; END",
    # A quota is not charged for a blob that only other quotas keep, or that no store has.
    f"CREATE TRIGGER other_link_removed AFTER DELETE ON links WHEN {_IS_LINKED} OR NOT {_IS_STORED} BEGIN"
    " DELETE FROM quota_items WHERE quota IN (SELECT quota FROM quota_repositories WHERE repository = old.repository)"
    " AND item = old.blob AND uses < 1 AND NOT EXISTS (SELECT 1 FROM links l CROSS JOIN quota_repositories k"
    " ON k.repository = l.repository AND k.quota = quota_items.quota WHERE l.blob = old.blob); END",
    # The first store that erases a blob ends the charge, because a store that is down or lost would never do so.
    f"CREATE TRIGGER deleted_blob_erased AFTER DELETE ON blob_locations WHEN NOT {_IS_LINKED} BEGIN"
    " DELETE FROM quota_items WHERE uses = 0 AND item = old.blob; END",
)


def _charge_existing_rows(charge: _Charge) -> str:
    price = charge.price.format(row="t")
    return (
        "UPDATE repositories SET metadata_bytes = metadata_bytes + charged.total"
        f" FROM (SELECT t.repository, sum({price}) AS total FROM {charge.table} t GROUP BY 1) charged"
        " WHERE id = charged.repository"
    )


def _triggers(charge: _Charge) -> list[str]:
    table = charge.table
    change = "BEGIN UPDATE repositories SET metadata_bytes = metadata_bytes"
    triggers = [
        f"CREATE TRIGGER {table}_refunded AFTER DELETE ON {table}"
        f" {change} - ({charge.price.format(row='old')}) WHERE id = old.repository; END",
    ]
    if not charge.is_charged_by_handler:
        triggers.append(
            f"CREATE TRIGGER {table}_charged AFTER INSERT ON {table}"
            f" {change} + ({charge.price.format(row='new')}) WHERE id = new.repository; END"
        )
    if charge.replaced_by:
        same_key = " AND ".join(f"{column} = new.{column}" for column in charge.replaced_by)
        triggers.append(
            f"CREATE TRIGGER {table}_replaced BEFORE INSERT ON {table} BEGIN DELETE FROM {table} WHERE {same_key}; END"
        )
    return triggers


PROJECT_USAGE = (
    *_COLUMNS,
    *_UNLINKED_BLOBS,
    *map(_charge_existing_rows, _CHARGES),
    *_COUNT_PROJECTS,
    *_TOTALS,
    *_DELETED_BLOBS,
    *(trigger for charge in _CHARGES for trigger in _triggers(charge)),
)

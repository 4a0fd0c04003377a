"""Schema migrations, which turn the state of one cluster version into that of the next.

`schema.sql` is the schema of the initial cluster version, and is never edited. A migration runs inside the transaction
that applies `RaiseClusterVersion`. All members therefore migrate at the same log index, and a crash leaves either the
old state or the new one.

A migration must be deterministic and must never change after its release. A new build runs on the old schema until the
version is raised, so code that needs a migration must check the cluster version first.
"""

from __future__ import annotations

import sqlite3

# The usage of quotas (see `consensus.state.rules.quotas`). An item is a blob's id, or the negated id of a manifest's
# content. `uses` is the number of references to it in the quota's repositories.
_QUOTAS = (
    "CREATE TABLE quotas (id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE, size_bytes INTEGER NOT NULL DEFAULT 0,"
    " logical_bytes INTEGER NOT NULL DEFAULT 0, tags INTEGER NOT NULL DEFAULT 0) STRICT",
    "CREATE TABLE quota_repositories (repository INTEGER NOT NULL, quota INTEGER NOT NULL,"
    " PRIMARY KEY (repository, quota)) STRICT, WITHOUT ROWID",
    "CREATE INDEX quota_repositories_by_quota ON quota_repositories (quota)",
    "CREATE TABLE quota_items (quota INTEGER NOT NULL, item INTEGER NOT NULL, uses INTEGER NOT NULL,"
    " size_bytes INTEGER NOT NULL, PRIMARY KEY (quota, item)) STRICT, WITHOUT ROWID",
    # The upper limits only prevent an integer overflow.
    "CREATE TRIGGER quota_item_added AFTER INSERT ON quota_items BEGIN"
    " UPDATE quotas SET size_bytes = min(size_bytes + new.size_bytes, 1 << 62),"
    " logical_bytes = min(logical_bytes + new.size_bytes, 1 << 62) WHERE id = new.quota; END",
    "CREATE TRIGGER quota_item_changed AFTER UPDATE OF uses ON quota_items BEGIN"
    " UPDATE quotas SET size_bytes = max(size_bytes - iif(new.uses, 0, new.size_bytes), 0),"
    " logical_bytes = max(min(logical_bytes + (new.uses - old.uses) * new.size_bytes, 1 << 62), 0)"
    " WHERE id = new.quota; DELETE FROM quota_items WHERE quota = new.quota AND item = new.item AND uses = 0; END",
    "CREATE TRIGGER quota_blob_added AFTER INSERT ON manifest_blobs BEGIN"
    " INSERT INTO quota_items SELECT quota, new.blob, 1, (SELECT size_bytes FROM blobs WHERE id = new.blob)"
    " FROM quota_repositories WHERE repository = new.repository ON CONFLICT DO UPDATE SET uses = uses + 1; END",
    "CREATE TRIGGER quota_blob_removed AFTER DELETE ON manifest_blobs BEGIN UPDATE quota_items SET uses = uses - 1"
    " WHERE item = old.blob AND quota IN (SELECT quota FROM quota_repositories WHERE repository = old.repository); END",
    "CREATE TRIGGER quota_manifest_added AFTER INSERT ON manifests BEGIN"
    " INSERT INTO quota_items SELECT quota, -new.content, 1, (SELECT size_bytes FROM contents WHERE id = new.content)"
    " FROM quota_repositories WHERE repository = new.repository ON CONFLICT DO UPDATE SET uses = uses + 1; END",
    "CREATE TRIGGER quota_manifest_removed AFTER DELETE ON manifests BEGIN UPDATE quota_items SET uses = uses - 1"
    " WHERE item = -old.content"
    " AND quota IN (SELECT quota FROM quota_repositories WHERE repository = old.repository); END",
    "CREATE TRIGGER quota_tags_changed AFTER UPDATE OF tags ON repositories WHEN new.tags <> old.tags BEGIN"
    " UPDATE quotas SET tags = tags + new.tags - old.tags"
    " WHERE id IN (SELECT quota FROM quota_repositories WHERE repository = new.id); END",
)
# What retention needs to know (see `consensus.state.images.removal`).
_RETENTION = (
    # The time from which the state has the times below. Anything may have been pulled or untagged until then.
    "ALTER TABLE meta ADD COLUMN tracked_since_ms INTEGER NOT NULL DEFAULT 0",
    "ALTER TABLE manifests ADD COLUMN pulled_ms INTEGER NOT NULL DEFAULT 0",
    "ALTER TABLE manifests ADD COLUMN untagged_ms INTEGER NOT NULL DEFAULT 0",  # When a client last took a tag from it.
    "ALTER TABLE manifests ADD COLUMN repushed_ms INTEGER NOT NULL DEFAULT 0",  # When it was pushed again by digest.
    "ALTER TABLE manifests ADD COLUMN used_index INTEGER NOT NULL DEFAULT 0",  # The last untagging or repeated push.
    "ALTER TABLE deleted_manifests ADD COLUMN pulled_ms INTEGER NOT NULL DEFAULT 0",
    # The tags that retention has removed within the rollback window, with the times at which they had been set.
    "CREATE TABLE removed_tags (repository INTEGER NOT NULL, name TEXT NOT NULL, digest BLOB NOT NULL,"
    " time_ms INTEGER NOT NULL, removed_ms INTEGER NOT NULL, PRIMARY KEY (repository, name)) STRICT, WITHOUT ROWID",
    "CREATE INDEX removed_tags_by_time ON removed_tags (removed_ms)",
    # The attachments that were removed because of the deleted manifest `content`, and are restored with it. `tag` is
    # empty for a referrer.
    "CREATE TABLE deleted_attachments (content INTEGER NOT NULL, repository INTEGER NOT NULL, tag TEXT NOT NULL,"
    " digest BLOB NOT NULL, PRIMARY KEY (content, repository, tag, digest)) STRICT, WITHOUT ROWID",
)
# See `consensus.state.notifications`.
_WEBHOOKS = (
    "CREATE TABLE webhooks (name TEXT PRIMARY KEY, cursor INTEGER NOT NULL, generation INTEGER NOT NULL,"
    " failing_since_ms INTEGER NOT NULL, error TEXT NOT NULL) STRICT, WITHOUT ROWID",
    "CREATE TABLE webhook_attempts (webhook TEXT NOT NULL, number INTEGER NOT NULL, time_ms INTEGER NOT NULL,"
    " cursor INTEGER NOT NULL, type TEXT NOT NULL, subject TEXT NOT NULL, status INTEGER NOT NULL, error TEXT NOT NULL,"
    " duration_ms INTEGER NOT NULL, member TEXT NOT NULL, PRIMARY KEY (webhook, number)) STRICT, WITHOUT ROWID",
    "ALTER TABLE tags ADD COLUMN replicated TEXT NOT NULL DEFAULT ''",
)
# See `consensus.state.scans`.
_SCANS = (
    "CREATE TABLE jobs (digest BLOB NOT NULL, kind TEXT NOT NULL, scanner TEXT NOT NULL, repository TEXT NOT NULL,"
    " member TEXT NOT NULL, priority INTEGER NOT NULL, time_ms INTEGER NOT NULL,"
    " PRIMARY KEY (digest, kind, scanner, repository)) STRICT, WITHOUT ROWID",
    "CREATE INDEX jobs_by_member ON jobs (member, kind, priority, time_ms)",
    "CREATE TABLE job_results (content INTEGER NOT NULL, kind TEXT NOT NULL, scanner TEXT NOT NULL,"
    " body BLOB NOT NULL, time_ms INTEGER NOT NULL, PRIMARY KEY (content, kind, scanner)) STRICT",
    "CREATE TABLE layer_results (blob INTEGER PRIMARY KEY, body BLOB NOT NULL) STRICT",
    # All images share one row per package version. `matches` is null until it has been matched against advisories.
    "CREATE TABLE packages (id INTEGER PRIMARY KEY, url TEXT NOT NULL UNIQUE, matches BLOB) STRICT",
    "CREATE INDEX unmatched_packages ON packages (url) WHERE matches IS NULL",
    "CREATE TABLE image_packages (content INTEGER NOT NULL, package INTEGER NOT NULL,"
    " PRIMARY KEY (content, package)) STRICT, WITHOUT ROWID",
    "CREATE INDEX image_packages_by_package ON image_packages (package)",
    # The last change to any `packages.matches`, and the feeds against which all packages have been matched.
    "CREATE TABLE matching (one INTEGER PRIMARY KEY CHECK (one = 1), mod_index INTEGER NOT NULL,"
    " feeds_version INTEGER NOT NULL, feeds_digest TEXT NOT NULL) STRICT",
    "INSERT INTO matching VALUES (1, 0, 0, '')",
    # The last change to the repository's manifests, to its tags, or to the results of its manifests.
    "ALTER TABLE repositories ADD COLUMN changed_index INTEGER NOT NULL DEFAULT 0",
    "CREATE TRIGGER repository_changed AFTER INSERT ON events WHEN new.type GLOB 'manifest.*' OR new.type GLOB 'tag.*'"
    " BEGIN UPDATE repositories SET changed_index = new.entry WHERE name = new.repository; END",
    "CREATE TRIGGER content_removed AFTER DELETE ON contents BEGIN DELETE FROM job_results WHERE content = old.id;"
    " DELETE FROM image_packages WHERE content = old.id; END",
    "CREATE TRIGGER image_package_removed AFTER DELETE ON image_packages BEGIN DELETE FROM packages"
    " WHERE id = old.package AND NOT EXISTS (SELECT 1 FROM image_packages WHERE package = old.package); END",
    "CREATE TRIGGER layer_removed AFTER DELETE ON links BEGIN DELETE FROM layer_results"
    " WHERE blob = old.blob AND NOT EXISTS (SELECT 1 FROM links WHERE blob = old.blob); END",
)
# The log index at which the tag `t` was set, in a state before version 11, or 0 if that event has been trimmed. It is
# not the mod index if retention was undone, which gave the tag its former time less a millisecond.
SET_INDEX_FROM_EVENTS = (
    "(SELECT coalesce(max(e.entry), 0) FROM events e"
    " WHERE e.repository = (SELECT name FROM repositories WHERE id = t.repository) AND e.tag = t.name AND e.tag <> ''"
    " AND e.type = 'tag.set' AND e.detail NOT GLOB 'undo of *' AND e.time_ms - t.time_ms BETWEEN 0 AND 10)"
)
# See `consensus.model.tag_order`. `set_index` is null if it equals the mod index.
_TAG_ORDER = (
    "ALTER TABLE tags ADD COLUMN set_index INTEGER",
    "ALTER TABLE tags ADD COLUMN source_ms INTEGER",
    "ALTER TABLE removed_tags ADD COLUMN set_index INTEGER",
    "ALTER TABLE removed_tags ADD COLUMN source_ms INTEGER",
    f"UPDATE tags AS t SET set_index = {SET_INDEX_FROM_EVENTS} WHERE mod_index <> {SET_INDEX_FROM_EVENTS}",  # noqa: S608
    f"UPDATE removed_tags AS t SET set_index = {SET_INDEX_FROM_EVENTS}",  # noqa: S608
    "ALTER TABLE manifests ADD COLUMN pulled_index INTEGER NOT NULL DEFAULT 0",  # The last entry that recorded a pull.
    "UPDATE manifests SET pulled_index = (SELECT max(entry) + 1 FROM events) WHERE pulled_ms > 0",
)

# The links that wait for a manifest: new ones, and unreferenced ones whose mark a client has removed again.
_PENDING_LINKS = (
    "CREATE TABLE pending_links (repository INTEGER NOT NULL, blob INTEGER NOT NULL, PRIMARY KEY (repository, blob))"
    " STRICT, WITHOUT ROWID",
    "CREATE TRIGGER pending_link_added AFTER INSERT ON links BEGIN"
    " INSERT OR IGNORE INTO pending_links VALUES (new.repository, new.blob); END",
    "CREATE TRIGGER pending_link_renewed AFTER DELETE ON gc_marks BEGIN INSERT OR IGNORE INTO pending_links"
    " SELECT repository, blob FROM links WHERE repository = old.repository AND blob = old.blob"
    " AND NOT EXISTS (SELECT 1 FROM manifest_blobs WHERE repository = old.repository AND blob = old.blob); END",
    "CREATE TRIGGER pending_link_referenced AFTER INSERT ON manifest_blobs BEGIN"
    " DELETE FROM pending_links WHERE repository = new.repository AND blob = new.blob; END",
    "CREATE TRIGGER pending_link_removed AFTER DELETE ON links BEGIN"
    " DELETE FROM pending_links WHERE repository = old.repository AND blob = old.blob; END",
)

# A repeated purge finds the blobs of the first one through its events.
_PURGE_EVENTS = (
    "CREATE INDEX purge_events_by_digest ON events (digest) WHERE type IN ('blob.purged', 'manifest.purged')",
    "CREATE INDEX blob_purge_events ON events (type) WHERE type = 'blob.purged'",
)

# The SQL statements that lead to each cluster version from the one before it.
MIGRATIONS: dict[int, tuple[str, ...]] = {
    3: (
        "CREATE INDEX repositories_with_manifests ON repositories (name) WHERE manifests > 0",
        # A row of these two tables can now have megabytes of annotations. They become rowid tables, because a search
        # in a table WITHOUT ROWID loads every row that it compares.
        "ALTER TABLE referrers RENAME TO old_referrers",
        "CREATE TABLE referrers (repository INTEGER NOT NULL, subject BLOB NOT NULL, digest BLOB NOT NULL,"
        " content INTEGER NOT NULL, artifact_type TEXT, annotations BLOB NOT NULL,"
        " PRIMARY KEY (repository, subject, digest)) STRICT",
        "INSERT INTO referrers SELECT * FROM old_referrers",
        "DROP TABLE old_referrers",
        "CREATE INDEX referrers_by_type ON referrers (repository, subject, artifact_type, digest)",
        "ALTER TABLE deleted_manifests RENAME TO old_deleted_manifests",
        "CREATE TABLE deleted_manifests (content INTEGER NOT NULL, repository INTEGER NOT NULL,"
        " time_ms INTEGER NOT NULL, media_type TEXT NOT NULL, artifact_type TEXT, subject BLOB, annotations BLOB,"
        " children BLOB NOT NULL, PRIMARY KEY (content, repository)) STRICT",
        "INSERT INTO deleted_manifests SELECT * FROM old_deleted_manifests",
        "DROP TABLE old_deleted_manifests",
        "CREATE INDEX deleted_manifests_by_time ON deleted_manifests (time_ms, content, repository)",
    ),
    4: (  # The running hash of the log (see `consensus.db.hash`).
        "ALTER TABLE meta ADD COLUMN log_hash BLOB NOT NULL DEFAULT x''",
        "CREATE TABLE log_hashes (entry INTEGER PRIMARY KEY, hash BLOB NOT NULL) STRICT",
        "CREATE INDEX blobs_by_mod_index ON blobs (mod_index)",  # Finds the blobs that may need another copy.
    ),
    5: (),  # This version adds only resource kinds, those of access control.
    6: (),  # This version adds drained regions and the permission drill.
    7: (*_QUOTAS, *_RETENTION, *_WEBHOOKS),
    8: _SCANS,
    9: (),  # This version adds the migration to etcd.
    10: (),  # This version adds the kinds Upstream and Mirror.
    11: (*_PENDING_LINKS, *_TAG_ORDER, *_PURGE_EVENTS),
}


def migrate(connection: sqlite3.Connection, current: int, target: int) -> None:
    """Run the migrations from version `current` to version `target` in the caller's transaction."""
    for version in range(current + 1, target + 1):
        for statement in MIGRATIONS[version]:
            connection.execute(statement)
    connection.execute("UPDATE meta SET cluster_version = ?", (target,))

"""Schema upgrades, which turn the state of one cluster version into that of the next.

`schema.sql` is the schema of the initial cluster version, and is never edited. An upgrade runs inside the transaction
that applies `RaiseClusterVersion`. All members therefore upgrade at the same log index, and a crash leaves either the
old state or the new one.

An upgrade must be deterministic and must never change after its release. A new build runs on the old schema until the
version is raised, so code that needs an upgrade must check the cluster version first.
"""

from __future__ import annotations

import sqlite3

from consensus.db.usage_schema import PROJECT_USAGE
from consensus.system import heartbeats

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

# See `consensus.state.usage`. A source is the usage file of one member. `first_ms` is the time of its first batch,
# `last_index` is the entry of its last one, and `ended_ms` is when the leader found that no member has the file.
_USAGE = (
    "CREATE TABLE usage_counts (day INTEGER NOT NULL, kind INTEGER NOT NULL, project TEXT NOT NULL,"
    " subject TEXT NOT NULL, detail TEXT NOT NULL, amount INTEGER NOT NULL,"
    " PRIMARY KEY (day, kind, project, subject, detail)) STRICT, WITHOUT ROWID",
    "CREATE TABLE usage_sources (id TEXT PRIMARY KEY, sequence INTEGER NOT NULL, member TEXT NOT NULL,"
    " region TEXT NOT NULL, store TEXT NOT NULL, since_ms INTEGER NOT NULL, until_ms INTEGER NOT NULL,"
    " first_ms INTEGER NOT NULL, last_index INTEGER NOT NULL, ended_ms INTEGER) STRICT, WITHOUT ROWID",
)

# A repeated purge finds the blobs of the first one through its events.
_PURGE_EVENTS = (
    "CREATE INDEX purge_events_by_digest ON events (digest) WHERE type IN ('blob.purged', 'manifest.purged')",
    "CREATE INDEX blob_purge_events ON events (type) WHERE type = 'blob.purged'",
)

# The project of an event's repository or resource, or "". A query must repeat this text to use the index.
_RESOURCE_NAME = "substr(resource, instr(resource, '/') + 1)"
EVENT_PROJECT = (
    "CASE WHEN repository <> '' THEN substr(repository, 1, instr(repository, '/') - 1)"
    " WHEN type NOT IN ('resource.applied', 'resource.deleted') THEN ''"
    f" WHEN instr(resource, 'Project/') = 1 THEN {_RESOURCE_NAME}"
    f" ELSE substr({_RESOURCE_NAME}, 1, instr({_RESOURCE_NAME}, '/') - 1) END"
)
_EVENTS_BY_PROJECT = f"CREATE INDEX events_by_project ON events ({EVENT_PROJECT})"

# The indexes of the last change to each `consensus.state.resources.Section`, and of the last deletion from it.
_RESOURCE_SECTIONS = (
    "CREATE TABLE resource_sections (kind TEXT NOT NULL, project TEXT NOT NULL, mod_index INTEGER NOT NULL,"
    " deleted_index INTEGER NOT NULL, PRIMARY KEY (kind, project)) STRICT, WITHOUT ROWID",
    "INSERT INTO resource_sections SELECT kind, '', mod_index, 0 FROM resource_kinds",
    "CREATE INDEX resource_sections_by_deletion ON resource_sections (kind, deleted_index)",
    "CREATE INDEX resources_by_version ON resources (kind, version)",
    "CREATE INDEX cluster_wide_resources ON resources (kind, name) WHERE instr(name, '/') = 0",
)

# The events that each share has made on each day. See `consensus.state.rules.history_usage`.
_EVENT_COUNTS = (
    "CREATE TABLE event_counts (day INTEGER NOT NULL, share TEXT NOT NULL, events INTEGER NOT NULL,"
    " last_ms INTEGER NOT NULL, PRIMARY KEY (day, share)) STRICT, WITHOUT ROWID",
)

# The project of a row of `jobs`. A query must use exactly this text to use the index.
PROJECT_OF_JOB = "substr(repository, 1, instr(repository || '/', '/') - 1)"
_JOBS_BY_PROJECT = f"CREATE INDEX jobs_by_project ON jobs (member, kind, priority, {PROJECT_OF_JOB}, time_ms)"

# See `consensus.state.intents`. A fence has the log entry that last deleted a blob from a repository.
_WRITE_INTENTS = (
    "CREATE TABLE write_intents (id TEXT PRIMARY KEY, repository TEXT NOT NULL, member TEXT NOT NULL,"
    " store TEXT NOT NULL, mod_index INTEGER NOT NULL) STRICT, WITHOUT ROWID",
    "CREATE INDEX write_intents_by_repository ON write_intents (repository)",
    "CREATE INDEX write_intents_by_member ON write_intents (member, mod_index)",
    "CREATE INDEX write_intents_by_store ON write_intents (store)",
    "CREATE TABLE intent_fences (repository INTEGER NOT NULL, digest BLOB NOT NULL, entry INTEGER NOT NULL,"
    " PRIMARY KEY (repository, digest)) STRICT, WITHOUT ROWID",
    "CREATE TRIGGER last_intent_ended AFTER DELETE ON write_intents"
    " WHEN NOT EXISTS (SELECT 1 FROM write_intents WHERE repository = old.repository) BEGIN"
    " DELETE FROM intent_fences WHERE repository = (SELECT id FROM repositories WHERE name = old.repository); END",
)

# The account that has pushed a Helm chart by digest, until the chart is pushed under a tag.
_CHART_PUSHER = "ALTER TABLE manifests ADD COLUMN chart_pusher TEXT"

# The last push that created each manifest, among the events that meet a condition. Repeated pushes do not count.
PUSHES_FROM_EVENTS = (
    "SELECT repository, digest, time_ms, actor, max(cursor) FROM"
    " (SELECT repository, digest, time_ms, actor, cursor, type,"
    " lag(type, 1, 'manifest.deleted') OVER (PARTITION BY repository, digest ORDER BY cursor) AS previous_type"
    " FROM events WHERE {condition} AND type IN ('manifest.pushed', 'manifest.deleted', 'manifest.restored'))"
    " WHERE type = 'manifest.pushed' AND previous_type = 'manifest.deleted' GROUP BY 1, 2"
)
_SET_PUSHES = (
    "UPDATE {table} AS m SET first_ms = e.time_ms, actor = e.actor FROM ({pushes}) e"
    " CROSS JOIN repositories r ON r.name = e.repository CROSS JOIN contents c ON c.digest = e.digest"
    " WHERE m.content = c.id AND m.repository = r.id AND m.first_ms = 0"
)
# A restored manifest keeps its pusher and the time of its push, by which admission policies can judge it. Its `time_ms`
# is that of the restore, so that retention does not remove it again at once. `first_ms` is null if the two are equal.
# It is 0 if the push is unknown, because version 10 kept it only in an event, which has been trimmed.
_ORIGINAL_PUSHES = (
    "ALTER TABLE manifests ADD COLUMN first_ms INTEGER",
    "ALTER TABLE deleted_manifests ADD COLUMN first_ms INTEGER",
    "ALTER TABLE deleted_manifests ADD COLUMN actor TEXT NOT NULL DEFAULT ''",
    "ALTER TABLE deleted_manifests ADD COLUMN written_index INTEGER NOT NULL DEFAULT 0",  # Its last mod index.
    "UPDATE deleted_manifests SET first_ms = 0",
    "UPDATE manifests AS m SET first_ms = 0, actor = '' FROM events e"
    " CROSS JOIN repositories r ON r.name = e.repository CROSS JOIN contents c ON c.digest = e.digest"
    " WHERE e.type = 'manifest.restored' AND m.content = c.id AND m.repository = r.id"
    " AND m.time_ms = e.time_ms AND m.actor = e.actor",
    _SET_PUSHES.format(table="deleted_manifests", pushes=PUSHES_FROM_EVENTS.format(condition="true")),
    _SET_PUSHES.format(table="manifests", pushes=PUSHES_FROM_EVENTS.format(condition="true")),
)

# See `consensus.state.repositories`.
_REPOSITORIES = (
    "ALTER TABLE repositories ADD COLUMN is_removed INTEGER NOT NULL DEFAULT 0",
    "CREATE TRIGGER repository_recreated AFTER INSERT ON manifests BEGIN UPDATE repositories"
    " SET is_removed = 0, tags_mod_index = new.mod_index WHERE id = new.repository AND is_removed; END",
    "CREATE TABLE repository_texts (repository INTEGER PRIMARY KEY, description TEXT NOT NULL, readme TEXT NOT NULL)"
    " STRICT",
    "CREATE TABLE repository_deletions (id INTEGER PRIMARY KEY, repository INTEGER NOT NULL,"
    " last_cursor INTEGER NOT NULL, time_ms INTEGER NOT NULL, is_open INTEGER NOT NULL, tags INTEGER NOT NULL,"
    " manifests INTEGER NOT NULL, description TEXT NOT NULL, readme TEXT NOT NULL) STRICT",
    "CREATE INDEX deletions_by_repository ON repository_deletions (repository)",
    "CREATE INDEX deletions_by_time ON repository_deletions (time_ms)",
    "CREATE INDEX deleted_manifests_by_repository ON deleted_manifests (repository, content)",
    "CREATE INDEX jobs_by_repository ON jobs (repository)",
    "CREATE INDEX rename_events ON events (repository) WHERE type = 'repository.renamed'",
)

# The SQL statements that lead to each cluster version from the one before it.
UPGRADES: dict[int, tuple[str, ...]] = {
    11: (
        *_PENDING_LINKS,
        *_TAG_ORDER,
        _EVENTS_BY_PROJECT,
        *_USAGE,
        *_PURGE_EVENTS,
        *_EVENT_COUNTS,
        *_RESOURCE_SECTIONS,
        *_WRITE_INTENTS,
        *_REPOSITORIES,
        *PROJECT_USAGE,
        _JOBS_BY_PROJECT,
        _CHART_PUSHER,
        *_ORIGINAL_PUSHES,
    ),
}


@heartbeats.long_job("schema migration")
def upgrade_schema(connection: sqlite3.Connection, current: int, target: int) -> None:
    """Run the upgrades from version `current` to version `target` in the caller's transaction."""
    for version in range(current + 1, target + 1):
        for statement in UPGRADES[version]:
            connection.execute(statement)
    connection.execute("UPDATE meta SET cluster_version = ?", (target,))

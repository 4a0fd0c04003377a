-- The whole schema of the initial cluster version. See "Change the data format" in CONTRIBUTING.md before you edit it.
--
-- Every row is determined by the log, except for `tombstones` and `meta.compacted_index`, which are local to each node
-- (see consensus.state.apply.tombstones). Digests are stored packed (see Digest.packed). Ids are assigned in log order,
-- so they are the same on every node. `mod_index` is the log index of the last change that is visible to readers.

-- =====================================================================================================================
-- The log
-- =====================================================================================================================

-- consensus.db.files inserts the only row.
CREATE TABLE meta (
  one INTEGER PRIMARY KEY CHECK (one = 1),
  cluster_version INTEGER NOT NULL,
  cluster_id TEXT NOT NULL,
  applied INTEGER NOT NULL,
  log_time_ms INTEGER NOT NULL,
  catalog_mod_index INTEGER NOT NULL,
  lease_holders_mod_index INTEGER NOT NULL,
  compacted_index INTEGER NOT NULL, -- tombstones up to this index may have been compacted on this node
  log_hash BLOB NOT NULL DEFAULT x'', -- see consensus.db.hash
  tracked_since_ms INTEGER NOT NULL DEFAULT 0 -- pulls and untaggings before this time are unknown
) STRICT;

-- Recent values of the running hash of the log (see consensus.db.hash).
CREATE TABLE log_hashes (
  entry INTEGER PRIMARY KEY,
  hash BLOB NOT NULL
) STRICT;

CREATE TABLE proposers (
  id INTEGER PRIMARY KEY,
  name TEXT NOT NULL,
  acknowledged INTEGER NOT NULL,
  used_ms INTEGER NOT NULL
) STRICT;

CREATE TABLE results (
  proposer INTEGER NOT NULL,
  sequence INTEGER NOT NULL,
  result BLOB NOT NULL,
  PRIMARY KEY (proposer, sequence)
) STRICT, WITHOUT ROWID;

-- The lease roster: the members that may be granted a read lease.
CREATE TABLE lease_holders (
  name TEXT PRIMARY KEY,
  since INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

-- Deletions and their log indexes. `kind` tells whether `name` is a tag name (text), a manifest digest, or the digest
-- of a blob that was linked to the repository.
CREATE TABLE tombstones (
  repository INTEGER NOT NULL,
  kind INTEGER NOT NULL,
  name ANY NOT NULL,
  mod_index INTEGER NOT NULL,
  PRIMARY KEY (repository, kind, name)
) STRICT, WITHOUT ROWID;

CREATE INDEX tombstones_by_mod_index ON tombstones (mod_index);

-- =====================================================================================================================
-- Repositories
-- =====================================================================================================================

-- A repository is created by its first blob, mount or manifest (at `mod_index`) and is never deleted.
-- `tags_mod_index` is the mod index of its list of tag names. `size_bytes` is the total size of its linked blobs, and
-- `updated_ms` is the time of the last change to its tags or manifests.
CREATE TABLE repositories (
  id INTEGER PRIMARY KEY,
  name TEXT NOT NULL UNIQUE,
  mod_index INTEGER NOT NULL,
  tags_mod_index INTEGER NOT NULL,
  created_ms INTEGER NOT NULL,
  updated_ms INTEGER NOT NULL,
  tags INTEGER NOT NULL DEFAULT 0,
  manifests INTEGER NOT NULL DEFAULT 0,
  size_bytes INTEGER NOT NULL DEFAULT 0,
  changed_index INTEGER NOT NULL DEFAULT 0, -- the last change to its manifests, their results or its tags
  quota INTEGER NOT NULL, -- the row of `quotas` that counts its project
  is_removed INTEGER NOT NULL DEFAULT 0, -- see consensus.state.apply.repositories
  metadata_bytes INTEGER NOT NULL DEFAULT 512, -- see "Metadata usage"
  pending_blobs INTEGER NOT NULL DEFAULT 0 -- its rows in `pending_links`
) STRICT;

CREATE INDEX repositories_with_manifests ON repositories (name) WHERE manifests > 0;

-- See consensus.state.apply.repositories.
CREATE TABLE repository_texts (
  repository INTEGER PRIMARY KEY,
  description TEXT NOT NULL,
  readme TEXT NOT NULL
) STRICT;

-- The deletions of repositories that can still be undone.
CREATE TABLE repository_deletions (
  id INTEGER PRIMARY KEY,
  repository INTEGER NOT NULL,
  last_cursor INTEGER NOT NULL,
  time_ms INTEGER NOT NULL,
  is_open INTEGER NOT NULL,
  tags INTEGER NOT NULL,
  manifests INTEGER NOT NULL,
  description TEXT NOT NULL,
  readme TEXT NOT NULL
) STRICT;

CREATE INDEX deletions_by_repository ON repository_deletions (repository);
CREATE INDEX deletions_by_time ON repository_deletions (time_ms);

-- =====================================================================================================================
-- Blobs
-- =====================================================================================================================

CREATE TABLE stores (
  id INTEGER PRIMARY KEY,
  name TEXT NOT NULL UNIQUE,
  mod_index INTEGER NOT NULL
) STRICT;

-- `parts` holds the blob's part digests (see consensus.model.parts), and is empty if they are unknown. `mod_index` also
-- covers the blob's rows in `blob_locations`.
CREATE TABLE blobs (
  id INTEGER PRIMARY KEY,
  digest BLOB NOT NULL UNIQUE,
  size_bytes INTEGER NOT NULL,
  pushed_ms INTEGER NOT NULL, -- when the blob was first recorded, according to the proposer's clock
  parts BLOB NOT NULL,
  mod_index INTEGER NOT NULL
) STRICT;

-- Finds the blobs that may need another copy.
CREATE INDEX blobs_by_mod_index ON blobs (mod_index);

CREATE TABLE blob_locations (
  blob INTEGER NOT NULL,
  store INTEGER NOT NULL,
  PRIMARY KEY (blob, store)
) STRICT, WITHOUT ROWID;

CREATE TABLE links (
  repository INTEGER NOT NULL,
  blob INTEGER NOT NULL,
  mod_index INTEGER NOT NULL,
  PRIMARY KEY (repository, blob)
) STRICT, WITHOUT ROWID;

CREATE INDEX links_by_blob ON links (blob);

-- The upper limit only prevents an integer overflow.
CREATE TRIGGER link_added AFTER INSERT ON links BEGIN
  UPDATE repositories SET size_bytes = min(size_bytes + (SELECT size_bytes FROM blobs WHERE id = new.blob), 1 << 62)
  WHERE id = new.repository;
END;

CREATE TRIGGER link_removed AFTER DELETE ON links BEGIN
  UPDATE repositories SET size_bytes = max(size_bytes - (SELECT size_bytes FROM blobs WHERE id = old.blob), 0)
  WHERE id = old.repository;
END;

-- See consensus.state.apply.intents.
CREATE TABLE write_intents (
  id TEXT PRIMARY KEY,
  repository TEXT NOT NULL,
  member TEXT NOT NULL,
  store TEXT NOT NULL,
  mod_index INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

CREATE INDEX write_intents_by_repository ON write_intents (repository);
CREATE INDEX write_intents_by_member ON write_intents (member, mod_index);
CREATE INDEX write_intents_by_store ON write_intents (store);

-- A fence has the log entry that last deleted a blob from a repository.
CREATE TABLE intent_fences (
  repository INTEGER NOT NULL,
  digest BLOB NOT NULL,
  entry INTEGER NOT NULL,
  PRIMARY KEY (repository, digest)
) STRICT, WITHOUT ROWID;

CREATE TRIGGER last_intent_ended AFTER DELETE ON write_intents
WHEN NOT EXISTS (SELECT 1 FROM write_intents WHERE repository = old.repository) BEGIN
  DELETE FROM intent_fences WHERE repository = (SELECT id FROM repositories WHERE name = old.repository);
END;

-- =====================================================================================================================
-- Manifests and tags
-- =====================================================================================================================

-- Manifest bytes, stored once for all repositories. A row is removed when the last manifest that uses it expires.
CREATE TABLE contents (
  id INTEGER PRIMARY KEY,
  digest BLOB NOT NULL UNIQUE,
  size_bytes INTEGER NOT NULL,
  bytes BLOB NOT NULL
) STRICT;

-- The key starts with `content`, so that a prefix lookup shows whether any repository still has that content.
-- `image_bytes` is the size of the manifest, its blobs and its children. `time_ms` and `actor` describe the first push.
-- A restore sets `time_ms` anew, so that retention does not remove the manifest again at once.
CREATE TABLE manifests (
  content INTEGER NOT NULL,
  repository INTEGER NOT NULL,
  media_type TEXT NOT NULL,
  subject BLOB,
  mod_index INTEGER NOT NULL,
  artifact_type TEXT,
  image_bytes INTEGER NOT NULL,
  time_ms INTEGER NOT NULL,
  actor TEXT NOT NULL,
  pulled_ms INTEGER NOT NULL DEFAULT 0,
  untagged_ms INTEGER NOT NULL DEFAULT 0, -- when a client last took a tag from it
  repushed_ms INTEGER NOT NULL DEFAULT 0, -- when it was pushed again by digest
  used_index INTEGER NOT NULL DEFAULT 0, -- the last untagging or repeated push
  pulled_index INTEGER NOT NULL DEFAULT 0, -- the last entry that recorded a pull
  chart_pusher TEXT, -- the account that has pushed a Helm chart by digest, until it is pushed under a tag
  first_ms INTEGER, -- the time of the push if the manifest has been restored since, or null
  PRIMARY KEY (content, repository)
) STRICT, WITHOUT ROWID;

-- Lets the placement controller scan manifests in push order, forwards or backwards.
CREATE INDEX manifests_by_mod_index ON manifests (mod_index);
CREATE INDEX manifests_by_repository ON manifests (repository, content);

CREATE TRIGGER repository_recreated AFTER INSERT ON manifests BEGIN
  UPDATE repositories SET is_removed = 0, tags_mod_index = new.mod_index WHERE id = new.repository AND is_removed;
END;

-- The blobs that each manifest references. The primary key shows whether a blob is in use, and the index finds the rows
-- to delete with a manifest.
CREATE TABLE manifest_blobs (
  repository INTEGER NOT NULL,
  blob INTEGER NOT NULL,
  content INTEGER NOT NULL,
  PRIMARY KEY (repository, blob, content)
) STRICT, WITHOUT ROWID;

CREATE INDEX manifest_blobs_by_content ON manifest_blobs (content, repository);

-- The children of each index. They are stored by digest, because a child may be deleted later, or may never have
-- existed if the index is sparse.
CREATE TABLE manifest_children (
  content INTEGER NOT NULL,
  repository INTEGER NOT NULL,
  child BLOB NOT NULL,
  PRIMARY KEY (content, repository, child)
) STRICT, WITHOUT ROWID;

CREATE INDEX manifest_children_by_child ON manifest_children (repository, child);

-- `annotations` is a msgpack array of [key, value] pairs, and can take megabytes. This is therefore a rowid table: a
-- search in a table WITHOUT ROWID loads every row that it compares.
CREATE TABLE referrers (
  repository INTEGER NOT NULL,
  subject BLOB NOT NULL,
  digest BLOB NOT NULL,
  content INTEGER NOT NULL,
  artifact_type TEXT,
  annotations BLOB NOT NULL,
  PRIMARY KEY (repository, subject, digest)
) STRICT;

CREATE INDEX referrers_by_type ON referrers (repository, subject, artifact_type, digest);

-- The mod index of each subject's referrers list. The row is kept when the list becomes empty.
CREATE TABLE subjects (
  repository INTEGER NOT NULL,
  digest BLOB NOT NULL,
  mod_index INTEGER NOT NULL,
  PRIMARY KEY (repository, digest)
) STRICT, WITHOUT ROWID;

-- Parts of manifests that are too large for one command. `entry` is the log index of the command that staged the part.
CREATE TABLE staged (
  entry INTEGER PRIMARY KEY,
  repository TEXT NOT NULL,
  digest BLOB NOT NULL,
  part INTEGER NOT NULL,
  parts INTEGER NOT NULL,
  time_ms INTEGER NOT NULL,
  content BLOB NOT NULL,
  UNIQUE (repository, digest, part)
) STRICT;

-- `time_ms` and `actor` describe the last change.
CREATE TABLE tags (
  repository INTEGER NOT NULL,
  name TEXT NOT NULL,
  content INTEGER NOT NULL,
  mod_index INTEGER NOT NULL,
  time_ms INTEGER NOT NULL,
  actor TEXT NOT NULL,
  replicated TEXT NOT NULL DEFAULT '',
  set_index INTEGER, -- see consensus.model.tag_order; null if it equals `mod_index`
  source_ms INTEGER, -- the time that a copied tag had in its source
  PRIMARY KEY (repository, name)
) STRICT, WITHOUT ROWID;

CREATE INDEX tags_by_content ON tags (repository, content);
CREATE INDEX tags_by_mod_index ON tags (mod_index);

-- =====================================================================================================================
-- Deleted manifests and tags
-- =====================================================================================================================

-- Manifests that were deleted at `time_ms` and can still be restored (see consensus.state.apply.history).
-- `annotations` is as in `referrers`, and `children` is a msgpack array of digests.
CREATE TABLE deleted_manifests (
  content INTEGER NOT NULL,
  repository INTEGER NOT NULL,
  time_ms INTEGER NOT NULL,
  media_type TEXT NOT NULL,
  artifact_type TEXT,
  subject BLOB,
  annotations BLOB,
  children BLOB NOT NULL,
  pulled_ms INTEGER NOT NULL DEFAULT 0,
  first_ms INTEGER, -- the time of its push
  actor TEXT NOT NULL DEFAULT '', -- its pusher
  written_index INTEGER NOT NULL DEFAULT 0, -- its last mod index
  PRIMARY KEY (content, repository)
) STRICT;

CREATE INDEX deleted_manifests_by_time ON deleted_manifests (time_ms, content, repository);
CREATE INDEX deleted_manifests_by_repository ON deleted_manifests (repository, content);

CREATE TABLE deleted_manifest_blobs (
  repository INTEGER NOT NULL,
  blob INTEGER NOT NULL,
  content INTEGER NOT NULL,
  PRIMARY KEY (repository, blob, content)
) STRICT, WITHOUT ROWID;

CREATE INDEX deleted_manifest_blobs_by_content ON deleted_manifest_blobs (content, repository);
CREATE INDEX deleted_manifest_blobs_by_blob ON deleted_manifest_blobs (blob);

-- The attachments that were removed because of the deleted manifest `content`, and are restored with it. `tag` is empty
-- for a referrer.
CREATE TABLE deleted_attachments (
  content INTEGER NOT NULL,
  repository INTEGER NOT NULL,
  tag TEXT NOT NULL,
  digest BLOB NOT NULL,
  PRIMARY KEY (content, repository, tag, digest)
) STRICT, WITHOUT ROWID;

-- The tags that were removed within the rollback window, with the times at which they had been set.
CREATE TABLE removed_tags (
  repository INTEGER NOT NULL,
  name TEXT NOT NULL,
  digest BLOB NOT NULL,
  time_ms INTEGER NOT NULL,
  removed_ms INTEGER NOT NULL,
  set_index INTEGER,
  source_ms INTEGER,
  PRIMARY KEY (repository, name)
) STRICT, WITHOUT ROWID;

CREATE INDEX removed_tags_by_time ON removed_tags (removed_ms);

-- =====================================================================================================================
-- Garbage collection
-- =====================================================================================================================

-- Links that are marked for garbage collection (see consensus.state.apply.gc).
-- `time_ms` is when the mark was made, according to the proposer's clock.
CREATE TABLE gc_marks (
  repository INTEGER NOT NULL,
  blob INTEGER NOT NULL,
  time_ms INTEGER NOT NULL,
  PRIMARY KEY (repository, blob)
) STRICT, WITHOUT ROWID;

-- Blobs that belong to no repository (see consensus.state.apply.gc). `repository` is the blob's last one, or 0.
-- `time_ms` is when the blob left it.
CREATE TABLE unlinked_blobs (
  blob INTEGER PRIMARY KEY,
  repository INTEGER NOT NULL,
  time_ms INTEGER NOT NULL
) STRICT;

CREATE INDEX unlinked_blobs_by_time ON unlinked_blobs (time_ms);

-- The links that wait for a manifest: new ones, and unreferenced ones whose mark a client has removed again.
CREATE TABLE pending_links (
  repository INTEGER NOT NULL,
  blob INTEGER NOT NULL,
  PRIMARY KEY (repository, blob)
) STRICT, WITHOUT ROWID;

CREATE TRIGGER pending_link_added AFTER INSERT ON links BEGIN
  INSERT OR IGNORE INTO pending_links VALUES (new.repository, new.blob);
END;

CREATE TRIGGER pending_link_renewed AFTER DELETE ON gc_marks BEGIN
  INSERT OR IGNORE INTO pending_links SELECT repository, blob FROM links
  WHERE repository = old.repository AND blob = old.blob
  AND NOT EXISTS (SELECT 1 FROM manifest_blobs WHERE repository = old.repository AND blob = old.blob);
END;

CREATE TRIGGER pending_link_referenced AFTER INSERT ON manifest_blobs BEGIN
  DELETE FROM pending_links WHERE repository = new.repository AND blob = new.blob;
END;

CREATE TRIGGER pending_link_removed AFTER DELETE ON links BEGIN
  DELETE FROM pending_links WHERE repository = old.repository AND blob = old.blob;
END;

CREATE TRIGGER pending_link_counted AFTER INSERT ON pending_links BEGIN
  UPDATE repositories SET pending_blobs = pending_blobs + 1 WHERE id = new.repository;
END;

CREATE TRIGGER pending_link_uncounted AFTER DELETE ON pending_links BEGIN
  UPDATE repositories SET pending_blobs = pending_blobs - 1 WHERE id = old.repository;
END;

-- =====================================================================================================================
-- Resources
-- =====================================================================================================================

-- Cluster-wide configuration (see consensus.state.apply.resources).
CREATE TABLE resources (
  kind TEXT NOT NULL,
  name TEXT NOT NULL,
  spec BLOB NOT NULL,
  version INTEGER NOT NULL,
  owner TEXT NOT NULL,
  time_ms INTEGER NOT NULL,
  actor TEXT NOT NULL,
  PRIMARY KEY (kind, name)
) STRICT, WITHOUT ROWID;

CREATE INDEX resources_by_version ON resources (kind, version);
CREATE INDEX cluster_wide_resources ON resources (kind, name) WHERE instr(name, '/') = 0;

-- The index and time of the last change to any resource of each kind, including deletions.
CREATE TABLE resource_kinds (
  kind TEXT PRIMARY KEY,
  mod_index INTEGER NOT NULL,
  time_ms INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

-- The indexes of the last change to each consensus.state.read.resources.Section, and of the last deletion from it.
CREATE TABLE resource_sections (
  kind TEXT NOT NULL,
  project TEXT NOT NULL,
  mod_index INTEGER NOT NULL,
  deleted_index INTEGER NOT NULL,
  PRIMARY KEY (kind, project)
) STRICT, WITHOUT ROWID;

CREATE INDEX resource_sections_by_deletion ON resource_sections (kind, deleted_index);

-- =====================================================================================================================
-- Events and webhooks
-- =====================================================================================================================

-- The renames whose events have not been trimmed. `cursor`, `entry` and `time_ms` are those of the first event.
CREATE TABLE renames (
  cursor INTEGER PRIMARY KEY,
  entry INTEGER NOT NULL,
  time_ms INTEGER NOT NULL,
  old_name TEXT NOT NULL,
  new_name TEXT NOT NULL
) STRICT;

CREATE INDEX renames_by_old_name ON renames (old_name);
CREATE INDEX renames_by_new_name ON renames (new_name);

-- See consensus.state.read.events. The first row is the anchor of the hash chain.
CREATE TABLE events (
  cursor INTEGER PRIMARY KEY,
  entry INTEGER NOT NULL,
  time_ms INTEGER NOT NULL,
  type TEXT NOT NULL,
  actor TEXT NOT NULL,
  address TEXT NOT NULL,
  region TEXT NOT NULL,
  repository TEXT NOT NULL,
  tag TEXT NOT NULL,
  digest BLOB NOT NULL,
  previous BLOB NOT NULL,
  resource TEXT NOT NULL,
  detail TEXT NOT NULL,
  other_repository TEXT NOT NULL,
  changes TEXT NOT NULL,  -- See consensus.model.changes.
  hash BLOB NOT NULL
) STRICT;

INSERT INTO events VALUES (0, 0, 0, '', '', '', '', '', '', x'', x'', '', '', '', '', zeroblob(32));

CREATE INDEX events_by_tag ON events (repository, tag) WHERE tag <> '';

-- A repeated purge finds the blobs of the first one through its events.
CREATE INDEX purge_events_by_digest ON events (digest) WHERE type IN ('blob.purged', 'manifest.purged');
CREATE INDEX blob_purge_events ON events (type) WHERE type = 'blob.purged';

-- A query must repeat this expression to use the index (see consensus.state.read.events.EVENT_PROJECT).
CREATE INDEX events_by_project ON events (CASE
  WHEN repository <> '' THEN substr(repository, 1, instr(repository, '/') - 1)
  WHEN instr(type, 'resource.') <> 1 THEN ''
  WHEN instr(resource, 'Project/') = 1 THEN substr(resource, instr(resource, '/') + 1)
  ELSE substr(
    substr(resource, instr(resource, '/') + 1), 1, instr(substr(resource, instr(resource, '/') + 1), '/') - 1
  )
END);

CREATE TRIGGER repository_changed AFTER INSERT ON events
WHEN new.type GLOB 'manifest.*' OR new.type GLOB 'tag.*' BEGIN
  UPDATE repositories SET changed_index = new.entry WHERE name = new.repository;
END;

-- The events that each share has made on each day (see consensus.state.read.rules.history_usage).
CREATE TABLE event_counts (
  day INTEGER NOT NULL,
  share TEXT NOT NULL,
  events INTEGER NOT NULL,
  last_ms INTEGER NOT NULL,
  PRIMARY KEY (day, share)
) STRICT, WITHOUT ROWID;

-- The cursor of the last event that each controller has handled.
CREATE TABLE cursors (
  controller TEXT PRIMARY KEY,
  cursor INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

-- See consensus.state.apply.webhooks.
CREATE TABLE webhooks (
  name TEXT PRIMARY KEY,
  cursor INTEGER NOT NULL,
  generation INTEGER NOT NULL,
  failing_since_ms INTEGER NOT NULL,
  error TEXT NOT NULL
) STRICT, WITHOUT ROWID;

CREATE TABLE webhook_attempts (
  webhook TEXT NOT NULL,
  number INTEGER NOT NULL,
  time_ms INTEGER NOT NULL,
  cursor INTEGER NOT NULL,
  type TEXT NOT NULL,
  subject TEXT NOT NULL,
  status INTEGER NOT NULL,
  error TEXT NOT NULL,
  duration_ms INTEGER NOT NULL,
  member TEXT NOT NULL,
  PRIMARY KEY (webhook, number)
) STRICT, WITHOUT ROWID;

-- =====================================================================================================================
-- Scans
-- =====================================================================================================================

-- See consensus.state.apply.scans.
CREATE TABLE jobs (
  digest BLOB NOT NULL,
  kind TEXT NOT NULL,
  scanner TEXT NOT NULL,
  repository TEXT NOT NULL,
  member TEXT NOT NULL,
  priority INTEGER NOT NULL,
  time_ms INTEGER NOT NULL,
  PRIMARY KEY (digest, kind, scanner, repository)
) STRICT, WITHOUT ROWID;

CREATE INDEX jobs_by_member ON jobs (member, kind, priority, time_ms);
CREATE INDEX jobs_by_repository ON jobs (repository);

-- A query must repeat the expression for the project to use the index.
CREATE INDEX jobs_by_project ON jobs
  (member, kind, priority, substr(repository, 1, instr(repository || '/', '/') - 1), time_ms);

CREATE TABLE job_results (
  content INTEGER NOT NULL,
  kind TEXT NOT NULL,
  scanner TEXT NOT NULL,
  body BLOB NOT NULL,
  time_ms INTEGER NOT NULL,
  repository INTEGER, -- repositories share a result, which is charged to this one
  charged_bytes INTEGER NOT NULL DEFAULT 0,
  PRIMARY KEY (content, kind, scanner)
) STRICT;

-- The verified claims in the result of a signature job, by the manifest that they are about. `claim` is a hash, which
-- is the same in every attachment that repeats the claim.
CREATE TABLE signed_claims (
  subject BLOB NOT NULL,
  scanner TEXT NOT NULL,
  claim BLOB NOT NULL,
  content INTEGER NOT NULL,
  PRIMARY KEY (subject, scanner, claim, content)
) STRICT, WITHOUT ROWID;

CREATE INDEX signed_claims_by_content ON signed_claims (content, scanner);

-- All images share one row per package version. `matches` is null until it has been matched against advisories.
CREATE TABLE packages (
  id INTEGER PRIMARY KEY,
  url TEXT NOT NULL UNIQUE,
  matches BLOB
) STRICT;

CREATE INDEX unmatched_packages ON packages (url) WHERE matches IS NULL;

-- Images with the same packages share one set. `hash` is the SHA-256 of its sorted URLs.
CREATE TABLE package_sets (
  id INTEGER PRIMARY KEY,
  hash BLOB NOT NULL UNIQUE,
  repository INTEGER, -- the set is charged to the repository that had it first
  charged_bytes INTEGER NOT NULL
) STRICT;

CREATE TABLE set_packages (
  package_set INTEGER NOT NULL,
  package INTEGER NOT NULL,
  PRIMARY KEY (package_set, package)
) STRICT, WITHOUT ROWID;

CREATE INDEX set_packages_by_package ON set_packages (package);

CREATE TABLE image_package_sets (
  content INTEGER PRIMARY KEY,
  package_set INTEGER NOT NULL
) STRICT;

CREATE INDEX images_by_package_set ON image_package_sets (package_set);

-- The last change to any `packages.matches`, and the feeds against which all packages have been matched.
CREATE TABLE matching (
  one INTEGER PRIMARY KEY CHECK (one = 1),
  mod_index INTEGER NOT NULL,
  feeds_version INTEGER NOT NULL,
  feeds_digest TEXT NOT NULL
) STRICT;

INSERT INTO matching VALUES (1, 0, 0, '');

CREATE TRIGGER content_removed AFTER DELETE ON contents BEGIN
  DELETE FROM signed_claims WHERE content = old.id;
  DELETE FROM job_results WHERE content = old.id;
  DELETE FROM image_package_sets WHERE content = old.id;
END;

CREATE TRIGGER image_package_set_removed AFTER DELETE ON image_package_sets
WHEN NOT EXISTS (SELECT 1 FROM image_package_sets WHERE package_set = old.package_set) BEGIN
  DELETE FROM package_sets WHERE id = old.package_set;
  DELETE FROM set_packages WHERE package_set = old.package_set;
END;

CREATE TRIGGER set_package_removed AFTER DELETE ON set_packages BEGIN
  DELETE FROM packages WHERE id = old.package AND NOT EXISTS (SELECT 1 FROM set_packages WHERE package = old.package);
END;

-- =====================================================================================================================
-- Usage reports
-- =====================================================================================================================

-- The counts of pulls, pushes and bytes (see consensus.state.apply.usage).
CREATE TABLE usage_counts (
  day INTEGER NOT NULL,
  kind INTEGER NOT NULL,
  project TEXT NOT NULL,
  subject TEXT NOT NULL,
  detail TEXT NOT NULL,
  amount INTEGER NOT NULL,
  PRIMARY KEY (day, kind, project, subject, detail)
) STRICT, WITHOUT ROWID;

-- A source is the usage file of one member. `first_ms` is the time of its first batch, `last_index` is the entry of its
-- last one, and `ended_ms` is when the leader found that no member has the file.
CREATE TABLE usage_sources (
  id TEXT PRIMARY KEY,
  sequence INTEGER NOT NULL,
  member TEXT NOT NULL,
  region TEXT NOT NULL,
  store TEXT NOT NULL,
  since_ms INTEGER NOT NULL,
  until_ms INTEGER NOT NULL,
  first_ms INTEGER NOT NULL,
  last_index INTEGER NOT NULL,
  ended_ms INTEGER
) STRICT, WITHOUT ROWID;

-- =====================================================================================================================
-- Quotas
-- =====================================================================================================================

-- The usage of each project, under its name (see consensus.state.apply.quotas). Each account that has started projects
-- by pushing also has a row, which counts only their metadata.
CREATE TABLE quotas (
  id INTEGER PRIMARY KEY,
  name TEXT NOT NULL UNIQUE,
  size_bytes INTEGER NOT NULL DEFAULT 0,
  logical_bytes INTEGER NOT NULL DEFAULT 0,
  tags INTEGER NOT NULL DEFAULT 0,
  used_repositories INTEGER NOT NULL DEFAULT 0,
  metadata_bytes INTEGER NOT NULL DEFAULT 0,
  deleted_bytes INTEGER NOT NULL DEFAULT 0, -- the size of its rows in `quota_items` that have no uses
  creator_quota TEXT -- the name of the row that also counts this project's metadata
) STRICT;

CREATE INDEX repositories_by_quota ON repositories (quota);

-- An item is a blob's id, or the negated id of a manifest's content. `uses` is the number of references to it in the
-- quota's repositories. A row without uses is a deleted blob: no manifest of the quota references it, but it is still
-- stored. A push that references such a blob again only increments its uses.
CREATE TABLE quota_items (
  quota INTEGER NOT NULL,
  item INTEGER NOT NULL,
  uses INTEGER NOT NULL,
  size_bytes INTEGER NOT NULL,
  PRIMARY KEY (quota, item)
) STRICT, WITHOUT ROWID;

CREATE INDEX deleted_quota_items ON quota_items (item) WHERE uses = 0;

-- The upper limits only prevent an integer overflow.
CREATE TRIGGER quota_item_added AFTER INSERT ON quota_items WHEN new.uses > 0 BEGIN
  UPDATE quotas SET size_bytes = min(size_bytes + new.size_bytes, 1 << 62),
  logical_bytes = min(logical_bytes + new.size_bytes, 1 << 62) WHERE id = new.quota;
END;

CREATE TRIGGER quota_item_changed AFTER UPDATE OF uses ON quota_items BEGIN
  UPDATE quotas SET
    size_bytes = max(min(size_bytes + ((new.uses > 0) - (old.uses > 0)) * new.size_bytes, 1 << 62), 0),
    deleted_bytes = max(
      min(deleted_bytes - (new.item > 0) * ((new.uses > 0) - (old.uses > 0)) * new.size_bytes, 1 << 62), 0
    ),
    logical_bytes = max(min(logical_bytes + (new.uses - old.uses) * new.size_bytes, 1 << 62), 0)
  WHERE id = new.quota;
END;

-- A deleted manifest counts as metadata.
CREATE TRIGGER quota_manifest_unused AFTER UPDATE OF uses ON quota_items WHEN new.uses = 0 AND new.item < 0 BEGIN
  DELETE FROM quota_items WHERE quota = new.quota AND item = new.item;
END;

CREATE TRIGGER quota_blob_added AFTER INSERT ON manifest_blobs BEGIN
  INSERT INTO quota_items SELECT quota, new.blob, 1, (SELECT size_bytes FROM blobs WHERE id = new.blob)
  FROM repositories WHERE id = new.repository ON CONFLICT DO UPDATE SET uses = uses + 1;
END;

CREATE TRIGGER quota_blob_removed AFTER DELETE ON manifest_blobs BEGIN
  UPDATE quota_items SET uses = uses - 1
  WHERE item = old.blob AND quota = (SELECT quota FROM repositories WHERE id = old.repository);
END;

CREATE TRIGGER quota_manifest_added AFTER INSERT ON manifests BEGIN
  INSERT INTO quota_items SELECT quota, -new.content, 1, (SELECT size_bytes FROM contents WHERE id = new.content)
  FROM repositories WHERE id = new.repository ON CONFLICT DO UPDATE SET uses = uses + 1;
END;

CREATE TRIGGER quota_manifest_removed AFTER DELETE ON manifests BEGIN
  UPDATE quota_items SET uses = uses - 1
  WHERE item = -old.content AND quota = (SELECT quota FROM repositories WHERE id = old.repository);
END;

CREATE TRIGGER quota_tags_changed AFTER UPDATE OF tags ON repositories WHEN new.tags <> old.tags BEGIN
  UPDATE quotas SET tags = tags + new.tags - old.tags
  WHERE id = new.quota;
END;

CREATE TRIGGER quota_repositories_changed AFTER UPDATE OF manifests, pending_blobs ON repositories
WHEN (new.manifests + new.pending_blobs > 0) <> (old.manifests + old.pending_blobs > 0) BEGIN
  UPDATE quotas SET used_repositories = used_repositories + iif(new.manifests + new.pending_blobs, 1, -1)
  WHERE id = new.quota;
END;

CREATE TRIGGER deleted_blob_forgotten AFTER DELETE ON quota_items WHEN old.uses = 0 AND old.item > 0 BEGIN
  UPDATE quotas SET deleted_bytes = max(deleted_bytes - old.size_bytes, 0) WHERE id = old.quota;
END;

-- The quota of a blob's last repository is charged for it, even if no manifest has ever referenced it.
CREATE TRIGGER last_link_removed AFTER DELETE ON links
WHEN NOT EXISTS (SELECT 1 FROM links WHERE blob = old.blob)
AND EXISTS (SELECT 1 FROM blob_locations WHERE blob = old.blob) BEGIN
  UPDATE quotas SET deleted_bytes = min(deleted_bytes + (SELECT size_bytes FROM blobs WHERE id = old.blob), 1 << 62)
  WHERE id = (SELECT quota FROM repositories WHERE id = old.repository)
  AND NOT EXISTS (SELECT 1 FROM quota_items WHERE quota = quotas.id AND item = old.blob);
  INSERT OR IGNORE INTO quota_items SELECT quota, old.blob, 0, (SELECT size_bytes FROM blobs WHERE id = old.blob)
  FROM repositories WHERE id = old.repository;
END;

-- A quota is not charged for a blob that only other quotas keep, or that no store has.
CREATE TRIGGER other_link_removed AFTER DELETE ON links
WHEN EXISTS (SELECT 1 FROM links WHERE blob = old.blob)
OR NOT EXISTS (SELECT 1 FROM blob_locations WHERE blob = old.blob) BEGIN
  DELETE FROM quota_items WHERE quota = (SELECT quota FROM repositories WHERE id = old.repository)
  AND item = old.blob AND uses < 1
  AND NOT EXISTS (
    SELECT 1 FROM links l CROSS JOIN repositories k ON k.id = l.repository AND k.quota = quota_items.quota
    WHERE l.blob = old.blob
  );
END;

-- The first store that erases a blob ends the charge, because a store that is down or lost would never do so.
CREATE TRIGGER deleted_blob_erased AFTER DELETE ON blob_locations
WHEN NOT EXISTS (SELECT 1 FROM links WHERE blob = old.blob) BEGIN
  DELETE FROM quota_items WHERE uses = 0 AND item = old.blob;
END;

-- =====================================================================================================================
-- Metadata usage
-- =====================================================================================================================

-- Rows are charged to `repositories.metadata_bytes` at fixed prices, which approximate the size of a row together with
-- its index entries. consensus.db.metadata_prices repeats the prices that Python code needs. A deleted manifest or tag
-- costs about as much as a live one, because it stays for the rollback window. A child costs 140 bytes, which is four
-- times its size in `deleted_manifests.children`.
--
-- INSERT OR REPLACE fires no delete trigger, so each `_replaced` trigger deletes the old row first.

CREATE TRIGGER quota_metadata_changed AFTER UPDATE OF metadata_bytes ON repositories BEGIN
  UPDATE quotas SET metadata_bytes = metadata_bytes + new.metadata_bytes - old.metadata_bytes
  WHERE id = new.quota;
END;

CREATE TRIGGER creator_metadata_changed AFTER UPDATE OF metadata_bytes ON quotas
WHEN new.creator_quota IS NOT NULL BEGIN
  UPDATE quotas SET metadata_bytes = metadata_bytes + new.metadata_bytes - old.metadata_bytes
  WHERE name = new.creator_quota;
END;

CREATE TRIGGER tags_charged AFTER UPDATE OF tags ON repositories WHEN new.tags <> old.tags BEGIN
  UPDATE repositories SET metadata_bytes = metadata_bytes + 256 * (new.tags - old.tags) WHERE id = new.id;
END;

CREATE TRIGGER links_charged AFTER INSERT ON links BEGIN
  UPDATE repositories SET metadata_bytes = metadata_bytes + 256 WHERE id = new.repository;
END;

CREATE TRIGGER links_refunded AFTER DELETE ON links BEGIN
  UPDATE repositories SET metadata_bytes = metadata_bytes - 256 WHERE id = old.repository;
END;

CREATE TRIGGER unlinked_blobs_charged AFTER INSERT ON unlinked_blobs BEGIN
  UPDATE repositories SET metadata_bytes = metadata_bytes + 128 WHERE id = new.repository;
END;

CREATE TRIGGER unlinked_blobs_refunded AFTER DELETE ON unlinked_blobs BEGIN
  UPDATE repositories SET metadata_bytes = metadata_bytes - 128 WHERE id = old.repository;
END;

CREATE TRIGGER intent_fences_charged AFTER INSERT ON intent_fences BEGIN
  UPDATE repositories SET metadata_bytes = metadata_bytes + 64 WHERE id = new.repository;
END;

CREATE TRIGGER intent_fences_refunded AFTER DELETE ON intent_fences BEGIN
  UPDATE repositories SET metadata_bytes = metadata_bytes - 64 WHERE id = old.repository;
END;

CREATE TRIGGER manifests_charged AFTER INSERT ON manifests BEGIN
  UPDATE repositories SET metadata_bytes = metadata_bytes + (
    768 + (SELECT size_bytes FROM contents WHERE id = new.content)
  ) WHERE id = new.repository;
END;

CREATE TRIGGER manifests_refunded AFTER DELETE ON manifests BEGIN
  UPDATE repositories SET metadata_bytes = metadata_bytes - (
    768 + (SELECT size_bytes FROM contents WHERE id = old.content)
  ) WHERE id = old.repository;
END;

-- The handler that inserts these rows charges for all of them at once, which is faster than a trigger.
CREATE TRIGGER manifest_blobs_refunded AFTER DELETE ON manifest_blobs BEGIN
  UPDATE repositories SET metadata_bytes = metadata_bytes - 64 WHERE id = old.repository;
END;

CREATE TRIGGER manifest_children_charged AFTER INSERT ON manifest_children BEGIN
  UPDATE repositories SET metadata_bytes = metadata_bytes + 140 WHERE id = new.repository;
END;

CREATE TRIGGER manifest_children_refunded AFTER DELETE ON manifest_children BEGIN
  UPDATE repositories SET metadata_bytes = metadata_bytes - 140 WHERE id = old.repository;
END;

CREATE TRIGGER referrers_charged AFTER INSERT ON referrers BEGIN
  UPDATE repositories SET metadata_bytes = metadata_bytes + length(new.annotations) WHERE id = new.repository;
END;

CREATE TRIGGER referrers_refunded AFTER DELETE ON referrers BEGIN
  UPDATE repositories SET metadata_bytes = metadata_bytes - length(old.annotations) WHERE id = old.repository;
END;

CREATE TRIGGER referrers_replaced BEFORE INSERT ON referrers BEGIN
  DELETE FROM referrers WHERE repository = new.repository AND subject = new.subject AND digest = new.digest;
END;

CREATE TRIGGER deleted_manifests_charged AFTER INSERT ON deleted_manifests BEGIN
  UPDATE repositories SET metadata_bytes = metadata_bytes + (
    768 + (SELECT size_bytes FROM contents WHERE id = new.content)
    + coalesce(length(new.annotations), 0) + 4 * length(new.children)
  ) WHERE id = new.repository;
END;

CREATE TRIGGER deleted_manifests_refunded AFTER DELETE ON deleted_manifests BEGIN
  UPDATE repositories SET metadata_bytes = metadata_bytes - (
    768 + (SELECT size_bytes FROM contents WHERE id = old.content)
    + coalesce(length(old.annotations), 0) + 4 * length(old.children)
  ) WHERE id = old.repository;
END;

CREATE TRIGGER deleted_manifest_blobs_charged AFTER INSERT ON deleted_manifest_blobs BEGIN
  UPDATE repositories SET metadata_bytes = metadata_bytes + 64 WHERE id = new.repository;
END;

CREATE TRIGGER deleted_manifest_blobs_refunded AFTER DELETE ON deleted_manifest_blobs BEGIN
  UPDATE repositories SET metadata_bytes = metadata_bytes - 64 WHERE id = old.repository;
END;

CREATE TRIGGER removed_tags_charged AFTER INSERT ON removed_tags BEGIN
  UPDATE repositories SET metadata_bytes = metadata_bytes + 256 WHERE id = new.repository;
END;

CREATE TRIGGER removed_tags_refunded AFTER DELETE ON removed_tags BEGIN
  UPDATE repositories SET metadata_bytes = metadata_bytes - 256 WHERE id = old.repository;
END;

CREATE TRIGGER removed_tags_replaced BEFORE INSERT ON removed_tags BEGIN
  DELETE FROM removed_tags WHERE repository = new.repository AND name = new.name;
END;

CREATE TRIGGER repository_texts_charged AFTER INSERT ON repository_texts BEGIN
  UPDATE repositories SET metadata_bytes = metadata_bytes + (
    64 + length(CAST(new.description || new.readme AS BLOB))
  ) WHERE id = new.repository;
END;

CREATE TRIGGER repository_texts_refunded AFTER DELETE ON repository_texts BEGIN
  UPDATE repositories SET metadata_bytes = metadata_bytes - (
    64 + length(CAST(old.description || old.readme AS BLOB))
  ) WHERE id = old.repository;
END;

CREATE TRIGGER repository_deletions_charged AFTER INSERT ON repository_deletions BEGIN
  UPDATE repositories SET metadata_bytes = metadata_bytes + (
    64 + length(CAST(new.description || new.readme AS BLOB))
  ) WHERE id = new.repository;
END;

CREATE TRIGGER repository_deletions_refunded AFTER DELETE ON repository_deletions BEGIN
  UPDATE repositories SET metadata_bytes = metadata_bytes - (
    64 + length(CAST(old.description || old.readme AS BLOB))
  ) WHERE id = old.repository;
END;

CREATE TRIGGER repository_deletions_replaced BEFORE INSERT ON repository_deletions BEGIN
  DELETE FROM repository_deletions WHERE id = new.id;
END;

CREATE TRIGGER job_results_charged AFTER INSERT ON job_results BEGIN
  UPDATE repositories SET metadata_bytes = metadata_bytes + new.charged_bytes WHERE id = new.repository;
END;

CREATE TRIGGER job_results_refunded AFTER DELETE ON job_results BEGIN
  UPDATE repositories SET metadata_bytes = metadata_bytes - old.charged_bytes WHERE id = old.repository;
END;

CREATE TRIGGER job_results_replaced BEFORE INSERT ON job_results BEGIN
  DELETE FROM job_results WHERE content = new.content AND kind = new.kind AND scanner = new.scanner;
END;

CREATE TRIGGER package_sets_charged AFTER INSERT ON package_sets BEGIN
  UPDATE repositories SET metadata_bytes = metadata_bytes + new.charged_bytes WHERE id = new.repository;
END;

CREATE TRIGGER package_sets_refunded AFTER DELETE ON package_sets BEGIN
  UPDATE repositories SET metadata_bytes = metadata_bytes - old.charged_bytes WHERE id = old.repository;
END;

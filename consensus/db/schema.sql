-- The schema of cluster version 10. Do not edit it: add an upgrade to consensus.db.upgrades instead.
--
-- Every row is determined by the log, except for `tombstones` and `meta.compacted_index`, which
-- are local to each node (see consensus.state.tombstones). Digests are stored packed (see Digest.packed). Ids are
-- assigned in log order, so they are the same on every node. `mod_index` is the log index of the last change that is
-- visible to readers.

CREATE TABLE meta (
  one INTEGER PRIMARY KEY CHECK (one = 1),
  schema_version INTEGER NOT NULL, -- always 7; the cluster version determines the schema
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
  changed_index INTEGER NOT NULL DEFAULT 0 -- the last change to its manifests, their results or its tags
) STRICT;

CREATE INDEX repositories_with_manifests ON repositories (name) WHERE manifests > 0;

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

-- Links that are marked for garbage collection (see consensus.state.gc). `time_ms` is when the mark was made, according
-- to the proposer's clock.
CREATE TABLE gc_marks (
  repository INTEGER NOT NULL,
  blob INTEGER NOT NULL,
  time_ms INTEGER NOT NULL,
  PRIMARY KEY (repository, blob)
) STRICT, WITHOUT ROWID;

-- Manifest bytes, stored once for all repositories. A row is removed when the last manifest that uses it expires.
CREATE TABLE contents (
  id INTEGER PRIMARY KEY,
  digest BLOB NOT NULL UNIQUE,
  size_bytes INTEGER NOT NULL,
  bytes BLOB NOT NULL
) STRICT;

-- The key starts with `content`, so that a prefix lookup shows whether any repository still has that content.
-- `image_bytes` is the size of the manifest, its blobs and its children. `time_ms` and `actor` describe the first push.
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
  PRIMARY KEY (content, repository)
) STRICT, WITHOUT ROWID;

-- Lets the placement controller scan manifests in push order, forwards or backwards.
CREATE INDEX manifests_by_mod_index ON manifests (mod_index);
CREATE INDEX manifests_by_repository ON manifests (repository, content);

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

-- Manifests that were deleted at `time_ms` and can still be restored (see consensus.state.history). `annotations` is as
-- in `referrers`, and `children` is a msgpack array of digests.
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
  PRIMARY KEY (content, repository)
) STRICT;

CREATE INDEX deleted_manifests_by_time ON deleted_manifests (time_ms, content, repository);

CREATE TABLE deleted_manifest_blobs (
  repository INTEGER NOT NULL,
  blob INTEGER NOT NULL,
  content INTEGER NOT NULL,
  PRIMARY KEY (repository, blob, content)
) STRICT, WITHOUT ROWID;

CREATE INDEX deleted_manifest_blobs_by_content ON deleted_manifest_blobs (content, repository);

-- `time_ms` and `actor` describe the last change.
CREATE TABLE tags (
  repository INTEGER NOT NULL,
  name TEXT NOT NULL,
  content INTEGER NOT NULL,
  mod_index INTEGER NOT NULL,
  time_ms INTEGER NOT NULL,
  actor TEXT NOT NULL,
  replicated TEXT NOT NULL DEFAULT '',
  PRIMARY KEY (repository, name)
) STRICT, WITHOUT ROWID;

CREATE INDEX tags_by_content ON tags (repository, content);
CREATE INDEX tags_by_mod_index ON tags (mod_index);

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

-- Cluster-wide configuration (see consensus.state.resources).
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

-- The index and time of the last change to any resource of each kind, including deletions.
CREATE TABLE resource_kinds (
  kind TEXT PRIMARY KEY,
  mod_index INTEGER NOT NULL,
  time_ms INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

-- See consensus.state.events. The first row is the anchor of the hash chain.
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
  hash BLOB NOT NULL
) STRICT;

CREATE INDEX events_by_tag ON events (repository, tag) WHERE tag <> '';

INSERT INTO events VALUES (0, 0, 0, '', '', '', '', '', '', x'', x'', '', '', zeroblob(32));

-- The cursor of the last event that each controller has handled.
CREATE TABLE cursors (
  controller TEXT PRIMARY KEY,
  cursor INTEGER NOT NULL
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

-- Recent values of the running hash of the log (see consensus.db.hash).
CREATE TABLE log_hashes (
  entry INTEGER PRIMARY KEY,
  hash BLOB NOT NULL
) STRICT;

-- The usage of each quota (see consensus.state.rules.quotas).
CREATE TABLE quotas (
  id INTEGER PRIMARY KEY,
  name TEXT NOT NULL UNIQUE,
  size_bytes INTEGER NOT NULL DEFAULT 0,
  logical_bytes INTEGER NOT NULL DEFAULT 0,
  tags INTEGER NOT NULL DEFAULT 0
) STRICT;

CREATE TABLE quota_repositories (
  repository INTEGER NOT NULL,
  quota INTEGER NOT NULL,
  PRIMARY KEY (repository, quota)
) STRICT, WITHOUT ROWID;

CREATE INDEX quota_repositories_by_quota ON quota_repositories (quota);

-- An item is a blob's id, or the negated id of a manifest's content. `uses` is the number of references to it in the
-- quota's repositories.
CREATE TABLE quota_items (
  quota INTEGER NOT NULL,
  item INTEGER NOT NULL,
  uses INTEGER NOT NULL,
  size_bytes INTEGER NOT NULL,
  PRIMARY KEY (quota, item)
) STRICT, WITHOUT ROWID;

-- The upper limits only prevent an integer overflow.
CREATE TRIGGER quota_item_added AFTER INSERT ON quota_items BEGIN
  UPDATE quotas SET size_bytes = min(size_bytes + new.size_bytes, 1 << 62),
  logical_bytes = min(logical_bytes + new.size_bytes, 1 << 62)
  WHERE id = new.quota;
END;

CREATE TRIGGER quota_item_changed AFTER UPDATE OF uses ON quota_items BEGIN
  UPDATE quotas SET size_bytes = max(size_bytes - iif(new.uses, 0, new.size_bytes), 0),
  logical_bytes = max(min(logical_bytes + (new.uses - old.uses) * new.size_bytes, 1 << 62), 0)
  WHERE id = new.quota;
  DELETE FROM quota_items WHERE quota = new.quota AND item = new.item AND uses = 0;
END;

CREATE TRIGGER quota_blob_added AFTER INSERT ON manifest_blobs BEGIN
  INSERT INTO quota_items SELECT quota, new.blob, 1, (SELECT size_bytes FROM blobs WHERE id = new.blob)
  FROM quota_repositories WHERE repository = new.repository ON CONFLICT DO UPDATE SET uses = uses + 1;
END;

CREATE TRIGGER quota_blob_removed AFTER DELETE ON manifest_blobs BEGIN
  UPDATE quota_items SET uses = uses - 1
  WHERE item = old.blob AND quota IN (SELECT quota FROM quota_repositories WHERE repository = old.repository);
END;

CREATE TRIGGER quota_manifest_added AFTER INSERT ON manifests BEGIN
  INSERT INTO quota_items SELECT quota, -new.content, 1, (SELECT size_bytes FROM contents WHERE id = new.content)
  FROM quota_repositories WHERE repository = new.repository ON CONFLICT DO UPDATE SET uses = uses + 1;
END;

CREATE TRIGGER quota_manifest_removed AFTER DELETE ON manifests BEGIN
  UPDATE quota_items SET uses = uses - 1
  WHERE item = -old.content AND quota IN (SELECT quota FROM quota_repositories WHERE repository = old.repository);
END;

CREATE TRIGGER quota_tags_changed AFTER UPDATE OF tags ON repositories WHEN new.tags <> old.tags BEGIN
  UPDATE quotas SET tags = tags + new.tags - old.tags
  WHERE id IN (SELECT quota FROM quota_repositories WHERE repository = new.id);
END;

-- The tags that were removed within the rollback window, with the times at which they had been set.
CREATE TABLE removed_tags (
  repository INTEGER NOT NULL,
  name TEXT NOT NULL,
  digest BLOB NOT NULL,
  time_ms INTEGER NOT NULL,
  removed_ms INTEGER NOT NULL,
  PRIMARY KEY (repository, name)
) STRICT, WITHOUT ROWID;

CREATE INDEX removed_tags_by_time ON removed_tags (removed_ms);

-- The attachments that were removed because of the deleted manifest `content`, and are restored with it. `tag` is empty
-- for a referrer.
CREATE TABLE deleted_attachments (
  content INTEGER NOT NULL,
  repository INTEGER NOT NULL,
  tag TEXT NOT NULL,
  digest BLOB NOT NULL,
  PRIMARY KEY (content, repository, tag, digest)
) STRICT, WITHOUT ROWID;

-- See consensus.state.notifications.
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

-- See consensus.state.scans.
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

CREATE TABLE job_results (
  content INTEGER NOT NULL,
  kind TEXT NOT NULL,
  scanner TEXT NOT NULL,
  body BLOB NOT NULL,
  time_ms INTEGER NOT NULL,
  PRIMARY KEY (content, kind, scanner)
) STRICT;

CREATE TABLE layer_results (
  blob INTEGER PRIMARY KEY,
  body BLOB NOT NULL
) STRICT;

-- All images share one row per package version. `matches` is null until it has been matched against advisories.
CREATE TABLE packages (
  id INTEGER PRIMARY KEY,
  url TEXT NOT NULL UNIQUE,
  matches BLOB
) STRICT;

CREATE INDEX unmatched_packages ON packages (url) WHERE matches IS NULL;

CREATE TABLE image_packages (
  content INTEGER NOT NULL,
  package INTEGER NOT NULL,
  PRIMARY KEY (content, package)
) STRICT, WITHOUT ROWID;

CREATE INDEX image_packages_by_package ON image_packages (package);

-- The last change to any `packages.matches`, and the feeds against which all packages have been matched.
CREATE TABLE matching (
  one INTEGER PRIMARY KEY CHECK (one = 1),
  mod_index INTEGER NOT NULL,
  feeds_version INTEGER NOT NULL,
  feeds_digest TEXT NOT NULL
) STRICT;

INSERT INTO matching VALUES (1, 0, 0, '');

CREATE TRIGGER repository_changed AFTER INSERT ON events
WHEN new.type GLOB 'manifest.*' OR new.type GLOB 'tag.*' BEGIN
  UPDATE repositories SET changed_index = new.entry WHERE name = new.repository;
END;

CREATE TRIGGER content_removed AFTER DELETE ON contents BEGIN
  DELETE FROM job_results WHERE content = old.id;
  DELETE FROM image_packages WHERE content = old.id;
END;

CREATE TRIGGER image_package_removed AFTER DELETE ON image_packages BEGIN
  DELETE FROM packages
  WHERE id = old.package AND NOT EXISTS (SELECT 1 FROM image_packages WHERE package = old.package);
END;

CREATE TRIGGER layer_removed AFTER DELETE ON links BEGIN
  DELETE FROM layer_results WHERE blob = old.blob AND NOT EXISTS (SELECT 1 FROM links WHERE blob = old.blob);
END;

"""The SQL for reads. Many queries also select a mod index, which `consensus.state.read.view` explains."""

from __future__ import annotations

from typing import NamedTuple

from consensus.model.names import Digest
from consensus.state.read.tombstones import NO_REPOSITORY, RENAME

RESOURCES_MOD_INDEX = "SELECT coalesce(max(mod_index), 0) FROM resource_kinds"
META = (
    "SELECT applied, catalog_mod_index, lease_holders_mod_index, compacted_index, cluster_version,"
    " (SELECT coalesce(max(mod_index), 0) FROM resource_kinds) FROM meta"
)
# The most frequent queries also select the applied index, so that such a read needs only one statement.
BY_TAG = (
    "SELECT c.digest, m.media_type, c.size_bytes, max(m.mod_index, t.mod_index, r.mod_index),"
    " (SELECT applied FROM meta) FROM repositories r"
    " CROSS JOIN tags t ON t.repository = r.id AND t.name = ?2"
    " CROSS JOIN manifests m ON m.content = t.content AND m.repository = r.id"
    " CROSS JOIN contents c ON c.id = t.content WHERE r.name = ?1"
)
BY_DIGEST = (
    "SELECT c.digest, m.media_type, c.size_bytes, max(m.mod_index, r.mod_index), (SELECT applied FROM meta)"
    " FROM repositories r CROSS JOIN contents c ON c.digest = ?2"
    " CROSS JOIN manifests m ON m.content = c.id AND m.repository = r.id WHERE r.name = ?1"
)
WITH_BYTES = BY_DIGEST.replace(" FROM repositories", ", c.bytes FROM repositories", 1)
BLOB = (
    "SELECT b.size_bytes, max(l.mod_index, r.mod_index), (SELECT applied FROM meta) FROM repositories r"
    " CROSS JOIN blobs b ON b.digest = ?2"
    " CROSS JOIN links l ON l.repository = r.id AND l.blob = b.id WHERE r.name = ?1"
)
BLOB_LOCATIONS = (
    "SELECT s.name, b.mod_index FROM blobs b CROSS JOIN blob_locations h ON h.blob = b.id"
    " CROSS JOIN stores s ON s.id = h.store WHERE b.digest = ? ORDER BY h.store"
)
BLOB_METADATA = "SELECT size_bytes, pushed_ms, parts, mod_index FROM blobs WHERE digest = ?"
RECORDED_BLOBS = (
    "SELECT digest, size_bytes, pushed_ms, parts, (SELECT json_group_array(s.name) FROM blob_locations h"
    " CROSS JOIN stores s ON s.id = h.store WHERE h.blob = b.id) FROM blobs b WHERE digest IN"
)
BLOBS = (
    "SELECT id, digest, size_bytes, EXISTS (SELECT 1 FROM blob_locations h WHERE h.blob = b.id AND h.store ="
    " (SELECT id FROM stores WHERE name = ?)) FROM blobs b WHERE id > ? ORDER BY id LIMIT ?"
)
ORPHANS = (
    "SELECT id, CASE WHEN EXISTS (SELECT 1 FROM blob_locations h WHERE h.blob = b.id AND h.store ="
    " (SELECT id FROM stores WHERE name = ?)) AND NOT EXISTS (SELECT 1 FROM links l WHERE l.blob = b.id)"
    " THEN digest END FROM blobs b WHERE id > ? ORDER BY id LIMIT ?"
)
MARKED = (
    "SELECT c.repository, c.blob, r.name, b.digest FROM gc_marks c CROSS JOIN repositories r ON r.id = c.repository"
    " CROSS JOIN blobs b ON b.id = c.blob"
    " WHERE (c.repository, c.blob) > (?, ?) AND c.time_ms <= ? ORDER BY c.repository, c.blob LIMIT ?"
)
IS_MARKED = (
    "SELECT 1 FROM repositories r CROSS JOIN blobs b ON b.digest = ?2"
    " CROSS JOIN gc_marks c ON c.repository = r.id AND c.blob = b.id WHERE r.name = ?1 AND c.time_ms <= ?3"
)
LINKS = (
    "SELECT r.name FROM blobs b CROSS JOIN links l ON l.blob = b.id CROSS JOIN repositories r ON r.id = l.repository"
    " WHERE b.digest = ? ORDER BY l.repository LIMIT ?"
)
ARE_LINKED = "SELECT digest, EXISTS (SELECT 1 FROM links l WHERE l.blob = b.id) FROM blobs b WHERE digest IN"
REFERENCING_MANIFESTS = (
    "SELECT r.name, c.digest FROM blobs b CROSS JOIN links l ON l.blob = b.id"
    " CROSS JOIN manifest_blobs m ON m.repository = l.repository AND m.blob = b.id"
    " CROSS JOIN contents c ON c.id = m.content CROSS JOIN repositories r ON r.id = l.repository"
    " WHERE b.digest = ? LIMIT ?"
)
# The blobs of a manifest, of its descendants, and of the referrers of any of them. Each manifest is visited once, every
# row is found by key, and the number of rows is limited. `subjects` avoids most searches in `referrers`, where each
# comparison of keys reads a whole row, which may have megabytes of annotations. The first row is the number of
# manifests that were visited.
IMAGE_BLOBS = (
    "WITH RECURSIVE tree (content) AS (SELECT m.content FROM contents c CROSS JOIN manifests m ON m.content = c.id"
    " AND m.repository = ?1 WHERE c.digest = ?2 UNION SELECT c.id FROM tree t CROSS JOIN manifest_children k"
    " ON k.content = t.content AND k.repository = ?1 CROSS JOIN contents c ON c.digest = k.child"
    " UNION SELECT f.content FROM tree t CROSS JOIN contents c ON c.id = t.content"
    " CROSS JOIN subjects s ON s.repository = ?1 AND s.digest = c.digest"
    " CROSS JOIN referrers f ON f.repository = ?1 AND f.subject = s.digest LIMIT ?3)"
    " SELECT NULL, count(*) FROM tree t UNION ALL"
    " SELECT DISTINCT b.digest, b.size_bytes FROM tree t CROSS JOIN manifest_blobs m ON m.content = t.content"
    " AND m.repository = ?1 CROSS JOIN blobs b ON b.id = m.blob LIMIT ?3 + 1"
)
# The blobs of a manifest and of its children, which is all that a pull of an image or an ordinary index needs.
OWN_BLOBS = (
    "WITH root AS (SELECT c.id AS content, r.id AS repository FROM repositories r CROSS JOIN contents c"
    " WHERE r.name = ?1 AND c.digest = ?2), tree AS (SELECT * FROM root UNION ALL SELECT c.id, k.repository FROM root"
    " CROSS JOIN manifest_children k USING (content, repository) CROSS JOIN contents c ON c.digest = k.child LIMIT ?3)"
    " SELECT b.digest, b.size_bytes FROM tree CROSS JOIN manifest_blobs m USING (content, repository)"
    " CROSS JOIN blobs b ON b.id = m.blob LIMIT ?3"
)
# The opposite direction of IMAGE_BLOBS: a manifest, the indexes that contain it, and the subjects of any of them.
RELATED_MANIFESTS = (
    "WITH RECURSIVE related (content) AS (SELECT m.content FROM contents c CROSS JOIN manifests m ON m.content = c.id"
    " AND m.repository = ?1 WHERE c.digest = ?2 UNION SELECT k.content FROM related n CROSS JOIN contents c"
    " ON c.id = n.content CROSS JOIN manifest_children k ON k.repository = ?1 AND k.child = c.digest"
    " UNION SELECT s.content FROM related n CROSS JOIN manifests m ON m.content = n.content AND m.repository = ?1"
    " CROSS JOIN contents c ON c.digest = m.subject CROSS JOIN manifests s ON s.content = c.id AND s.repository = ?1"
    " LIMIT ?3)"
    " SELECT n.content, m.media_type, m.artifact_type FROM related n"
    " CROSS JOIN manifests m ON m.content = n.content AND m.repository = ?1"
)
TAGGED = (
    "SELECT t.mod_index, r.name, c.digest, t.name FROM tags t CROSS JOIN repositories r ON r.id = t.repository"
    " CROSS JOIN contents c ON c.id = t.content WHERE t.mod_index > ? AND t.mod_index <= ? ORDER BY t.mod_index LIMIT ?"
)
MANIFEST_TAGS = "SELECT name FROM tags WHERE repository = ? AND content = ? LIMIT ?"
TAGS_OF_DIGEST = (
    "SELECT name FROM tags INDEXED BY tags_by_content WHERE repository = ?"
    " AND content = (SELECT id FROM contents WHERE digest = ?) LIMIT ?"
)
PUSHED_MANIFESTS = (
    "SELECT p.mod_index, r.name, c.digest FROM manifests p CROSS JOIN repositories r ON r.id = p.repository"
    " CROSS JOIN contents c ON c.id = p.content WHERE p.mod_index > ? AND p.mod_index <= ? ORDER BY p.mod_index LIMIT ?"
)
PUSHED_TAGS = PUSHED_MANIFESTS.replace("manifests p", "tags p")
LAST_MANIFESTS, LAST_TAGS = (query.replace(" LIMIT", " DESC LIMIT") for query in (PUSHED_MANIFESTS, PUSHED_TAGS))
RESOURCE_KINDS = "SELECT kind, mod_index, time_ms FROM resource_kinds"
LOG_TIME = "SELECT log_time_ms FROM meta"
RESOURCE_SPECS = "SELECT kind, name, spec FROM resources WHERE kind IN"
NEWEST_REFERENCING = (
    "SELECT content, repository FROM manifest_blobs WHERE repository = (SELECT id FROM repositories WHERE name = ?)"
    " AND blob = (SELECT id FROM blobs WHERE digest = ?) ORDER BY content DESC LIMIT ?"
)
MANIFEST_BLOBS = (
    "SELECT b.digest, b.size_bytes FROM manifest_blobs m CROSS JOIN blobs b ON b.id = m.blob"
    " WHERE m.content = ? AND m.repository = ? LIMIT ?"
)
REPOSITORY = "SELECT id, mod_index, tags_mod_index FROM repositories WHERE name = ?"
# A removed repository has had no manifest since its deletion or rename. Its `tags_mod_index` covers this.
IS_REMOVED = "SELECT 1 FROM repositories WHERE id = ? AND is_removed"
TAGS = "SELECT name FROM tags WHERE repository = ? AND name > ? ORDER BY name LIMIT ?"
REPOSITORIES = "SELECT name FROM repositories WHERE name > ? AND manifests > 0 ORDER BY name LIMIT ?"
REFERRERS = (
    "SELECT f.digest, m.media_type, c.size_bytes, f.artifact_type, f.annotations FROM referrers f"
    " CROSS JOIN manifests m ON m.content = f.content AND m.repository = f.repository"
    " CROSS JOIN contents c ON c.id = f.content"
    " WHERE f.repository = (SELECT id FROM repositories WHERE name = ?1) AND f.subject = ?2 AND f.digest > ?3"
)
ALL_REFERRERS = f"{REFERRERS} ORDER BY f.digest LIMIT ?4"
REFERRERS_OF_TYPE = f"{REFERRERS} AND f.artifact_type = ?5 ORDER BY f.digest LIMIT ?4"
SUBJECT = (
    "SELECT max(s.mod_index, r.mod_index) FROM repositories r CROSS JOIN subjects s ON s.repository = r.id"
    " WHERE r.name = ? AND s.digest = ?"
)
STORE = "SELECT mod_index FROM stores WHERE name = ?"
LEASE_HOLDERS = "SELECT name FROM lease_holders ORDER BY name"
LINKED = (
    "SELECT digest, l.mod_index, size_bytes FROM blobs CROSS JOIN links l ON blob = id AND repository = ?"
    " WHERE digest IN"
)
BLOBS_IN_STORE = (
    "SELECT b.digest, b.mod_index FROM stores s CROSS JOIN blobs b CROSS JOIN blob_locations h"
    " ON h.blob = b.id AND h.store = s.id WHERE s.name = ? AND b.digest IN"
)
PRESENT = (
    "SELECT digest, mod_index, size_bytes FROM contents CROSS JOIN manifests ON content = id AND repository = ?"
    " WHERE digest IN"
)
_RENAMES = f"FROM tombstones WHERE repository = {NO_REPOSITORY} AND kind = {RENAME}"
TOMBSTONE = (
    f"SELECT mod_index {_RENAMES} AND name = ?1 UNION ALL SELECT mod_index FROM tombstones"  # noqa: S608
    " WHERE repository = coalesce((SELECT id FROM repositories WHERE name = ?1), 0) AND kind = ?2 AND name = ?3"
)
TOMBSTONES = "SELECT mod_index FROM tombstones WHERE repository = ? AND kind = ? AND name IN"
# The names that changed after an index: changed manifests, their tags, moved tags, and all deletions.
CHANGED_NAMES = (
    "SELECT r.name, c.digest FROM manifests m CROSS JOIN repositories r ON r.id = m.repository"
    " CROSS JOIN contents c ON c.id = m.content WHERE m.mod_index > ?1"
    " UNION ALL SELECT r.name, t.name FROM manifests m CROSS JOIN repositories r ON r.id = m.repository"
    " CROSS JOIN tags t ON t.repository = m.repository AND t.content = m.content WHERE m.mod_index > ?1"
    " UNION ALL SELECT r.name, t.name FROM tags t CROSS JOIN repositories r ON r.id = t.repository"
    " WHERE t.mod_index > ?1"
    " UNION ALL SELECT r.name, g.name FROM tombstones g CROSS JOIN repositories r ON r.id = g.repository"
    " WHERE g.mod_index > ?1 LIMIT ?2"
)
NEEDS_FULL_INVALIDATION = (
    "SELECT 1 FROM meta WHERE compacted_index > ?1 OR (SELECT max(mod_index) FROM resource_kinds) > ?1"  # noqa: S608
    f" OR EXISTS (SELECT 1 {_RENAMES} AND mod_index > ?1)"
)
IS_DELETED = (
    "SELECT 1 FROM repositories r CROSS JOIN contents c CROSS JOIN deleted_manifests d"
    " ON d.content = c.id AND d.repository = r.id WHERE r.name = ? AND c.digest = ?"
)


class ImageBlobs(NamedTuple):
    """Blobs of an image, with their sizes in bytes. If `is_truncated` is true, the image may have further blobs."""

    blobs: list[tuple[Digest, int]]
    is_truncated: bool

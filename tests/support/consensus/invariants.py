"""Invariants of the state database, checked from its rows alone and independently of the command handlers.

Each query selects the rows that violate one invariant. An empty result means that the invariant holds.
"""

import hashlib
from itertools import pairwise

from consensus.model import globs
from consensus.model.names import Digest
from consensus.state.commands.codec import decode_result
from consensus.system import sqlite
from consensus.version import HASHED_KEY_VERSION

_VIOLATION_QUERIES = {
    "a referenced blob is linked to the repository": """
        SELECT * FROM manifest_blobs n LEFT JOIN links l ON l.repository = n.repository AND l.blob = n.blob
        WHERE l.blob IS NULL""",
    "a linked blob is known and has a location": """
        SELECT * FROM links l LEFT JOIN blobs b ON b.id = l.blob LEFT JOIN blob_locations h ON h.blob = l.blob
        WHERE b.id IS NULL OR h.store IS NULL""",
    "a marked blob is linked, and no manifest references it": """
        SELECT c.* FROM gc_marks c LEFT JOIN links l ON l.repository = c.repository AND l.blob = c.blob
        WHERE l.blob IS NULL UNION SELECT c.* FROM gc_marks c
        JOIN manifest_blobs n ON n.repository = c.repository AND n.blob = c.blob""",
    "no deleted manifest references a marked blob": """
        SELECT repository, blob FROM gc_marks INTERSECT SELECT repository, blob FROM deleted_manifest_blobs""",
    "a stored or retained blob is known": """
        SELECT blob FROM blob_locations UNION SELECT blob FROM deleted_manifest_blobs EXCEPT SELECT id FROM blobs""",
    "a location is a known store": "SELECT * FROM blob_locations WHERE store NOT IN (SELECT id FROM stores)",
    "a link belongs to a known repository": "SELECT * FROM links WHERE repository NOT IN (SELECT id FROM repositories)",
    "a manifest has bytes and a repository": """
        SELECT * FROM manifests m LEFT JOIN contents c ON c.id = m.content
        LEFT JOIN repositories r ON r.id = m.repository WHERE c.id IS NULL OR r.id IS NULL""",
    "a deleted manifest has bytes and a repository": """
        SELECT * FROM deleted_manifests
        WHERE content NOT IN (SELECT id FROM contents) OR repository NOT IN (SELECT id FROM repositories)""",
    "no content without a live or deleted manifest": """
        SELECT id FROM contents EXCEPT SELECT content FROM manifests EXCEPT SELECT content FROM deleted_manifests""",
    "no manifest is both live and deleted": """
        SELECT content, repository FROM manifests INTERSECT SELECT content, repository FROM deleted_manifests""",
    "retained blobs belong to a deleted manifest": """
        SELECT content, repository FROM deleted_manifest_blobs
        EXCEPT SELECT content, repository FROM deleted_manifests""",
    "a repository counts its tags": """
        SELECT * FROM repositories r WHERE r.tags <> (SELECT count(*) FROM tags WHERE repository = r.id)""",
    "a repository counts its manifests": """
        SELECT * FROM repositories r WHERE r.manifests <> (SELECT count(*) FROM manifests WHERE repository = r.id)""",
    "a repository's size is that of its blobs": """
        SELECT * FROM repositories r WHERE r.size_bytes <> (SELECT coalesce(sum(b.size_bytes), 0)
        FROM links l JOIN blobs b ON b.id = l.blob WHERE l.repository = r.id)""",
    "a tag points to a manifest of its repository": """
        SELECT t.* FROM tags t LEFT JOIN manifests m ON m.content = t.content AND m.repository = t.repository
        WHERE m.content IS NULL""",
    "referenced blobs and children belong to a manifest": """
        SELECT content, repository FROM (SELECT content, repository FROM manifest_blobs
        UNION SELECT content, repository FROM manifest_children)
        EXCEPT SELECT content, repository FROM manifests""",
    "referrers are the manifests with a subject": """
        SELECT m.content, m.repository, m.subject, c.digest FROM manifests m JOIN contents c ON c.id = m.content
        WHERE m.subject IS NOT NULL EXCEPT SELECT content, repository, subject, digest FROM referrers""",
    "no referrer without its manifest": """
        SELECT content, repository, subject, digest FROM referrers
        EXCEPT SELECT m.content, m.repository, m.subject, c.digest FROM manifests m
        JOIN contents c ON c.id = m.content""",
    "a subject with referrers has a mod index": """
        SELECT repository, subject FROM referrers EXCEPT SELECT repository, digest FROM subjects""",
    "a referrers list is at least as new as its items": """
        SELECT m.* FROM manifests m LEFT JOIN subjects s ON s.repository = m.repository AND s.digest = m.subject
        WHERE m.subject IS NOT NULL AND s.mod_index < m.mod_index""",
    "no mod index exceeds the applied index": """
        SELECT mod_index FROM (SELECT mod_index FROM links UNION SELECT mod_index FROM manifests
        UNION SELECT mod_index FROM tags UNION SELECT mod_index FROM subjects
        UNION SELECT tags_mod_index FROM repositories
        UNION SELECT mod_index FROM repositories UNION SELECT mod_index FROM blobs UNION SELECT mod_index FROM stores
        UNION SELECT mod_index FROM tombstones UNION SELECT compacted_index FROM meta
        UNION SELECT since FROM lease_holders
        UNION SELECT lease_holders_mod_index FROM meta UNION SELECT catalog_mod_index FROM meta
        UNION SELECT version FROM resources UNION SELECT mod_index FROM resource_kinds UNION SELECT entry FROM events
        UNION SELECT entry FROM staged UNION SELECT id FROM proposers)
        WHERE mod_index > (SELECT applied FROM meta)""",
    "the lease roster is at least as new as its members": """
        SELECT name FROM lease_holders, meta WHERE since > lease_holders_mod_index""",
    "a kind is at least as new as its resources": """
        SELECT r.* FROM resources r LEFT JOIN resource_kinds k USING (kind)
        WHERE k.kind IS NULL OR k.mod_index < r.version""",
    "no tombstone is older than the compacted index": """
        SELECT name FROM tombstones, meta WHERE mod_index < compacted_index""",
    "an existing tag is no older than its tombstone": """
        SELECT t.* FROM tags t JOIN tombstones g ON g.repository = t.repository AND g.kind = 1 AND g.name = t.name
        WHERE t.mod_index < g.mod_index""",
    "no timestamp exceeds log time": """
        SELECT t FROM (SELECT time_ms AS t FROM staged UNION SELECT used_ms FROM proposers)
        WHERE t > (SELECT log_time_ms FROM meta)""",
    "stored results are above the proposer's watermark and within the limit": """
        SELECT o.* FROM results o LEFT JOIN proposers p ON p.id = o.proposer
        WHERE p.id IS NULL OR o.sequence <= p.acknowledged OR o.sequence > p.acknowledged + 65536""",
    "part numbers are below the part count": "SELECT entry FROM staged WHERE part < 0 OR part >= parts",
    "all parts of a manifest have the same part count": """
        SELECT repository, digest FROM staged GROUP BY repository, digest HAVING count(DISTINCT parts) > 1""",
    "staged bytes are bounded": """
        SELECT * FROM (SELECT sum(length(content)) AS size, count(*) AS n FROM staged)
        WHERE size > 67108864 OR n > 2048""",
    "proposers are bounded": "SELECT * FROM (SELECT count(*) AS n FROM proposers) WHERE n > 4096",
}

_MOD_INDEXES = """
    SELECT 'catalog', 0, '', catalog_mod_index FROM meta
    UNION ALL SELECT 'lease holders', 0, '', lease_holders_mod_index FROM meta
    UNION ALL SELECT 'events', 0, '', max(entry) FROM events
    UNION ALL SELECT 'kind', 0, kind, mod_index FROM resource_kinds
    UNION ALL SELECT 'resource', 0, kind || '/' || name, version FROM resources
    UNION ALL SELECT 'repository', id, '', mod_index FROM repositories
    UNION ALL SELECT 'store', id, '', mod_index FROM stores
    UNION ALL SELECT 'blob', 0, hex(digest), mod_index FROM blobs
    UNION ALL SELECT 'tags of', id, '', tags_mod_index FROM repositories
    UNION ALL SELECT 'tag', repository, name, mod_index FROM tags
    UNION ALL SELECT 'link', repository, blob, mod_index FROM links
    UNION ALL SELECT 'manifest', repository, content, mod_index FROM manifests
    UNION ALL SELECT 'subject', repository, hex(digest), mod_index FROM subjects"""
# A deleted subject or blob keeps its mod index in a tombstone, and after that in the compacted index.
_DELETED_MOD_INDEXES = """
    SELECT iif(kind = 4, 'subject', 'blob'), repository, hex(name), mod_index FROM tombstones WHERE kind IN (4, 5)
    UNION ALL SELECT 'compacted', 0, '', compacted_index FROM meta"""

_NEVER_DELETED = {"catalog", "lease holders", "events", "kind", "repository", "store", "blob", "tags of", "subject"}
_TAGS = """
    SELECT r.name, t.name, digest FROM tags t JOIN repositories r ON r.id = repository
    JOIN contents c ON c.id = content"""

_INCOMPLETE_TAGS = """
    WITH RECURSIVE reached (repository, name, root, digest) AS (
        SELECT repository, name, digest, digest FROM tags JOIN contents c ON c.id = content
        UNION SELECT r.repository, r.name, r.root, k.child FROM reached r JOIN contents c ON c.digest = r.digest
        JOIN manifest_children k ON k.content = c.id AND k.repository = r.repository)
    SELECT repository, name, root FROM reached r WHERE r.digest NOT IN (
        SELECT digest FROM manifests m JOIN contents c ON c.id = m.content WHERE m.repository = r.repository)"""

_QUOTA_CONTENT = """
    SELECT r.name, 'manifest', c.digest, c.size_bytes FROM manifests m JOIN contents c ON c.id = m.content
    JOIN repositories r ON r.id = m.repository
    UNION ALL SELECT r.name, 'blob', b.digest, b.size_bytes FROM manifest_blobs n JOIN blobs b ON b.id = n.blob
    JOIN repositories r ON r.id = n.repository"""
_ORPHANS = """
    SELECT quota FROM quota_items UNION SELECT quota FROM repositories EXCEPT SELECT id FROM quotas
    UNION ALL SELECT item FROM quota_items
    WHERE uses < iif(item > 0, 0, 1)
    UNION ALL SELECT content FROM deleted_attachments
    WHERE (content, repository) NOT IN (SELECT content, repository FROM deleted_manifests)"""

_USAGE_VIOLATIONS = {
    "a repository is charged for its rows": """
        SELECT * FROM repositories r WHERE metadata_bytes <> 512 + (SELECT total(price) FROM (
            SELECT repository, 256 AS price FROM links UNION ALL SELECT repository, 256 FROM tags
            UNION ALL SELECT repository, 256 FROM removed_tags UNION ALL SELECT repository, 64 FROM manifest_blobs
            UNION ALL SELECT repository, 64 FROM deleted_manifest_blobs
            UNION ALL SELECT repository, 128 FROM unlinked_blobs
            UNION ALL SELECT repository, 64 FROM intent_fences
            UNION ALL SELECT repository, 140 FROM manifest_children
            UNION ALL SELECT repository, length(annotations) FROM referrers
            UNION ALL SELECT repository, 768 + size_bytes FROM manifests JOIN contents ON id = content
            UNION ALL SELECT repository, 768 + size_bytes + ifnull(length(annotations), 0) + 4 * length(children)
            FROM deleted_manifests JOIN contents ON id = content
            UNION ALL SELECT repository, 64 + length(CAST(description || readme AS BLOB)) FROM repository_texts
            UNION ALL SELECT repository, 64 + length(CAST(description || readme AS BLOB)) FROM repository_deletions
            UNION ALL SELECT repository, charged_bytes FROM job_results
            UNION ALL SELECT repository, charged_bytes FROM package_sets) WHERE repository = r.id)""",
    "an unlinked blob is known, and in no repository": """
        SELECT * FROM unlinked_blobs WHERE blob NOT IN (SELECT id FROM blobs EXCEPT SELECT blob FROM links)""",
    "a repository counts its pending blobs": """
        SELECT * FROM repositories r
        WHERE pending_blobs <> (SELECT count(*) FROM pending_links WHERE repository = r.id)""",
    "a quota counts its repositories and their metadata": """
        SELECT * FROM quotas q WHERE name NOT GLOB 'projects of *' AND (used_repositories, metadata_bytes) <> (
            SELECT total(r.manifests > 0 OR r.pending_blobs > 0), total(r.metadata_bytes) FROM repositories r
            WHERE r.quota = q.id)""",
    "a quota counts its deleted blobs": """
        SELECT * FROM quotas q
        WHERE deleted_bytes <> (SELECT total(size_bytes) FROM quota_items WHERE quota = q.id AND uses = 0)""",
    "a deleted blob counts only while its quota has a link to it, or while it waits to be erased": """
        SELECT * FROM quota_items i WHERE uses = 0
        AND item NOT IN (SELECT blob FROM links JOIN repositories r ON r.id = repository WHERE quota = i.quota)
        AND item NOT IN (SELECT blob FROM blob_locations EXCEPT SELECT blob FROM links)""",
    "an account is charged for the projects that it created": """
        SELECT * FROM quotas q WHERE name GLOB 'projects of *'
        AND metadata_bytes <> (SELECT total(metadata_bytes) FROM quotas WHERE creator_quota = q.name)""",
}

ModIndexes = dict[tuple[str, int, str | int], int]


def check(connection: sqlite.Connection) -> None:
    """Check all invariants.

    Raises:
        AssertionError: an invariant is violated. The message names it and shows the first offending rows.
    """
    for rule, query in _VIOLATION_QUERIES.items():
        rows = connection.execute(f"{query} LIMIT 3").fetchall()
        assert not rows, f"invariant violated: {rule}: {rows}"
    for packed, size_bytes, content in connection.execute("SELECT digest, size_bytes, bytes FROM contents"):
        digest = Digest.from_bytes(packed)
        assert len(content) == size_bytes, f"{digest} is not {size_bytes} bytes"
        assert hashlib.new(digest.algorithm, content).hexdigest() == digest.hex, f"wrong content for {digest}"
    for index, result in connection.execute("SELECT applied, result FROM results, meta"):
        assert decode_result(result).index <= index
    _check_event_chain(connection)
    _check_tag_events(connection)
    assert not connection.execute(_ORPHANS).fetchall(), "a quota or a deleted manifest has left rows behind"
    query = "SELECT name, size_bytes, logical_bytes, tags FROM quotas WHERE name NOT GLOB 'projects of *'"
    assert {name: tuple(usage) for name, *usage in connection.execute(query)} == recount_quotas(connection)
    for rule, query in _USAGE_VIOLATIONS.items():
        rows = connection.execute(f"{query} LIMIT 3").fetchall()
        assert not rows, f"invariant violated: {rule}: {rows}"


def recount_quotas(connection: sqlite.Connection) -> dict[str, tuple[int, int, int]]:
    """Return the distinct bytes, the logical bytes and the tags of each project, from their content."""
    projects = {name.split("/")[0] for (name,) in connection.execute("SELECT name FROM repositories")}
    selectors = {project: (project, f"{project}/**") for project in projects}

    usages = {}
    for name, patterns in selectors.items():
        items = [row[1:] for row in connection.execute(_QUOTA_CONTENT) if globs.matches(patterns, row[0])]
        tag_count = sum(globs.matches(patterns, row[0]) for row in connection.execute(_TAGS))
        usages[name] = sum(size for *_, size in set(items)), sum(size for *_, size in items), tag_count
    return usages


def tags(connection: sqlite.Connection) -> dict[tuple[str, str], bytes]:
    """Return the packed digest of each tag, by repository and name."""
    return {(repository, tag): digest for repository, tag, digest in connection.execute(_TAGS)}


def visible_rows(connection: sqlite.Connection) -> list[tuple[object, ...]]:
    """Return all rows except those that track client sessions, staged content, log time and the hash of the log."""
    hidden = {"meta", "proposers", "results", "staged", "log_hashes"}
    tables = sorted(
        {name for (name,) in connection.execute("SELECT name FROM sqlite_schema WHERE type = 'table'")} - hidden
    )
    rows = connection.execute("SELECT catalog_mod_index FROM meta").fetchall()
    return rows + [(table, *row) for table in tables for row in connection.execute(f"SELECT * FROM {table}")]


def mod_indexes(connection: sqlite.Connection) -> ModIndexes:
    """Return every mod index, keyed by the record or list that it belongs to."""
    rows = [*connection.execute(_DELETED_MOD_INDEXES), *connection.execute(_MOD_INDEXES)]
    return {(kind, first, second): mod_index for kind, first, second, mod_index in rows}


def incomplete_tags(connection: sqlite.Connection) -> set[tuple[int, str, bytes]]:
    """Return the repository, name and target of each tag that reaches a missing manifest at any depth.

    Only a sparse command may add such a tag. `check` covers the blobs of the manifests.
    """
    return set(connection.execute(_INCOMPLETE_TAGS))


def check_progress(before: ModIndexes, after: ModIndexes) -> None:
    """Assert that no mod index decreased, and that those of lists and permanent records still exist."""
    for key, mod_index in before.items():
        is_compacted = key[0] in ("subject", "blob") and after["compacted", 0, ""] >= mod_index
        if key[0] in _NEVER_DELETED and not is_compacted:
            assert key in after, f"{key} lost its mod index"
        assert after.get(key, mod_index) >= mod_index, f"{key} decreased from {mod_index} to {after[key]}"


def _check_event_chain(connection: sqlite.Connection) -> None:
    """Assert that the events are in log order, that their cursors have no gaps, and that their hashes form a chain."""
    rows = connection.execute("SELECT * FROM events ORDER BY cursor").fetchall()
    assert rows, "the anchor of the hash chain is missing"
    has_keys = connection.execute("SELECT 1 FROM sqlite_schema WHERE name = 'event_keys'").fetchall()
    keys = dict(connection.execute("SELECT cursor, key FROM event_keys")) if has_keys else {}
    upgrades = connection.execute("SELECT cursor, detail FROM events WHERE type = 'cluster.upgraded'").fetchall()
    (version,) = connection.execute("SELECT cluster_version FROM meta").fetchone()
    from_older = [cursor for cursor, detail in upgrades if int(detail.split()[1]) < HASHED_KEY_VERSION]
    last_without_key = max(from_older, default=0) if version >= HASHED_KEY_VERSION else rows[-1][0]
    for (last_cursor, last_entry, *_, last_hash), (*fields, event_hash) in pairwise(rows):
        cursor, entry = fields[:2]
        assert cursor == last_cursor + 1, f"event {cursor} follows event {last_cursor}"
        assert entry >= last_entry, f"event {cursor} is out of log order"
        texts = [
            str(Digest.from_bytes(each) if isinstance(each, bytes) else each) if each != b"" else "" for each in fields
        ]
        if cursor > last_without_key:
            texts.append(keys.get(cursor, ""))
        assert hashlib.sha256(last_hash + "\n".join(texts).encode()).digest() == event_hash, f"wrong hash at {cursor}"


def _check_tag_events(connection: sqlite.Connection) -> None:
    """Assert that replaying the tag events gives the current tags, and that each event names the former target.

    Once events have been trimmed, a tag is known only from its first remaining event onwards.
    """
    (is_trimmed,) = connection.execute("SELECT min(cursor) > 0 FROM events").fetchone()
    query = (
        "SELECT type, repository, tag, digest, previous, old_name FROM events e"
        " LEFT JOIN renames r ON r.cursor = e.cursor - 1 ORDER BY e.cursor"
    )
    replayed: dict[tuple[str, str], bytes] = {}  # A deleted tag has an empty digest.
    for event_type, repository, tag, digest, previous, old in connection.execute(query):
        if old:
            assert not any(target for (name, _), target in replayed.items() if name == repository), "tags were replaced"
            others = {key: target for key, target in replayed.items() if key[0] not in (old, repository)}
            replayed = others | {(repository, key[1]): target for key, target in replayed.items() if key[0] == old}
        if not event_type.startswith("tag."):
            continue
        expected = replayed.get((repository, tag), previous if is_trimmed else b"")
        assert previous == expected, f"an event of {repository}:{tag} has the wrong former target"
        replayed[repository, tag] = digest if event_type == "tag.set" else b""
        assert replayed[repository, tag] != previous, f"an event of {repository}:{tag} changes nothing"
    current = tags(connection)
    for key in replayed if is_trimmed else {*replayed, *current}:
        assert replayed.get(key, b"") == current.get(key, b""), f"the events do not lead to the current tag {key}"

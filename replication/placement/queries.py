"""The queries of the pull model, of the scan of one project, and of the links between manifests."""

from typing import NamedTuple

from consensus.db.damage import verified_manifest
from consensus.model.names import Digest, RepositoryName
from consensus.state.read import queries
from consensus.state.read.view import ReadTxn


class NewTag(NamedTuple):
    """A tag that the log entry at `log_index` has set."""

    log_index: int
    repository: RepositoryName
    digest: Digest
    name: str


def tags_set_after(txn: ReadTxn, after: int, limit: int) -> list[NewTag]:
    """Return up to `limit` tags that were set after the log index `after`, in log order."""
    rows = txn.query(queries.TAGGED, after, txn.applied, limit)
    return [NewTag(index, RepositoryName(name), Digest.from_bytes(packed), tag) for index, name, packed, tag in rows]


class ProjectPosition(NamedTuple):
    """A position among the manifests of a project, which are ordered by repository and content id."""

    project: str
    repository: str = ""
    content: int = 0


def project_manifests(txn: ReadTxn, after: ProjectPosition, limit: int) -> list[tuple[ProjectPosition, Digest]]:
    """Return up to `limit` manifests of a project that follow a position, each with its own position."""
    query = (  # "0" follows "/" in ASCII.
        "SELECT r.name, m.content, c.digest FROM repositories r CROSS JOIN manifests m ON m.repository = r.id"
        " AND m.content > iif(r.name = ?1, ?2, 0) CROSS JOIN contents c ON c.id = m.content"
        " WHERE r.name >= ?1 AND r.name < ?3 ORDER BY r.name, m.content LIMIT ?4"
    )
    rows = txn.query(query, after.repository or f"{after.project}/", after.content, f"{after.project}0", limit)
    return [
        (ProjectPosition(after.project, name, content), Digest.from_bytes(packed)) for name, content, packed in rows
    ]


class LinkedManifest(NamedTuple):
    """A manifest, with the row ids of its repository and its content. `had_tag` is true if it has lost a tag."""

    repository: int
    content: int
    digest: Digest
    size_bytes: int
    media_type: str
    artifact_type: str | None
    subject: bytes | None
    had_tag: bool

    @property
    def types(self) -> tuple[str, ...]:
        """The types by which a rule can match the manifest."""
        return (self.media_type, self.artifact_type) if self.artifact_type else (self.media_type,)


def find_manifest(txn: ReadTxn, repository: RepositoryName, digest: Digest) -> list[LinkedManifest]:
    """Return a list with the manifest, or an empty list if the repository does not have it."""
    return _manifests(txn, "contents c", "c.digest = ?2", txn.repository_id(repository), digest.packed, 1)


def subject_manifest(txn: ReadTxn, referrer: LinkedManifest, limit: int) -> list[LinkedManifest]:
    """Return a list with a manifest's subject, or an empty list if the repository has none."""
    return _manifests(txn, "contents c", "c.digest = ?2", referrer.repository, referrer.subject, limit)


def parent_manifests(txn: ReadTxn, child: LinkedManifest, limit: int) -> list[LinkedManifest]:
    """Return up to `limit` manifests that have this one as a child."""
    tables = "manifest_children k INDEXED BY manifest_children_by_child CROSS JOIN contents c ON c.id = k.content"
    return _manifests(txn, tables, "k.repository = ?1 AND k.child = ?2", child.repository, child.digest.packed, limit)


def child_manifests(txn: ReadTxn, parent: LinkedManifest, limit: int) -> list[LinkedManifest]:
    """Return up to `limit` of the children of a manifest that the repository has."""
    tables = "manifest_children k CROSS JOIN contents c ON c.digest = k.child"
    return _manifests(txn, tables, "k.repository = ?1 AND k.content = ?2", parent.repository, parent.content, limit)


def referring_manifests(txn: ReadTxn, subject: LinkedManifest, limit: int) -> list[LinkedManifest]:
    """Return up to `limit` referrers of a manifest. The table `subjects` avoids most searches in `referrers`."""
    tables = (
        "subjects s CROSS JOIN referrers f ON f.repository = s.repository AND f.subject = s.digest"
        " CROSS JOIN contents c ON c.id = f.content"
    )
    condition = "s.repository = ?1 AND s.digest = ?2"
    return _manifests(txn, tables, condition, subject.repository, subject.digest.packed, limit)


def tags_of_manifest(txn: ReadTxn, manifest: LinkedManifest, limit: int) -> list[str]:
    """Return up to `limit` tags of a manifest."""
    query = "SELECT name FROM tags INDEXED BY tags_by_content WHERE repository = ? AND content = ? LIMIT ?"
    return [name for (name,) in txn.query(query, manifest.repository, manifest.content, limit)]


def blobs_of_manifest(txn: ReadTxn, manifest: LinkedManifest, limit: int) -> list[tuple[Digest, int]]:
    """Return up to `limit` blobs that a manifest itself references, with their sizes in bytes."""
    rows = txn.query(queries.MANIFEST_BLOBS, manifest.content, manifest.repository, limit)
    return [(Digest.from_bytes(packed), size_bytes) for packed, size_bytes in rows]


def nearby_manifests(
    txn: ReadTxn, repository: RepositoryName, digest: Digest, limit: int, max_bytes: int
) -> list[tuple[Digest, bytes]]:
    """Return a manifest and up to `limit` that were first pushed on each side of it, the nearest first.

    Each comes with its content. Those larger than `max_bytes` are left out. Raises ManifestDamaged.
    """
    query = (
        "WITH own AS (SELECT id FROM contents WHERE digest = ?2), nearby AS ("
        " SELECT * FROM (SELECT content FROM manifests WHERE repository = ?1 AND content <= (SELECT id FROM own)"
        " ORDER BY content DESC LIMIT ?3 + 1) UNION ALL"
        " SELECT * FROM (SELECT content FROM manifests WHERE repository = ?1 AND content > (SELECT id FROM own)"
        " ORDER BY content LIMIT ?3))"
        " SELECT c.digest, c.bytes FROM nearby n CROSS JOIN contents c ON c.id = n.content WHERE c.size_bytes <= ?4"
        " ORDER BY abs(c.id - (SELECT id FROM own)), c.id"
    )
    rows = txn.query(query, txn.repository_id(repository), digest.packed, limit, max_bytes)
    manifests = [(Digest.from_bytes(packed), content) for packed, content in rows]
    return [(found, verified_manifest(found, content)) for found, content in manifests]


class References(NamedTuple):
    """The blobs of one manifest, and its children and referrers. The repository may lack some of the children."""

    blobs: list[Digest]
    manifests: list[Digest]


def direct_references(txn: ReadTxn, repository: RepositoryName, digest: Digest, limit: int) -> References:
    """Return the blobs, children and referrers of a manifest, up to `limit` in total."""
    query = (
        "SELECT 1, b.digest FROM contents c CROSS JOIN manifest_blobs m ON m.content = c.id AND m.repository = ?1"
        " CROSS JOIN blobs b ON b.id = m.blob WHERE c.digest = ?2"
        " UNION ALL SELECT 0, k.child FROM contents c"
        " CROSS JOIN manifest_children k ON k.content = c.id AND k.repository = ?1 WHERE c.digest = ?2"
        " UNION ALL SELECT 0, f.digest FROM contents c CROSS JOIN subjects s ON s.repository = ?1"
        " AND s.digest = c.digest CROSS JOIN referrers f ON f.repository = ?1 AND f.subject = s.digest"
        " WHERE c.digest = ?2 LIMIT ?3"
    )
    rows = txn.query(query, txn.repository_id(repository), digest.packed, limit)
    blobs = [Digest.from_bytes(packed) for is_blob, packed in rows if is_blob]
    manifests = [Digest.from_bytes(packed) for is_blob, packed in rows if not is_blob]
    return References(blobs, manifests)


def absent_children(
    txn: ReadTxn, repository: RepositoryName, digest: Digest, limit: int
) -> list[tuple[Digest, Digest]]:
    """Return up to `limit` descendants of a manifest that the repository lacks, as pairs of parent and child.

    The caller must have checked that the number of descendants is within its limits.
    """
    query = (
        "WITH RECURSIVE tree (content) AS (SELECT id FROM contents WHERE digest = ?2 UNION SELECT c.id FROM tree t"
        " CROSS JOIN manifest_children k ON k.content = t.content AND k.repository = ?1"
        " CROSS JOIN contents c ON c.digest = k.child)"
        " SELECT p.digest, k.child FROM tree t CROSS JOIN manifest_children k ON k.content = t.content"
        " AND k.repository = ?1 CROSS JOIN contents p ON p.id = t.content WHERE NOT EXISTS (SELECT 1 FROM contents c"
        " CROSS JOIN manifests m ON m.content = c.id AND m.repository = ?1 WHERE c.digest = k.child) LIMIT ?3"
    )
    rows = txn.query(query, txn.repository_id(repository), digest.packed, limit)
    return [(Digest.from_bytes(parent), Digest.from_bytes(child)) for parent, child in rows]


def descendants(txn: ReadTxn, repository: RepositoryName, digest: Digest, limit: int) -> list[Digest]:
    """Return up to `limit` manifests below a manifest: its children and referrers, theirs, and so on."""
    query = (
        "WITH RECURSIVE tree (digest) AS (SELECT ?2 UNION SELECT k.child FROM tree t"
        " CROSS JOIN contents c ON c.digest = t.digest"
        " CROSS JOIN manifest_children k ON k.content = c.id AND k.repository = ?1"
        " UNION SELECT f.digest FROM tree t CROSS JOIN subjects s ON s.repository = ?1 AND s.digest = t.digest"
        " CROSS JOIN referrers f ON f.repository = ?1 AND f.subject = s.digest LIMIT ?3 + 1)"
        " SELECT digest FROM tree WHERE digest <> ?2"
    )
    rows = txn.query(query, txn.repository_id(repository), digest.packed, limit)
    return [Digest.from_bytes(packed) for (packed,) in rows]


def _manifests(txn: ReadTxn, tables: str, condition: str, *values: object) -> list[LinkedManifest]:
    """Return the manifests whose contents `tables` selects as `c`. The values are a repository, a key and a limit."""
    query = (
        "SELECT m.repository, c.id, c.digest, c.size_bytes, m.media_type, m.artifact_type, m.subject, m.untagged_ms"  # noqa: S608
        f" FROM {tables} CROSS JOIN manifests m ON m.content = c.id AND m.repository = ?1 WHERE {condition} LIMIT ?3"
    )
    manifests = []
    for row in txn.query(query, *values):
        repository, content, packed, size_bytes, media_type, artifact_type, subject, untagged_ms = row
        digest = Digest.from_bytes(packed)
        had_tag = untagged_ms != 0
        manifests.append(
            LinkedManifest(repository, content, digest, size_bytes, media_type, artifact_type, subject, had_tag)
        )
    return manifests

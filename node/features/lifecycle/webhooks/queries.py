"""The queries for the status of webhooks and the bodies of their deliveries."""

from __future__ import annotations

from typing import NamedTuple

from consensus.db.damage import verified_manifest
from consensus.model.names import Digest
from consensus.state.read.view import ReadTxn


class FilteredFields(NamedTuple):
    """The fields of an event that the filters of a webhook examine."""

    type: str
    repository: str
    tag: str
    resource: str


class EventManifest(NamedTuple):
    """A manifest that an event names. `image_bytes` is the size of the whole image."""

    body: bytes
    media_type: str
    artifact_type: str | None
    image_bytes: int
    has_tag_or_subject: bool


def events_after(txn: ReadTxn, cursor: int, limit: int) -> list[FilteredFields]:
    """Return up to `limit` events that follow a cursor, oldest first."""
    query = "SELECT type, repository, tag, resource FROM events WHERE cursor > ? ORDER BY cursor LIMIT ?"
    return [FilteredFields(*row) for row in txn.query(query, cursor, limit)]


def repository_created_ms(name: str, txn: ReadTxn) -> int:
    """Return the Unix time at which a repository was created, or 0 if it does not exist."""
    rows = txn.unobserved_rows("SELECT created_ms FROM repositories WHERE name = ?", name)
    return rows[0][0] if rows else 0


def latest_generation(txn: ReadTxn) -> int:
    """Return the log index at which a webhook was last created or replayed, among those that exist."""
    ((generation,),) = txn.unobserved_rows("SELECT max(generation) FROM webhooks")
    return generation or 0


def has_project_webhooks(txn: ReadTxn) -> bool:
    """Return whether any webhook belongs to a project."""
    return bool(txn.unobserved_rows("SELECT 1 FROM webhooks WHERE instr(name, '/') LIMIT 1"))


def event_manifest(txn: ReadTxn, repository: int | None, digest: Digest) -> EventManifest | None:
    """Return a manifest, or None if the repository with this id does not have it. Raises ManifestDamaged."""
    query = (
        "SELECT c.bytes, m.media_type, m.artifact_type, m.image_bytes, m.subject IS NOT NULL"
        " OR EXISTS (SELECT 1 FROM tags INDEXED BY tags_by_content WHERE repository = ?1 AND content = c.id)"
        " FROM contents c CROSS JOIN manifests m ON m.content = c.id AND m.repository = ?1 WHERE c.digest = ?2"
    )
    rows = txn.unobserved_rows(query, repository, digest.packed)
    if not rows:
        return None

    body, media_type, artifact_type, image_bytes, has_tag_or_subject = rows[0]
    return EventManifest(
        verified_manifest(digest, body), media_type, artifact_type, image_bytes, bool(has_tag_or_subject)
    )


def cluster_id(txn: ReadTxn) -> str:
    """Return the id of the cluster that owns the state."""
    ((owner,),) = txn.unobserved_rows("SELECT cluster_id FROM meta")
    return str(owner)

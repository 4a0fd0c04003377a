"""The queries of a salvage on a halted member's state."""

from __future__ import annotations

from consensus.model.names import Digest
from consensus.state.read.view import ReadTxn


def event_hash(txn: ReadTxn, cursor: int) -> bytes | None:
    """Return the chain hash of the event at a cursor, or None if there is no such event."""
    rows = txn.query("SELECT hash FROM events WHERE cursor = ?", cursor)
    return rows[0][0] if rows else None


def manifest_blobs(txn: ReadTxn, repository: int | None, manifest: Digest) -> list[Digest]:
    """Return the blobs that a manifest refers to, without those of its children."""
    query = (
        "SELECT b.digest FROM manifests m JOIN contents c ON c.id = m.content"
        " JOIN manifest_blobs USING (repository, content) JOIN blobs b ON b.id = blob"
        " WHERE m.repository = ? AND c.digest = ?"
    )
    return [Digest.from_bytes(packed) for (packed,) in txn.query(query, repository, manifest.packed)]

"""The queries of warming on the replicated state."""

from __future__ import annotations

from consensus.model.names import Digest
from consensus.state.read.view import ReadTxn
from replication.placement.queries import LinkedManifest


def entries_with_pulls(txn: ReadTxn, index: LinkedManifest, limit: int) -> dict[str, bool]:
    """Return the digests of up to `limit` entries of an index, each with whether the log has a pull of it."""
    query = (
        "SELECT c.digest, m.pulled_ms > 0 FROM manifest_children k CROSS JOIN contents c ON c.digest = k.child"
        " CROSS JOIN manifests m ON m.content = c.id AND m.repository = k.repository"
        " WHERE k.repository = ? AND k.content = ? LIMIT ?"
    )
    rows = txn.query(query, index.repository, index.content, limit)
    return {str(Digest.from_bytes(packed)): bool(was_pulled) for packed, was_pulled in rows}

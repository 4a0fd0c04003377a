"""The query for the deleted manifests that a rollback can restore."""

from __future__ import annotations

from consensus.state.view import ReadTxn


def count_deleted_manifests(txn: ReadTxn, after_ms: int, upto_ms: int) -> dict[str, int]:
    """Return the number of restorable manifests that were deleted between two Unix times, by repository."""
    query = (
        "SELECT r.name, count(*) FROM deleted_manifests d CROSS JOIN repositories r ON r.id = d.repository"
        " WHERE d.time_ms > ? AND d.time_ms <= ? GROUP BY r.name"
    )
    return dict(txn.query(query, after_ms, upto_ms))

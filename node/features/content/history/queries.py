"""The queries for the deleted manifests and tags that a rollback can restore."""

from __future__ import annotations

from consensus.state.read.view import ReadTxn


def count_deleted_manifests(txn: ReadTxn, after_ms: int, upto_ms: int) -> dict[str, int]:
    """Return the number of restorable manifests that were deleted between two Unix times, by repository."""
    query = (
        "SELECT r.name, count(*) FROM deleted_manifests d CROSS JOIN repositories r ON r.id = d.repository"
        " WHERE d.time_ms > ? AND d.time_ms <= ? GROUP BY r.name"
    )
    return dict(txn.query(query, after_ms, upto_ms))


def count_deleted_tags(txn: ReadTxn, after_ms: int, upto_ms: int) -> dict[str, int]:
    """Return the same for the deleted tags that do not exist again."""
    query = (
        "SELECT r.name, count(*) FROM removed_tags d CROSS JOIN repositories r ON r.id = d.repository"
        " WHERE d.removed_ms > ? AND d.removed_ms <= ?"
        " AND NOT EXISTS (SELECT 1 FROM tags t WHERE t.repository = d.repository AND t.name = d.name) GROUP BY r.name"
    )
    return dict(txn.query(query, after_ms, upto_ms))

"""The queries of a salvage on a halted member's state."""

from __future__ import annotations

from consensus.state.read.view import ReadTxn


def event_hash(txn: ReadTxn, cursor: int) -> bytes | None:
    """Return the chain hash of the event at a cursor, or None if there is no such event."""
    rows = txn.query("SELECT hash FROM events WHERE cursor = ?", cursor)
    return rows[0][0] if rows else None

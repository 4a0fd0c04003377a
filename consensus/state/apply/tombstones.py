"""Tombstones, which record the index of each deletion so that a "not found" read has a mod index.

A tombstone only matters while a read may still have to wait for that deletion to become stable. Each node therefore
compacts its own tombstones once no reader can be behind them, and they are not part of the replicated state.

`meta.compacted_index` is the highest index of any compacted tombstone. A reader that finds neither a row nor its
tombstone must assume a deletion at that index. A copy of the database includes the tombstones and that index.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence

from consensus.state.apply.context import ApplyContext

_BATCH_SIZE = 500  # Tombstones compacted per call, which takes a few milliseconds.

_ADD_BLOBS = "INSERT OR REPLACE INTO tombstones SELECT ?, ?, digest, ? FROM blobs WHERE id IN"
_COMPACT = (
    "DELETE FROM tombstones WHERE (repository, kind, name) IN"
    " (SELECT repository, kind, name FROM tombstones WHERE mod_index <= ? ORDER BY mod_index LIMIT ?)"
    " RETURNING mod_index"
)


def add(ctx: ApplyContext, repository: int, kind: int, name: str | bytes) -> None:
    """Record the deletion of a tag, manifest, link or subject at the current index."""
    ctx.write("INSERT OR REPLACE INTO tombstones VALUES (?, ?, ?, ?)", repository, kind, name, ctx.index)


def add_blobs(ctx: ApplyContext, repository: int, kind: int, blobs: Sequence[int]) -> None:
    """Record the deletion of the links or the rows of blobs at the current index."""
    ctx.write_in(_ADD_BLOBS, (repository, kind, ctx.index), blobs)


def compact(connection: sqlite3.Connection, upto: int) -> bool:
    """Delete one batch of the oldest tombstones at or below `upto`, and return whether more may remain.

    The caller must have an open transaction.
    """
    deleted: Sequence[tuple[int]] = connection.execute(_COMPACT, (upto, _BATCH_SIZE)).fetchall()
    if deleted:
        connection.execute("UPDATE meta SET compacted_index = max(compacted_index, ?)", max(deleted))
    return len(deleted) == _BATCH_SIZE

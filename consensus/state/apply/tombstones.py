"""Tombstones, which record the index of each deletion so that a "not found" read has a mod index.

A tombstone only matters while a read may still have to wait for that deletion to become stable. Each node therefore
compacts its own tombstones once no reader can be behind them, and they are not part of the replicated state.

`meta.compacted_index` is the highest index of any compacted tombstone. A reader that finds neither a row nor its
tombstone must assume a deletion at that index. A copy of the database includes the tombstones and that index.
"""

from __future__ import annotations

from collections.abc import Sequence

from consensus.state.apply.context import ApplyContext
from consensus.system import sqlite

_BATCH_SIZE = 500  # Tombstones compacted per call, which takes a few milliseconds.

_ADD_BLOBS = (
    "INSERT OR REPLACE INTO tombstones (repository, kind, name, mod_index)"
    " SELECT ?, ?, digest, ? FROM blobs WHERE id IN"
)
_OLDEST = "SELECT mod_index, repository, kind, name FROM tombstones WHERE mod_index <= ? ORDER BY mod_index LIMIT ?"
_DELETE = "DELETE FROM tombstones WHERE mod_index = ? AND repository = ? AND kind = ? AND name = ?"


def add(ctx: ApplyContext, repository: int, kind: int, name: str | bytes) -> None:
    """Record the deletion of a tag, manifest, link or subject at the current index."""
    ctx.write(
        "INSERT OR REPLACE INTO tombstones (repository, kind, name, mod_index) VALUES (?, ?, ?, ?)",
        repository,
        kind,
        name,
        ctx.index,
    )


def add_blobs(ctx: ApplyContext, repository: int, kind: int, blobs: Sequence[int]) -> None:
    """Record the deletion of the links or the rows of blobs at the current index."""
    ctx.write_in(_ADD_BLOBS, (repository, kind, ctx.index), blobs)


def compact(connection: sqlite.Connection, upto: int) -> bool:
    """Delete one batch of the oldest tombstones at or below `upto`, and return whether more may remain.

    The caller must have an open transaction.
    """
    oldest = connection.execute(_OLDEST, (upto, _BATCH_SIZE)).fetchall()
    if oldest:
        connection.executemany(_DELETE, oldest)
        last_index, *_ = oldest[-1]
        connection.execute("UPDATE meta SET compacted_index = max(compacted_index, ?)", (last_index,))
    return len(oldest) == _BATCH_SIZE

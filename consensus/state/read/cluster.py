"""Reads of the membership, which is stored as an internal resource."""

from __future__ import annotations

from functools import lru_cache

from consensus.model.members import MEMBERSHIP_KIND as MEMBERSHIP_KIND  # noqa: PLC0414
from consensus.model.members import Membership
from consensus.state.read.rows import ResourceRows
from consensus.state.read.view import ReadTxn
from consensus.system import sqlite

_SELECT = "SELECT spec FROM resources WHERE kind = ? AND name = 'cluster'"
_decode = lru_cache(maxsize=4)(Membership.decode)


def stored_membership(connection: sqlite.Connection) -> Membership | None:
    """Return the membership as of the last applied entry, or None if none has been recorded."""
    row = connection.execute(_SELECT, (MEMBERSHIP_KIND,)).fetchone()
    return _decode(row[0]) if row else None


def get_membership(txn: ReadTxn) -> Membership | None:
    """Return the membership, or None on a standalone node and on a node that has not joined yet."""
    return txn.compiled((MEMBERSHIP_KIND,), _compile)


def _compile(rows: ResourceRows) -> Membership | None:
    return next((_decode(spec) for _, name, spec in rows if name == "cluster"), None)

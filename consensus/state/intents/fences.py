"""Fences, which keep a late or repeated `RecordPendingBlob` from undoing the deletion of its blob.

A repository has fences only while it has intents.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from consensus.model.names import Digest
from consensus.state.context import ApplyContext
from consensus.state.intents.commands import RecordPendingBlob

_ADD = (
    "INSERT INTO intent_fences SELECT id, ?2, ?3 FROM repositories r"
    " WHERE id = ?1 AND EXISTS (SELECT 1 FROM write_intents WHERE repository = r.name)"
    " ON CONFLICT DO UPDATE SET entry = excluded.entry"
)
_IS_CURRENT = (
    "SELECT 1 FROM write_intents i WHERE id = ? AND repository = ? AND NOT EXISTS (SELECT 1 FROM repositories r"
    " CROSS JOIN intent_fences f ON f.repository = r.id WHERE r.name = i.repository AND f.digest = ? AND f.entry > ?)"
)


def add_fence(ctx: ApplyContext, repository: int, digest: Digest) -> None:
    """Supersede the pending records of a blob that the current entry deletes from a repository."""
    ctx.write(_ADD, repository, digest.packed, ctx.index)


def is_superseded(rows: Callable[..., list[Any]], record: RecordPendingBlob) -> bool:
    """Return whether the record's intent has ended, or its blob has been deleted since it was accepted.

    `rows` is the method of that name of an `ApplyContext` or a `ReadTxn`.
    """
    return not rows(_IS_CURRENT, record.intent, record.repository.value, record.blob.digest.packed, record.after_index)

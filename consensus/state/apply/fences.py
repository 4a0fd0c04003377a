"""Fences, which keep a late or repeated `PendingBlob` from undoing the deletion of its blob.

A repository has fences only while it has intents.
"""

from __future__ import annotations

from consensus.model.names import Digest
from consensus.state.apply.context import ApplyContext

_ADD = (
    "INSERT INTO intent_fences (repository, digest, entry) SELECT id, ?2, ?3 FROM repositories r"
    " WHERE id = ?1 AND EXISTS (SELECT 1 FROM write_intents WHERE repository = r.name)"
    " ON CONFLICT DO UPDATE SET entry = excluded.entry"
)


def add_fence(ctx: ApplyContext, repository: int, digest: Digest) -> None:
    """Supersede the pending records of a blob that the current entry deletes from a repository."""
    ctx.write(_ADD, repository, digest.packed, ctx.index)

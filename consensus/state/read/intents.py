"""Reads of the open write intents.

They observe no mod index. An intent is used only once it is stable, and it ends after its records have been applied. A
linearizable read therefore sees each acknowledged blob, or an intent under which it is pending.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from consensus.model.names import Digest, RepositoryName, StoreId
from consensus.state.commands.intents import PendingBlob
from consensus.state.read.view import ReadTxn

_SELECT = "SELECT id, repository, member, mod_index FROM write_intents"
_USABLE = (
    "SELECT i.id, i.mod_index, coalesce((SELECT entry FROM intent_fences WHERE repository = r.id AND digest = ?3), 0)"
    " FROM write_intents i INDEXED BY write_intents_by_repository CROSS JOIN repositories r ON r.name = i.repository"
    " WHERE i.repository = ?1 AND member = ?2"
    " AND NOT EXISTS (SELECT 1 FROM blobs b WHERE digest = ?3 AND NOT EXISTS (SELECT 1 FROM links WHERE blob = b.id))"
)
_IS_CURRENT = (
    "SELECT 1 FROM write_intents i WHERE id = ? AND repository = ? AND NOT EXISTS (SELECT 1 FROM repositories r"
    " CROSS JOIN intent_fences f ON f.repository = r.id WHERE r.name = i.repository AND f.digest = ? AND f.entry > ?)"
)


class Intent(NamedTuple):
    """An open intent. `mod_index` is the index of the entry that opened it."""

    id: str
    repository: str
    member: str
    mod_index: int


class UsableIntent(NamedTuple):
    """An intent for a blob. `fence_index` is the entry that last deleted the blob from the repository, or 0."""

    id: str
    mod_index: int
    fence_index: int


def intents_on(txn: ReadTxn, repository: RepositoryName | None) -> list[Intent]:
    """Return the intents of all members on a repository, or on every repository for None."""
    if repository is None:
        return _select(txn, _SELECT)
    return _select(txn, f"{_SELECT} WHERE repository = ?", repository.value)


def intents_of(txn: ReadTxn, member: str) -> list[Intent]:
    """Return the intents of a member."""
    return _select(txn, f"{_SELECT} WHERE member = ?", member)


def members_writing_to(txn: ReadTxn, store: StoreId) -> list[str]:
    """Return the members that may have pending records of blobs in a store."""
    return sorted({intent.member for intent in _select(txn, f"{_SELECT} WHERE store = ?", store)})


def newest_intent_index(txn: ReadTxn, member: str) -> int:
    """Return the index of the entry that opened a member's newest intent, or 0 if it has none."""
    newest = _select(txn, f"{_SELECT} WHERE member = ? ORDER BY mod_index DESC LIMIT 1", member)
    return newest[0].mod_index if newest else 0


def usable_intent(txn: ReadTxn, member: str, repository: RepositoryName, digest: Digest) -> UsableIntent | None:
    """Return a member's oldest intent on a repository, unless the blob must go straight to the log.

    That is so if the repository does not exist, because the log has refused its first blob. It is also so for a known
    blob that no repository has: no other store would fetch it, because that could undo a deletion.
    """
    rows = txn.unobserved_rows(_USABLE, repository.value, member, digest.packed)
    return min(map(UsableIntent._make, rows), key=lambda intent: intent.mod_index, default=None)


def is_current(txn: ReadTxn, record: PendingBlob) -> bool:
    """Return whether nothing has superseded a pending record."""
    return not is_superseded(txn.unobserved_rows, record)


def _select(txn: ReadTxn, query: str, *values: str) -> list[Intent]:
    return list(map(Intent._make, txn.unobserved_rows(query, *values)))


def is_superseded(rows: Callable[..., list[Any]], record: PendingBlob) -> bool:
    """Return whether the record's intent has ended, or its blob has been deleted since it was accepted.

    `rows` is `ApplyContext.rows` or `ReadTxn.unobserved_rows`.
    """
    return not rows(_IS_CURRENT, record.intent, record.repository.value, record.blob.digest.packed, record.after_index)

"""The queries of the pull model."""

from __future__ import annotations

from typing import NamedTuple

from consensus.model.names import Digest, RepositoryName
from consensus.state import queries
from consensus.state.view import ReadTxn


class NewTag(NamedTuple):
    """A tag that the log entry at `log_index` has set."""

    log_index: int
    repository: RepositoryName
    digest: Digest
    name: str


def tags_set_after(txn: ReadTxn, after: int, limit: int) -> list[NewTag]:
    """Return up to `limit` tags that were set after the log index `after`, in log order."""
    rows = txn.query(queries.TAGGED, after, txn.applied, limit)
    return [NewTag(index, RepositoryName(name), Digest.from_bytes(packed), tag) for index, name, packed, tag in rows]

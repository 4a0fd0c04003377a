"""The queries of the pull-through cache."""

from __future__ import annotations

from consensus.model.names import RepositoryName, Tag
from consensus.state.read.view import ReadTxn


def tag_actor(txn: ReadTxn, repository: RepositoryName, tag: Tag) -> str | None:
    """Return the actor that set a tag, or None if the tag does not exist.

    The query observes no log index, so that a pull does not have to wait for unrelated writes.
    """
    query = "SELECT actor FROM tags WHERE repository = (SELECT id FROM repositories WHERE name = ?) AND name = ?"
    rows = txn.unobserved_rows(query, repository.value, tag.value)
    return rows[0][0] if rows else None

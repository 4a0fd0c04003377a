"""The queries of the pull model, and of the scan of one project."""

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


class ProjectPosition(NamedTuple):
    """A position among the manifests of a project, which are ordered by repository and content id."""

    project: str
    repository: str = ""
    content: int = 0


def project_manifests(txn: ReadTxn, after: ProjectPosition, limit: int) -> list[tuple[ProjectPosition, Digest]]:
    """Return up to `limit` manifests of a project that follow a position, each with its own position."""
    query = (  # "0" follows "/" in ASCII.
        "SELECT r.name, m.content, c.digest FROM repositories r CROSS JOIN manifests m ON m.repository = r.id"
        " AND m.content > iif(r.name = ?1, ?2, 0) CROSS JOIN contents c ON c.id = m.content"
        " WHERE r.name >= ?1 AND r.name < ?3 ORDER BY r.name, m.content LIMIT ?4"
    )
    rows = txn.query(query, after.repository or f"{after.project}/", after.content, f"{after.project}0", limit)
    return [
        (ProjectPosition(after.project, name, content), Digest.from_bytes(packed)) for name, content, packed in rows
    ]

"""The queries that list the projects and accounts whose usage is counted."""

from __future__ import annotations

from consensus.model.project_limits import is_creator_quota
from consensus.model.projects import PROJECT_KIND
from consensus.state.read.view import ReadTxn


def counted_projects(txn: ReadTxn) -> list[str]:
    """Return each project that has ever had a repository."""
    return [name for (name,) in txn.query("SELECT name FROM quotas") if not is_creator_quota(name)]


def unknown_projects(txn: ReadTxn, names: set[str]) -> list[str]:
    """Return the sorted names that have no `Project` resource, and have never had a repository."""
    query = "SELECT 1 FROM quotas WHERE name = ?1 UNION ALL SELECT 1 FROM resources WHERE kind = ?2 AND name = ?1"
    return [name for name in sorted(names) if not txn.query(query, name, PROJECT_KIND)]


def creator_usage(txn: ReadTxn) -> list[tuple[str, int]]:
    """Return the largest project and the total metadata in bytes of each account that has started projects."""
    query = (
        "SELECT p.name, c.metadata_bytes, max(p.metadata_bytes) FROM quotas p"
        " JOIN quotas c ON c.name = p.creator_quota GROUP BY c.id"
    )
    return [(name, metadata_bytes) for name, metadata_bytes, _ in txn.query(query)]

"""The queries that list the projects and accounts whose usage is counted."""

from __future__ import annotations

from consensus.model.project_limits import is_project_quota
from consensus.state.view import ReadTxn


def project_quota_names(txn: ReadTxn) -> list[str]:
    """Return the name `PROJECT/**` for each project that has ever had a repository."""
    return [name for (name,) in txn.query("SELECT name FROM quotas") if is_project_quota(name)]


def creator_usage(txn: ReadTxn) -> list[tuple[str, int]]:
    """Return the largest project and the total metadata in bytes of each account that has started projects."""
    query = (
        "SELECT p.name, c.metadata_bytes, max(p.metadata_bytes) FROM quotas p"
        " JOIN quotas c ON c.name = p.creator_quota GROUP BY c.id"
    )
    return [(name, metadata_bytes) for name, metadata_bytes, _ in txn.query(query)]

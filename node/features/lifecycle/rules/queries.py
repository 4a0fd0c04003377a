"""The query that lists the projects whose usage is counted."""

from __future__ import annotations

from consensus.model.project_limits import is_project_quota
from consensus.state.view import ReadTxn


def project_quota_names(txn: ReadTxn) -> list[str]:
    """Return the name `PROJECT/**` for each project that has ever had a repository."""
    return [name for (name,) in txn.query("SELECT name FROM quotas") if is_project_quota(name)]

"""The queries that list the projects and accounts whose usage is counted."""

from __future__ import annotations

import json

from consensus.model.project_limits import is_project_quota
from consensus.state.read.rules.quotas import Usage
from consensus.state.read.view import ReadTxn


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


def usage_of_repositories(txn: ReadTxn, repository_ids: list[int]) -> Usage:
    """Return the bytes, tags, repositories and metadata that a new quota would count in some repositories."""
    ids = json.dumps(repository_ids)
    query = (
        "SELECT (SELECT total(size_bytes) FROM blobs WHERE id IN"
        " (SELECT blob FROM manifest_blobs WHERE repository IN (SELECT value FROM json_each(?1))))"
        " + (SELECT total(size_bytes) FROM contents WHERE id IN"
        " (SELECT content FROM manifests WHERE repository IN (SELECT value FROM json_each(?1)))),"
        " total(tags) FROM repositories WHERE id IN (SELECT value FROM json_each(?1))"
    )
    ((size_bytes, tags),) = txn.query(query, ids)

    query = "SELECT total(metadata_bytes) FROM repositories WHERE id IN (SELECT value FROM json_each(?))"
    ((metadata_bytes,),) = txn.query(query, ids)
    return Usage(int(size_bytes), tags=int(tags), repositories=len(repository_ids), metadata_bytes=int(metadata_bytes))

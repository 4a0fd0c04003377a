"""The queries for the pulls of single images."""

from __future__ import annotations

import sqlite3

from consensus.model.names import Digest, RepositoryName
from consensus.model.projects import project_of
from consensus.state.usage.commands import UsageKind
from consensus.state.view import ReadTxn


def logged_pulls(txn: ReadTxn, repository: RepositoryName, digest: Digest, days: range) -> int:
    """Return the downloads of a manifest that the log has for some days. This needs cluster version 11."""
    query = (
        "SELECT coalesce(sum(amount), 0) FROM usage_counts WHERE day IN (SELECT value FROM json_each(?))"
        " AND kind = ? AND project = ? AND subject = ? AND detail = ?"
    )
    name = repository.value
    rows = txn.rows(query, str(list(days)), UsageKind.IMAGE_PULLS, project_of(name), name, str(digest))
    return int(rows[0][0])


def logged_batches(txn: ReadTxn) -> dict[str, int]:
    """Return the number of the last batch that the log has of each usage file. This needs cluster version 11."""
    return dict(txn.rows("SELECT id, sequence FROM usage_sources"))


def logged_last_pull_ms(txn: ReadTxn, repository: RepositoryName, digest: Digest) -> int:
    """Return the Unix time of the last pull of a manifest that the log has, or 0."""
    query = (
        "SELECT m.pulled_ms FROM contents c CROSS JOIN manifests m ON m.content = c.id AND m.repository = ?"
        " WHERE c.digest = ?"
    )
    rows = txn.rows(query, txn.repository_id(repository), digest.packed)
    return int(rows[0][0]) if rows else 0


def unlogged_last_pulls_ms(repository: str, digests: tuple[str, ...], pulls_file: sqlite3.Connection) -> dict[str, int]:
    """Return the Unix times of the last pulls that are still in a member's file, by digest."""
    query = "SELECT digest, time_ms FROM pulls WHERE repository = ? AND digest = ?"
    times_ms: dict[str, int] = {}
    for digest in digests:
        times_ms.update(pulls_file.execute(query, (repository, digest)))
    return times_ms

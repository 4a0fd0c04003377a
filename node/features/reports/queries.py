"""The queries for the push and the pulls of single images."""

from __future__ import annotations

from bisect import bisect_left

from consensus.model.names import Digest, RepositoryName
from consensus.model.projects import project_of
from consensus.state.commands.usage import UsageKind
from consensus.state.read import events
from consensus.state.read.repository_names import NameTimes
from consensus.state.read.view import ReadTxn
from consensus.system import sqlite


def logged_pulls(txn: ReadTxn, name: str, digest: Digest, days: set[int]) -> int:
    """Return the pulls of a manifest that the log has for a name and days."""
    query = (
        "SELECT coalesce(sum(amount), 0) FROM usage_counts WHERE day IN (SELECT value FROM json_each(?))"
        " AND kind = ? AND project = ? AND subject = ? AND detail = ?"
    )
    rows = txn.unobserved_rows(query, str(list(days)), UsageKind.IMAGE_PULLS, project_of(name), name, str(digest))
    return int(rows[0][0])


def logged_batches(txn: ReadTxn) -> dict[str, int]:
    """Return the number of the last batch that the log has of each usage file."""
    return dict(txn.unobserved_rows("SELECT id, sequence FROM usage_sources"))


def logged_last_pull_ms(txn: ReadTxn, repository: RepositoryName, digest: Digest) -> int:
    """Return the Unix time of the last pull of a manifest that the log has, or 0."""
    query = (
        "SELECT m.pulled_ms FROM contents c CROSS JOIN manifests m ON m.content = c.id AND m.repository = ?"
        " WHERE c.digest = ?"
    )
    rows = txn.unobserved_rows(query, txn.repository_id(repository), digest.packed)
    return int(rows[0][0]) if rows else 0


def unlogged_last_pulls_ms(
    names: list[NameTimes], digests: tuple[str, ...], pulls_file: sqlite.Connection
) -> dict[str, int]:
    """Return the Unix times of the last pulls that are still in a member's file, by digest. `names` is newest first."""
    query = (
        "SELECT digest, min(time_ms, ?3) FROM pulls"
        " WHERE repository = ?1 AND time_ms >= ?2 AND first_ms <= ?3 AND digest = ?4"
    )
    times_ms: dict[str, int] = {}
    for name in reversed(names):
        for digest in digests:
            times_ms.update(pulls_file.execute(query, (*name, digest)))
    return times_ms


def last_push_ms(txn: ReadTxn, repository: int) -> int:
    """Return the Unix time at which the newest manifest of a repository was pushed, or 0."""
    rows = txn.query("SELECT coalesce(max(time_ms), 0) FROM manifests WHERE repository = ?", repository)
    return int(rows[0][0])


def push_region(txn: ReadTxn, repository: RepositoryName, digest: Digest) -> str | None:
    """Return the region that received the first push of an existing manifest, or None if its event is not found.

    Events have no index by digest, so this searches for the time of the push.
    """

    def event_time_ms(cursor: int) -> int:
        return int(txn.query("SELECT time_ms FROM events WHERE cursor = ?", cursor)[0][0])

    query = (
        "SELECT coalesce(m.first_ms, m.time_ms) FROM contents c"
        " CROSS JOIN manifests m ON m.content = c.id AND m.repository = ? WHERE c.digest = ?"
    )
    ((pushed_ms,),) = txn.query(query, txn.repository_id(repository), digest.packed)
    cursors = range(events.anchor(txn).cursor + 1, events.latest_cursor(txn) + 1)
    first = cursors.start + bisect_left(cursors, pushed_ms, key=event_time_ms)

    query = "SELECT region FROM events WHERE cursor BETWEEN ? AND ? AND time_ms = ? AND digest = ? AND region <> ''"
    rows = txn.query(query, first, first + events.MAX_SCANNED, pushed_ms, digest.packed)
    return rows[0][0] if rows else None


def top_level_images(txn: ReadTxn, repository: int, limit: int) -> list[tuple[str, Digest]]:
    """Return up to `limit` images, newest first, each with one of its tags or "".

    An untagged manifest is left out if it is an entry of an index, a referrer or an attachment.
    """
    query = """
        SELECT (
          SELECT min(name) FROM tags INDEXED BY tags_by_content
          WHERE repository = ?1 AND content = m.content AND name NOT LIKE 'sha256-%'
        ) AS tag, c.digest FROM manifests m CROSS JOIN contents c ON c.id = m.content
        WHERE m.repository = ?1 AND (tag NOT NULL OR (
          m.subject IS NULL
          AND NOT EXISTS (SELECT 1 FROM manifest_children WHERE repository = ?1 AND child = c.digest)
          AND NOT EXISTS (SELECT 1 FROM job_results WHERE content = m.content AND kind = 'signature')
        )) ORDER BY m.content DESC LIMIT ?2"""
    return [(tag or "", Digest.from_bytes(packed)) for tag, packed in txn.query(query, repository, limit)]

"""The feature's queries on the replicated state."""

from __future__ import annotations

from typing import NamedTuple

from consensus.model.names import Digest
from consensus.model.projects import PROJECT_KIND, project_of
from consensus.state.commands.usage import UsageKind
from consensus.state.read.resources import get_resource
from consensus.state.read.view import ReadTxn

# The days from ?1 to ?2. Listing them lets SQLite seek to the rest of the primary key on each day.
_DAYS = (
    "(WITH RECURSIVE days (day) AS (SELECT ?1 UNION ALL SELECT day + 1 FROM days WHERE day < ?2) SELECT * FROM days)"
)
_COUNTS = f"usage_counts WHERE day IN {_DAYS} AND kind = ?3"


class Days(NamedTuple):
    """The days from `first` to `last` inclusive, counted from 1970 in UTC."""

    first: int
    last: int


class UsageSource(NamedTuple):
    """The usage file of a current or former member. `RecordUsage` and the table's definition describe the fields."""

    id: str
    member: str
    region: str
    store: str
    since_ms: int
    until_ms: int
    first_ms: int
    ended_ms: int | None


class DailyAmount(NamedTuple):
    """One count of a known kind and project."""

    day: int
    subject: str
    detail: str
    amount: int


class TotalAmount(NamedTuple):
    """The sum of some counts of a known kind and project."""

    subject: str
    detail: str
    amount: int


class BlobLink(NamedTuple):
    """A blob of a repository. `is_recorded` means that the log lists it in the store that the query names."""

    digest: bytes
    size_bytes: int
    is_recorded: bool
    repository: str


def usage_sources(txn: ReadTxn) -> list[UsageSource]:
    """Return the sources in the order of their last batches."""
    columns = "id, member, region, store, since_ms, until_ms, first_ms, ended_ms"
    return [UsageSource(*row) for row in txn.query(f"SELECT {columns} FROM usage_sources ORDER BY last_index")]  # noqa: S608


def last_batch_index(txn: ReadTxn) -> int:
    """Return the log index of the last batch of counts, or 0."""
    return int(txn.unobserved_rows("SELECT coalesce(max(last_index), 0) FROM usage_sources")[0][0])


def has_counts_before(txn: ReadTxn, day: int) -> bool:
    """Return whether any count is from an earlier day."""
    return bool(txn.unobserved_rows("SELECT 1 FROM usage_counts WHERE day < ? LIMIT 1", day))


def projects_with_usage(txn: ReadTxn, days: Days) -> list[str]:
    """Return the sorted names of the projects that have any count in a period."""
    query = f"SELECT DISTINCT project FROM {_COUNTS} ORDER BY project"  # noqa: S608
    return [project for (project,) in txn.unobserved_rows(query, *days, UsageKind.PROJECT_PULLS)]


def is_known_project(txn: ReadTxn, days: Days, project: str) -> bool:
    """Return whether a project has a `Project` resource, a repository, or any count in a period."""
    if get_resource(txn, PROJECT_KIND, project):
        return True
    # "0" is the character that follows "/".
    query = "SELECT 1 FROM repositories WHERE name = ?1 OR (name > ?1 || '/' AND name < ?1 || '0') LIMIT 1"
    return bool(txn.unobserved_rows(query, project) or total_amounts(txn, days, UsageKind.PROJECT_PULLS, project))


def is_known_repository(txn: ReadTxn, days: Days, repository: str) -> bool:
    """Return whether a repository exists, or has pulls in a period."""
    if txn.unobserved_rows("SELECT 1 FROM repositories WHERE name = ?", repository):
        return True
    project = project_of(repository)
    return bool(pulls_after(txn, days, UsageKind.IMAGE_PULLS, project, repository=repository, after=None, limit=1))


def daily_amounts(txn: ReadTxn, days: Days, kind: UsageKind, project: str) -> list[DailyAmount]:
    """Return a project's counts of one kind, oldest first."""
    query = f"SELECT day, subject, detail, amount FROM {_COUNTS} AND project = ?4 ORDER BY day"  # noqa: S608
    return [DailyAmount(*row) for row in txn.unobserved_rows(query, *days, kind, project)]


def total_amounts(txn: ReadTxn, days: Days, kind: UsageKind, project: str, *, subject: str = "") -> list[TotalAmount]:
    """Return the sums of a project's counts of one kind, or only those of a `subject`, sorted by subject and detail."""
    only_subject = "AND subject = ?5" if subject else "AND ?5 = ''"
    query = (
        f"SELECT subject, detail, sum(amount) FROM {_COUNTS} AND project = ?4 {only_subject}"  # noqa: S608
        " GROUP BY 1, 2 ORDER BY 1, 2"
    )
    return [TotalAmount(*row) for row in txn.unobserved_rows(query, *days, kind, project, subject)]


def most_pulled(txn: ReadTxn, days: Days, kind: UsageKind, project: str, limit: int) -> list[TotalAmount]:
    """Return the repositories or images of a project that have the most pulls."""
    query = (
        f"SELECT subject, detail, sum(amount) FROM {_COUNTS} AND project = ?4"  # noqa: S608
        " GROUP BY 1, 2 ORDER BY 3 DESC, 1, 2 LIMIT ?5"
    )
    return [TotalAmount(*row) for row in txn.unobserved_rows(query, *days, kind, project, limit)]


def pulls_after(
    txn: ReadTxn,
    days: Days,
    kind: UsageKind,
    project: str,
    *,
    repository: str,
    after: tuple[str, str] | None,
    limit: int,
) -> list[TotalAmount]:
    """Return the pulls of a project's repositories or images that follow a repository and digest in sorted order.

    With `repository`, the query reads only that repository's rows, which takes one seek for each day.
    """
    only_repository = "AND subject = ?8" if repository else "AND ?8 = ''"
    query = (
        f"SELECT subject, detail, sum(amount) FROM {_COUNTS} AND project = ?4 {only_repository}"  # noqa: S608
        " AND (?5 IS NULL OR (subject, detail) > (?5, ?6)) GROUP BY 1, 2 ORDER BY 1, 2 LIMIT ?7"
    )
    rows = txn.unobserved_rows(query, *days, kind, project, *(after or (None, None)), limit, repository)
    return [TotalAmount(*row) for row in rows]


def stored_on_day(txn: ReadTxn, day: int, store: str) -> dict[str, int]:
    """Return the bytes that were last recorded for a store on a day, by project."""
    query = "SELECT project, amount FROM usage_counts WHERE day = ? AND kind = ? AND detail = ?"
    return dict(txn.unobserved_rows(query, day, UsageKind.STORED_BYTES, store))


def totals_by_project(txn: ReadTxn, day: int, kind: UsageKind) -> dict[str, int]:
    """Return the sum of each project's counts of one kind on a day."""
    query = "SELECT project, sum(amount) FROM usage_counts WHERE day = ? AND kind = ? AND project <> '' GROUP BY 1"
    return dict(txn.unobserved_rows(query, day, kind))


def is_referrer(txn: ReadTxn, repository: str, digest: Digest) -> bool:
    """Return whether a repository has the manifest, and it has a subject."""
    query = (
        "SELECT 1 FROM manifests WHERE content = (SELECT id FROM contents WHERE digest = ?)"
        " AND repository = (SELECT id FROM repositories WHERE name = ?) AND subject NOT NULL"
    )
    return bool(txn.unobserved_rows(query, digest.packed, repository))


def has_more_links_than(txn: ReadTxn, count: int) -> bool:
    """Return whether the repositories together have more than `count` blobs."""
    return bool(txn.unobserved_rows("SELECT 1 FROM links LIMIT 1 OFFSET ?", count))


def links_after(txn: ReadTxn, store: str, after_blob: int, limit: int) -> tuple[list[BlobLink], int | None]:
    """Return the links of the next `limit` linked blobs, and the id of the last one, which is None at the end."""
    last_query = "SELECT max(blob) FROM (SELECT DISTINCT blob FROM links WHERE blob > ? ORDER BY blob LIMIT ?)"
    ((last_blob,),) = txn.unobserved_rows(last_query, after_blob, limit)
    rows = txn.unobserved_rows(
        "SELECT b.digest, b.size_bytes, EXISTS (SELECT 1 FROM blob_locations WHERE blob = b.id"
        " AND store = (SELECT id FROM stores WHERE name = ?1)), r.name"
        " FROM links l CROSS JOIN blobs b ON b.id = l.blob CROSS JOIN repositories r ON r.id = l.repository"
        " WHERE l.blob > ?2 AND l.blob <= ?3",
        store,
        after_blob,
        last_blob,
    )
    return list(map(BlobLink._make, rows)), last_blob

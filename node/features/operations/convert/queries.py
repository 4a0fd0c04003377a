"""The statements of a conversion. A connection is that of the new state, with the old one attached as `old`."""

# ruff: noqa: S608

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote

from consensus.model.projects import project_of_resource
from consensus.model.resource_index import StoredResource
from consensus.system import sqlite

# The first line has what belongs to the old log and its processes. The functions below convert the rest.
_NOT_COPIED = (
    *("log_hashes", "proposers", "results", "lease_holders", "staged"),
    *("repositories", "quotas", "quota_items", "events", "job_results", "resources"),
)
_KEPT_QUOTAS = "name GLOB '*/[*][*]' OR name GLOB 'projects of *'"  # The others belong to Quota resources.
_PROJECT_QUOTA = (
    "(SELECT q.id FROM old.quotas q WHERE q.name = substr(t.name, 1, instr(t.name || '/', '/') - 1) || '/**')"
)
_OTHER_REPOSITORY = """CASE
  WHEN detail GLOB 'promoted from *' THEN substr(detail, 15)
  WHEN detail GLOB 'renamed from *' THEN substr(detail, 14)
  WHEN detail GLOB 'renamed to *' THEN substr(detail, 12)
  ELSE '' END"""
_RENAMES = (
    "INSERT INTO renames SELECT cursor, entry, time_ms, repository, other_repository FROM main.events"
    " WHERE type = 'repository.renamed' AND detail GLOB 'renamed to *'"
)
_REFUND_RESULTS = """
UPDATE main.repositories SET metadata_bytes = metadata_bytes - refund.size_bytes FROM (
  SELECT repository, sum(charged_bytes) AS size_bytes FROM (
    SELECT repository, charged_bytes FROM old.job_results
    UNION ALL SELECT repository, charged_bytes FROM old.layer_results
  ) GROUP BY repository
) refund WHERE id = refund.repository"""
_TOUCH_KIND = (
    "INSERT INTO main.resource_kinds VALUES (?, ?, ?) ON CONFLICT DO UPDATE"
    " SET mod_index = max(mod_index, excluded.mod_index), time_ms = max(time_ms, excluded.time_ms)"
)
_TOUCH_SECTION = (
    "INSERT INTO main.resource_sections VALUES (?, ?, ?, ?) ON CONFLICT DO UPDATE"
    " SET mod_index = max(mod_index, excluded.mod_index), deleted_index = max(deleted_index, excluded.deleted_index)"
)


class Position(NamedTuple):
    """The cluster version of a state, and the index of the last entry that it has applied."""

    cluster_version: int
    applied: int


class JobResult(NamedTuple):
    """A row of `job_results` without its charge."""

    content: int
    kind: str
    scanner: str
    body: bytes
    time_ms: int
    repository: int | None


def position(connection: sqlite.Connection) -> Position:
    """Return the position of the connection's own state, which may be old or converted."""
    return Position(*connection.execute("SELECT cluster_version, applied FROM meta").fetchone())


def is_intact(connection: sqlite.Connection) -> bool:
    """Return whether the connection's own state passes SQLite's quick integrity check."""
    return connection.execute("PRAGMA quick_check(1)").fetchall() == [("ok",)]


def attach(connection: sqlite.Connection, old: Path) -> None:
    """Attach the old state for reading, and turn off the journal of the new one, which a failure discards."""
    sqlite.run_script(connection, "PRAGMA trusted_schema = OFF; PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
    connection.execute("ATTACH ? AS old", (f"file:{quote(bytes(old))}?mode=ro",))


@contextmanager
def without_triggers(connection: sqlite.Connection) -> Iterator[None]:
    """Drop the triggers during the block, and create them again in their order, which decides how they fire."""
    query = "SELECT name, sql FROM main.sqlite_schema WHERE type = 'trigger' ORDER BY rowid"
    triggers = connection.execute(query).fetchall()
    for name, _ in triggers:
        connection.execute(f"DROP TRIGGER main.{name}")
    yield
    for _, statement in triggers:
        connection.execute(statement)


def copy_tables(connection: sqlite.Connection, cluster_version: int) -> None:
    """Copy everything but the resources and the results of jobs. The triggers must be off."""
    shared = "SELECT name FROM {}.sqlite_schema WHERE type = 'table' AND name NOT GLOB 'sqlite_*'"
    for (table,) in connection.execute(f"{shared.format('main')} INTERSECT {shared.format('old')}").fetchall():
        if table not in _NOT_COPIED:
            _copy(connection, table)
    connection.execute("UPDATE main.meta SET cluster_version = ?", (cluster_version,))

    _copy(connection, "repositories", {"quota": _PROJECT_QUOTA})
    _copy(connection, "quotas", {"name": "replace(name, '/**', '')"}, _KEPT_QUOTAS)
    _copy(connection, "quota_items", condition="quota IN (SELECT id FROM main.quotas)")
    _copy(connection, "events", {"other_repository": _OTHER_REPOSITORY, "changes": "''"})
    connection.execute(_RENAMES)


def _copy(
    connection: sqlite.Connection, table: str, computed: Mapping[str, str] | None = None, condition: str = "true"
) -> None:
    """Copy the rows `t` of a table. A column has the same name in the old one, unless it is `computed`."""
    columns = [name for (name,) in connection.execute("SELECT name FROM pragma_table_info(?, 'main')", (table,))]
    values = ", ".join((computed or {}).get(column, column) for column in columns)
    connection.execute(f"DELETE FROM main.{table}")  # The schema inserts some first rows.
    connection.execute(f"INSERT INTO main.{table} SELECT {values} FROM old.{table} t WHERE {condition}")


def resources(connection: sqlite.Connection, schema: str = "main") -> list[StoredResource]:
    """Return all resources of the new state, or of `old`."""
    query = f"SELECT kind, name, spec, version, owner, time_ms, actor FROM {schema}.resources ORDER BY kind, name"
    return [StoredResource(*row) for row in connection.execute(query)]


def add_resource(connection: sqlite.Connection, resource: StoredResource) -> None:
    """Store a resource in the new state."""
    connection.execute("INSERT INTO main.resources VALUES (?, ?, ?, ?, ?, ?, ?)", resource)


def touch(connection: sqlite.Connection, resource: StoredResource) -> None:
    """Raise the mod indexes of a resource's kind and section to its version."""
    project = project_of_resource(resource.kind, resource.name)
    connection.execute(_TOUCH_KIND, (resource.kind, resource.version, resource.time_ms))
    connection.execute(_TOUCH_SECTION, (resource.kind, project, resource.version, 0))


def rename_mod_indexes(connection: sqlite.Connection, old_kind: str, new_kind: str | None) -> None:
    """Merge the mod indexes of a kind that no longer exists into those of another, or forget them."""
    kinds = "DELETE FROM main.resource_kinds WHERE kind = ? RETURNING mod_index, time_ms"
    sections = "DELETE FROM main.resource_sections WHERE kind = ? RETURNING project, mod_index, deleted_index"
    for removal, addition in ((kinds, _TOUCH_KIND), (sections, _TOUCH_SECTION)):
        for row in connection.execute(removal, (old_kind,)).fetchall():
            if new_kind:
                connection.execute(addition, (new_kind, *row))


def refund_old_results(connection: sqlite.Connection) -> None:
    """Stop charging the repositories for the old results of jobs and layers. The triggers must be on."""
    connection.execute(_REFUND_RESULTS)


def old_results(connection: sqlite.Connection) -> Iterator[JobResult]:
    """Yield the results of the old state."""
    query = "SELECT content, kind, scanner, body, time_ms, repository FROM old.job_results"
    return (JobResult(*row) for row in connection.execute(query))


def old_packages(connection: sqlite.Connection, content: int) -> dict[str, int]:
    """Return the ids of an image's packages by their URLs."""
    query = "SELECT url, id FROM old.image_packages CROSS JOIN old.packages ON id = package WHERE content = ?"
    return dict(connection.execute(query, (content,)).fetchall())


def add_result(connection: sqlite.Connection, result: JobResult, charged_bytes: int) -> None:
    """Store a result in the new state."""
    connection.execute("INSERT INTO main.job_results VALUES (?, ?, ?, ?, ?, ?, ?)", (*result, charged_bytes))


def add_claim(connection: sqlite.Connection, result: JobResult, subject: bytes, claim: bytes) -> None:
    """Record that the result of a verification has a claim about a packed digest."""
    row = (subject, result.scanner, claim, result.content)
    connection.execute("INSERT OR IGNORE INTO signed_claims VALUES (?, ?, ?, ?)", row)


def add_package_set(
    connection: sqlite.Connection, result: JobResult, set_hash: bytes, packages: Iterable[int], charged_bytes: int
) -> None:
    """Give the image of a scan the set of packages with a hash, which is created if no other image has it."""
    insert = "INSERT OR IGNORE INTO package_sets (hash, repository, charged_bytes) VALUES (?, ?, ?)"
    if sqlite.write(connection, insert, (set_hash, result.repository, charged_bytes)):
        package_set = connection.last_insert_rowid()
        rows = [(package_set, package) for package in packages]
        connection.executemany("INSERT INTO set_packages VALUES (?, ?)", rows)
    link = "INSERT OR IGNORE INTO image_package_sets SELECT ?, id FROM package_sets WHERE hash = ?"
    connection.execute(link, (result.content, set_hash))

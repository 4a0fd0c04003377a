"""The context in which a log entry is applied, and the database helpers that command handlers share."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from consensus.db.compiled_resources import CompiledCache
from consensus.db.files import StateMeta
from consensus.db.metadata_prices import REPOSITORY_BYTES
from consensus.model.names import Digest, RepositoryName
from consensus.model.project_limits import ProjectLimits, project_settings
from consensus.model.projects import project_of
from consensus.model.resource_index import ResourceIndex
from consensus.model.rules import QUOTAS, SETTINGS_KIND, TAG_RULES, TagRules
from consensus.state.commands.base import SYSTEM, CommandResult, ResultReason, ResultStatus
from consensus.state.read.rows import ResourceRows, in_chunks, repository_id_of, select_in
from consensus.state.read.rules.limits import creator_of_new_project
from consensus.system import sqlite

MAX_RESULT_DIGESTS = 100


class LastEvent(NamedTuple):
    """The cursor, the Unix time and the chain hash of the newest event."""

    cursor: int
    time_ms: int
    hash: bytes


class StoredRepository(NamedTuple):
    """A repository, and the id by which other tables refer to it."""

    id: int
    name: RepositoryName


class StoredContent(NamedTuple):
    """The row of `contents` that holds the bytes of a manifest."""

    id: int
    size_bytes: int


class ApplyContext:
    """The database connection, log index and log time of the entry being applied.

    `index` increases with each entry. `now_ms` is log time, which never goes back and can lag by days on a cluster with
    few writes. `proposed_ms` is the time at which the entry was proposed, according to the proposer's clock.
    `actor` and `region` are those of the entry's envelope.

    A handler that behaves differently from a released one must check `cluster_version`, because members of the previous
    release apply the same entry, and because old logs are replayed.
    """

    def __init__(self, connection: sqlite.Connection, meta: StateMeta, cache: CompiledCache | None = None) -> None:
        self._cache = cache or CompiledCache()
        self._kind_changes: dict[str, int] = {}  # The mod index of each resource kind, once they have been read.
        self.connection = connection
        self.index = 0
        self.now_ms = self.proposed_ms = meta.log_time_ms
        self.catalog_mod_index = meta.catalog_mod_index
        self.lease_holders_mod_index = meta.lease_holders_mod_index
        self.cluster_version = meta.cluster_version
        self.actor = SYSTEM
        self.region = ""
        self.checks_state = False  # Whether the transaction must end after this entry, so that the state is hashed.
        self.last_event: LastEvent | None = None  # It is cached here once it has been read.
        self.changes_bytes = 0  # The size of the old and new values in the events of the current command.
        self.enforces_tag_rules = False  # Whether `tags.write_tag` enforces the rules for the current command.

    def compiled[T](self, kinds: tuple[str, ...], build: Callable[[ResourceRows], T]) -> T:
        """Return `build` applied to all resources of the given kinds. It is cached until one of them changes."""
        rows = select_in(self.connection, "SELECT kind, name, spec FROM resources WHERE kind IN", (), kinds)
        return self._cache.result((kinds, build), self._mod_index(kinds), lambda: build(list(rows)))

    def indexed[Index: ResourceIndex[Any]](self, empty: Index) -> Index:
        """Return an index filled with the resources of its kind (see `ReadTxn.indexed`)."""
        return self._cache.index(self.connection, empty, self._mod_index((empty.kind,)))

    def rules(self) -> TagRules:
        """Return the tag rules."""
        return self.indexed(TAG_RULES)

    def _mod_index(self, kinds: tuple[str, ...]) -> int:
        self._cache.open_index = self.index
        changes = self._kind_changes or dict(self.rows("SELECT kind, mod_index FROM resource_kinds"))
        if self.index not in changes.values():  # The current entry may still be rolled back.
            self._kind_changes = changes
        return max(changes.get(kind, 0) for kind in kinds)

    def record_kind_change(self, kind: str, time_ms: int) -> None:
        """Record that the current entry changes resources of a kind, at a Unix time in milliseconds."""
        self.write(
            "INSERT OR REPLACE INTO resource_kinds (kind, mod_index, time_ms) VALUES (?, ?, ?)",
            kind,
            self.index,
            time_ms,
        )
        self._kind_changes = {}

    def project_limits(self) -> ProjectLimits:
        """Return the quotas and the other limits of all projects."""
        settings = self.compiled((SETTINGS_KIND,), project_settings)
        return ProjectLimits(settings, self.indexed(QUOTAS).all)

    def row(self, query: str, *values: Any) -> Any:
        """Run a query and return its only row, or None."""
        return self.connection.execute(query, values).fetchone()

    def rows(self, query: str, *values: Any) -> list[Any]:
        """Run a query and return all rows."""
        return self.connection.execute(query, values).fetchall()

    def write(self, query: str, *values: Any) -> int:
        """Run a statement and return the number of rows that it changed."""
        return sqlite.write(self.connection, query, values)

    def insert(self, query: str, *values: Any) -> int:
        """Insert one row and return its id."""
        self.connection.execute(query, values)
        return self.connection.last_insert_rowid()

    def write_many(self, query: str, rows: Sequence[tuple[Any, ...]]) -> None:
        """Run a statement once for each row of parameters."""
        self.connection.executemany(query, rows)

    def write_in(self, query: str, prefix: Sequence[Any], values: Sequence[Any]) -> int:
        """Run a statement that ends in `IN` for any number of values (see `in_chunks`), and return the rows changed.

        This is faster than `write_many`, which has to reacquire the GIL after each row. With triggers, SQLite also
        saves every page that a statement changes in a journal, and does so again for the next statement.
        """
        chunks = in_chunks(query, prefix, values)
        return sum(sqlite.write(self.connection, statement, parameters) for statement, parameters in chunks)

    def done(self, mod_index: int, *, created: bool = False) -> CommandResult:
        """Return a DONE result. Pass the current index as `mod_index` if the command changed anything."""
        return CommandResult(ResultStatus.DONE, self.index, mod_index, created=created)

    def conflict(self, mod_index: int, digests: tuple[Digest, ...]) -> CommandResult:
        """Return a CONFLICT result for a tag that failed its precondition. `digests` holds its current digest."""
        return CommandResult(ResultStatus.CONFLICT, self.index, mod_index, ResultReason.TAG_MOVED, digests)

    def not_found(self, reason: ResultReason, digests: Sequence[Digest] = (), *, mod_index: int) -> CommandResult:
        """Return a NOT_FOUND result. Pass the current index as `mod_index` if the record may have been deleted."""
        return CommandResult(ResultStatus.NOT_FOUND, self.index, mod_index, reason, tuple(digests[:MAX_RESULT_DIGESTS]))

    def rejected(self, reason: ResultReason, digests: Sequence[Digest] = (), *, mod_index: int) -> CommandResult:
        """Return a REJECTED result for a command that cannot be applied as it is."""
        return CommandResult(ResultStatus.REJECTED, self.index, mod_index, reason, tuple(digests[:MAX_RESULT_DIGESTS]))


def find_repository(ctx: ApplyContext, name: RepositoryName) -> int | None:
    """Return the id of a repository, or None if it does not exist."""
    return repository_id_of(ctx.connection, name.value)


def repository_by_id(ctx: ApplyContext, repository_id: int) -> StoredRepository:
    """Return a repository that exists."""
    (name,) = ctx.row("SELECT name FROM repositories WHERE id = ?", repository_id)
    return StoredRepository(repository_id, RepositoryName(name))


def get_or_create_repository(ctx: ApplyContext, name: RepositoryName) -> int:
    """Return the id of a repository, creating the repository if it does not exist."""
    repository_id = find_repository(ctx, name)
    if repository_id is not None:
        return repository_id

    ctx.catalog_mod_index = ctx.index
    quota = _get_or_create_counters(ctx, project_of(name.value))
    ctx.write("UPDATE quotas SET metadata_bytes = metadata_bytes + ? WHERE id = ?", REPOSITORY_BYTES, quota)
    query = (
        "INSERT INTO repositories (name, quota, mod_index, tags_mod_index, created_ms, updated_ms)"
        " VALUES (?1, ?2, ?3, ?3, ?4, ?4)"
    )
    return ctx.insert(query, name.value, quota, ctx.index, ctx.proposed_ms)


def _get_or_create_counters(ctx: ApplyContext, project: str) -> int:
    """Return the id of the row of `quotas` that counts a project."""
    if row := ctx.row("SELECT id FROM quotas WHERE name = ?", project):
        return int(row[0])

    creator = creator_of_new_project(ctx.connection, ctx.project_limits(), project, ctx.actor.name)
    if creator:
        ctx.write("INSERT OR IGNORE INTO quotas (name) VALUES (?)", creator)
    return ctx.insert("INSERT INTO quotas (name, creator_quota) VALUES (?, ?)", project, creator)


def find_content(ctx: ApplyContext, digest: Digest) -> StoredContent | None:
    """Return the id and size of a stored manifest's content, or None if it is not stored."""
    row = ctx.row("SELECT id, size_bytes FROM contents WHERE digest = ?", digest.packed)
    return StoredContent(*row) if row else None

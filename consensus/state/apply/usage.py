"""The handlers of the usage commands. Counts take no part in linearizable reads, so they have no mod index."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import astuple, replace

from consensus.state.apply.context import ApplyContext
from consensus.state.commands.base import CommandResult
from consensus.state.commands.usage import (
    DAY_MS,
    MAX_AMOUNT,
    TRANSFER_KINDS,
    RecordUsage,
    TrimUsage,
    UsageCount,
    UsageKind,
)
from consensus.system import sqlite

MAX_DAILY_NAMES = 2000  # The images, and the repositories, that have a count of their own for each project and day.
MAX_TRIMMED_ROWS = 2000  # Per command.

_KEY = "day, kind, project, subject, detail"
_LIMITED_KINDS = (UsageKind.REPOSITORY_PULLS, UsageKind.IMAGE_PULLS, *TRANSFER_KINDS)
_STORED_BYTES = int(UsageKind.STORED_BYTES)
_COUNT_NAMES = "SELECT count(*) FROM usage_counts WHERE day = ? AND kind = ? AND project = ?"
_EXISTS = "SELECT 1 FROM usage_counts WHERE day = ? AND kind = ? AND project = ? AND subject = ? AND detail = ?"
_ADD = (
    f"INSERT INTO usage_counts ({_KEY}, amount) VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT DO UPDATE SET"  # noqa: S608
    f" amount = iif(kind = {_STORED_BYTES}, excluded.amount, min(amount + excluded.amount, {MAX_AMOUNT}))"
)
_OLDEST = f"SELECT {_KEY} FROM usage_counts WHERE day < ? ORDER BY {_KEY} LIMIT ?"  # noqa: S608
_DELETE = "DELETE FROM usage_counts WHERE day = ? AND kind = ? AND project = ? AND subject = ? AND detail = ?"
_ADVANCE_SOURCE = (
    "INSERT INTO usage_sources (id, sequence, member, region, store, since_ms, until_ms, first_ms, last_index,"
    " ended_ms) VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, NULL) ON CONFLICT DO UPDATE SET"
    " sequence = ?2, member = ?3, region = ?4, store = ?5, until_ms = ?7, last_index = ?9, ended_ms = NULL"
    " WHERE sequence < ?2"
)


def add_counts(connection: sqlite.Connection, counts: Iterable[UsageCount]) -> None:
    """Add counts to the table `usage_counts`, which the members' usage files have too.

    Once a project has MAX_DAILY_NAMES images or repositories on a day, further ones are added up without a name.
    Transfers keep their destination and cause.
    """
    names: dict[tuple[int, int, str], int] = {}
    for count in counts:
        stored = count
        key = astuple(count)[:-1]
        if count.kind in _LIMITED_KINDS and not connection.execute(_EXISTS, key).fetchone():
            group = (count.day, count.kind, count.project)
            if group not in names:
                (names[group],) = connection.execute(_COUNT_NAMES, group).fetchone()
            if names[group] >= MAX_DAILY_NAMES:
                stored = replace(count, subject="", detail=count.detail if count.kind in TRANSFER_KINDS else "")
            names[group] += 1
        connection.execute(_ADD, astuple(stored))


def record_usage(ctx: ApplyContext, command: RecordUsage) -> CommandResult:
    """Add a batch of counts, unless it has been added before."""
    sender = (command.source, command.sequence, command.member, command.region, command.store)
    is_new = ctx.write(_ADVANCE_SOURCE, *sender, command.since_ms, command.until_ms, ctx.proposed_ms, ctx.index)
    if is_new:
        projects = sorted({(count.day, count.project) for count in command.counts if count.project})
        markers = [UsageCount(day, UsageKind.PROJECT_PULLS, project, "", "", 0) for day, project in projects]
        add_counts(ctx.connection, (*markers, *command.counts))
    return ctx.done(0)


def trim_usage(ctx: ApplyContext, command: TrimUsage) -> CommandResult:
    """Delete up to MAX_TRIMMED_ROWS old counts, mark the sources that have ended, and forget those that are old."""
    oldest = ctx.rows(_OLDEST, command.first_day, MAX_TRIMMED_ROWS)
    ctx.write_many(_DELETE, oldest)
    ended = [(ctx.proposed_ms, source) for source in command.ended_sources]
    ctx.write_many("UPDATE usage_sources SET ended_ms = ? WHERE id = ? AND ended_ms IS NULL", ended)
    ctx.write("DELETE FROM usage_sources WHERE ended_ms < ?", command.first_day * DAY_MS)
    return ctx.done(0)

"""Reads of the runs of drills and of their events. None of them takes time in proportion to all runs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec

from consensus.errors import DECODE_ERRORS
from consensus.model.drills import RUN_KIND, SKIP_KIND, is_for_drills, run_resource
from consensus.model.manifest import MAX_INTEGER
from consensus.model.resource_index import StoredResource
from consensus.state.read.view import ReadTxn
from consensus.version import SCHEDULED_DRILLS_VERSION

_SELECT = "SELECT kind, name, spec, version, owner, time_ms, actor FROM resources"
_NEWEST = f"{_SELECT} INDEXED BY resources_by_version WHERE kind = ? AND version < ? ORDER BY version DESC LIMIT ?"
_NEWEST_OF_SCHEDULE = (
    "SELECT r.kind, r.name, r.spec, r.version, r.owner, r.time_ms, r.actor FROM drill_runs s"
    " CROSS JOIN resources r ON r.kind = s.kind AND r.name = s.name"
    " WHERE s.schedule = ? ORDER BY s.version DESC LIMIT ?"
)
_EVIDENCE_CURSORS = "SELECT cursor FROM evidence_events WHERE time_ms >= ? LIMIT ?"
_BATCH_SIZE = 50


class _Run(msgspec.Struct, frozen=True):
    state: str
    started_by: str
    principal: str = ""


class RunningDrill(NamedTuple):
    """The `resource` of a run's events, and the principal as which its runner acts."""

    resource: str
    runner: str


def newest_runs(
    txn: ReadTxn, limit: int, before: int = MAX_INTEGER, kinds: tuple[str, ...] = (RUN_KIND, SKIP_KIND)
) -> list[StoredResource]:
    """Return up to `limit` runs whose last change precedes the log index `before`, newest first."""
    txn.kind_mod_index(*kinds)
    found = [StoredResource(*row) for kind in kinds for row in txn.unobserved_rows(_NEWEST, kind, before, limit)]
    found.sort(key=lambda stored: stored.version, reverse=True)
    return found[:limit]


def runs_since(txn: ReadTxn, since_ms: int, limit: int) -> list[StoredResource]:
    """Return up to `limit` runs that have last changed at or after a Unix time, newest first.

    The search ends at a whole batch of older runs, so that a few from a slow clock do not hide the others.
    """
    found: list[StoredResource] = []
    before = MAX_INTEGER
    while len(found) < limit:
        batch = newest_runs(txn, _BATCH_SIZE, before)
        recent = [stored for stored in batch if stored.time_ms >= since_ms]
        if not recent:
            break
        found += recent
        before = batch[-1].version
    return found[:limit]


def evidence_cursors(txn: ReadTxn, since_ms: int, limit: int) -> list[int]:
    """Return in order the cursors of up to `limit` events of drills and of verified backups since a Unix time."""
    if txn.cluster_version < SCHEDULED_DRILLS_VERSION:
        return []
    return sorted(cursor for (cursor,) in txn.query(_EVIDENCE_CURSORS, since_ms, limit))


def newest_runs_of_schedule(txn: ReadTxn, schedule: str, limit: int) -> list[StoredResource]:
    """Return up to `limit` runs of a schedule, including the skipped ones, newest first. "" selects people's."""
    txn.kind_mod_index(RUN_KIND, SKIP_KIND)
    if txn.cluster_version < SCHEDULED_DRILLS_VERSION:
        return []
    return [StoredResource(*row) for row in txn.unobserved_rows(_NEWEST_OF_SCHEDULE, schedule, limit)]


def drill_using(repository: str, rows: Callable[..., list[Any]]) -> RunningDrill | None:
    """Return the running drill, if there is one and `repository` is meant for drills. `rows` runs a query."""
    if not is_for_drills(repository):
        return None

    for row in rows(_NEWEST, RUN_KIND, MAX_INTEGER, 1):
        stored = StoredResource(*row)
        try:
            run = msgspec.json.decode(stored.spec, type=_Run)
        except DECODE_ERRORS:
            return None
        if run.state == "running":
            return RunningDrill(run_resource(stored.name), run.principal or run.started_by)
    return None

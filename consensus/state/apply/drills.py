"""Stores the runs of drills, and removes them together with their events."""

from __future__ import annotations

from consensus.model.changes import FieldChange, encode_changes
from consensus.model.drills import RUN_KIND, SKIP_KIND
from consensus.state.apply import events, resources
from consensus.state.apply.context import ApplyContext
from consensus.state.commands.base import CommandResult, ResultReason, ResultStatus
from consensus.state.commands.drills import RecordDrill
from consensus.state.commands.resources import ResourceWrite
from consensus.state.read.events import EventType

_WRITE_RUN = "INSERT OR REPLACE INTO drill_runs (name, kind, schedule, version) VALUES (?, ?, ?, ?)"
# The first row of `events` is the last event that was trimmed. The next one can be from the same log entry.
_TRIMMED_RUNS = (
    "SELECT name FROM resources INDEXED BY resources_by_version"
    " WHERE kind = ? AND version <= (SELECT entry FROM events WHERE cursor = (SELECT min(cursor) FROM events))"
    " AND version IS NOT (SELECT entry FROM events WHERE cursor = (SELECT min(cursor) FROM events) + 1)"
    " ORDER BY version, name"
)


def record_drill(ctx: ApplyContext, command: RecordDrill) -> CommandResult:
    """Store the run, make the other writes and append the events, or do none of that."""
    run = command.run
    if run and run.kind not in (RUN_KIND, SKIP_KIND):
        return ctx.rejected(ResultReason.MALFORMED, mod_index=0)

    result = resources.write_resources(ctx, command.together_with)
    if result.status is not ResultStatus.DONE:
        return result
    if run:
        resources.store(ctx, run)
        ctx.write(_WRITE_RUN, run.name, run.kind, run.owner, ctx.index)

    for event in command.events:
        changes = [FieldChange(name, new=value) for name, value in sorted(event.facts.items())]
        events.record(
            ctx,
            EventType(event.type),
            digest=event.digest,
            resource=event.resource,
            detail=event.detail,
            changes=encode_changes(changes),
            actor=event.actor,
        )
        recorded = events.last_event(ctx)
        ctx.write("INSERT INTO evidence_events (cursor, time_ms) VALUES (?, ?)", recorded.cursor, recorded.time_ms)
    return ctx.done(ctx.index, created=True)


def forget_trimmed(ctx: ApplyContext) -> None:
    """Delete the runs that have not changed since the last event that was trimmed."""
    ctx.write("DELETE FROM evidence_events WHERE cursor <= (SELECT min(cursor) FROM events)")
    for kind in (RUN_KIND, SKIP_KIND):
        for (name,) in ctx.rows(_TRIMMED_RUNS, kind):
            resources.store(ctx, ResourceWrite(kind, name, None))
            ctx.write("DELETE FROM drill_runs WHERE name = ?", name)

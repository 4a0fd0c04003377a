"""Appends events (see `consensus.state.read.events`), and counts them for each share."""

from __future__ import annotations

from consensus.model.drills import is_for_drills
from consensus.model.names import Digest
from consensus.state.apply.context import ApplyContext, LastEvent
from consensus.state.commands.usage import DAY_MS
from consensus.state.read.drills import drill_using
from consensus.state.read.events import EventType, chain_hash
from consensus.version import HASHED_KEY_VERSION, PULLS_AND_TRANSFERS_VERSION, SCHEDULED_DRILLS_VERSION

_MAX_ADJUSTMENT_MS = 60_000  # See `event_time`. The state depends on this value, so it must never change.
_PROBE_TYPES = (EventType.MANIFEST_PUSHED, EventType.MANIFEST_DELETED, EventType.TAG_SET, EventType.TAG_DELETED)
_INSERT = (
    "INSERT INTO events (cursor, entry, time_ms, type, actor, address, region, repository, tag, digest, previous,"
    " resource, detail, other_repository, changes, hash) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
)
_ADD_TO_COUNT = (
    "INSERT INTO event_counts (day, share, events, last_ms) VALUES (?1, ?2, ?3, ?4)"
    " ON CONFLICT DO UPDATE SET events = events + ?3, last_ms = max(last_ms, ?4)"
)
_FIRST_EVENT_TIME = "SELECT time_ms FROM events ORDER BY cursor LIMIT 1"


def event_time(ctx: ApplyContext) -> int:
    """Return the time of the changes that the current command makes, in Unix milliseconds.

    This is the proposer's `clock.cluster_ms`, moved up to the previous event if that is slightly later. Times therefore
    decrease only if the majority's clocks are set back, and the correction of a fast clock then takes effect at once.
    """
    previous_ms = last_event(ctx).time_ms
    return previous_ms if 0 < previous_ms - ctx.proposed_ms <= _MAX_ADJUSTMENT_MS else ctx.proposed_ms


def record(  # noqa: PLR0913
    ctx: ApplyContext,
    event_type: EventType,
    repository: object = "",
    *,
    tag: str = "",
    digest: Digest | None = None,
    previous: Digest | None = None,
    resource: str = "",
    detail: str = "",
    other_repository: str = "",
    changes: str = "",
    actor: str = "",
    region: str = "",
) -> None:
    """Append an event for a change that the current command has made. The default actor and region are its own."""
    actor = actor or ctx.actor.name
    is_by_proposer = actor == ctx.actor.name
    address = ctx.actor.address if is_by_proposer else ""
    name = str(repository)
    if is_for_drills(name) and not (resource or other_repository):
        resource = _drill_that_caused(ctx, event_type, name)

    last_cursor, _, last_hash = last_event(ctx)
    cursor = last_cursor + 1
    time_ms = event_time(ctx)
    head = (cursor, ctx.index, time_ms, event_type.value, actor, address, region or ctx.region)
    head_fields = (*head, name, tag)
    tail_fields = (resource, detail, other_repository, changes)
    key = ctx.actor.key if is_by_proposer else ""
    hashed_key = (key,) if ctx.cluster_version >= HASHED_KEY_VERSION else ()
    event_hash = chain_hash(last_hash, (*head_fields, digest or "", previous or "", *tail_fields, *hashed_key))
    packed = (digest.packed if digest else b"", previous.packed if previous else b"")
    ctx.write(_INSERT, *head_fields, *packed, *tail_fields, event_hash)
    if key:
        ctx.write("INSERT INTO event_keys (cursor, key) VALUES (?, ?)", cursor, key)
    ctx.changes_bytes += len(changes)
    ctx.last_event = LastEvent(cursor, time_ms, event_hash)


def _drill_that_caused(ctx: ApplyContext, event_type: EventType, repository: str) -> str:
    """Return the `resource` of the running drill if the change is part of its probes, and otherwise ""."""
    drill = drill_using(repository, ctx.rows) if ctx.cluster_version >= SCHEDULED_DRILLS_VERSION else None
    if drill is None:
        return ""
    is_by_runner = event_type in _PROBE_TYPES and ctx.actor.name == drill.runner
    return drill.resource if is_by_runner or event_type is EventType.IMAGE_REPLICATED else ""


def last_event(ctx: ApplyContext) -> LastEvent:
    """Return the cursor, the time and the hash of the newest event."""
    if ctx.last_event is None:
        ctx.last_event = LastEvent(*ctx.row("SELECT cursor, time_ms, hash FROM events ORDER BY cursor DESC LIMIT 1"))
    return ctx.last_event


def add_events(ctx: ApplyContext, count: int) -> None:
    """Count events for the share of the current command."""
    ctx.write(_ADD_TO_COUNT, ctx.proposed_ms // DAY_MS, ctx.actor.share, count, ctx.proposed_ms)


def forget_trimmed(ctx: ApplyContext) -> None:
    """Delete the keys of trimmed events, and the counts of the days whose events have all been trimmed."""
    (first_ms,) = ctx.row(_FIRST_EVENT_TIME)
    ctx.write("DELETE FROM event_counts WHERE day < ?", first_ms // DAY_MS)
    if ctx.cluster_version >= PULLS_AND_TRANSFERS_VERSION:
        ctx.write("DELETE FROM event_keys WHERE cursor <= (SELECT min(cursor) FROM events)")

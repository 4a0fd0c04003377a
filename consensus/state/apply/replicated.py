"""The record of the regions that have every blob of a tagged image, from which `image.replicated` events derive.

The column `tags.replicated` lists those regions, each between newlines. Moving a tag replaces its row, which empties
the list. Each change to a tag therefore creates at most one event per region, however often it is reported.
"""

from __future__ import annotations

from consensus.state.apply import events
from consensus.state.apply.context import ApplyContext, find_repository
from consensus.state.commands.base import CommandResult
from consensus.state.commands.images import RecordReplicated
from consensus.state.read.events import EventType

_MARK = (
    "UPDATE tags SET replicated = replicated || ?1 WHERE repository = ?2 AND name = ?3 AND NOT instr(replicated, ?1)"
    " AND content = (SELECT id FROM contents WHERE digest = ?4) RETURNING 1"
)


def region_mark(region: str) -> str:
    """Return the text that stands for a region in `tags.replicated`."""
    return f"\n{region}\n"


def record_replicated(ctx: ApplyContext, command: RecordReplicated) -> CommandResult:
    """Create an event for each tag that still has the given target and has not been reported by this region."""
    for image in command.images:
        repository = find_repository(ctx, image.repository)
        if ctx.rows(_MARK, region_mark(ctx.region), repository, image.tag.value, image.digest.packed):
            event_type = EventType.IMAGE_REPLICATED
            events.record(ctx, event_type, image.repository, tag=image.tag.value, digest=image.digest)
    return ctx.done(ctx.index)

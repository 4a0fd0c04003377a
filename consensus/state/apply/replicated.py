"""The record of the regions that have every blob of a tagged image, from which `image.replicated` events derive.

The column `tags.replicated` lists those regions, each between newlines. Moving a tag replaces its row, which empties
the list. Each change to a tag therefore creates at most one event per region, however often it is reported.
"""

from __future__ import annotations

from consensus.state.apply import blobs, events, manifests
from consensus.state.apply.context import ApplyContext, find_repository
from consensus.state.commands.base import CommandResult, ResultStatus
from consensus.state.commands.blobs import BlobCopy, RecordCopies
from consensus.state.commands.images import RecordReplicated, TaggedImage
from consensus.state.commands.manifests import PutCopiedManifest
from consensus.state.read.events import EventType

_REPORTER = "system:image-replicated"  # The actor of the events, also if a push causes them.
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
        _report(ctx, image, ctx.region, ctx.actor.name)
    return ctx.done(ctx.index)


def put_copied_manifest(ctx: ApplyContext, command: PutCopiedManifest) -> CommandResult:
    """Put the manifest. If that succeeds, record its copies and report its tags."""
    result = manifests.put_manifest(ctx, command)
    if result.status is not ResultStatus.DONE:
        return result

    copies = [BlobCopy(digest, stored.store, ctx.index) for stored in command.copies for digest in stored.digests]
    blobs.record_copies(ctx, RecordCopies(tuple(copies)))
    for tag in command.tags:
        for region in command.regions:
            _report(ctx, TaggedImage(command.repository, tag, command.digest), region, _REPORTER)
    return ctx.done(ctx.index, created=result.created)


def _report(ctx: ApplyContext, image: TaggedImage, region: str, actor: str) -> None:
    repository = find_repository(ctx, image.repository)
    if ctx.rows(_MARK, region_mark(region), repository, image.tag.value, image.digest.packed):
        event_type = EventType.IMAGE_REPLICATED
        events.record(
            ctx, event_type, image.repository, tag=image.tag.value, digest=image.digest, actor=actor, region=region
        )

"""Reading and writing tags while a command is applied. Every change of a target goes through `write_tag`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.rules import TagChange, Violation, attachment_subject
from consensus.model.tag_order import UNDATED
from consensus.state.apply import events, tombstones
from consensus.state.apply.context import ApplyContext, StoredRepository, find_repository
from consensus.state.commands.base import CommandResult, ResultReason
from consensus.state.commands.manifests import DeleteTag
from consensus.state.read.events import EventType
from consensus.state.read.rows import select_in
from consensus.state.read.rules.tag_rules import ChangedTag, check_digest_tag
from consensus.state.read.tombstones import TAG
from consensus.version import REPEATED_TAG_VERSION

# The marks of a change by the mirror of another registry, in its event and in the actor of the tag, which outlives it.
MIRRORED_DETAIL = "mirrored"
MIRRORED_SUFFIX = " (mirrored)"

_FIND = "SELECT name, digest, mod_index FROM tags CROSS JOIN contents ON id = content WHERE repository = ? AND name IN"
# With VALUES, SQLite knows that the statement writes one row, and does not open a statement journal.
_SET = (
    "INSERT OR REPLACE INTO tags (repository, name, mod_index, time_ms, actor, content)"
    " VALUES (?, ?, ?, ?, ?, (SELECT id FROM contents WHERE digest = ?))"
)
# A rollback gives a deleted tag its age and order back.
_REMEMBER_TAG = (
    "INSERT OR REPLACE INTO removed_tags (repository, name, digest, time_ms, removed_ms, set_index, source_ms)"
    " SELECT repository, name, ?, time_ms, ?, coalesce(set_index, mod_index),"
    " source_ms FROM tags WHERE repository = ? AND name = ?"
)
_SET_SOURCE_TIME = "UPDATE tags SET source_ms = ?, mod_index = ? WHERE repository = ? AND name = ?"
_SET_AGAIN = (
    "UPDATE tags SET mod_index = ?, time_ms = ?, actor = ?, set_index = NULL, source_ms = NULL"
    " WHERE repository = ? AND name = ?"
)
_MAX_SOURCE_SKEW_MS = 60_000  # A source time that is further in the future is unusable.
# The third value is the change in the number of tags.
_TOUCH_REPOSITORY = (
    "UPDATE repositories SET updated_ms = ?1, tags = tags + ?3, tags_mod_index = iif(?3, ?2, tags_mod_index)"
    " WHERE id = ?4"
)
_UNTAG = (
    "UPDATE manifests SET untagged_ms = ?, used_index = ? WHERE repository = ?"
    " AND content = (SELECT id FROM contents WHERE digest = ?)"
)
_FORGET_ATTACHMENT = (
    "DELETE FROM deleted_attachments WHERE content = (SELECT id FROM contents WHERE digest = ?) AND repository = ?"
    " AND tag = ?"
)


class TagRuleBroken(Exception):
    """A rule forbids a change to a tag. `consensus.state.apply.enforcement` catches this and undoes the command."""

    def __init__(self, violation: Violation) -> None:
        super().__init__(violation)
        self.violation = violation


class TagRow(NamedTuple):
    """A tag's target, which is None if the tag does not exist, and the mod index of that fact."""

    name: str
    digest: Digest | None
    mod_index: int


def find_tags(ctx: ApplyContext, repository: int | None, tags: Sequence[Tag]) -> list[TagRow]:
    """Look up tags in the given order, without duplicates."""
    names = list(dict.fromkeys(tag.value for tag in tags))
    existing = {
        name: TagRow(name, Digest.from_bytes(packed), mod_index)
        for name, packed, mod_index in select_in(ctx.connection, _FIND, (repository,), names)
    }
    if len(existing) == len(names):
        return [existing[name] for name in names]
    repository_row = ctx.row("SELECT tags_mod_index FROM repositories WHERE id = ?", repository)
    absent_since = repository_row[0] if repository_row else 0
    return [existing.get(name) or TagRow(name, None, absent_since) for name in names]


def check_tag(
    ctx: ApplyContext, repository: str, tag: str, change: TagChange, target: Digest | None = None
) -> Violation | None:
    """Return the first rule that forbids a change to a tag, or None. `target` is the manifest that the tag gets."""
    if attachment_subject(tag) is None:
        return ctx.rules().check_tag(repository, tag, change)
    changed = ChangedTag(repository, tag, change, target)
    return check_digest_tag(ctx.connection, ctx.rules(), changed)


def require_allowed(ctx: ApplyContext, repository: RepositoryName, tag: TagRow, target: Digest | None) -> None:
    """Raise TagRuleBroken if a rule forbids giving a tag a new target, or deleting it if `target` is None."""
    if violation := check_tag(ctx, repository.value, tag.name, _kind_of_change(tag, target), target):
        raise TagRuleBroken(violation)


def write_tag(
    ctx: ApplyContext,
    repository: StoredRepository,
    tag: TagRow,
    target: Digest | None,
    detail: str = "",
    *,
    other_repository: str = "",
    is_expiry: bool = False,
    is_exempt: bool = False,
) -> int:
    """Point a tag at a manifest of the repository, or delete it if `target` is None. Return the tag's mod index.

    `detail` and `other_repository` are recorded in the event. The former target counts as recently used, which delays
    its removal by retention policies, unless the change `is_expiry`.

    Raises:
        TagRuleBroken: a rule forbids the change, `ctx.enforces_tag_rules` is set, and `is_exempt` is not.
    """
    if tag.digest == target:
        if target and _write_source_time(ctx, repository.id, tag, target):
            detail = f"set the time of the tag {tag.name}"
            events.record(ctx, EventType.MANIFEST_PUSHED, repository.name, digest=target, detail=detail)
            return ctx.index
        return tag.mod_index

    if ctx.enforces_tag_rules and not is_exempt:
        require_allowed(ctx, repository.name, tag, target)

    time_ms = events.event_time(ctx)
    if tag.digest and not is_expiry:
        ctx.write(_UNTAG, time_ms, ctx.index, repository.id, tag.digest.packed)
    if subject := attachment_subject(tag.name):
        ctx.write(_FORGET_ATTACHMENT, subject.packed, repository.id, tag.name)  # A rollback must not undo this change.
    if target:
        ctx.write(_SET, repository.id, tag.name, ctx.index, time_ms, _setter(ctx), target.packed)
        _write_source_time(ctx, repository.id, tag, target)
    else:
        if tag.digest:
            ctx.write(_REMEMBER_TAG, tag.digest.packed, ctx.proposed_ms, repository.id, tag.name)
        ctx.write("DELETE FROM tags WHERE repository = ? AND name = ?", repository.id, tag.name)
        tombstones.add(ctx, repository.id, TAG, tag.name)

    count_change = bool(target) - bool(tag.digest)
    ctx.write(_TOUCH_REPOSITORY, time_ms, ctx.index, count_change, repository.id)

    event_type = EventType.TAG_SET if target else EventType.TAG_DELETED
    detail = MIRRORED_DETAIL if ctx.actor.is_mirror else detail
    events.record(
        ctx,
        event_type,
        repository.name,
        tag=tag.name,
        digest=target or tag.digest,
        previous=tag.digest,
        detail=detail,
        other_repository=other_repository,
    )
    return ctx.index


def set_tag(
    ctx: ApplyContext,
    repository: StoredRepository,
    tag: TagRow,
    target: Digest,
    detail: str = "",
    *,
    other_repository: str = "",
) -> int:
    """Write a tag that a client has named, as `write_tag` does.

    A tag that already has the target becomes the newest one, without an event. A copy from another registry does not
    have that effect, because the source's times order its tags.
    """
    is_copy = ctx.actor.source_time is not None or ctx.actor.is_mirror
    if tag.digest != target or is_copy or ctx.cluster_version < REPEATED_TAG_VERSION:
        return write_tag(ctx, repository, tag, target, detail, other_repository=other_repository)

    time_ms = events.event_time(ctx)
    ctx.write(_SET_AGAIN, ctx.index, time_ms, _setter(ctx), repository.id, tag.name)
    ctx.write(_TOUCH_REPOSITORY, time_ms, ctx.index, 0, repository.id)
    return ctx.index


def _setter(ctx: ApplyContext) -> str:
    return ctx.actor.name + (MIRRORED_SUFFIX if ctx.actor.is_mirror else "")


def _kind_of_change(tag: TagRow, target: Digest | None) -> TagChange:
    if target is None:
        return "delete"
    return "move" if tag.digest else "create"


def _write_source_time(ctx: ApplyContext, repository: int, tag: TagRow, target: Digest) -> bool:
    """Record the actor's source time if it applies to this change of the tag, and return whether it does."""
    source = ctx.actor.source_time
    if source is None:
        return False
    applies = {"created": tag.digest is None, "changed": tag.digest != target, "all": True}[source.applies_to]
    if applies:
        is_future = source.time_ms > events.event_time(ctx) + _MAX_SOURCE_SKEW_MS
        ctx.write(_SET_SOURCE_TIME, UNDATED if is_future else source.time_ms, ctx.index, repository, tag.name)
    return applies


def delete_tag(ctx: ApplyContext, command: DeleteTag) -> CommandResult:
    """Delete a tag, but keep the manifest that it points to."""
    repository = find_repository(ctx, command.repository)
    if repository is None:
        return ctx.not_found(ResultReason.REPOSITORY_UNKNOWN, mod_index=0)
    (tag,) = find_tags(ctx, repository, [command.tag])
    if tag.digest is None:
        return ctx.not_found(ResultReason.TAG_UNKNOWN, mod_index=tag.mod_index)
    if command.expected and tag.digest != command.expected:
        return ctx.conflict(tag.mod_index, (tag.digest,))
    return ctx.done(write_tag(ctx, StoredRepository(repository, command.repository), tag, None))

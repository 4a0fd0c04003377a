"""The command handlers that delete a repository and restore it, one batch at a time.

A batch deletes manifests only once no tag is left, so every tag stays pullable between two batches. The events of a
deletion list what it removed. Its row in `repository_deletions` has the range of those events, and keeps the texts.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from consensus.model.names import Digest, Tag
from consensus.model.rules import PINS_BY_REPOSITORY, attachment_subject
from consensus.state.apply import events, history, manifests, removal, resources, tags
from consensus.state.apply.context import ApplyContext, StoredRepository, find_content, find_repository
from consensus.state.apply.repositories.descriptions import write_texts
from consensus.state.commands.base import CommandResult, ResultReason
from consensus.state.commands.images import RemovalStep, RestoreImages
from consensus.state.commands.repositories import DeleteRepository, RestoreRepository
from consensus.state.read.catalog import RepositoryTexts, read_texts
from consensus.state.read.events import EventType
from consensus.version import REPOSITORY_ATTACHMENTS_VERSION

BATCH_SIZE = 100  # Tags and manifests. All other writes wait for a batch.
BATCH_BYTES = 64 * 1024  # A batch ends once its manifests have this size, which bounds their references.
MAX_SCANNED_EVENTS = 50_000
MAX_SUBJECT_DEPTH = 3  # As in the countersignature of the signature of an image's SBOM.
MAX_ATTACHMENT_TAGS = 100  # For each subject.

_SELECT = (
    "SELECT id, repository, last_cursor, time_ms, is_open, tags, manifests, description, readme"
    " FROM repository_deletions WHERE repository = ?"
)
_TAGS = (
    "SELECT name, digest, mod_index FROM tags CROSS JOIN contents ON id = content WHERE repository = ?"
    " ORDER BY name LIMIT ?"
)
# The newest come first, so that a restore usually reaches the children of an index before the index.
_MANIFESTS = (
    "SELECT content, digest, size_bytes FROM manifests CROSS JOIN contents ON id = content WHERE repository = ?"
    " ORDER BY content DESC LIMIT ?"
)
_SUBJECT = "SELECT subject FROM manifests WHERE content = ? AND repository = ?"
_DELETED_ATTACHMENT_TAGS = (
    "SELECT tag, digest FROM events INDEXED BY events_by_tag WHERE repository = ?1 AND tag <> '' AND tag >= ?2"
    " AND tag < ?2 || '/' AND type = 'tag.deleted' AND detail = ?3 ORDER BY tag, cursor LIMIT ?4"
)
_REMOVALS = (
    "SELECT cursor, tag, digest FROM events WHERE cursor BETWEEN ? AND ? AND detail = ?"
    " AND type IN ('tag.deleted', 'manifest.deleted') ORDER BY cursor DESC LIMIT ?"
)


class _Deletion(NamedTuple):
    """A row of `repository_deletions`. The events from `id` to `last_cursor` have not been undone yet."""

    id: int
    repository: int
    last_cursor: int = 0
    time_ms: int = 0
    is_open: bool = True  # Whether the next `DeleteRepository` continues it.
    tags: int = 0
    manifests: int = 0
    description: str = ""
    readme: str = ""

    @property
    def detail(self) -> str:
        return f"repository deletion {self.id}"


def delete_repository(ctx: ApplyContext, command: DeleteRepository) -> CommandResult:
    """Delete the next batch. A pin that has not expired is a conflict, and an immutable tag is a violation."""
    pins = ctx.indexed(PINS_BY_REPOSITORY).group(command.repository.value)
    is_pinned = any(pin.expires_ms > ctx.proposed_ms for pin in pins.values())
    if is_pinned or find_repository(ctx, command.repository) != command.repository_id:
        return resources.conflict(ctx)

    repository = StoredRepository(command.repository_id, command.repository)
    texts = read_texts(ctx.connection, repository.id)
    if _is_empty(ctx, repository.id) and not any(texts):
        return ctx.not_found(ResultReason.REPOSITORY_UNKNOWN, mod_index=ctx.index)

    time_ms = max(ctx.proposed_ms, events.last_event(ctx).time_ms)  # A slow clock must not shorten the rollback window.
    deletion = _delete_batch(ctx, repository, _open_deletion(ctx, repository.id))
    if _is_empty(ctx, repository.id):
        ctx.write("UPDATE repositories SET is_removed = 1, tags_mod_index = ? WHERE id = ?", ctx.index, repository.id)
        write_texts(ctx, repository.id, RepositoryTexts())
        deletion = deletion._replace(is_open=False, description=texts.description, readme=texts.readme)
        events.record(ctx, EventType.REPOSITORY_DELETED, repository.name, detail=deletion.detail)

    _save(ctx, deletion._replace(last_cursor=events.last_event(ctx).cursor, time_ms=time_ms))
    return ctx.done(ctx.index, created=not deletion.is_open)


def _is_empty(ctx: ApplyContext, repository: int) -> bool:
    return not ctx.rows(_MANIFESTS, repository, 1)


def _open_deletion(ctx: ApplyContext, repository: int) -> _Deletion:
    newest = ctx.row(f"{_SELECT} ORDER BY id DESC LIMIT 1", repository)
    if newest and _Deletion(*newest).is_open:
        return _Deletion(*newest)
    return _Deletion(events.last_event(ctx).cursor + 1, repository)


def _save(ctx: ApplyContext, deletion: _Deletion) -> None:
    ctx.write(
        "INSERT OR REPLACE INTO repository_deletions (id, repository, last_cursor, time_ms, is_open, tags, manifests,"
        " description, readme) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)",
        *deletion,
    )


def _delete_batch(ctx: ApplyContext, repository: StoredRepository, deletion: _Deletion) -> _Deletion:
    """Delete tags and then manifests, and return the deletion with its new counts."""
    tag_rows = ctx.rows(_TAGS, repository.id, BATCH_SIZE)
    for name, packed, mod_index in tag_rows:
        tag = tags.TagRow(name, Digest.from_bytes(packed), mod_index)
        tags.write_tag(ctx, repository, tag, None, deletion.detail)

    manifest_count = 0
    total_bytes = 0
    for content, packed, size_bytes in ctx.rows(_MANIFESTS, repository.id, BATCH_SIZE - len(tag_rows)):
        digest = Digest.from_bytes(packed)
        if ctx.cluster_version >= REPOSITORY_ATTACHMENTS_VERSION:
            sizes = _remove_after_subjects(ctx, repository, digest, deletion.detail)
        else:
            manifests.remove_manifest(ctx, repository, content, digest, deletion.detail)
            sizes = [size_bytes]
        manifest_count += len(sizes)
        total_bytes += sum(sizes)
        if total_bytes >= BATCH_BYTES:
            break
    return deletion._replace(tags=deletion.tags + len(tag_rows), manifests=deletion.manifests + manifest_count)


def _remove_after_subjects(
    ctx: ApplyContext, repository: StoredRepository, digest: Digest, detail: str, depth: int = 0
) -> list[int]:
    """Delete a manifest unless it is deleted, and return the sizes of the manifests that this has deleted.

    Its subject goes first, because only a deleted manifest can list the attachments that come back with it.
    """
    content = find_content(ctx, digest)
    row = ctx.row(_SUBJECT, content.id, repository.id) if content else None
    if content is None or row is None:
        return []

    (subject,) = row
    sizes = [content.size_bytes]
    if subject and depth < MAX_SUBJECT_DEPTH:
        sizes += _remove_after_subjects(ctx, repository, Digest.from_bytes(subject), detail, depth + 1)

    manifests.remove_manifest(ctx, repository, content.id, digest, detail)
    if subject:
        removal.remember_attachment(ctx, repository.id, subject, digest.packed)
    tag_prefix = f"{digest.algorithm}-{digest.hex}"
    for tag, target in ctx.rows(
        _DELETED_ATTACHMENT_TAGS, repository.name.value, tag_prefix, detail, MAX_ATTACHMENT_TAGS
    ):
        if attachment_subject(tag) == digest:
            removal.remember_attachment(ctx, repository.id, digest.packed, target, tag)
    return sizes


def restore_repository(ctx: ApplyContext, command: RestoreRepository) -> CommandResult:
    """Undo the newest removals that remain of a deletion. Tags and texts that have been set since then stay."""
    deletion = _find_deletion(ctx, command)
    if deletion is None:
        return ctx.not_found(ResultReason.REPOSITORY_UNKNOWN, mod_index=ctx.index)

    reason = f"undo of {deletion.detail}"
    for limit in (BATCH_SIZE, 1):  # A step that is too large by itself is skipped.
        steps, last_cursor = _next_steps(ctx, deletion, limit)
        result = history.restore_images(ctx, RestoreImages(command.repository, tuple(steps), reason, command.sparse))
        if result.reason is not ResultReason.TOO_MANY_REFERENCES:
            break
    if result.reason is ResultReason.UNFINISHED:
        _save(ctx, deletion._replace(is_open=False))
        return result

    is_complete = last_cursor < deletion.id
    if is_complete:
        ctx.write("DELETE FROM repository_deletions WHERE id = ?", deletion.id)
        newer = read_texts(ctx.connection, deletion.repository)
        texts = RepositoryTexts(newer.description or deletion.description, newer.readme or deletion.readme)
        write_texts(ctx, deletion.repository, texts)
        events.record(ctx, EventType.REPOSITORY_RESTORED, command.repository, detail=reason)
    else:
        _save(ctx, deletion._replace(last_cursor=last_cursor, is_open=False))

    return _restore_result(ctx, deletion, steps, is_complete=is_complete)


def preview_restore_repository(ctx: ApplyContext, command: RestoreRepository) -> list[CommandResult]:
    """Return the result that `restore_repository` would have for each remaining batch. This changes nothing.

    Raises:
        TagRuleBroken: a rule would refuse a batch.
    """
    results = []
    visited: set[tuple[int, Digest]] = set()
    deletion = _find_deletion(ctx, command)
    while deletion and deletion.last_cursor >= deletion.id:
        steps, last_cursor = _next_steps(ctx, deletion, BATCH_SIZE)
        batch = RestoreImages(command.repository, tuple(steps), deletion.detail, command.sparse)
        undone = history.preview_restore_images(ctx, batch, deletion.repository, visited)

        others = [step for step in steps if step not in undone]
        results.append(_restore_result(ctx, deletion, others, is_complete=last_cursor < deletion.id))
        deletion = deletion._replace(last_cursor=last_cursor)
    return results


def _find_deletion(ctx: ApplyContext, command: RestoreRepository) -> _Deletion | None:
    row = ctx.row(f"{_SELECT} AND id = ?", find_repository(ctx, command.repository), command.deletion)
    return _Deletion(*row) if row else None


def _restore_result(
    ctx: ApplyContext, deletion: _Deletion, steps: list[RemovalStep], *, is_complete: bool
) -> CommandResult:
    """Return the result of a batch, which lists those of `steps` that are not restored."""
    skipped = [step for step in steps if not _is_restored(ctx, deletion.repository, step)]
    return replace(
        ctx.done(ctx.index, created=is_complete),
        tags=tuple(step.tag for step in skipped if step.tag),
        digests=tuple(step.digest for step in skipped if not step.tag),
    )


def _next_steps(ctx: ApplyContext, deletion: _Deletion, limit: int) -> tuple[list[RemovalStep], int]:
    """Return up to `limit` removals, newest first, and the cursor at which the next batch starts."""
    first_cursor = max(deletion.id, deletion.last_cursor - MAX_SCANNED_EVENTS)
    steps = []
    total_bytes = 0
    for cursor, tag, packed in ctx.rows(_REMOVALS, first_cursor, deletion.last_cursor, deletion.detail, limit):
        digest = Digest.from_bytes(packed)
        steps.append(RemovalStep(Tag(tag) if tag else None, digest))
        content = None if tag else find_content(ctx, digest)
        total_bytes += content.size_bytes if content else 0
        if total_bytes >= BATCH_BYTES or len(steps) == limit:
            return steps, cursor - 1
    return steps, first_cursor - 1


def _is_restored(ctx: ApplyContext, repository: int, step: RemovalStep) -> bool:
    if step.tag is None:
        return manifests.find_live_content(ctx.connection, repository, step.digest) is not None
    (tag,) = tags.find_tags(ctx, repository, [step.tag])
    return tag.digest == step.digest

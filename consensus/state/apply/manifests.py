"""The command handlers that stage, put and delete manifests.

A row of `manifests` is inserted and deleted together with its rows in `manifest_blobs`, `manifest_children` and
`referrers`. A deleted manifest moves to `deleted_manifests` (see `consensus.state.apply.history`).
"""

from __future__ import annotations

import hashlib
from collections import Counter
from typing import NamedTuple

import msgpack
from msgspec.structs import replace

from consensus.db.metadata_prices import REFERENCE_BYTES
from consensus.errors import InvalidCommand
from consensus.model.manifest import ManifestFacts, is_opaque
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.projects import project_of
from consensus.state.apply import events, gc, intents, tags, tombstones
from consensus.state.apply.context import (
    ApplyContext,
    StoredContent,
    StoredRepository,
    find_content,
    find_repository,
    get_or_create_repository,
)
from consensus.state.commands.base import CommandResult, ResultReason, ResultStatus
from consensus.state.commands.codec import decode_staged_put
from consensus.state.commands.manifests import DeleteManifest, PutManifest, PutStagedManifest, StageContent
from consensus.state.read import reachability
from consensus.state.read.events import EventType
from consensus.state.read.rows import select_in
from consensus.state.read.tombstones import MANIFEST, SUBJECT
from consensus.system import sqlite

# Staged parts of large manifests are kept for an hour of log time, within limits on their total size and count.

STAGED_TTL_MS = 3600 * 1000
MAX_STAGED_BYTES = 64 * 1024 * 1024
MAX_STAGED_PARTS = 2048


_HELM_CHART = "application/vnd.cncf.helm.config.v1+json"
_MAX_CHEAP_BYTES = 16 * 1024
_MAX_CHEAP_TAGS = 10
_MAX_IMAGE_BYTES = 2**62  # Nested indexes that share children could otherwise overflow the total.
_PUT = (
    "INSERT INTO manifests (content, repository, media_type, subject, mod_index, artifact_type, image_bytes, time_ms,"
    " actor) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?) ON CONFLICT DO UPDATE SET"
    " (media_type, subject, mod_index, artifact_type, image_bytes)"
    " = (excluded.media_type, excluded.subject, excluded.mod_index, excluded.artifact_type, excluded.image_bytes)"
)
_SIZES = (
    "SELECT size_bytes FROM contents WHERE id = ?1"
    " UNION ALL SELECT b.size_bytes FROM manifest_blobs n CROSS JOIN blobs b ON b.id = n.blob"
    " WHERE n.content = ?1 AND n.repository = ?2"
    " UNION ALL SELECT m.image_bytes FROM manifest_children k CROSS JOIN contents c ON c.digest = k.child"
    " CROSS JOIN manifests m ON m.content = c.id AND m.repository = ?2 WHERE k.content = ?1 AND k.repository = ?2"
)
_KEEP_DELETED = (
    "INSERT INTO deleted_manifests (content, repository, time_ms, media_type, artifact_type, subject, annotations,"
    " children) SELECT content, repository, ?3, media_type, artifact_type, subject, (SELECT"
    " annotations FROM referrers f WHERE f.repository = ?2 AND f.subject = m.subject AND f.digest = ?4), ?5"
    " FROM manifests m WHERE content = ?1 AND repository = ?2"
)
_SAVE_PULL = (
    "UPDATE deleted_manifests SET pulled_ms = (SELECT pulled_ms FROM manifests WHERE content = ?1 AND repository = ?2)"
    " WHERE content = ?1 AND repository = ?2"
)
_RESTORE_PULL = (
    "UPDATE manifests SET pulled_ms = d.pulled_ms FROM deleted_manifests d"
    " WHERE d.content = ?1 AND d.repository = ?2 AND manifests.content = ?1 AND manifests.repository = ?2"
)
_SAVE_PUSH = (
    "UPDATE deleted_manifests SET (first_ms, actor, written_index) = (SELECT coalesce(first_ms, time_ms), actor,"
    " mod_index FROM manifests WHERE content = ?1 AND repository = ?2) WHERE content = ?1 AND repository = ?2"
)
_SAVED_PUSH = "SELECT coalesce(first_ms, time_ms), actor FROM deleted_manifests WHERE content = ? AND repository = ?"
_RESTORE_PUSH = "UPDATE manifests SET first_ms = ?, actor = ? WHERE content = ? AND repository = ?"
_REPEAT_PUSH = (
    "UPDATE manifests SET used_index = ?, repushed_ms = max(repushed_ms, ?) WHERE content = ? AND repository = ?"
)
_SET_CHART_PUSHER = "UPDATE manifests SET chart_pusher = ? WHERE content = ? AND repository = ?"
_TOUCH_OWN_REFERRERS = (
    "UPDATE subjects SET mod_index = ? WHERE repository = ? AND digest = (SELECT digest FROM contents WHERE id = ?)"
)
_FORGET_REFERRER = (
    "DELETE FROM deleted_attachments WHERE content = (SELECT id FROM contents WHERE digest = ?) AND repository = ?"
    " AND tag = '' AND digest = ?"
)
_FORGET_SUBJECT = (
    "DELETE FROM subjects WHERE repository = ?1 AND digest = ?2"
    " AND NOT EXISTS (SELECT 1 FROM referrers WHERE repository = ?1 AND subject = ?2)"
)
_ADD_BLOBS = "INSERT OR IGNORE INTO manifest_blobs (repository, blob, content) SELECT ?, id, ? FROM blobs WHERE id IN"
_CHARGE = "UPDATE repositories SET metadata_bytes = metadata_bytes + ? WHERE id = ?"
_COUNT = "UPDATE repositories SET manifests = manifests + ?, updated_ms = ? WHERE id = ?"
_REPOSITORY_MANIFESTS = "SELECT manifests FROM repositories WHERE id = ?"


def stage(ctx: ApplyContext, command: StageContent) -> CommandResult:
    """Store one part of a manifest, replacing any earlier part with the same number.

    Expired parts are deleted, and so are the largest project's oldest parts while the staging limits are exceeded.
    """
    ctx.write("DELETE FROM staged WHERE time_ms < ?", ctx.now_ms - STAGED_TTL_MS)
    key = (command.repository.value, command.digest.packed)
    ctx.write(
        "DELETE FROM staged WHERE repository = ? AND digest = ? AND (part = ? OR parts <> ?)",
        *key,
        command.part,
        command.parts,
    )
    ctx.write(
        "INSERT INTO staged (entry, repository, digest, part, parts, time_ms, content) VALUES (?, ?, ?, ?, ?, ?, ?)",
        ctx.index,
        *key,
        command.part,
        command.parts,
        ctx.now_ms,
        command.content,
    )
    _drop_oldest(ctx)
    return ctx.done(0)


def assemble_staged(ctx: ApplyContext, repository: RepositoryName, digest: Digest) -> bytes | None:
    """Return the content assembled from its staged parts, or None if a part is missing."""
    rows = ctx.rows(
        "SELECT parts, content FROM staged WHERE repository = ? AND digest = ? ORDER BY part",
        repository.value,
        digest.packed,
    )
    expected_parts = rows[0][0] if rows else None
    if len(rows) != expected_parts:
        return None
    return b"".join(content for _, content in rows)


def drop_staged(ctx: ApplyContext, repository: RepositoryName, digest: Digest) -> None:
    """Delete the staged parts of one manifest."""
    ctx.write("DELETE FROM staged WHERE repository = ? AND digest = ?", repository.value, digest.packed)


def _drop_oldest(ctx: ApplyContext) -> None:
    total, count = ctx.row("SELECT sum(length(content)), count(*) FROM staged")
    while total > MAX_STAGED_BYTES or count > MAX_STAGED_PARTS:
        entry, size = _next_to_drop(ctx)
        ctx.write("DELETE FROM staged WHERE entry = ?", entry)
        total -= size
        count -= 1


def _next_to_drop(ctx: ApplyContext) -> tuple[int, int]:
    """Return the entry and the size in bytes of the oldest part of the project that uses the most staging space."""
    parts = ctx.rows("SELECT entry, length(content), repository FROM staged ORDER BY entry")
    used = Counter[str]()
    for _, size, repository in parts:
        used[project_of(repository)] += max(size, MAX_STAGED_BYTES // MAX_STAGED_PARTS)
    ((largest, _),) = used.most_common(1)

    parts = [part for part in parts if project_of(part[2]) == largest]
    entry, size, _ = parts[0]
    return entry, size


class ManifestRows(NamedTuple):
    """A manifest to write, with the ids of its repository, its content and its blobs. `facts.blobs` is not used."""

    repository: int
    content: int
    digest: Digest
    facts: ManifestFacts
    blobs: list[int]


class _StoredManifest(NamedTuple):
    media_type: str
    subject: bytes | None
    mod_index: int


class _References(NamedTuple):
    blobs: list[int]
    missing: list[Digest]  # Blobs and child manifests that are not in the repository.
    mod_index: int  # The highest mod index of the blobs and manifests that were found.


def put_manifest(ctx: ApplyContext, command: PutManifest) -> CommandResult:
    """Atomically make the manifest visible and point its tags at it."""
    if command.pending and intents.apply_records(ctx, command.pending).status is not ResultStatus.DONE:
        digests = [record.blob.digest for record in command.pending]
        return ctx.not_found(ResultReason.BLOB_UNKNOWN, digests, mod_index=ctx.index)

    stored = find_content(ctx, command.digest)
    content = command.content
    if content is None and stored is None:
        content = assemble_staged(ctx, command.repository, command.digest)
        if content is None:
            return ctx.rejected(ResultReason.STAGE_INCOMPLETE, mod_index=ctx.index)
    if not _content_matches(command, content, stored.size_bytes if stored else 0):
        drop_staged(ctx, command.repository, command.digest)
        mod_index = 0 if command.content is not None else ctx.index
        return ctx.rejected(ResultReason.SIZE_MISMATCH, [command.digest], mod_index=mod_index)

    repository = find_repository(ctx, command.repository)
    references = _find_references(ctx, repository, command)
    if references.missing:
        return ctx.not_found(ResultReason.BLOB_UNKNOWN, references.missing, mod_index=ctx.index if repository else 0)

    refusal = _check_pullable(ctx, repository, command, stored) if repository else None
    if refusal:
        return refusal

    tag_rows = tags.find_tags(ctx, repository, command.tags)
    for tag in tag_rows:
        if _fails_precondition(tag, command):
            return ctx.conflict(tag.mod_index, (tag.digest,) if tag.digest else ())

    if stored:
        _restore_content(ctx, stored.id, command)
    if command.content is None:
        drop_staged(ctx, command.repository, command.digest)
    repository = repository or get_or_create_repository(ctx, command.repository)
    content_id = stored.id if stored else _insert_content(ctx, command.digest, content or b"")
    rows = ManifestRows(repository, content_id, command.digest, command.facts, references.blobs)
    mod_index, created = write_manifest(ctx, rows)
    if mod_index == ctx.index:
        events.record(ctx, EventType.MANIFEST_PUSHED, command.repository, digest=command.digest)

    if not created:
        record_repeated_push(ctx, repository, content_id, by_digest=not command.tags)
    if command.pending:
        mod_index = ctx.index  # The member deletes the records' files when this index is stable.
    if command.facts.artifact_type == _HELM_CHART:
        ctx.write(_SET_CHART_PUSHER, None if command.tags else ctx.actor.name, content_id, repository)
        mod_index = ctx.index  # Helm's next request can reach any member, and depends on this column.

    target = StoredRepository(repository, command.repository)
    tag_indexes = [tags.set_tag(ctx, target, tag, command.digest) for tag in tag_rows]
    return ctx.done(max(mod_index, references.mod_index, *tag_indexes), created=created)


def put_staged_manifest(ctx: ApplyContext, command: PutStagedManifest) -> CommandResult:
    """Apply a `PutManifest` that was staged because it does not fit in one log entry."""
    encoded = assemble_staged(ctx, command.repository, command.command_digest)
    if encoded is None:
        return ctx.rejected(ResultReason.STAGE_INCOMPLETE, mod_index=ctx.index)

    drop_staged(ctx, command.repository, command.command_digest)
    try:
        put = decode_staged_put(encoded) if hashlib.sha256(encoded).hexdigest() == command.command_digest.hex else None
    except InvalidCommand:
        put = None
    if put is None or put.repository != command.repository or put.pending:
        return ctx.rejected(ResultReason.MALFORMED, mod_index=0)
    return put_manifest(ctx, put)


def delete_manifest(ctx: ApplyContext, command: DeleteManifest) -> CommandResult:
    """Delete a manifest from the repository, together with its tags and its entry in the referrers list."""
    repository = find_repository(ctx, command.repository)
    if repository is None:
        return ctx.not_found(ResultReason.REPOSITORY_UNKNOWN, mod_index=0)

    content = find_live_content(ctx.connection, repository, command.digest)
    if content is None:
        return ctx.not_found(ResultReason.MANIFEST_UNKNOWN, [command.digest], mod_index=ctx.index)
    if ctx.actor.cheap_only and not _is_cheap_to_delete(ctx, repository, content):
        return _limit_exceeded(ctx)
    if refusal := _check_not_in_use(ctx, repository, command.digest):
        return refusal
    remove_manifest(ctx, StoredRepository(repository, command.repository), content, command.digest)
    return ctx.done(ctx.index)


def find_live_content(connection: sqlite.Connection, repository: int, digest: Digest) -> int | None:
    """Return the id of a manifest's content, or None if the repository lacks the manifest or has deleted it."""
    query = "SELECT id FROM contents CROSS JOIN manifests ON content = id AND repository = ? WHERE digest = ?"
    row = connection.execute(query, (repository, digest.packed)).fetchone()
    return row[0] if row else None


def _find_manifest(ctx: ApplyContext, repository: int, content: int) -> _StoredManifest | None:
    query = "SELECT media_type, subject, mod_index FROM manifests WHERE content = ? AND repository = ?"
    row = ctx.row(query, content, repository)
    return _StoredManifest(*row) if row else None


def remove_manifest(
    ctx: ApplyContext, repository: StoredRepository, content: int, digest: Digest, detail: str = ""
) -> None:
    """Delete a manifest and its tags, and keep it for a rollback."""
    key = (content, repository.id)
    _keep_deleted(ctx, repository.id, content, digest)
    query = (
        "SELECT name, mod_index FROM tags INDEXED BY tags_by_content WHERE repository = ? AND content = ? ORDER BY name"
    )
    for tag, mod_index in ctx.rows(query, repository.id, content):
        tags.write_tag(ctx, repository, tags.TagRow(tag, digest, mod_index), None)

    ((subject,),) = ctx.rows("DELETE FROM manifests WHERE content = ? AND repository = ? RETURNING subject", *key)
    _remove_references(ctx, repository.id, content, digest, subject)
    tombstones.add(ctx, repository.id, MANIFEST, digest.packed)
    # The referrers of a deleted manifest are not listed.
    ctx.write(_TOUCH_OWN_REFERRERS, ctx.index, repository.id, content)
    ctx.write(_FORGET_REFERRER, subject, repository.id, digest.packed)  # The record of an earlier removal.
    _count_manifest(ctx, repository.id, -1, events.event_time(ctx))
    events.record(ctx, EventType.MANIFEST_DELETED, repository.name, digest=digest, detail=detail)


def record_repeated_push(ctx: ApplyContext, repository: int, content: int, *, by_digest: bool) -> None:
    """Keep retention from removing a manifest that was pushed again. After a push by digest, an index may follow."""
    ctx.write(_REPEAT_PUSH, ctx.index, events.event_time(ctx) if by_digest else 0, content, repository)


def expire_deleted(ctx: ApplyContext, repository: int, content: int) -> bool:
    """Remove a deleted manifest permanently, and its content if nothing else uses it. Return whether it existed."""
    existed = _forget_deleted(ctx, repository, content)
    ctx.write(
        "DELETE FROM contents WHERE id = ?1 AND NOT EXISTS (SELECT 1 FROM manifests WHERE content = ?1)"
        " AND NOT EXISTS (SELECT 1 FROM deleted_manifests WHERE content = ?1)",
        content,
    )
    return existed


def _forget_deleted(ctx: ApplyContext, repository: int, content: int) -> bool:
    """Remove the record of a deleted manifest, and return whether there was one."""
    if not ctx.write("DELETE FROM deleted_manifests WHERE content = ? AND repository = ?", content, repository):
        return False
    ctx.write("DELETE FROM deleted_manifest_blobs WHERE content = ? AND repository = ?", content, repository)
    ctx.write("DELETE FROM deleted_attachments WHERE content = ? AND repository = ?", content, repository)
    ctx.write(_TOUCH_OWN_REFERRERS, ctx.index, repository, content)
    return True


def _check_pullable(
    ctx: ApplyContext, repository: int, command: PutManifest, stored: StoredContent | None
) -> CommandResult | None:
    """Return a refusal if the push would create an image that cannot be pulled, or would break another tag."""
    if command.facts.manifests and not command.sparse:
        children = command.facts.manifests
        missing = reachability.missing_descendants(
            ctx.connection, repository, children, cheap_only=ctx.actor.cheap_only
        )
        if missing is None:
            return _limit_exceeded(ctx)
        if missing:
            return ctx.not_found(ResultReason.BLOB_UNKNOWN, missing, mod_index=ctx.index)
    if not stored:
        return None

    existing = _find_manifest(ctx, repository, stored.id)
    if existing is None or existing.media_type == command.facts.media_type:
        return None
    if is_opaque(existing.media_type) and not ctx.rules().protecting(command.repository.value):
        return None

    # With another media type, the manifest could lose its references, and clients could reject it.
    own_tags = reachability.tags_of(ctx.connection, repository, stored.id, len(command.tags) + 1)
    if other_tags := [tag for tag in own_tags if tag not in command.tags]:
        return _in_use(ctx, other_tags)

    for tag in own_tags:
        if violation := tags.check_tag(ctx, command.repository.value, tag.value, "move"):
            raise tags.TagRuleBroken(violation)
    return _check_not_in_use(ctx, repository, command.digest)


def _check_not_in_use(ctx: ApplyContext, repository: int, digest: Digest) -> CommandResult | None:
    """Return a refusal if a tagged index contains the manifest at any depth."""
    needed_by = reachability.tags_of_ancestors(ctx.connection, repository, digest, cheap_only=ctx.actor.cheap_only)
    if needed_by is None:
        return _limit_exceeded(ctx)
    return _in_use(ctx, needed_by) if needed_by else None


def _limit_exceeded(ctx: ApplyContext) -> CommandResult:
    if ctx.actor.cheap_only:
        return ctx.rejected(ResultReason.TOO_COSTLY, mod_index=0)
    return ctx.rejected(ResultReason.TOO_MANY_REFERENCES, mod_index=ctx.index)


def _is_cheap_to_delete(ctx: ApplyContext, repository: int, content: int) -> bool:
    """Return whether a manifest has few tags, and is too small to have many references."""
    (size_bytes,) = ctx.row("SELECT size_bytes FROM contents WHERE id = ?", content)
    own_tags = reachability.tags_of(ctx.connection, repository, content, _MAX_CHEAP_TAGS + 1)
    return size_bytes <= _MAX_CHEAP_BYTES and len(own_tags) <= _MAX_CHEAP_TAGS


def _in_use(ctx: ApplyContext, needed_by: list[Tag]) -> CommandResult:
    result = ctx.rejected(ResultReason.MANIFEST_IN_USE, mod_index=ctx.index)
    return replace(result, tags=tuple(needed_by[: reachability.MAX_TAGS]))


def _count_manifest(ctx: ApplyContext, repository: int, change: int, time_ms: int) -> None:
    """Count an added or deleted manifest. A repository's first and last manifests change the catalog."""
    ctx.write(_COUNT, change, time_ms, repository)

    (count,) = ctx.row(_REPOSITORY_MANIFESTS, repository)
    was_empty = count == change
    if was_empty or count == 0:
        ctx.catalog_mod_index = ctx.index


def _keep_deleted(ctx: ApplyContext, repository: int, content: int, digest: Digest) -> None:
    """Record everything that is needed to restore a manifest that is about to be deleted."""
    key = (content, repository)
    rows = ctx.rows("SELECT child FROM manifest_children WHERE content = ? AND repository = ? ORDER BY child", *key)
    children = msgpack.packb([child for (child,) in rows])
    time_ms = max(ctx.proposed_ms, events.last_event(ctx).time_ms)  # A slow clock must not shorten the rollback window.
    ctx.write(_KEEP_DELETED, *key, time_ms, digest.packed, children)
    ctx.write(_SAVE_PULL, *key)
    ctx.write(_SAVE_PUSH, *key)
    query = (
        "INSERT INTO deleted_manifest_blobs (repository, blob, content)"
        " SELECT repository, blob, content FROM manifest_blobs WHERE content = ? AND repository = ?"
    )
    ctx.write(query, *key)


def _content_matches(command: PutManifest, content: bytes | None, stored_bytes: int) -> bool:
    if content is None:
        return command.size_bytes == stored_bytes
    return len(content) == command.size_bytes and command.digest.matches(content)


def _restore_content(ctx: ApplyContext, content_id: int, command: PutManifest) -> None:
    """Replace stored bytes that have been damaged with those of a repeated push. An intact state does not change."""
    content = command.content
    if content is None:
        content = assemble_staged(ctx, command.repository, command.digest)
        if content is None or not command.digest.matches(content):
            return
    ctx.write("UPDATE contents SET bytes = ?1 WHERE id = ?2 AND bytes IS NOT ?1", content, content_id)


def _find_references(ctx: ApplyContext, repository: int | None, command: PutManifest) -> _References:
    facts = command.facts
    query = (
        "SELECT digest, id, l.mod_index FROM blobs CROSS JOIN links l ON repository = ? AND blob = id WHERE digest IN"
    )
    packed_digests = [digest.packed for digest in facts.blobs]
    blobs = {
        digest: (blob, mod_index)
        for digest, blob, mod_index in select_in(ctx.connection, query, (repository,), packed_digests)
    }
    missing = [digest for digest, packed in zip(facts.blobs, packed_digests, strict=True) if packed not in blobs]
    mod_indexes = [mod_index for _, mod_index in blobs.values()]
    if facts.manifests and not command.sparse:
        query = (
            "SELECT digest, mod_index FROM contents CROSS JOIN manifests ON content = id AND repository = ?"
            " WHERE digest IN"
        )
        packed_digests = [digest.packed for digest in facts.manifests]
        children = dict(select_in(ctx.connection, query, (repository,), packed_digests))
        missing += [
            digest for digest, packed in zip(facts.manifests, packed_digests, strict=True) if packed not in children
        ]
        mod_indexes.append(ctx.index)  # The result also depends on the descendants of the children.
    return _References([blob for blob, _ in blobs.values()], missing, max(mod_indexes, default=0))


def _fails_precondition(tag: tags.TagRow, command: PutManifest) -> bool:
    if tag.digest == command.digest:
        return False
    if command.create_only:
        return tag.digest is not None
    return command.expected not in (None, tag.digest)


def _insert_content(ctx: ApplyContext, digest: Digest, content: bytes) -> int:
    return ctx.insert(
        "INSERT INTO contents (digest, size_bytes, bytes) VALUES (?, ?, ?)", digest.packed, len(content), content
    )


def write_manifest(ctx: ApplyContext, rows: ManifestRows) -> tuple[int, bool]:
    """Write the manifest's rows, and return its mod index and whether it is new to the repository.

    The most recently pushed media type wins. If the manifest is pushed again with the same media type, it references
    the union of the blobs of all those pushes, because some blobs may have been uploaded only in between.
    """
    repository, content, digest, facts, blobs = rows
    existing = _find_manifest(ctx, repository, content)
    if existing and existing.media_type != facts.media_type:
        _remove_references(ctx, repository, content, digest, existing.subject)

    has_new_references = _add_references(ctx, repository, content, facts, blobs)
    if existing and existing.media_type == facts.media_type and not has_new_references:
        return existing.mod_index, False

    subject = facts.subject.packed if facts.subject else None
    time_ms = events.event_time(ctx)
    image_bytes = min(sum(size for (size,) in ctx.rows(_SIZES, content, repository)), _MAX_IMAGE_BYTES)
    details = (facts.artifact_type, image_bytes, time_ms, ctx.actor.name)
    ctx.write(_PUT, content, repository, facts.media_type, subject, ctx.index, *details)

    if existing is None:
        _count_manifest(ctx, repository, 1, time_ms)
        ctx.write(_RESTORE_PULL, content, repository)
        _forget_deleted(ctx, repository, content)

    if subject:
        annotations = msgpack.packb(facts.annotations)
        referrer = (repository, subject, digest.packed, content, facts.artifact_type, annotations)
        ctx.write(
            "INSERT OR REPLACE INTO referrers (repository, subject, digest, content, artifact_type, annotations)"
            " VALUES (?, ?, ?, ?, ?, ?)",
            *referrer,
        )
        _touch_subject(ctx, repository, subject)
    return ctx.index, existing is None


def restore_manifest(ctx: ApplyContext, rows: ManifestRows) -> None:
    """Write a deleted manifest again, with the pusher and the time of its push."""
    key = (rows.content, rows.repository)
    push = ctx.row(_SAVED_PUSH, *key)
    write_manifest(ctx, rows)
    if push:
        ctx.write(_RESTORE_PUSH, *push, *key)


def _add_references(ctx: ApplyContext, repository: int, content: int, facts: ManifestFacts, blobs: list[int]) -> bool:
    """Add references from the manifest to its blobs and children, and return whether any is new."""
    before = ctx.connection.total_changes()
    added = ctx.write_in(_ADD_BLOBS, (repository, content), blobs)
    if added:
        ctx.write(_CHARGE, added * REFERENCE_BYTES, repository)
    if facts.manifests:
        children = [(content, repository, child.packed) for child in facts.manifests]
        ctx.write_many(
            "INSERT OR IGNORE INTO manifest_children (content, repository, child) VALUES (?, ?, ?)", children
        )
    is_new = ctx.connection.total_changes() > before
    gc.unmark(ctx, repository, blobs)
    return is_new


def _remove_references(ctx: ApplyContext, repository: int, content: int, digest: Digest, subject: bytes | None) -> None:
    ctx.write("DELETE FROM manifest_blobs WHERE content = ? AND repository = ?", content, repository)
    ctx.write("DELETE FROM manifest_children WHERE content = ? AND repository = ?", content, repository)
    if subject is not None:
        ctx.write(
            "DELETE FROM referrers WHERE repository = ? AND subject = ? AND digest = ?",
            repository,
            subject,
            digest.packed,
        )
        _touch_subject(ctx, repository, subject)
        if ctx.write(_FORGET_SUBJECT, repository, subject):
            tombstones.add(ctx, repository, SUBJECT, subject)


def _touch_subject(ctx: ApplyContext, repository: int, subject: bytes) -> None:
    ctx.write(
        "INSERT OR REPLACE INTO subjects (repository, digest, mod_index) VALUES (?, ?, ?)",
        repository,
        subject,
        ctx.index,
    )

"""The command handlers that remove images for users, retention policies and purges, and that record pulls.

Retention and purges list the steps of a removal in an order that they have planned on an earlier state. Each step is
checked again here, and is skipped if it is no longer safe. The deletion of one image finds its steps when it is
applied, and makes the same checks.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.projects import project_of
from consensus.model.rules import PINS, RETENTION_KIND, attachment_subject, pinned_until_ms
from consensus.state.apply import events, gc, manifests, resources, tags, tombstones
from consensus.state.apply.context import (
    ApplyContext,
    StoredRepository,
    find_content,
    find_repository,
    repository_by_id,
)
from consensus.state.apply.fences import add_fence
from consensus.state.commands.base import CommandResult, ResultReason
from consensus.state.commands.images import DeleteImage, PurgeImages, RecordPulls, RemoveImages
from consensus.state.read import reachability
from consensus.state.read.events import EventType
from consensus.state.read.repository_names import names_since
from consensus.state.read.tombstones import LINK

MAX_EXPIRED_ATTACHMENTS = 1000  # Per subject and per batch. Retention policies remove any others.
MAX_REMOVED_ROWS = 100_000  # A removal ends once it has changed this many rows. A later run removes the rest.
MAX_DELETED_ATTACHMENTS = 10_000  # Per subject. Any others are left to its expiry, or to retention policies.
MAX_REPORTED_PARTS = 20
DELETION_REASON = "image deletion"
PURGE_REASON = "purge"
SUBJECT_EXPIRED_REASON = "its subject was deleted"

_MANIFEST = (
    "SELECT id, subject, max(mod_index, used_index), pulled_ms FROM contents"
    " CROSS JOIN manifests ON content = id AND repository = ? WHERE digest = ?"
)
_HAS_PARENT = "SELECT 1 FROM manifest_children WHERE repository = ? AND child = ? LIMIT 1"
_REMEMBER_ATTACHMENT = (
    "INSERT OR REPLACE INTO deleted_attachments (content, repository, tag, digest)"
    " SELECT content, repository, ?, ? FROM contents"
    " CROSS JOIN deleted_manifests ON content = id AND repository = ? WHERE digest = ?"
)
_ATTACHMENT_TAG_EVENTS = (
    "SELECT type, tag, previous FROM events INDEXED BY events_by_tag WHERE repository = ?1 AND tag <> ''"
    " AND tag >= ?2 AND tag < ?2 || '/' ORDER BY tag, cursor LIMIT ?3"
)
_UNUSED_LINK = (
    "SELECT b.id FROM blobs b CROSS JOIN links l ON l.repository = ?1 AND l.blob = b.id WHERE b.digest = ?2"
    " AND NOT EXISTS (SELECT 1 FROM manifest_blobs n WHERE n.repository = ?1 AND n.blob = b.id)"
    " AND NOT EXISTS (SELECT 1 FROM deleted_manifest_blobs d WHERE d.repository = ?1 AND d.blob = b.id)"
)
_DELETED_BLOBS = (
    "SELECT b.digest FROM deleted_manifest_blobs d INDEXED BY deleted_manifest_blobs_by_content"
    " CROSS JOIN blobs b ON b.id = d.blob WHERE d.content = ? AND d.repository = ? ORDER BY d.blob"
)
_PULL_RECORDED_AFTER = "SELECT 1 FROM manifests WHERE content = ? AND repository = ? AND pulled_index > ?"
_RECORD_PULL_INDEX = (
    "UPDATE manifests SET pulled_index = ? WHERE repository = (SELECT id FROM repositories WHERE name = ?)"
    " AND content = (SELECT id FROM contents WHERE digest = ?)"
)
_RECORD_PULL = (
    "SET pulled_ms = max(pulled_ms, ?) WHERE repository = (SELECT id FROM repositories WHERE name = ?)"
    " AND content = (SELECT id FROM contents WHERE digest = ?)"
)


class _Manifest(NamedTuple):
    content: int
    subject: bytes | None
    changed_index: int  # The last index at which it was pushed or lost a tag.
    pulled_ms: int


class _Remover:
    """The removal of tags and manifests from one repository. `reason` becomes the detail of the events."""

    def __init__(self, ctx: ApplyContext, repository: int, name: RepositoryName, reason: str) -> None:
        self._ctx = ctx
        self._id = repository
        self._repository = StoredRepository(repository, name)
        self._reason = reason
        self._changes_before = ctx.connection.total_changes()
        self.examined_attachments = 0

    def is_exhausted(self) -> bool:
        changed_rows = self._ctx.connection.total_changes() - self._changes_before
        return changed_rows + self.examined_attachments >= MAX_REMOVED_ROWS

    def find(self, packed: bytes | None) -> _Manifest | None:
        row = self._ctx.row(_MANIFEST, self._id, packed)
        return _Manifest(*row) if row else None

    def find_tag(self, tag: Tag, digest: Digest) -> tags.TagRow | None:
        (row,) = tags.find_tags(self._ctx, self._id, [tag])
        return row if row.digest == digest else None

    def is_protected(self, tag: Tag) -> bool:
        return tags.check_tag(self._ctx, self._repository.name.value, tag.value, "delete") is not None

    def is_pinned(self, digest: Digest) -> bool:
        pins = self._ctx.indexed(PINS)
        return pinned_until_ms(pins, self._repository.name.value, digest.packed) > self._ctx.proposed_ms

    def is_used_since_plan(self, manifest: _Manifest, command: RemoveImages) -> bool:
        """Return whether a manifest was changed or pulled after the removal was planned."""
        is_pulled = manifest.pulled_ms > command.planned_ms
        if is_pulled:  # A fast clock may have dated an earlier pull.
            is_pulled = bool(self._ctx.row(_PULL_RECORDED_AFTER, manifest.content, self._id, command.planned_index))
        return is_pulled or manifest.changed_index > command.planned_index

    def is_referenced(self, digest: Digest, manifest: _Manifest) -> bool:
        """Return whether a tag or an index references the manifest."""
        has_tag = reachability.tags_of(self._ctx.connection, self._id, manifest.content, 1)
        return bool(has_tag or self._ctx.row(_HAS_PARENT, self._id, digest.packed))

    def remove_tag(self, tag: tags.TagRow) -> None:
        tags.write_tag(self._ctx, self._repository, tag, None, self._reason, is_expiry=True)
        if tag.digest and (subject := attachment_subject(tag.name)):
            remember_attachment(self._ctx, self._id, subject.packed, tag.digest.packed, tag.name)

    def remove_tag_if_unused(self, name: Tag, digest: Digest, planned_index: int) -> None:
        """Remove a tag unless it has changed since the plan, or its subject, a rule or a pin keeps it."""
        tag = self.find_tag(name, digest)
        if tag is None or tag.mod_index > planned_index:
            return

        subject = attachment_subject(tag.name)
        has_subject = subject and subject != digest and self.find(subject.packed)
        if has_subject or self.is_protected(name) or self.is_pinned(digest):
            return

        self.remove_tag(tag)

    def remove_manifest(self, digest: Digest, manifest: _Manifest) -> None:
        manifests.remove_manifest(self._ctx, self._repository, manifest.content, digest, self._reason)
        if manifest.subject:
            remember_attachment(self._ctx, self._id, manifest.subject, digest.packed)

    def is_needed(self, digest: Digest, manifest: _Manifest) -> bool:
        """Return whether a tag, an index, its subject or a pin keeps a manifest."""
        return self.is_referenced(digest, manifest) or self.find(manifest.subject) is not None or self.is_pinned(digest)

    def remove_parts(self, image: Digest, children: list[Digest], max_attachments: int) -> list[Digest]:
        """Remove the children and attachments of a deleted manifest, at any depth. Return those that stay."""
        kept: dict[Digest, None] = {}
        pending = children + self._detach(image, max_attachments)
        while pending:
            digest = pending.pop()
            manifest = self.find(digest.packed)
            if manifest is None:
                continue
            if self.is_exhausted() or self.is_needed(digest, manifest):
                kept[digest] = None  # It is examined again if another manifest that references it is removed.
                continue

            kept.pop(digest, None)
            pending += reachability.children_of(self._ctx.connection, self._id, manifest.content)
            self.remove_manifest(digest, manifest)
            pending += self._detach(digest, max_attachments)
        return list(kept)

    def _detach(self, subject: Digest, limit: int) -> list[Digest]:
        """Remove the tags that attach manifests to a deleted subject, and return its present and former attachments."""
        former = self._replaced_attachments(subject, limit)
        found = reachability.attachments(self._ctx.connection, self._id, subject, limit)
        self.examined_attachments += len(found)
        for tag, digest in found:
            if tag is None or self.is_exhausted() or not self._is_attachment(tag.value, digest.packed):
                continue
            row = self.find_tag(tag, digest)
            if row and not self.is_protected(tag) and not self.is_pinned(digest):
                self.remove_tag(row)
        return former + [attachment.digest for attachment in found]

    def _replaced_attachments(self, subject: Digest, limit: int) -> list[Digest]:
        """Return the former targets of tags such as `sha256-<hex>.sig`, which move when a signature is added."""
        rows = self._ctx.rows(_ATTACHMENT_TAG_EVENTS, self._repository.name.value, f"sha256-{subject.hex}", limit)
        self.examined_attachments += len(rows)
        return [
            Digest.from_bytes(previous)
            for event_type, tag, previous in rows
            if event_type == EventType.TAG_SET and previous and self._is_attachment(tag, previous)
        ]

    def _is_attachment(self, tag: str, target: bytes) -> bool:
        if attachment_subject(tag) is None:
            return False
        return not reachability.is_ordinary_image(self._ctx.connection, self._id, tag, target)


def remember_attachment(ctx: ApplyContext, repository: int, subject: bytes, attachment: bytes, tag: str = "") -> None:
    """Let an attachment come back with its subject, if that is deleted. The digests are packed."""
    ctx.write(_REMEMBER_ATTACHMENT, tag, attachment, repository, subject)


def delete_image(ctx: ApplyContext, command: DeleteImage) -> CommandResult:
    """Delete an image with its tags and parts. The parts beyond MAX_REMOVED_ROWS stay as untagged images."""
    repository = find_repository(ctx, command.repository)
    if repository is None:
        return ctx.not_found(ResultReason.REPOSITORY_UNKNOWN, mod_index=0)

    remover = _Remover(ctx, repository, command.repository, DELETION_REASON)
    manifest = remover.find(command.digest.packed)
    if manifest is None:
        return ctx.not_found(ResultReason.MANIFEST_UNKNOWN, [command.digest], mod_index=ctx.index)
    if ctx.row(_HAS_PARENT, repository, command.digest.packed) or remover.is_pinned(command.digest):
        return ctx.rejected(ResultReason.MANIFEST_IN_USE, mod_index=ctx.index)

    current_tags = reachability.tags_of(ctx.connection, repository, manifest.content, len(command.tags) + 1)
    if set(current_tags) != set(command.tags):
        return ctx.conflict(ctx.index, ())

    children = reachability.children_of(ctx.connection, repository, manifest.content)
    remover.remove_manifest(command.digest, manifest)
    kept = remover.remove_parts(command.digest, children, MAX_DELETED_ATTACHMENTS)
    return replace(ctx.done(ctx.index), digests=tuple(kept[:MAX_REPORTED_PARTS]))


def remove_images(ctx: ApplyContext, command: RemoveImages) -> CommandResult:
    """Delete the listed tags and manifests that nothing has used or protected since they were planned."""
    if resources.has_changed_for(ctx, [RETENTION_KIND], [project_of(command.repository.value)], command.policy_version):
        return resources.conflict(ctx)

    repository = find_repository(ctx, command.repository)
    if repository is None:
        return ctx.done(0)

    (named_index,) = ctx.row("SELECT mod_index FROM repositories WHERE id = ?", repository)
    if named_index > command.planned_index:
        return ctx.done(ctx.index)  # The plan was made for the repository that had this name before a rename.

    remover = _Remover(ctx, repository, command.repository, command.reason)
    for step in command.steps:
        if remover.is_exhausted():
            break
        manifest = remover.find(step.digest.packed)
        if not manifest or remover.is_used_since_plan(manifest, command):
            continue
        if step.tag:
            remover.remove_tag_if_unused(step.tag, step.digest, command.planned_index)
        elif not remover.is_needed(step.digest, manifest):
            remover.remove_manifest(step.digest, manifest)
    return ctx.done(ctx.index)


def purge_images(ctx: ApplyContext, command: PurgeImages) -> CommandResult:
    """Permanently delete the listed tags and manifests, with their blobs and the listed ones if nothing uses them."""
    repository = find_repository(ctx, command.repository)
    if repository is None:
        return ctx.done(0)

    remover = _Remover(ctx, repository, command.repository, PURGE_REASON)
    blobs = [*command.blobs]
    for step in command.steps:
        if step.tag:
            tag = remover.find_tag(step.tag, step.digest)
            if tag and (command.force or not remover.is_protected(step.tag)):
                remover.remove_tag(tag)
            continue

        manifest = remover.find(step.digest.packed)
        if manifest and not remover.is_referenced(step.digest, manifest):
            remover.remove_manifest(step.digest, manifest)

        content = None if command.delete_only else find_content(ctx, step.digest)
        if content:
            blobs += [Digest.from_bytes(packed) for (packed,) in ctx.rows(_DELETED_BLOBS, content.id, repository)]
            if manifests.expire_deleted(ctx, repository, content.id):
                events.record(ctx, EventType.MANIFEST_PURGED, command.repository, digest=step.digest)

    for digest in command.blobs:  # A blob that has no link yet may be pending.
        add_fence(ctx, repository, digest)
    for digest in dict.fromkeys(blobs):
        for (blob,) in ctx.rows(_UNUSED_LINK, repository, digest.packed):
            ctx.write("DELETE FROM links WHERE repository = ? AND blob = ?", repository, blob)
            gc.unmark(ctx, repository, [blob])
            gc.record_unlinked(ctx, repository, [blob])
            add_fence(ctx, repository, digest)
            tombstones.add(ctx, repository, LINK, digest.packed)
            events.record(ctx, EventType.BLOB_PURGED, command.repository, digest=digest)
    return ctx.done(ctx.index)


def remove_attachments(ctx: ApplyContext, repository: int, content: int) -> int:
    """Delete the unused attachments of a deleted manifest that is about to expire. Return the number examined."""
    subject = Digest.from_bytes(ctx.row("SELECT digest FROM contents WHERE id = ?", content)[0])
    remover = _Remover(ctx, repository, repository_by_id(ctx, repository).name, SUBJECT_EXPIRED_REASON)
    remover.remove_parts(subject, children=[], max_attachments=MAX_EXPIRED_ATTACHMENTS)
    return remover.examined_attachments


def record_pulls(ctx: ApplyContext, command: RecordPulls) -> CommandResult:
    """Advance the last-pull times of the manifests that exist or can be restored, also after a rename."""
    rows = [
        (pull.time_ms, name, pull.digest.packed)
        for pull in command.pulls
        for name in names_since(ctx.connection, pull.repository.value, pull.time_ms)
    ]
    ctx.write_many(f"UPDATE manifests {_RECORD_PULL}", rows)
    ctx.write_many(f"UPDATE deleted_manifests {_RECORD_PULL}", rows)
    ctx.write_many(_RECORD_PULL_INDEX, [(ctx.index, name, digest) for _, name, digest in rows])
    return ctx.done(0)

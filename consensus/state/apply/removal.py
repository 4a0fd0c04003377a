"""The command handlers that remove images for retention policies and purges, and that record pulls.

The proposer lists the steps of a removal in an order that it has planned on an earlier state. Each step is checked
again here, and is skipped if it is no longer safe. A command therefore removes what it lists, or less.
"""

from __future__ import annotations

from typing import NamedTuple

from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.projects import project_of
from consensus.model.rules import (
    PINS,
    RETENTION_KIND,
    attachment_subject,
    pinned_until_ms,
)
from consensus.state.apply import events, gc, manifests, resources, tags, tombstones
from consensus.state.apply.context import (
    ApplyContext,
    StoredRepository,
    find_content,
    find_repository,
    repository_by_id,
)
from consensus.state.apply.fences import add_fence
from consensus.state.commands.base import CommandResult
from consensus.state.commands.images import PurgeImages, RecordPulls, RemoveImages
from consensus.state.read import reachability
from consensus.state.read.events import EventType
from consensus.state.read.repository_names import names_since
from consensus.state.read.tombstones import LINK

MAX_EXPIRED_ATTACHMENTS = 1000  # Per subject and per batch. Retention policies remove any others.
MAX_REMOVED_ROWS = 100_000  # A removal ends once it has changed this many rows. A later run removes the rest.
PURGE_REASON = "purge"
SUBJECT_EXPIRED_REASON = "its subject was deleted"

_MANIFEST = (
    "SELECT id, subject, max(mod_index, used_index), pulled_ms FROM contents"
    " CROSS JOIN manifests ON content = id AND repository = ? WHERE digest = ?"
)
_HAS_PARENT = "SELECT 1 FROM manifest_children WHERE repository = ? AND child = ? LIMIT 1"
_REMEMBER_ATTACHMENT = (
    "INSERT OR REPLACE INTO deleted_attachments SELECT content, repository, ?, ? FROM contents"
    " CROSS JOIN deleted_manifests ON content = id AND repository = ? WHERE digest = ?"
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
        self._changes_before = ctx.connection.total_changes

    def is_exhausted(self) -> bool:
        return self._ctx.connection.total_changes - self._changes_before >= MAX_REMOVED_ROWS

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
            self._ctx.write(_REMEMBER_ATTACHMENT, tag.name, tag.digest.packed, self._id, subject.packed)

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
            self._ctx.write(_REMEMBER_ATTACHMENT, "", digest.packed, self._id, manifest.subject)

    def remove_if_unused(self, digest: Digest, manifest: _Manifest) -> list[Digest]:
        """Remove a manifest unless a tag, an index, its subject or a pin keeps it. Return the children it releases."""
        if self.is_referenced(digest, manifest) or self.find(manifest.subject) or self.is_pinned(digest):
            return []
        children = reachability.children_of(self._ctx.connection, self._id, manifest.content)
        self.remove_manifest(digest, manifest)
        return children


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
        if step.tag is None:
            remover.remove_if_unused(step.digest, manifest)
        else:
            remover.remove_tag_if_unused(step.tag, step.digest, command.planned_index)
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
    found = reachability.attachments(ctx.connection, repository, subject, MAX_EXPIRED_ATTACHMENTS)
    for tag, digest in found:
        if tag and reachability.is_ordinary_image(ctx.connection, repository, tag.value, digest.packed):
            continue
        if tag is None or remover.is_protected(tag) or remover.is_pinned(digest):
            continue
        if row := remover.find_tag(tag, digest):
            remover.remove_tag(row)

    pending = [digest for _, digest in found]
    while pending and not remover.is_exhausted():
        digest = pending.pop()
        if manifest := remover.find(digest.packed):
            pending += remover.remove_if_unused(digest, manifest)
    return len(found)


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

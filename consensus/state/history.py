"""The command handlers that roll tags back, and that limit how much history the state keeps.

A deleted manifest is invisible, but its content and its references to blobs are kept until `ExpireManifests` removes
them. Until then garbage collection keeps its blobs, and `MoveTags` can restore it.
"""

from __future__ import annotations

import sqlite3
from typing import NamedTuple

import msgpack

from consensus.model.history import HISTORY_POLICY_KIND
from consensus.model.manifest import ManifestFacts
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.projects import PROJECTS_VERSION
from consensus.model.rules import attachment_subject
from consensus.model.tag_order import TAG_ORDER_VERSION
from consensus.state import events, gc, manifests, reachability, resources, tags
from consensus.state.commands import (
    CommandResult,
    ExpireManifests,
    MoveTags,
    RemovalStep,
    RestoreImages,
    ResultReason,
    SaveCursor,
    TrimEvents,
)
from consensus.state.context import (
    ApplyContext,
    StoredRepository,
    find_repository,
    repository_by_id,
)
from consensus.state.events import EventType
from consensus.state.images import removal
from consensus.state.repositories.commands import REPOSITORIES_VERSION
from consensus.state.rules import history_usage

EXPIRE_BATCH_SIZE = 100
MAX_EXPIRED_ROWS = 50_000  # A batch ends once it has deleted this many rows.
MAX_TREE_MANIFESTS = 100_000  # A manifest with more descendants than this cannot be the target of a rollback.
EXPIRE_TAGS_BATCH_SIZE = 2000

_TAKE_REMOVED_TAG = "DELETE FROM removed_tags WHERE repository = ? AND name = ? AND digest = ? RETURNING time_ms"
_RESTORE_TAG_ORDER = (
    "UPDATE tags SET set_index = r.set_index, source_ms = r.source_ms FROM removed_tags r"
    " WHERE r.repository = ?1 AND r.name = ?2 AND r.digest = ?3 AND tags.repository = ?1 AND tags.name = ?2"
)
_EXPIRE_REMOVED_TAGS = (
    "DELETE FROM removed_tags WHERE (repository, name) IN (SELECT repository, name FROM removed_tags"
    " WHERE removed_ms <= ? ORDER BY removed_ms, repository, name LIMIT ?)"
)
_EXPIRE_DELETIONS = (
    "DELETE FROM repository_deletions WHERE id IN"
    " (SELECT id FROM repository_deletions WHERE time_ms <= ? ORDER BY time_ms, id LIMIT ?)"
)
_ATTACHMENTS = "SELECT tag, digest FROM deleted_attachments WHERE content = ? AND repository = ? ORDER BY tag, digest"
_DELETED = (
    "SELECT id, media_type, artifact_type, subject, annotations, children FROM contents"
    " CROSS JOIN deleted_manifests ON content = id AND repository = ? WHERE digest = ?"
)
_DELETED_BLOBS = (
    "SELECT d.blob, b.digest, EXISTS (SELECT 1 FROM links l WHERE l.repository = d.repository AND l.blob = d.blob)"
    " FROM deleted_manifest_blobs d CROSS JOIN blobs b ON b.id = d.blob WHERE d.content = ? AND d.repository = ?"
    " ORDER BY d.blob"
)


class RestorePlan(NamedTuple):
    """The deleted manifests to restore for an image, children first, or the digest that makes this impossible.

    `examined` is the number of references to manifests that were read.
    """

    restores: list[manifests.ManifestRows]
    missing: Digest | None = None
    examined: int = 0


def plan_restore(
    connection: sqlite3.Connection,
    repository: int,
    digest: Digest,
    visited: set[tuple[int, Digest]],
    *,
    sparse: bool,
) -> RestorePlan:
    """Find out what is needed to make a manifest and all of its descendants pullable. This changes nothing.

    Manifests in `visited` are skipped, and the others are added to it if the plan succeeds. The plans of one rollback
    share this set, so that each manifest is examined once.
    """
    restores: list[manifests.ManifestRows] = []
    seen: set[tuple[int, Digest]] = set()
    stack: list[Digest | manifests.ManifestRows] = [digest]
    examined = 0
    while stack:
        manifest = stack.pop()
        examined += 1
        if not isinstance(manifest, Digest):  # Its children have been handled.
            restores.append(manifest)
            continue

        key = (repository, manifest)
        if key in visited or key in seen:
            continue
        seen.add(key)
        if len(seen) > MAX_TREE_MANIFESTS:
            return RestorePlan([], manifest, examined + len(stack))

        live_content = manifests.find_live_content(connection, repository, manifest)
        if live_content is not None:
            stack += reachability.children_of(connection, repository, live_content)
            continue

        deleted = _find_deleted(connection, repository, manifest)
        if isinstance(deleted, manifests.ManifestRows):
            stack += [deleted, *deleted.facts.manifests]
        elif manifest == digest or not sparse:
            return RestorePlan([], deleted, examined + len(stack))
        else:  # A sparse index can do without this child, but a tag that points at it cannot.
            seen.remove(key)

    visited |= seen
    return RestorePlan(restores, examined=examined)


def move_tags(ctx: ApplyContext, command: MoveTags) -> CommandResult:
    """Move all of the tags or none of them."""
    if len({(move.repository, move.tag) for move in command.moves}) < len(command.moves):
        return ctx.rejected(ResultReason.MALFORMED, mod_index=0)

    checked: list[tuple[int, tags.TagRow, Digest | None]] = []
    visited: set[tuple[int, Digest]] = set()
    restores: list[manifests.ManifestRows] = []
    for move in command.moves:
        repository = find_repository(ctx, move.repository)
        if repository is None:
            return ctx.not_found(ResultReason.REPOSITORY_UNKNOWN, mod_index=0)
        (tag,) = tags.find_tags(ctx, repository, [move.tag])
        if tag.digest != move.current:
            return ctx.conflict(ctx.index, (tag.digest,) if tag.digest else ())
        if move.target:
            plan = plan_restore(ctx.connection, repository, move.target, visited, sparse=command.sparse)
            if plan.missing:
                return ctx.not_found(ResultReason.MANIFEST_UNKNOWN, [plan.missing], mod_index=ctx.index)
            restores += plan.restores
        checked.append((repository, tag, move.target))

    attachments = _restore_manifests(ctx, restores, command.reason)
    for move, (repository, tag, target) in zip(command.moves, checked, strict=True):
        _restore_tag(ctx, StoredRepository(repository, move.repository), tag, target, command.reason)
    _restore_steps(ctx, attachments, command.reason, sparse=command.sparse)
    return ctx.done(ctx.index)


def restore_images(ctx: ApplyContext, command: RestoreImages) -> CommandResult:
    """Restore the listed manifests that have not expired, and the listed tags that do not exist."""
    if repository := find_repository(ctx, command.repository):
        steps = [step for step in command.steps if not _is_refused_attachment(ctx, command.repository, step)]
        _restore_steps(ctx, [(repository, step) for step in steps], command.reason, sparse=command.sparse)
    return ctx.done(ctx.index)


def _is_refused_attachment(ctx: ApplyContext, repository: RepositoryName, step: RemovalStep) -> bool:
    """Return whether a rule refuses the tag of an attachment. It then comes back only together with its subject."""
    if step.tag is None or attachment_subject(step.tag.value) is None:
        return False
    return tags.check_tag(ctx, repository.value, step.tag.value, "create", step.digest) is not None


def _restore_steps(ctx: ApplyContext, steps: list[tuple[int, RemovalStep]], reason: str, *, sparse: bool) -> None:
    """Undo each removal that can be undone. `steps` is extended by the attachments of the restored manifests.

    Steps that fail can all examine the same large tree, so the remaining steps are skipped once they reach a limit.
    """
    visited: set[tuple[int, Digest]] = set()
    failed: set[tuple[int, Digest]] = set()
    remaining = MAX_TREE_MANIFESTS
    for repository, step in steps:
        if remaining <= 0 or (repository, step.digest) in failed:
            continue
        existing = tags.find_tags(ctx, repository, [step.tag] if step.tag else [])
        plan = plan_restore(ctx.connection, repository, step.digest, visited, sparse=sparse)
        if plan.missing:
            failed.add((repository, step.digest))
            remaining -= plan.examined
        else:
            steps += _restore_manifests(ctx, plan.restores, reason)  # noqa: B909
            for tag in existing:
                # An image comes back with all of its attachments, even if a naming rule would refuse new ones.
                is_attachment = attachment_subject(tag.name) is not None
                named = repository_by_id(ctx, repository)
                _restore_tag(ctx, named, tag, tag.digest or step.digest, reason, is_exempt=is_attachment)


def _restore_tag(
    ctx: ApplyContext,
    repository: StoredRepository,
    tag: tags.TagRow,
    target: Digest | None,
    reason: str,
    *,
    is_exempt: bool = False,
) -> None:
    """Write a tag. If it was deleted, it gets its age and order back, or it would displace newer tags."""
    tags.write_tag(ctx, repository, tag, target, reason, is_exempt=is_exempt)
    if target and not tag.digest:
        if ctx.cluster_version >= TAG_ORDER_VERSION:
            ctx.write(_RESTORE_TAG_ORDER, repository.id, tag.name, target.packed)
        for (time_ms,) in ctx.rows(_TAKE_REMOVED_TAG, repository.id, tag.name, target.packed):
            # Among tags with the same time, the one that was written last would otherwise count as the newest.
            query = "UPDATE tags SET time_ms = max(? - 1, 0) WHERE repository = ? AND name = ?"
            ctx.write(query, time_ms, repository.id, tag.name)


def _restore_manifests(
    ctx: ApplyContext, restores: list[manifests.ManifestRows], reason: str
) -> list[tuple[int, RemovalStep]]:
    """Restore deleted manifests, and return the attachments that were removed with them, by repository id."""
    attachments = []
    for rows in restores:
        attachments += [
            (rows.repository, RemovalStep(Tag(tag) if tag else None, Digest.from_bytes(packed)))
            for tag, packed in ctx.rows(_ATTACHMENTS, rows.content, rows.repository)
        ]
        manifests.write_manifest(ctx, rows)
        name = repository_by_id(ctx, rows.repository).name
        events.record(ctx, EventType.MANIFEST_RESTORED, name, digest=rows.digest, detail=reason)
    return attachments


def expire_manifests(ctx: ApplyContext, command: ExpireManifests) -> CommandResult:
    """Remove a batch of the oldest deleted manifests, which releases their blobs for garbage collection."""
    if resources.kind_mod_index(ctx, HISTORY_POLICY_KIND) != command.policy_version:
        return resources.conflict(ctx)

    query = (
        "SELECT content, repository FROM deleted_manifests WHERE time_ms <= ? ORDER BY time_ms, content, repository"
        " LIMIT ?"
    )
    ctx.write(_EXPIRE_REMOVED_TAGS, command.before_ms, EXPIRE_TAGS_BATCH_SIZE)
    if ctx.cluster_version >= REPOSITORIES_VERSION:
        ctx.write(_EXPIRE_DELETIONS, command.before_ms, EXPIRE_BATCH_SIZE)
    gc.forget_unlinked(ctx, command.before_ms)
    changes_before = ctx.connection.total_changes
    attachments = 0
    for content, repository in ctx.rows(query, command.before_ms, EXPIRE_BATCH_SIZE):
        if ctx.connection.total_changes - changes_before >= MAX_EXPIRED_ROWS:
            break
        attachments += removal.remove_attachments(ctx, repository, content)
        manifests.expire_deleted(ctx, repository, content)
        if attachments >= removal.MAX_EXPIRED_ATTACHMENTS:
            break
    return ctx.done(ctx.index)


def trim_events(ctx: ApplyContext, command: TrimEvents) -> CommandResult:
    """Remove the oldest events. The last of them stays in the table as the anchor of the hash chain."""
    if resources.kind_mod_index(ctx, HISTORY_POLICY_KIND) != command.policy_version:
        return resources.conflict(ctx)
    ctx.write("DELETE FROM events WHERE cursor < min(?, (SELECT max(cursor) FROM events))", command.upto)
    if ctx.cluster_version >= PROJECTS_VERSION:
        history_usage.forget_trimmed(ctx)
    return ctx.done(ctx.index)


def save_cursor(ctx: ApplyContext, command: SaveCursor) -> CommandResult:
    """Advance a controller's cursor."""
    query = "INSERT INTO cursors VALUES (?, ?) ON CONFLICT DO UPDATE SET cursor = max(cursor, excluded.cursor)"
    ctx.write(query, command.controller, command.cursor)
    return ctx.done(0)


def _find_deleted(connection: sqlite3.Connection, repository: int, digest: Digest) -> manifests.ManifestRows | Digest:
    """Return what is needed to restore a deleted manifest, or else the digest of the manifest or blob that is gone."""
    row = connection.execute(_DELETED, (repository, digest.packed)).fetchone()
    if row is None:
        return digest

    content, media_type, artifact_type, subject, annotations, children = row
    blobs = connection.execute(_DELETED_BLOBS, (content, repository)).fetchall()
    for _, packed, is_linked in blobs:
        if not is_linked:
            return Digest.from_bytes(packed)

    facts = ManifestFacts(
        media_type=media_type,
        artifact_type=artifact_type,
        subject=Digest.from_bytes(subject) if subject else None,
        blobs=(),
        manifests=tuple(map(Digest.from_bytes, msgpack.unpackb(children))),
        annotations=msgpack.unpackb(annotations, use_list=False) if annotations else (),
    )
    return manifests.ManifestRows(repository, content, digest, facts, [blob for blob, *_ in blobs])

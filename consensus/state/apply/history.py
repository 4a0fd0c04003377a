"""The command handlers that roll tags back, and that limit how much history the state keeps.

A deleted manifest is invisible, but its content and its references to blobs are kept until `ExpireManifests` removes
them. Until then garbage collection keeps its blobs, and `MoveTags` can restore it.

A restore brings back the descendants and attachments of a manifest too, which can be any number. If they exceed one
batch, the command restores only a batch of them, and its proposer repeats it. The command's own tags change last.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import msgpack
from msgspec.structs import replace

from consensus.model.manifest import MAX_INTEGER, ManifestFacts
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.rules import HISTORY_SETTINGS, attachment_subject
from consensus.state.apply import drills, events, gc, manifests, removal, resources, tags
from consensus.state.apply.context import ApplyContext, StoredRepository, find_repository, repository_by_id
from consensus.state.commands.base import Command, CommandResult, ResultReason, ResultStatus
from consensus.state.commands.events import SaveCursor, TrimEvents
from consensus.state.commands.images import RemovalStep, RestoreImages
from consensus.state.commands.manifests import BlockImage, ExpireManifests, MoveTags, TagMove
from consensus.state.commands.repositories import RestoreRepository
from consensus.state.read import reachability
from consensus.state.read.events import EventType
from consensus.state.read.rows import IN_CHUNK_SIZE, select_in
from consensus.system import sqlite
from consensus.version import PULLS_AND_TRANSFERS_VERSION, SCHEDULED_DRILLS_VERSION

EXPIRE_BATCH_SIZE = 100
MAX_EXPIRED_ROWS = 50_000  # A batch ends once it has deleted this many rows.
MAX_TREE_MANIFESTS = 100_000  # A manifest with more descendants than this cannot be the target of a rollback.
EXPIRE_TAGS_BATCH_SIZE = 2000

# The unit of these costs is one reference to a blob or a manifest. The largest index has about 45,000 references.
RESTORE_BATCH_COST = 5000
MAX_READ_COST = 200_000
_WRITE_COST = 20  # Of a manifest or an attachment.
_LOOKUP_COST = 3

_WAS_REMOVED = "SELECT 1 FROM removed_tags WHERE repository = ? AND name = ? AND digest = ?"
_TAKE_REMOVED_TAG = "DELETE FROM removed_tags WHERE repository = ? AND name = ? AND digest = ? RETURNING time_ms"
_RESTORE_TAG_ORDER = (
    "UPDATE tags SET set_index = r.set_index, source_ms = r.source_ms FROM removed_tags r"
    " WHERE r.repository = ?1 AND r.name = ?2 AND r.digest = ?3 AND tags.repository = ?1 AND tags.name = ?2"
)
# The last push of a deleted tag is among its newest events, unless it was trimmed or preceded a rename. The pusher of
# the manifest is then the best guess. Each earlier restore has moved the tag's time back by a millisecond.
_RESTORE_TAG_ACTOR = (
    "UPDATE tags SET actor = coalesce((SELECT actor FROM (SELECT cursor, actor, type, time_ms FROM events"
    " WHERE repository = ?3 AND tag = ?2 AND tag <> '' AND entry < ?4 ORDER BY cursor DESC LIMIT 10)"
    " WHERE type = 'tag.set' AND time_ms BETWEEN ?5 AND ?5 + 5 ORDER BY cursor LIMIT 1),"
    " (SELECT actor FROM manifests m WHERE m.content = tags.content AND m.repository = ?1))"
    " WHERE repository = ?1 AND name = ?2"
)
_EXPIRED_TAGS = (
    "SELECT repository, name FROM removed_tags WHERE removed_ms <= ? ORDER BY removed_ms, repository, name LIMIT ?"
)
_EXPIRE_DELETIONS = (
    "DELETE FROM repository_deletions WHERE id IN"
    " (SELECT id FROM repository_deletions WHERE time_ms <= ? ORDER BY time_ms, id LIMIT ?)"
)
_ATTACHMENTS = "SELECT tag, digest FROM deleted_attachments WHERE content = ? AND repository = ? ORDER BY tag, digest"
_FIRST_ATTACHMENTS = f"{_ATTACHMENTS} LIMIT ?"
_FORGET_ATTACHMENT = "DELETE FROM deleted_attachments WHERE content = ? AND repository = ? AND tag = ? AND digest = ?"
_LIVE_LEAVES = (
    "SELECT c.digest FROM contents c CROSS JOIN manifests m ON m.content = c.id AND m.repository = ?1 WHERE NOT EXISTS"
    " (SELECT 1 FROM manifest_children k WHERE k.content = c.id AND k.repository = ?1) AND c.digest IN"
)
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


class _Attachment(NamedTuple):
    """A row of `deleted_attachments`. `subject` is the id of the subject's content."""

    repository: int
    subject: int
    step: RemovalStep


class _Image(NamedTuple):
    repository: int
    digest: Digest


class _PlannedStep(NamedTuple):
    """A removal that can be undone, with the manifests to restore for it and the current row of its tag."""

    repository: int
    step: RemovalStep
    restores: list[manifests.ManifestRows]
    tag: tags.TagRow | None

    @property
    def target(self) -> Digest:
        """The tag's target afterwards. A tag that exists again stays where it is."""
        return self.tag.digest if self.tag and self.tag.digest else self.step.digest

    @property
    def is_exempt(self) -> bool:
        """An image comes back with all of its attachments, even if a tag rule would refuse new ones."""
        return self.tag is not None and attachment_subject(self.tag.name) is not None


class _CheckedMove(NamedTuple):
    repository: int
    tag: tags.TagRow
    target: Digest | None


@dataclass
class RestoreBudget:
    """The cost that all plans of a command may still spend on reads, and the cost of writes at which a plan ends."""

    reads: int = MAX_INTEGER
    writes: int = MAX_INTEGER


def plan_restore(
    connection: sqlite.Connection,
    repository: int,
    digest: Digest,
    visited: set[tuple[int, Digest]],
    *,
    sparse: bool,
    budget: RestoreBudget | None = None,
) -> RestorePlan:
    """Find out what is needed to make a manifest and all of its descendants pullable. This changes nothing.

    Manifests in `visited` are skipped, and the others are added to it if the plan succeeds. The plans of one rollback
    share this set, so that each manifest is examined once. A plan fails if it exceeds the reads of `budget`, and has
    only the first manifests if it reaches the writes.
    """
    budget = budget or RestoreBudget()
    restores: list[manifests.ManifestRows] = []
    seen: set[tuple[int, Digest]] = set()
    stack: list[Digest | manifests.ManifestRows] = [digest]
    examined = 0
    cost = 0
    while stack and cost < budget.writes:
        manifest = stack.pop()
        examined += 1
        if not isinstance(manifest, Digest):  # Its children have been handled.
            restores.append(manifest)
            cost += _write_cost(manifest)
            continue

        key = (repository, manifest)
        if key in visited or key in seen:
            continue
        seen.add(key)
        budget.reads -= _LOOKUP_COST
        if len(seen) > MAX_TREE_MANIFESTS or budget.reads < 0:
            return RestorePlan([], manifest, examined + len(stack))

        live_content = manifests.find_live_content(connection, repository, manifest)
        if live_content is not None:
            children = reachability.children_of(connection, repository, live_content)
            budget.reads -= len(children)
            stack += _without_live_leaves(connection, repository, children)
            continue

        deleted = _find_deleted(connection, repository, manifest, budget)
        if isinstance(deleted, manifests.ManifestRows):
            children = list(deleted.facts.manifests)
            stack.append(deleted)
            stack += _without_live_leaves(connection, repository, children)
        elif manifest == digest or not sparse:
            return RestorePlan([], deleted, examined + len(stack))
        else:  # A sparse index can do without this child, but a tag that points at it cannot.
            seen.remove(key)

    visited |= seen
    return RestorePlan(restores, examined=examined)


def _without_live_leaves(connection: sqlite.Connection, repository: int, children: list[Digest]) -> list[Digest]:
    """Drop the children of a large index that need no work. This is much faster than a lookup for each of them."""
    if len(children) < IN_CHUNK_SIZE:
        return children
    remaining = {child.packed: child for child in children}
    for (packed,) in select_in(connection, _LIVE_LEAVES, (repository,), list(remaining)):
        del remaining[packed]
    return list(remaining.values())


def _write_cost(write: manifests.ManifestRows | _Attachment) -> int:
    if isinstance(write, _Attachment):
        return _WRITE_COST
    return _WRITE_COST + len(write.blobs) + len(write.facts.manifests)


def _needed_writes(
    ctx: ApplyContext, images: Sequence[_Image], budget: RestoreBudget, *, sparse: bool
) -> Iterator[manifests.ManifestRows | _Attachment]:
    """Yield the writes that restore some images. They are valid only until their cost reaches `budget.writes`.

    A manifest follows its children. It also follows its attachments, because restoring it drops the list of them.
    """
    visited: set[tuple[int, Digest]] = set()
    planned = set[_Image]()
    expanded = set[tuple[int, int]]()
    stack: list[_Image | manifests.ManifestRows | _Attachment] = [*reversed(images)]
    while stack and budget.reads >= 0:
        item = stack.pop()
        if isinstance(item, _Image):
            if item not in planned:
                planned.add(item)
                plan = plan_restore(ctx.connection, *item, visited, sparse=sparse, budget=budget)
                stack += reversed(plan.restores)
        elif isinstance(item, _Attachment) or (item.content, item.repository) in expanded:
            yield item
        else:
            expanded.add((item.content, item.repository))
            stack.append(item)
            limit = budget.writes // _WRITE_COST + 1
            for tag, packed in ctx.rows(_FIRST_ATTACHMENTS, item.content, item.repository, limit):
                budget.reads -= _LOOKUP_COST
                step = RemovalStep(Tag(tag) if tag else None, Digest.from_bytes(packed))
                stack += [_Attachment(item.repository, item.content, step), _Image(item.repository, step.digest)]


def _restore_batch_if_large(
    ctx: ApplyContext, command: MoveTags | RestoreImages, images: Sequence[_Image]
) -> CommandResult | None:
    """Return None if one command can restore the images. Otherwise restore one batch, and return the result.

    Its reason is UNFINISHED, or TOO_MANY_REFERENCES if nothing to restore was found within MAX_READ_COST.
    """
    budget = RestoreBudget(MAX_READ_COST, RESTORE_BATCH_COST)
    batch = []
    cost = 0
    for write in _needed_writes(ctx, images, budget, sparse=command.sparse):
        batch.append(write)
        cost += _write_cost(write)
        if cost >= budget.writes:
            break

    if cost < budget.writes and budget.reads >= 0:
        return None
    if not batch:
        return ctx.rejected(ResultReason.TOO_MANY_REFERENCES, mod_index=ctx.index)

    _restore_manifests(ctx, [write for write in batch if isinstance(write, manifests.ManifestRows)], command.reason)
    _finish_attachments(ctx, command, [write for write in batch if isinstance(write, _Attachment)])
    return replace(ctx.done(ctx.index), reason=ResultReason.UNFINISHED)


def _finish_attachments(ctx: ApplyContext, command: MoveTags | RestoreImages, attachments: list[_Attachment]) -> None:
    """Remove attachments from their subjects' lists, and restore the tags of those that are pullable."""
    # A change to one of its own tags would make the repeated command a conflict.
    own_tags = {(move.repository, move.tag) for move in command.moves} if isinstance(command, MoveTags) else set()
    budget = RestoreBudget(reads=MAX_READ_COST)
    for repository, subject, step in attachments:
        ctx.write(_FORGET_ATTACHMENT, subject, repository, step.tag.value if step.tag else "", step.digest.packed)
        named = repository_by_id(ctx, repository)
        if step.tag is None or (named.name, step.tag) in own_tags:
            continue

        plan = plan_restore(ctx.connection, repository, step.digest, set(), sparse=command.sparse, budget=budget)
        if not plan.missing and not plan.restores:
            (tag,) = tags.find_tags(ctx, repository, [step.tag])
            _restore_tag(ctx, named, tag, tag.digest or step.digest, command.reason, is_exempt=True)


def _check_moves(ctx: ApplyContext, moves: Sequence[TagMove]) -> list[_CheckedMove] | CommandResult:
    """Return the moves with their rows, or the command's result if a tag is not where its move expects it."""
    if len({(move.repository, move.tag) for move in moves}) < len(moves):
        return ctx.rejected(ResultReason.MALFORMED, mod_index=0)

    checked = []
    for move in moves:
        repository = find_repository(ctx, move.repository)
        if repository is None:
            return ctx.not_found(ResultReason.REPOSITORY_UNKNOWN, mod_index=0)
        (tag,) = tags.find_tags(ctx, repository, [move.tag])
        if tag.digest != move.current:
            return ctx.conflict(ctx.index, (tag.digest,) if tag.digest else ())
        checked.append(_CheckedMove(repository, tag, move.target))
    return checked


def undoes_deletion(ctx: ApplyContext, command: Command) -> bool:
    """Return whether a command only brings back what was deleted. A tag must get its last target again."""
    if isinstance(command, MoveTags):
        return all(_is_deleted_tag(ctx, move) for move in command.moves if move.target)
    return isinstance(command, RestoreImages | RestoreRepository)


def _is_deleted_tag(ctx: ApplyContext, move: TagMove) -> bool:
    if move.current or not move.target:
        return False
    return bool(ctx.row(_WAS_REMOVED, find_repository(ctx, move.repository), move.tag.value, move.target.packed))


def move_tags(ctx: ApplyContext, command: MoveTags) -> CommandResult:
    """Move all of the tags or none of them."""
    checked = _check_moves(ctx, command.moves)
    if isinstance(checked, CommandResult):
        return checked

    images = [_Image(repository, target) for repository, _, target in checked if target]
    if batch_result := _restore_batch_if_large(ctx, command, images):
        return batch_result

    visited: set[tuple[int, Digest]] = set()
    restores: list[manifests.ManifestRows] = []
    for image in images:
        plan = plan_restore(ctx.connection, *image, visited, sparse=command.sparse)
        if plan.missing:
            return ctx.not_found(ResultReason.MANIFEST_UNKNOWN, [plan.missing], mod_index=ctx.index)
        restores += plan.restores

    attachments = _restore_manifests(ctx, restores, command.reason)
    for move, (repository, tag, target) in zip(command.moves, checked, strict=True):
        _restore_tag(ctx, StoredRepository(repository, move.repository), tag, target, command.reason)
    _restore_steps(ctx, attachments, command.reason, sparse=command.sparse)
    return ctx.done(ctx.index)


def block_image(ctx: ApplyContext, command: BlockImage) -> CommandResult:
    """Write the policies and move all of the tags, or do none of that."""
    rollback = command.rollback
    checked = _check_moves(ctx, rollback.moves)
    if isinstance(checked, CommandResult):
        return checked

    visited: set[tuple[int, Digest]] = set()
    budget = RestoreBudget(reads=MAX_READ_COST)
    for repository, tag, target in checked:
        if tag.digest is None or target is None:
            return ctx.rejected(ResultReason.MALFORMED, mod_index=ctx.index)
        plan = plan_restore(ctx.connection, repository, target, visited, sparse=rollback.sparse, budget=budget)
        if plan.missing or plan.restores:
            return ctx.not_found(ResultReason.MANIFEST_UNKNOWN, [target], mod_index=ctx.index)

    result = resources.write_resources(ctx, command.policies)
    if result.status is ResultStatus.DONE:
        for repository, tag, target in checked:
            tags.write_tag(ctx, repository_by_id(ctx, repository), tag, target, rollback.reason)
    return result


def restore_images(ctx: ApplyContext, command: RestoreImages) -> CommandResult:
    """Restore the listed manifests that have not expired, and the listed tags that do not exist."""
    if repository := find_repository(ctx, command.repository):
        steps = _attempted_steps(ctx, command)
        images = [_Image(repository, step.digest) for step in steps]
        if result := _restore_batch_if_large(ctx, command, images):
            return result
        _restore_steps(ctx, [(repository, step) for step in steps], command.reason, sparse=command.sparse)
    return ctx.done(ctx.index)


def preview_restore_images(
    ctx: ApplyContext, command: RestoreImages, repository: int, visited: set[tuple[int, Digest]]
) -> set[RemovalStep]:
    """Return the steps that `restore_images` would undo, and change nothing. See `plan_restore` for `visited`.

    Raises:
        TagRuleBroken: a rule would refuse the command.
    """
    steps = [(repository, step) for step in _attempted_steps(ctx, command)]
    undone = set()
    for planned in _plan_steps(ctx, steps, visited, sparse=command.sparse):
        if planned.tag and planned.tag.digest != planned.target and not planned.is_exempt:
            tags.require_allowed(ctx, command.repository, planned.tag, planned.target)
        if planned.target == planned.step.digest:
            undone.add(planned.step)
    return undone


def _attempted_steps(ctx: ApplyContext, command: RestoreImages) -> list[RemovalStep]:
    return [step for step in command.steps if not _is_refused_attachment(ctx, command.repository, step)]


def _is_refused_attachment(ctx: ApplyContext, repository: RepositoryName, step: RemovalStep) -> bool:
    """Return whether a rule refuses the tag of an attachment. It then comes back only together with its subject."""
    if step.tag is None or attachment_subject(step.tag.value) is None:
        return False
    return tags.check_tag(ctx, repository.value, step.tag.value, "create", step.digest) is not None


def _plan_steps(
    ctx: ApplyContext, steps: list[tuple[int, RemovalStep]], visited: set[tuple[int, Digest]], *, sparse: bool
) -> Iterator[_PlannedStep]:
    """Yield the removals that can be undone. Each is planned only when the caller has handled the previous one.

    Steps that fail can all examine the same large tree, so the remaining steps are skipped once they reach a limit.
    """
    failed: set[tuple[int, Digest]] = set()
    remaining = MAX_TREE_MANIFESTS
    for repository, step in steps:
        if remaining <= 0 or (repository, step.digest) in failed:
            continue
        tag = tags.find_tags(ctx, repository, [step.tag])[0] if step.tag else None
        plan = plan_restore(ctx.connection, repository, step.digest, visited, sparse=sparse)
        if plan.missing:
            failed.add((repository, step.digest))
            remaining -= plan.examined
        else:
            yield _PlannedStep(repository, step, plan.restores, tag)


def _restore_steps(ctx: ApplyContext, steps: list[tuple[int, RemovalStep]], reason: str, *, sparse: bool) -> None:
    """Undo each removal that can be undone. `steps` is extended by the attachments of the restored manifests."""
    for planned in _plan_steps(ctx, steps, set(), sparse=sparse):
        steps += _restore_manifests(ctx, planned.restores, reason)
        if planned.tag:
            named = repository_by_id(ctx, planned.repository)
            _restore_tag(ctx, named, planned.tag, planned.target, reason, is_exempt=planned.is_exempt)


def _restore_tag(
    ctx: ApplyContext,
    repository: StoredRepository,
    tag: tags.TagRow,
    target: Digest | None,
    reason: str,
    *,
    is_exempt: bool = False,
) -> None:
    """Write a tag. If it was deleted, it gets its pusher, age and order back, so it displaces no newer tag."""
    tags.write_tag(ctx, repository, tag, target, reason, is_exempt=is_exempt)
    if target and not tag.digest:
        ctx.write(_RESTORE_TAG_ORDER, repository.id, tag.name, target.packed)
        for (time_ms,) in ctx.rows(_TAKE_REMOVED_TAG, repository.id, tag.name, target.packed):
            # Among tags with the same time, the one that was written last would otherwise count as the newest.
            query = "UPDATE tags SET time_ms = max(? - 1, 0) WHERE repository = ? AND name = ?"
            ctx.write(query, time_ms, repository.id, tag.name)
            if ctx.cluster_version >= PULLS_AND_TRANSFERS_VERSION:
                ctx.write(_RESTORE_TAG_ACTOR, repository.id, tag.name, repository.name.value, ctx.index, time_ms)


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
        manifests.restore_manifest(ctx, rows)
        name = repository_by_id(ctx, rows.repository).name
        events.record(ctx, EventType.MANIFEST_RESTORED, name, digest=rows.digest, detail=reason)
    return attachments


def expire_manifests(ctx: ApplyContext, command: ExpireManifests) -> CommandResult:
    """Remove a batch of the oldest deleted manifests, which releases their blobs for garbage collection."""
    if resources.kind_mod_index(ctx, HISTORY_SETTINGS) != command.policy_version:
        return resources.conflict(ctx)

    query = (
        "SELECT content, repository FROM deleted_manifests WHERE time_ms <= ? ORDER BY time_ms, content, repository"
        " LIMIT ?"
    )
    expired_tags = ctx.rows(_EXPIRED_TAGS, command.before_ms, EXPIRE_TAGS_BATCH_SIZE)
    ctx.write_many("DELETE FROM removed_tags WHERE repository = ? AND name = ?", expired_tags)
    ctx.write(_EXPIRE_DELETIONS, command.before_ms, EXPIRE_BATCH_SIZE)
    gc.forget_unlinked(ctx, command.before_ms)
    changes_before = ctx.connection.total_changes()
    attachments = 0
    for content, repository in ctx.rows(query, command.before_ms, EXPIRE_BATCH_SIZE):
        if ctx.connection.total_changes() - changes_before >= MAX_EXPIRED_ROWS:
            break
        attachments += removal.remove_attachments(ctx, repository, content)
        manifests.expire_deleted(ctx, repository, content)
        if attachments >= removal.MAX_EXPIRED_ATTACHMENTS:
            break
    return ctx.done(ctx.index)


def trim_events(ctx: ApplyContext, command: TrimEvents) -> CommandResult:
    """Remove the oldest events. The last of them stays in the table as the anchor of the hash chain."""
    if resources.kind_mod_index(ctx, HISTORY_SETTINGS) != command.policy_version:
        return resources.conflict(ctx)
    ctx.write("DELETE FROM events WHERE cursor < min(?, (SELECT max(cursor) FROM events))", command.upto)
    ctx.write("DELETE FROM renames WHERE cursor < (SELECT min(cursor) FROM events)")
    events.forget_trimmed(ctx)
    if ctx.cluster_version >= SCHEDULED_DRILLS_VERSION:
        drills.forget_trimmed(ctx)
    return ctx.done(ctx.index)


def save_cursor(ctx: ApplyContext, command: SaveCursor) -> CommandResult:
    """Advance a controller's cursor."""
    query = (
        "INSERT INTO cursors (controller, cursor)"
        " VALUES (?, ?) ON CONFLICT DO UPDATE SET cursor = max(cursor, excluded.cursor)"
    )
    ctx.write(query, command.controller, command.cursor)
    return ctx.done(0)


def _find_deleted(
    connection: sqlite.Connection, repository: int, digest: Digest, budget: RestoreBudget
) -> manifests.ManifestRows | Digest:
    """Return what is needed to restore a deleted manifest, or else the digest of the manifest or blob that is gone."""
    row = connection.execute(_DELETED, (repository, digest.packed)).fetchone()
    if row is None:
        return digest

    content, media_type, artifact_type, subject, annotations, children = row
    blobs = connection.execute(_DELETED_BLOBS, (content, repository)).fetchall()
    packed_children = msgpack.unpackb(children)
    budget.reads -= _WRITE_COST + len(blobs) + len(packed_children)
    for _, packed, is_linked in blobs:
        if not is_linked:
            return Digest.from_bytes(packed)

    facts = ManifestFacts(
        media_type=media_type,
        artifact_type=artifact_type,
        subject=Digest.from_bytes(subject) if subject else None,
        blobs=(),
        manifests=tuple(map(Digest.from_bytes, packed_children)),
        annotations=msgpack.unpackb(annotations, use_list=False) if annotations else (),
    )
    return manifests.ManifestRows(repository, content, digest, facts, [blob for blob, *_ in blobs])

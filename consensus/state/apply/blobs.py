"""The command handlers that record, mount and delete blobs."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from consensus.model.names import Digest, RepositoryName, StoreId
from consensus.model.policy import RESIDENCY_KIND
from consensus.state.apply import events, gc, resources, tombstones
from consensus.state.apply.context import MAX_RESULT_DIGESTS, ApplyContext, find_repository, get_or_create_repository
from consensus.state.apply.fences import add_fence
from consensus.state.commands.base import CommandResult, ResultReason, ResultStatus
from consensus.state.commands.blobs import BlobDescriptor, DeleteBlob, MountBlob, RecordBlobs, RecordCopies
from consensus.state.read.events import EventType
from consensus.state.read.repository_names import names_since
from consensus.state.read.rows import select_in
from consensus.state.read.tombstones import LINK, NO_REPOSITORY
from consensus.version import SECOND_COPY_VERSION

_UNCHANGED = (
    "SELECT id FROM blobs b WHERE mod_index <= ?"
    " AND EXISTS (SELECT 1 FROM links l WHERE l.blob = b.id AND l.mod_index <= ?) AND digest IN"
)
_ADD_DELETED = (
    "INSERT OR IGNORE INTO quota_items (quota, item, uses, size_bytes)"
    " SELECT q.id, b.id, 0, b.size_bytes FROM blobs b CROSS JOIN quotas q"
    " WHERE b.id = ? AND q.name = ?"
)
_COUNT_DELETED = (
    "UPDATE quotas SET deleted_bytes = min(deleted_bytes + (SELECT size_bytes FROM blobs WHERE id = ?), 1 << 62)"
    " WHERE name = ?"
)


class _KnownBlob(NamedTuple):
    id: int
    size_bytes: int
    mod_index: int


def record_blobs(ctx: ApplyContext, command: RecordBlobs) -> CommandResult:
    """Record that a store has the blobs, and link them to the repository.

    The command is atomic: it is rejected as a whole if any blob is already known with a different size. The first part
    digests recorded for a blob are kept, and later ones are ignored.
    """
    if command.create_links:
        return _record_blobs(ctx, command)

    # A rename can come between the manifest of a durable push and the locations of its copies.
    _, *later_names = names_since(ctx.connection, command.repository.value, ctx.proposed_ms)
    result = _record_locations(ctx, command)
    if not later_names or result.status is not ResultStatus.DONE:
        return result
    for name in later_names:
        _record_locations(ctx, replace(command, repository=RepositoryName(name)))
    return ctx.done(ctx.index)


def _record_locations(ctx: ApplyContext, command: RecordBlobs) -> CommandResult:
    linked = _linked_blobs(ctx, command)
    return _record_blobs(ctx, replace(command, blobs=linked)) if linked else ctx.done(ctx.index)


def _record_blobs(ctx: ApplyContext, command: RecordBlobs) -> CommandResult:
    sizes: dict[bytes, int] = {}
    for blob in command.blobs:
        if sizes.setdefault(blob.digest.packed, blob.size_bytes) != blob.size_bytes:
            return ctx.rejected(ResultReason.SIZE_MISMATCH, [blob.digest], mod_index=0)

    known = _find_blobs(ctx, list(sizes))
    mismatched = [digest for digest in sizes if digest in known and known[digest].size_bytes != sizes[digest]]
    if mismatched:
        mod_index = max(known[digest].mod_index for digest in mismatched)
        return ctx.rejected(ResultReason.SIZE_MISMATCH, list(map(Digest.from_bytes, mismatched)), mod_index=mod_index)

    blobs = [known[digest].id if digest in known else _add_blob(ctx, digest, sizes[digest]) for digest in sizes]
    part_updates = [(blob.parts, ctx.index, blob.digest.packed) for blob in command.blobs if blob.parts]
    if part_updates:
        ctx.write_many("UPDATE blobs SET parts = ?, mod_index = ? WHERE digest = ? AND parts = x''", part_updates)

    known_ids = [blob.id for blob in known.values()]
    _add_location(ctx, command.store, blobs, known_ids)
    gc.prepare_relinking(ctx, known_ids)
    repository = get_or_create_repository(ctx, command.repository)
    before = ctx.connection.total_changes()
    ctx.write_in(
        "INSERT OR IGNORE INTO links (repository, blob, mod_index) SELECT ?, id, ? FROM blobs WHERE id IN",
        (repository, ctx.index),
        blobs,
    )
    is_new = ctx.connection.total_changes() > before
    gc.unmark(ctx, repository, known_ids)
    if is_new:
        return ctx.done(ctx.index, created=True)

    query = (
        "SELECT max(l.mod_index, b.mod_index) FROM links l CROSS JOIN blobs b ON b.id = l.blob"
        " WHERE l.repository = ? AND l.blob IN"
    )
    return ctx.done(max(mod_index for (mod_index,) in select_in(ctx.connection, query, (repository,), blobs)))


def record_copies(ctx: ApplyContext, command: RecordCopies) -> CommandResult:
    """Add the locations of those copies that their stores must still have."""
    digests = defaultdict[tuple[StoreId, int], list[bytes]](list)
    for copy in command.copies:
        digests[copy.store, copy.after_index].append(copy.digest.packed)

    def find_unchanged() -> Iterator[tuple[StoreId, list[int]]]:
        for (store, after_index), packed in digests.items():
            yield store, [blob for (blob,) in select_in(ctx.connection, _UNCHANGED, (after_index, after_index), packed)]

    # At version 15, the first copy of a blob counts as a change, so the command skips any further one.
    for store, unchanged in list(find_unchanged()) if ctx.cluster_version >= SECOND_COPY_VERSION else find_unchanged():
        if unchanged:
            _add_location(ctx, store, unchanged, unchanged)
    return ctx.done(ctx.index)


def record_refused_blobs(ctx: ApplyContext, command: RecordBlobs, quotas: Sequence[str]) -> None:
    """Record the blobs of a refused command in no repository, because garbage collection deletes only recorded blobs.

    The named quotas count them as deleted blobs until they are erased.
    """
    repository = find_repository(ctx, command.repository) or NO_REPOSITORY
    for descriptor in command.blobs:
        packed = descriptor.digest.packed
        known = _find_blobs(ctx, [packed]).get(packed)
        if known and ctx.row("SELECT 1 FROM links WHERE blob = ? LIMIT 1", known.id):
            continue

        blob = known.id if known else _add_blob(ctx, packed, descriptor.size_bytes)
        _add_location(ctx, command.store, [blob], [])
        gc.record_unlinked(ctx, repository, [blob])
        for quota in quotas:
            if ctx.write(_ADD_DELETED, blob, quota):
                ctx.write(_COUNT_DELETED, blob, quota)


def mount_blob(ctx: ApplyContext, command: MountBlob) -> CommandResult:
    """Link a known blob to the repository. An existing link is kept, whatever source the command names."""
    if command.residency_version not in (None, resources.kind_mod_index(ctx, RESIDENCY_KIND)):
        return resources.conflict(ctx)

    blob_row = ctx.row("SELECT id FROM blobs WHERE digest = ?", command.digest.packed)
    if blob_row is None:
        return ctx.not_found(ResultReason.BLOB_UNKNOWN, [command.digest], mod_index=0)

    blob = blob_row[0]
    # A store may delete an unlinked blob at any time, so such a blob cannot be mounted.
    if ctx.row("SELECT 1 FROM links WHERE blob = ? LIMIT 1", blob) is None:
        return ctx.not_found(ResultReason.BLOB_UNKNOWN, [command.digest], mod_index=ctx.index)

    target = find_repository(ctx, command.repository)
    link_mod_index = _link_mod_index(ctx, target, blob)
    if target is not None and link_mod_index is not None:
        gc.unmark(ctx, target, [blob])
        return ctx.done(link_mod_index)
    if command.source and _link_mod_index(ctx, find_repository(ctx, command.source), blob) is None:
        return ctx.not_found(ResultReason.BLOB_UNKNOWN, [command.digest], mod_index=ctx.index)

    target = get_or_create_repository(ctx, command.repository)
    ctx.write("INSERT INTO links (repository, blob, mod_index) VALUES (?, ?, ?)", target, blob, ctx.index)
    return ctx.done(ctx.index, created=True)


def delete_blob(ctx: ApplyContext, command: DeleteBlob) -> CommandResult:
    """Unlink a blob from the repository, unless a manifest in that repository references it.

    A deleted manifest does not prevent this, and can no longer be restored afterwards.
    """
    repository = find_repository(ctx, command.repository)
    if repository is None:
        return ctx.not_found(ResultReason.REPOSITORY_UNKNOWN, mod_index=0)

    link = ctx.row(
        "SELECT id, links.mod_index FROM blobs CROSS JOIN links ON repository = ? AND blob = id WHERE digest = ?",
        repository,
        command.digest.packed,
    )
    if link is None:
        return ctx.not_found(ResultReason.BLOB_UNKNOWN, [command.digest], mod_index=ctx.index)

    blob, link_mod_index = link
    referencing = ctx.rows(
        "SELECT c.digest, m.mod_index FROM manifest_blobs n CROSS JOIN contents c ON c.id = n.content"
        " CROSS JOIN manifests m ON m.content = n.content AND m.repository = n.repository"
        " WHERE n.repository = ? AND n.blob = ? ORDER BY n.content LIMIT ?",
        repository,
        blob,
        MAX_RESULT_DIGESTS,
    )
    if referencing:
        mod_index = max(link_mod_index, *(mod_index for _, mod_index in referencing))
        return ctx.rejected(
            ResultReason.BLOB_IN_USE, [Digest.from_bytes(digest) for digest, _ in referencing], mod_index=mod_index
        )

    ctx.write("DELETE FROM links WHERE repository = ? AND blob = ?", repository, blob)
    gc.unmark(ctx, repository, [blob])
    gc.record_unlinked(ctx, repository, [blob])
    add_fence(ctx, repository, command.digest)
    tombstones.add(ctx, repository, LINK, command.digest.packed)
    events.record(ctx, EventType.BLOB_DELETED, command.repository, digest=command.digest)
    return ctx.done(ctx.index)


def _find_blobs(ctx: ApplyContext, packed_digests: list[bytes]) -> dict[bytes, _KnownBlob]:
    query = "SELECT digest, id, size_bytes, mod_index FROM blobs WHERE digest IN"
    return {packed: _KnownBlob(*columns) for packed, *columns in select_in(ctx.connection, query, (), packed_digests)}


def _add_blob(ctx: ApplyContext, digest: bytes, size_bytes: int) -> int:
    query = "INSERT INTO blobs (digest, size_bytes, pushed_ms, parts, mod_index) VALUES (?, ?, ?, x'', ?)"
    return ctx.insert(query, digest, size_bytes, ctx.proposed_ms, ctx.index)


def _add_location(ctx: ApplyContext, name: StoreId, blobs: list[int], known: list[int]) -> None:
    """Record the store as a location of each blob. `known` lists the blobs that existed before this command."""
    row = ctx.row("SELECT id FROM stores WHERE name = ?", name)
    store = row[0] if row else ctx.insert("INSERT INTO stores (name, mod_index) VALUES (?, ?)", name, ctx.index)
    query = (
        "UPDATE blobs SET mod_index = ?"
        " WHERE NOT EXISTS (SELECT 1 FROM blob_locations WHERE blob = blobs.id AND store = ?) AND id IN"
    )
    ctx.write_in(query, (ctx.index, store), known)
    ctx.write_in(
        "INSERT OR IGNORE INTO blob_locations (blob, store) SELECT id, ? FROM blobs WHERE id IN", (store,), blobs
    )


def _linked_blobs(ctx: ApplyContext, command: RecordBlobs) -> tuple[BlobDescriptor, ...]:
    """Return the command's blobs that are already linked to the repository."""
    query = "SELECT digest FROM blobs CROSS JOIN links ON repository = ? AND blob = id WHERE digest IN"
    repository_id = find_repository(ctx, command.repository)
    digests = [blob.digest.packed for blob in command.blobs]
    linked_digests = {digest for (digest,) in select_in(ctx.connection, query, (repository_id,), digests)}
    return tuple(blob for blob in command.blobs if blob.digest.packed in linked_digests)


def _link_mod_index(ctx: ApplyContext, repository: int | None, blob: int) -> int | None:
    row = ctx.row("SELECT mod_index FROM links WHERE repository = ? AND blob = ?", repository, blob)
    return row[0] if row else None

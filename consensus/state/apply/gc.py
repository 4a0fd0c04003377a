"""The command handlers for garbage collection, which removes a blob first from repositories and then from stores.

1. Mark. A blob that no manifest in a repository references is marked in that repository. A deleted manifest counts
   until it expires. Clients that check for the blob before a push soon get "not found" and upload it again, while all
   other requests still find it. Pushing, mounting or referencing the blob removes the mark.
2. Sweep. A client that found the blob before it was marked has until the end of the grace period to push a manifest
   that references it. After that, the blob is unlinked from the repository.
3. Drop the location. A store drops its location of a blob that is linked to no repository, and only then may delete the
   content. A store also drops a blob that a residency rule denies it, once another store is known to have it.
4. Forget. The blob's row allows members to delete their cached copies, so it stays for UNLINKED_KEEP_MS beyond the
   rollback window, and for as long as a store has the blob. Until then, its last repository is charged for it.
"""

from __future__ import annotations

from collections.abc import Sequence

from consensus.model.names import Digest
from consensus.state.apply import tombstones
from consensus.state.apply.context import ApplyContext, find_repository
from consensus.state.commands.base import CommandResult
from consensus.state.commands.blobs import DropBlobLocations, MarkBlobs, SweepBlobs
from consensus.state.read.gc_queries import UNLINKED_KEEP_MS
from consensus.state.read.rows import select_in
from consensus.state.read.tombstones import BLOB, LINK, NO_REPOSITORY

_MAX_MARK_SKEW_MS = 60_000
_FORGET_BATCH_SIZE = 200

_FUTURE_MARKS = (
    "SELECT b.id FROM blobs b CROSS JOIN gc_marks c ON c.repository = ? AND c.blob = b.id"
    " WHERE c.time_ms > ? AND b.digest IN"
)
_MARK = (
    "INSERT OR IGNORE INTO gc_marks (repository, blob, time_ms)"
    " SELECT l.repository, l.blob, ? FROM blobs b CROSS JOIN links l"
    " ON l.repository = ? AND l.blob = b.id WHERE l.mod_index <= ?"
    " AND NOT EXISTS (SELECT 1 FROM manifest_blobs n WHERE n.repository = l.repository AND n.blob = b.id)"
    " AND NOT EXISTS (SELECT 1 FROM deleted_manifest_blobs d WHERE d.repository = l.repository AND d.blob = b.id)"
    " AND b.digest IN"
)
_SWEEPABLE = (
    "SELECT b.id FROM blobs b CROSS JOIN gc_marks c ON c.repository = ? AND c.blob = b.id"
    " WHERE c.time_ms <= ?"
    " AND NOT EXISTS (SELECT 1 FROM manifest_blobs n WHERE n.repository = c.repository AND n.blob = b.id)"
    " AND b.digest IN"
)
_UNLINKED_IN_STORE = (
    "SELECT b.id FROM blobs b CROSS JOIN blob_locations h ON h.blob = b.id AND h.store = ?"
    " WHERE NOT EXISTS (SELECT 1 FROM links l WHERE l.blob = b.id) AND b.digest IN"
)
_STORED_ELSEWHERE = (
    "SELECT b.id FROM blobs b CROSS JOIN blob_locations h ON h.blob = b.id AND h.store = ?"
    " WHERE EXISTS (SELECT 1 FROM blob_locations o WHERE o.blob = b.id AND o.store <> h.store) AND b.digest IN"
)
_FORGET_DELETED = (
    "DELETE FROM quota_items WHERE uses = 0 AND NOT EXISTS (SELECT 1 FROM links WHERE blob = item) AND item IN"
)
_ADD_UNLINKED = (
    "INSERT OR IGNORE INTO unlinked_blobs (blob, repository, time_ms) SELECT id, ?, ? FROM blobs"
    " WHERE NOT EXISTS (SELECT 1 FROM links WHERE blob = id) AND id IN"
)
_OLDEST_UNLINKED = (
    "SELECT blob, EXISTS (SELECT 1 FROM blob_locations h WHERE h.blob = u.blob)"
    " OR EXISTS (SELECT 1 FROM deleted_manifest_blobs d WHERE d.blob = u.blob)"
    " OR EXISTS (SELECT 1 FROM links l WHERE l.blob = u.blob)"
    " FROM unlinked_blobs u WHERE time_ms <= ? ORDER BY time_ms, blob LIMIT ?"
)
_CLEAR_PARTS = "UPDATE blobs SET parts = x'' WHERE NOT EXISTS (SELECT 1 FROM blob_locations WHERE blob = id) AND id IN"


def mark_blobs(ctx: ApplyContext, command: MarkBlobs) -> CommandResult:
    """Mark the blobs that no manifest references and that have not been linked since the scan."""
    repository = find_repository(ctx, command.repository)
    if repository is None:
        return ctx.done(0)
    latest_ms = ctx.proposed_ms + _MAX_MARK_SKEW_MS
    unmark(ctx, repository, _select_blob_ids(ctx, _FUTURE_MARKS, (repository, latest_ms), command.digests))
    ctx.write_in(_MARK, (ctx.proposed_ms, repository, command.scanned_index), _pack_digests(command.digests))
    return ctx.done(0)


def sweep_blobs(ctx: ApplyContext, command: SweepBlobs) -> CommandResult:
    """Unlink the blobs that were marked at or before the cutoff time and are still marked."""
    repository = find_repository(ctx, command.repository)
    if repository is None:
        return ctx.done(0)
    swept = _select_blob_ids(ctx, _SWEEPABLE, (repository, command.before_ms), command.digests)
    if not swept:
        return ctx.done(0)
    unmark(ctx, repository, swept)
    ctx.write_in("DELETE FROM links WHERE repository = ? AND blob IN", (repository,), swept)
    record_unlinked(ctx, repository, swept)
    tombstones.add_blobs(ctx, repository, LINK, swept)
    return ctx.done(ctx.index)


def drop_blob_locations(ctx: ApplyContext, command: DropBlobLocations) -> CommandResult:
    """Remove the store from the locations of blobs that it may delete.

    A blob qualifies if it is linked to no repository or, for a `denied` command, if another store also has it. The
    blob's own row is kept until `forget_unlinked` deletes it.
    """
    store = ctx.row("SELECT id FROM stores WHERE name = ?", command.store)
    if store is None:
        return ctx.done(0)
    dropped = _select_blob_ids(ctx, _STORED_ELSEWHERE if command.denied else _UNLINKED_IN_STORE, store, command.digests)
    ctx.write_in("DELETE FROM blob_locations WHERE store = ? AND blob IN", store, dropped)
    ctx.write_in("UPDATE blobs SET mod_index = ? WHERE id IN", (ctx.index,), dropped)
    ctx.write_in(_CLEAR_PARTS, (), dropped)
    return ctx.done(ctx.index if dropped else 0)


def unmark(ctx: ApplyContext, repository: int, blobs: Sequence[int]) -> None:
    """Remove the marks of blobs that are needed again or are being unlinked."""
    ctx.write_in("DELETE FROM gc_marks WHERE repository = ? AND blob IN", (repository,), blobs)


def record_unlinked(ctx: ApplyContext, repository: int, blobs: Sequence[int]) -> None:
    """Record which of the blobs now belong to no repository. Call this after removing their links to `repository`."""
    _touch_unlinked(ctx, blobs)
    ctx.write_in(_ADD_UNLINKED, (repository, ctx.proposed_ms), blobs)


def prepare_relinking(ctx: ApplyContext, blobs: Sequence[int]) -> None:
    """Call this before adding what may be the first link of known blobs.

    No store will erase them now, so the quotas that had them last stop counting them as deleted.
    """
    if _touch_unlinked(ctx, blobs):
        ctx.write_in(_FORGET_DELETED, (), blobs)
        ctx.write_in("DELETE FROM unlinked_blobs WHERE blob IN", (), blobs)


def forget_unlinked(ctx: ApplyContext, before_ms: int) -> None:
    """Delete the rows of a batch of the blobs that left their last repository UNLINKED_KEEP_MS before `before_ms`.

    A blob that a store still has, or that a deleted manifest references, is examined again after the same time.
    """
    oldest = ctx.rows(_OLDEST_UNLINKED, before_ms - UNLINKED_KEEP_MS, _FORGET_BATCH_SIZE)
    needed = [blob for blob, is_needed in oldest if is_needed]
    ctx.write_in("UPDATE unlinked_blobs SET time_ms = ? WHERE blob IN", (before_ms,), needed)

    forgotten = [blob for blob, is_needed in oldest if not is_needed]
    tombstones.add_blobs(ctx, NO_REPOSITORY, BLOB, forgotten)
    ctx.write_in(_FORGET_DELETED, (), forgotten)
    ctx.write_in("DELETE FROM unlinked_blobs WHERE blob IN", (), forgotten)
    ctx.write_in("DELETE FROM blobs WHERE id IN", (), forgotten)


def _touch_unlinked(ctx: ApplyContext, blobs: Sequence[int]) -> bool:
    """Advance the mod index of those blobs that belong to no repository, and return whether there were any."""
    changes_before = ctx.connection.total_changes()
    query = "UPDATE blobs SET mod_index = ? WHERE NOT EXISTS (SELECT 1 FROM links WHERE blob = id) AND id IN"
    ctx.write_in(query, (ctx.index,), blobs)
    return ctx.connection.total_changes() > changes_before


def _select_blob_ids(ctx: ApplyContext, query: str, prefix: Sequence[int], digests: Sequence[Digest]) -> list[int]:
    return [blob for (blob,) in select_in(ctx.connection, query, prefix, _pack_digests(digests))]


def _pack_digests(digests: Sequence[Digest]) -> list[bytes]:
    return list(dict.fromkeys(digest.packed for digest in digests))

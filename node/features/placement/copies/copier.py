"""Makes the copies that `plan` asks for, and records them in the log."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Annotated, NamedTuple

from msgspec import Meta

from consensus.model.names import Digest, RepositoryName, StoreId
from consensus.state.commands import BlobDescriptor, RecordBlobs
from consensus.system import clock
from consensus.system.turns import in_turns
from node.cluster.calls import MemberContext, peer_call
from node.features.placement.copies.metrics import COPY_TIMEOUTS
from node.features.placement.copies.plan import Blob, Holder, Layout
from node.features.placement.copies.queries import load_blobs
from node.management.controllers import ControllerContext
from node.schemas.base import Schema
from node.schemas.replication import MAX_DIGESTS, DigestText, StoreCopiesResponse
from replication.stores import StoreError

BATCH_SIZE = 256  # The number of blobs that are handled in one step.
MAX_POLL_SECONDS = 2.0  # The longest interval between two requests about the same blob.
STALL_SECONDS = 30.0  # Other members are preferred to one that has received nothing for this long.
GIVE_UP_SECONDS = 120.0  # A blob is then left to the next scan, although its transfer continues.


class KeepRequest(Schema, frozen=True):
    """A request to confirm blobs, given as digest and size. With `fetch`, the missing ones are queued."""

    blobs: Annotated[tuple[tuple[DigestText, int], ...], Meta(max_length=MAX_DIGESTS)]
    fetch: bool


@peer_call("blobs/keep")
async def keep_blobs(context: MemberContext, request: KeepRequest) -> StoreCopiesResponse:
    """Return which of the blobs the member stores durably, and start to fetch the others in the background."""
    sizes = {Digest.parse(text): size_bytes for text, size_bytes in request.blobs}
    stored = await context.this_member.confirm(sizes)
    missing = [digest for digest in sizes if digest not in stored]
    received_bytes = 0
    if missing and request.fetch:
        await context.this_member.queue_copies(missing)
        received_bytes = await context.this_member.received_bytes(missing)
    return StoreCopiesResponse(
        context.this_member.member,
        context.this_member.region,
        context.this_member.store_id,
        tuple(map(str, stored)),
        received_bytes=received_bytes,
    )


class _Pending(NamedTuple):
    """The monotonic times at which a blob was queued, and at which it is examined next.

    `project` is "" for the older blobs that a scan has found, which together take one turn.
    """

    added_at: float
    due_at: float
    project: str = ""


class _Progress(NamedTuple):
    """The number of bytes that a member has reported as received since the monotonic time `since`."""

    received_bytes: int
    since: float


_Batch = dict[Blob, str]  # Blobs, with the repository for which each is copied.


class Copier:
    """The blobs that may need a copy. `has_skipped` is set when one is dropped although it still needs a copy."""

    def __init__(self, context: ControllerContext) -> None:
        self._context = context
        self.pending: dict[int, _Pending] = {}  # By row id.
        self.has_skipped = False
        self._progress: dict[str, _Progress] = {}  # By member.
        self._stalled_at: dict[str, float] = {}

    @property
    def older_blobs(self) -> int:
        """The number of pending blobs that came from `add`."""
        return sum(not pending.project for pending in self.pending.values())

    def add(self, ids: Sequence[int]) -> None:
        """Queue blobs that a scan has found, by their row ids."""
        now = clock.monotonic()
        self.pending |= dict.fromkeys(ids, _Pending(added_at=now, due_at=now))

    def add_changed(self, projects: Mapping[int, str], max_pending: int) -> None:
        """Queue blobs, given their projects by row id. The largest projects' blobs beyond `max_pending` are skipped."""
        now = clock.monotonic()
        self.pending |= {blob_id: _Pending(now, now, project) for blob_id, project in projects.items()}
        for blob_id in self._in_turns(self.pending)[max_pending:]:
            del self.pending[blob_id]
            self.has_skipped = True

    def _in_turns(self, ids: Iterable[int]) -> list[int]:
        return in_turns(ids, lambda blob_id: self.pending[blob_id].project)

    async def step(self, layout: Layout) -> None:
        """Request the next copy of each blob that is due, and record the copies that are complete."""
        if not self.pending:
            return
        now = clock.monotonic()
        due = self._take_due(now)
        blobs = await self._context.read(partial(load_blobs, ids=list(due), is_wanted=layout.may_need_copy))

        batches = defaultdict[Holder, _Batch](dict)
        unreadable: _Batch = {}
        for blob in blobs:
            targets = layout.targets(blob)
            age_seconds = now - due[blob.id].added_at
            if not layout.is_readable(blob.stores):
                if targets or layout.is_lost(blob.stores):
                    unreadable[blob] = blob.repositories[0]
            elif targets and age_seconds > GIVE_UP_SECONDS:
                self.has_skipped = True
                COPY_TIMEOUTS.inc()
            elif targets:
                target = min(targets, key=lambda target: self._stalled_at.get(target.holder.name, 0.0))
                batches[target.holder][blob] = target.repository
                self.pending[blob.id] = due[blob.id]._replace(due_at=now + min(MAX_POLL_SECONDS, age_seconds / 4))

        await asyncio.gather(*(self._request(holder, batch, fetch=True) for holder, batch in batches.items()))
        await self._record_cached_copies(layout, unreadable)
        if not self.pending:
            self._progress.clear()

    def _take_due(self, now: float) -> dict[int, _Pending]:
        due_ids = [blob_id for blob_id, pending in self.pending.items() if pending.due_at <= now]
        due_ids.sort(key=lambda blob_id: (self.pending[blob_id].due_at, blob_id))
        return {blob_id: self.pending.pop(blob_id) for blob_id in self._in_turns(due_ids)[:BATCH_SIZE]}

    async def _record_cached_copies(self, layout: Layout, unreadable: _Batch) -> None:
        """Record a cached copy of each blob, which may be all that is left of it. It is then never evicted."""
        for holder in layout.available:
            if unreadable:
                unreadable = await self._request(holder, unreadable, fetch=False)
        if unreadable:
            self.has_skipped = True

    async def _request(self, holder: Holder, batch: _Batch, *, fetch: bool) -> _Batch:
        """Send one request, record the blobs that the member has confirmed, and return the others."""
        request = KeepRequest(tuple((str(blob.digest), blob.size_bytes) for blob in batch), fetch)
        reply = StoreCopiesResponse(holder.name, holder.region, holder.store)
        with suppress(StoreError):  # A failure of this member's own store counts as a lack of progress, like any other.
            (result,) = await self._context.cluster.call_each([holder.name], keep_blobs, request)
            if isinstance(result, StoreCopiesResponse) and result.store_id == holder.store:
                reply = result
        if fetch:
            self._track_progress(reply)

        stored = set(reply.stored)
        by_repository = defaultdict[str, list[BlobDescriptor]](list)
        unconfirmed = {}
        for blob, repository in batch.items():
            if str(blob.digest) in stored:
                by_repository[repository].append(BlobDescriptor(blob.digest, blob.size_bytes))
            else:
                unconfirmed[blob] = repository

        commands = (
            RecordBlobs(RepositoryName(name), StoreId(holder.store), tuple(blobs), create_links=False)
            for name, blobs in by_repository.items()
        )
        await asyncio.gather(*map(self._context.propose, commands))
        return unconfirmed

    def _track_progress(self, reply: StoreCopiesResponse) -> None:
        now = clock.monotonic()
        previous = self._progress.get(reply.member)
        if reply.stored:
            self._stalled_at.pop(reply.member, None)
        if reply.stored or previous is None or reply.received_bytes != previous.received_bytes:
            self._progress[reply.member] = _Progress(reply.received_bytes, since=now)
        elif now - previous.since > STALL_SECONDS:
            self._stalled_at[reply.member] = now
            del self._progress[reply.member]

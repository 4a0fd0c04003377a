"""Makes the copies that `plan` asks for, and records them in the log."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Annotated

from msgspec import Meta

from consensus.model.names import Digest, RepositoryName, StoreId
from consensus.state.commands import BlobDescriptor, RecordBlobs
from consensus.system import clock
from node.cluster.calls import peer_call
from node.cluster.this_member import ThisMember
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
async def keep_blobs(this_member: ThisMember, request: KeepRequest) -> StoreCopiesResponse:
    """Return which of the blobs the member stores durably, and start to fetch the others in the background."""
    sizes = {Digest.parse(text): size_bytes for text, size_bytes in request.blobs}
    stored = await this_member.confirm(sizes)
    missing = [digest for digest in sizes if digest not in stored]
    received_bytes = 0
    if missing and request.fetch:
        await this_member.queue_copies(missing)
        received_bytes = await this_member.received_bytes(missing)
    return StoreCopiesResponse(
        this_member.member,
        this_member.region,
        this_member.store_id,
        tuple(map(str, stored)),
        received_bytes=received_bytes,
    )


class Copier:
    """The blobs that may need a copy. `has_skipped` is set when one is dropped although it still needs a copy."""

    def __init__(self, context: ControllerContext) -> None:
        self._context = context
        self.pending: dict[int, tuple[float, float]] = {}  # By row id: when it was added, and when it is due.
        self.has_skipped = False
        self._progress: dict[str, tuple[int, float]] = {}  # By member: the bytes received, and since when.
        self._stalled_at: dict[str, float] = {}

    def add(self, ids: Sequence[int]) -> None:
        """Queue blobs by their row ids."""
        now = clock.monotonic()
        self.pending |= dict.fromkeys(ids, (now, now))

    async def step(self, layout: Layout) -> None:
        """Request the next copy of each blob that is due, and record the copies that are complete."""
        now = clock.monotonic()
        due = sorted((at, blob_id) for blob_id, (_, at) in self.pending.items() if at <= now)[:BATCH_SIZE]
        added_at = {blob_id: self.pending.pop(blob_id)[0] for _, blob_id in due}
        if not self.pending and not due:
            self._progress.clear()
            return
        blobs = await self._context.read(partial(load_blobs, ids=[*added_at], is_wanted=layout.may_need_copy))
        batches = defaultdict[Holder, list[tuple[Blob, str]]](list)
        unreadable = list[Blob]()
        for blob in blobs:
            targets = layout.targets(blob)
            age = now - added_at[blob.id]
            if not layout.is_readable(blob.stores):
                unreadable += [blob] if targets or layout.is_lost(blob.stores) else []
            elif targets and age > GIVE_UP_SECONDS:
                self.has_skipped = True
                COPY_TIMEOUTS.inc()
            elif targets:
                holder, repository = min(targets, key=lambda each: self._stalled_at.get(each[0].name, 0.0))
                batches[holder].append((blob, repository))
                self.pending[blob.id] = added_at[blob.id], now + min(MAX_POLL_SECONDS, age / 4)
        await asyncio.gather(*(self._request(holder, batch, fetch=True) for holder, batch in batches.items()))
        # A cached copy may be all that is left of these blobs. Once it is recorded, it is never evicted.
        for holder in layout.available:
            if unreadable:
                stored = await self._request(holder, [(each, each.repositories[0]) for each in unreadable], fetch=False)
                unreadable = [each for each in unreadable if str(each.digest) not in stored]
        self.has_skipped |= bool(unreadable)

    async def _request(self, holder: Holder, batch: Sequence[tuple[Blob, str]], *, fetch: bool) -> set[str]:
        """Send one request, record the blobs that the member has confirmed, and return their digests."""
        request = KeepRequest(tuple((str(blob.digest), blob.size_bytes) for blob, _ in batch), fetch)
        reply = StoreCopiesResponse(holder.name, holder.region, holder.store)
        with suppress(StoreError):  # A failure of this member's own store counts as a lack of progress, like any other.
            (result,) = await self._context.cluster.call_each([holder.name], keep_blobs, request)
            reply = result if isinstance(result, StoreCopiesResponse) and result.store_id == holder.store else reply
        stored = {*reply.stored}
        by_repository = defaultdict[str, list[BlobDescriptor]](list)
        if fetch:
            self._track_progress(reply)
        for blob, repository in batch:
            if str(blob.digest) in stored:
                by_repository[repository].append(BlobDescriptor(blob.digest, blob.size_bytes))
        commands = (
            RecordBlobs(RepositoryName(name), StoreId(holder.store), tuple(blobs), create_links=False)
            for name, blobs in by_repository.items()
        )
        await asyncio.gather(*map(self._context.propose, commands))
        return stored

    def _track_progress(self, reply: StoreCopiesResponse) -> None:
        now = clock.monotonic()
        received_bytes, since = self._progress.get(reply.member, (-1, now))
        if reply.stored or reply.received_bytes != received_bytes:
            self._progress[reply.member] = reply.received_bytes, now
            if reply.stored:
                self._stalled_at.pop(reply.member, None)
        elif now - since > STALL_SECONDS:
            self._stalled_at[reply.member] = now
            del self._progress[reply.member]

"""The immediate deletion of blobs from the members' stores, after an operator's command or a refused upload."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from consensus.errors import LogError
from consensus.model.names import Digest, StoreId
from consensus.proposer import Proposer
from consensus.state.commands.blobs import DropBlobLocations
from consensus.state.read.gc_queries import recorded_sizes, unlinked_and_unknown_blobs
from consensus.state.read.view import ReadTxn
from node.cluster import calls
from node.cluster.calls import MemberReply, PeerCall, peer_call
from node.cluster.client import UnreachableMember
from node.errors import IntentHolderUnreachable, StateUnconfirmed
from node.features.placement.gc.controller import DIGESTS_PER_COMMAND
from node.management.services import Services
from node.metadata.background_reads import LocalReader
from node.registry.intents.lookup import IntentLookup
from node.runtime import threads
from node.schemas.base import Schema
from node.schemas.replication import MAX_DIGESTS, DigestsRequest
from node.storage.base import NodeStore
from node.storage.downloads import discard_partial_copies
from node.storage.purge_markers import mark_purged
from replication.stores import StoreError, StoreFailed, StoreUnavailable

ERASE_SECONDS = 900.0  # The time that a member gets, in which it may have to list a large bucket.


@dataclass(frozen=True, slots=True)
class BlobEraser:
    """Deletes blobs that belong to no repository from one node. The methods raise LogError and StoreError."""

    data_dir: Path
    blobs: NodeStore
    proposer: Proposer
    read_local: LocalReader
    intents: IntentLookup

    @classmethod
    def of(cls, services: Services) -> BlobEraser:
        """Return the eraser of a gateway's node."""
        return cls(
            services.this_member.state_dir.parent,
            services.this_member.store,
            services.proposer,
            services.read_local,
            services.registry.intents.lookup,
        )

    async def release(self, digests: Sequence[Digest]) -> list[Digest]:
        """Drop this store's location of the blobs that belong to no repository, and return those blobs.

        The command goes through the log, so the result reflects every push that was acknowledged before this call. The
        pending records of the members that use this store are committed too.
        """
        await self._drop_locations(digests)
        try:
            if digests and await self.intents.commit_in_store(digests):
                await self._drop_locations(digests)
        except (IntentHolderUnreachable, StateUnconfirmed) as error:
            raise StoreUnavailable(f"cannot tell whether a push needs the blobs: {error}") from error
        return await self.read_local(partial(_released, store=self.blobs.store_id, digests=digests))

    async def _drop_locations(self, digests: Sequence[Digest]) -> None:
        for start in range(0, len(digests), DIGESTS_PER_COMMAND):
            batch = tuple(digests[start : start + DIGESTS_PER_COMMAND])
            await self.proposer.propose(DropBlobLocations(self.blobs.store_id, batch, denied=False))

    async def purge(self, digests: Sequence[Digest]) -> int:
        """Delete every copy of the blobs that belong to no repository, and return the number of blobs that had one."""
        released = await self.release(digests)
        if not released:
            return 0

        try:
            await asyncio.to_thread(mark_purged, self.data_dir, released)
        except StoreError:  # The disk may be full. Erasing makes room for the markers.
            erased = await self._erase(released)
            await asyncio.to_thread(mark_purged, self.data_dir, released)
            return max(erased, await self._erase(released))
        return await self._erase(released)

    async def _erase(self, released: Sequence[Digest]) -> int:
        sizes = await self.read_local(partial(recorded_sizes, digests=released))
        erased = await self.blobs.erase(released, partial(self.release, released), sizes)
        await asyncio.to_thread(discard_partial_copies, self.data_dir, released)

        present = await threads.run(self.blobs.readers, lambda: [*filter(self.blobs.contains, released)])
        remaining = await self.release(present)
        if remaining:
            raise StoreFailed(f"{remaining[0]} was stored again during the purge")
        return len(erased)


class MemberPurge(Schema, frozen=True):
    """The result of a purge on one member.

    Attributes:
        erased_blobs: The number of blobs of which it deleted a copy.
        problem: The reason why it may still have some of the blobs, or "".
        retained_copies: A description of the copies that its storage service may keep, or "".
    """

    member: str
    region: str
    erased_blobs: int = 0
    problem: str = ""
    retained_copies: str = ""


@peer_call("blobs/purges", processing_seconds=lambda _: ERASE_SECONDS)
async def purge_blobs(services: Services, request: DigestsRequest) -> MemberPurge:
    """Delete the member's copies of those of the blobs that belong to no repository."""
    this_member = services.this_member
    try:
        erased = await BlobEraser.of(services).purge([Digest.parse(text) for text in request.digests])
        return MemberPurge(
            this_member.member, this_member.region, erased, retained_copies=await this_member.store.retained_copies()
        )
    except (LogError, StoreError) as error:
        return MemberPurge(this_member.member, this_member.region, problem=str(error))


async def erase_everywhere(services: Services, blobs: list[str]) -> list[MemberPurge]:
    """Have all members delete those of the blobs that belong to no repository. A member replies once per batch."""
    members = [services.this_member.member, *services.cluster.others]
    results = []
    for start in range(0, len(blobs), MAX_DIGESTS):
        request = DigestsRequest(digests=tuple(blobs[start : start + MAX_DIGESTS]))
        calls = [call_member(services, member, purge_blobs, request) for member in members]
        for reply in await asyncio.gather(*calls):
            if isinstance(reply, UnreachableMember):
                results.append(MemberPurge(reply.member, reply.region, problem=reply.reason))
            else:
                results.append(reply)
    return results


async def call_member[Q: Schema, R: MemberReply](
    services: Services, member: str, call: PeerCall[Services, Q, R], request: Q
) -> R | UnreachableMember:
    """Make a slow call on any member. A quick call comes first, so that a frozen member fails within seconds."""
    if member == services.this_member.member:
        return await call.handler(services, request)
    probe = await services.cluster.call(member, calls.blob_presence, DigestsRequest(digests=(), include_report=False))
    if isinstance(probe, UnreachableMember):
        return probe
    return await services.cluster.call(member, call, request)


def _released(txn: ReadTxn, store: StoreId, digests: Sequence[Digest]) -> list[Digest]:
    located = txn.blobs_in_store(store, digests)
    unlinked, unknown = unlinked_and_unknown_blobs(txn, digests)
    return [digest for digest in (*unlinked, *unknown) if digest not in located]

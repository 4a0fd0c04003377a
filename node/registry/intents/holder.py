"""The duties of a member that holds intents: committing its pending records, and ending the intents."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from typing import Annotated, Any

from msgspec import Meta

from consensus.model.names import Digest, RepositoryName
from consensus.model.rules import Violation
from consensus.proposer import Proposer, acting_as
from consensus.state.commands.base import MAX_COMMAND_BYTES, ResultStatus
from consensus.state.commands.intents import MAX_ENDED_INTENTS, EndIntents, IntentId, RecordPendingBlobs
from consensus.state.read.intents import intents_of, intents_on
from consensus.state.read.view import ReadTxn
from consensus.system.tasks import run_all
from node.cluster.calls import PeerCall, peer_call
from node.cluster.members import is_leaving
from node.cluster.roles import limited_roles
from node.metadata.background_reads import LocalReader
from node.metadata.drains import active_drains
from node.registry.intents.pending import PendingRecord, PendingRecords
from node.schemas.base import Schema
from node.schemas.replication import MAX_DIGESTS, DigestText
from node.storage.base import disk_errors
from replication.stores import BlobNotFound, BlobStore

COMMIT_SECONDS = 10.0  # The time that a holder gets for committing records when another member asks for them.
MAX_BATCH_BYTES = MAX_COMMAND_BYTES // 2  # Of the records in one command, unless it has only one.

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class IntentHolder:
    """One process's access to its member's intents. Any number of processes may do the same work at once.

    `read_local` reads this member's state. The methods raise LogError and StoreError.
    """

    member: str
    region: str
    records: PendingRecords
    blobs: BlobStore
    proposer: Proposer
    read_local: LocalReader

    def own_intents(self, txn: ReadTxn, repository: RepositoryName | None) -> list[str]:
        """Return the ids of this member's intents on a repository, or on all repositories for None."""
        intents = intents_on(txn, repository) if repository else intents_of(txn, self.member)
        return [intent.id for intent in intents if intent.member == self.member]

    def is_stepping_down(self, txn: ReadTxn) -> bool:
        """Return whether this member must end its intents, because it is drained, leaving, an edge or a witness.

        Pushes elsewhere wait for the holder of an intent, and such a member may be switched off at any time.
        """
        return self.region in active_drains(txn) or is_leaving(txn, self.member) or self.member in limited_roles(txn)

    async def find(self, intents: Collection[str], digests: Collection[Digest] | None = None) -> list[PendingRecord]:
        """Return the pending records that the intents have of the given blobs, or of all blobs for None."""
        if not intents:
            return []
        with disk_errors("reading the pending records"):
            return await asyncio.to_thread(self.records.find, intents, digests)

    async def commit(self, records: Collection[PendingRecord]) -> None:
        """Propose records, and remove their files once every member's reads reflect the results (rule 2)."""
        are_stored = await run_all(map(self._is_stored, records))
        lost = [record for record, is_stored in zip(records, are_stored, strict=True) if not is_stored]
        for record in lost:
            _report_dropped(record, "the store does not have the blob")
        await self.remove(lost)

        await run_all(map(self._commit_batch, _batches(record for record in records if record not in lost)))

    async def remove(self, records: Collection[PendingRecord], refusal: Violation | None = None) -> None:
        """Remove the files of records that the log has applied or refused."""
        if records:
            with disk_errors("removing a pending record"):
                await asyncio.to_thread(self.records.remove, records, refusal)

    async def commit_blobs(
        self, intents: Collection[str] | None, digests: Collection[Digest] | None
    ) -> list[Violation]:
        """Commit the pending records of some blobs, or of all for None, and return the reasons of the log's refusals.

        The other records of the same intents are committed too, because they are usually needed next.
        None stands for all intents. This must not read the state, which can lack an intent after a power loss.
        """
        if intents is None:
            with disk_errors("listing the write intents"):
                intents = list(await asyncio.to_thread(self.records.intents))
        if wanted := await self.find(intents, digests):
            await self.commit(await self.find({record.pending.intent for record in wanted}))
        with disk_errors("reading the pending records"):
            return await asyncio.to_thread(self.records.refusals, intents, digests)

    async def end(self, intents: Collection[str]) -> None:
        """End those of the intents that have no pending records (rule 5)."""
        with disk_errors("closing write intents"):
            closed = await asyncio.to_thread(self.records.close_intents, intents)
        for start in range(0, len(closed), MAX_ENDED_INTENTS):
            await self.proposer.propose(EndIntents(tuple(closed[start : start + MAX_ENDED_INTENTS])))

    async def _commit_batch(self, batch: list[PendingRecord]) -> None:
        with acting_as(batch[0].actor):
            result = await self.proposer.propose(RecordPendingBlobs(tuple(record.pending for record in batch)))
        is_done = result.status is ResultStatus.DONE
        if not is_done and len(batch) > 1:  # One record must not take the others with it.
            await run_all(self._commit_batch([record]) for record in batch)
            return

        if not is_done:
            _report_dropped(batch[0], result.reason)
        await self.remove(batch, result.violation)

    async def _is_stored(self, record: PendingRecord) -> bool:
        if record.is_new or record.pending.source:
            return True
        try:
            await self.blobs.stat(record.pending.blob.digest)
        except BlobNotFound:
            return False
        return True


def _batches(records: Iterable[PendingRecord]) -> Iterator[list[PendingRecord]]:
    """Divide records into commands. Each has one intent, and so belongs to one project."""
    batch: list[PendingRecord] = []
    for record in sorted(records, key=lambda record: (record.pending.intent, record.added_ms)):
        is_full = sum(other.size_bytes for other in (*batch, record)) > MAX_BATCH_BYTES
        if batch and (is_full or record.pending.intent != batch[0].pending.intent):
            yield batch
            batch = []
        batch.append(record)
    if batch:
        yield batch


def _report_dropped(record: PendingRecord, reason: str) -> None:
    fields = {"repository": record.pending.repository.value, "digest": str(record.pending.blob.digest)}
    log.warning("pending_record_dropped", extra={**fields, "reason": reason})


class CommitRequest(Schema, frozen=True):
    """A request to commit the pending records of some blobs, or `everything`, under the given intents or under all."""

    intents: tuple[IntentId, ...] | None
    digests: Annotated[tuple[DigestText, ...], Meta(max_length=MAX_DIGESTS)]
    everything: bool = False


class CommitReply(Schema, frozen=True):
    """The reasons for which the log has refused records of the blobs. Reads now reflect all of their other records."""

    member: str
    region: str
    refusals: tuple[Violation, ...] = ()


@peer_call("intents/commits", processing_seconds=lambda _: COMMIT_SECONDS)
async def commit_pending(holder: IntentHolder, request: CommitRequest) -> CommitReply:
    """Commit the member's pending records of some blobs (rule 3)."""
    digests = None if request.everything else [Digest.parse(text) for text in request.digests]
    refusals = await holder.commit_blobs(request.intents, digests)
    return CommitReply(holder.member, holder.region, tuple(refusals[:1]))


INTENT_CALLS: tuple[PeerCall[IntentHolder, Any, Any], ...] = (commit_pending,)

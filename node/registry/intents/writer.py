"""The recording of uploads and mounts, which waits for the log only if the member has no intent (rules 1 and 2)."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import Any, NamedTuple, TypeVar

from consensus.errors import LogError
from consensus.model.names import Digest, RepositoryName
from consensus.proposer import current_actor
from consensus.state.commands.base import Actor, Command
from consensus.state.commands.blobs import BlobDescriptor
from consensus.state.commands.intents import OpenIntent, PendingBlob
from consensus.state.read.cluster import get_membership
from consensus.state.read.gc_queries import unlinked_and_unknown_blobs
from consensus.state.read.intents import fence_index, intents_on
from consensus.state.read.view import ReadTxn
from consensus.system.backoff import Backoff
from consensus.version import SECOND_COPY_VERSION
from node.errors import StateUnconfirmed
from node.metadata.background_reads import LocalReader
from node.metadata.outcomes import propose_or_raise
from node.registry.checks import REFUSALS, ContentChecks
from node.registry.intents.holder import IntentHolder
from node.registry.intents.metrics import EARLY_BLOBS
from node.registry.intents.pending import PendingRecord
from node.registry.policy import push_wait
from node.registry.purposes import CONTINUATION
from node.registry.rules import Addition, ArrivingBlob
from replication.stores import StoreError

BATCH_SECONDS = 1.0  # How long the record of an upload waits for its manifest, and for other records.
MAX_PENDING = 1024  # Per gateway. Further blobs wait for the log.
MAX_PENDING_PER_SHARE = 256
CLOSE_SECONDS = 3.0  # The time that a stopping gateway spends on its records and its member's intents.

_MIN_RETRY_SECONDS = 0.1
_MAX_RETRY_SECONDS = 2.0

T = TypeVar("T")

log = logging.getLogger(__name__)


class StableIntent(NamedTuple):
    """An intent of this member that a linearizable read has found, and the index at which it did."""

    id: str
    read_index: int


class IntentWriter:
    """The recording of blobs in one gateway. Close it.

    `confirm` makes a linearizable read. `require_space` raises LogFull for a command that the node has no room for.
    """

    def __init__(
        self,
        holder: IntentHolder,
        checks: ContentChecks,
        confirm: LocalReader,
        require_space: Callable[[Command], None],
    ) -> None:
        self._holder = holder
        self._checks = checks
        self._confirm = confirm
        self._require_space = require_space
        self._openings: dict[RepositoryName, asyncio.Task[LogError | None]] = {}
        self._batches: dict[str, list[PendingRecord]] = {}  # By intent, until they are proposed.
        self._tasks: set[asyncio.Task[Any]] = set()
        self._closing = asyncio.Event()
        self._pending_by_share = Counter[str]()

    async def stable_intent(self, repository: RepositoryName, digest: Digest) -> StableIntent | None:
        """Return an intent under which a blob can be acknowledged. Call this before checking the blob's rules.

        If another blob is opening an intent, this waits for it, which is no slower than a proposal of its own.

        Raises:
            LogError: the log did not accept that intent.
        """
        if opening := self._openings.get(repository):
            await asyncio.wait([opening])
            error = None if opening.cancelled() else opening.result()  # `close` cancels it.
            if error:
                raise error

        is_in_use = any(batch[0].pending.repository == repository for batch in self._batches.values())
        if not is_in_use:
            intents = await self._holder.read_local(partial(self._holder.own_intents, repository=repository))
            if not intents:
                return None
        with suppress(StateUnconfirmed):  # The blob then waits for the log, which reports the problem.
            return await self._confirm(partial(self._find_intent, repository, digest))
        return None

    async def record(
        self,
        command: Command,
        intent: StableIntent | None,
        repository: RepositoryName,
        blob: BlobDescriptor,
        source: RepositoryName | None = None,
    ) -> None:
        """Add an uploaded blob to a repository, or one that is mounted from `source`. `command` does so without intent.

        Raises:
            RegistryError: the state machine rejected the command.
            LogError: the log is full, busy or unavailable.
        """
        if intent is None and source is None:
            intent = await self._intent_opened_meanwhile(repository, blob.digest)
        if intent:
            pending = PendingBlob(intent.id, intent.read_index, repository, self._holder.blobs.store_id, blob, source)
            if await self._record_later(pending):
                return

        needs_intent = await self._holder.read_local(partial(self._needs_intent, repository))
        if not needs_intent or repository in self._openings:
            await self.record_now(command)
            return

        opening = self._openings[repository] = self._start(self._open_intent(repository))
        opening.add_done_callback(lambda _: self._openings.pop(repository))
        await self.record_now(command)
        await asyncio.wait([opening])

    async def record_now(self, command: Command) -> None:
        """Wait until the log has a command, without using or opening an intent. The errors are as for `record`."""
        await propose_or_raise(self._holder.proposer, command)

    async def keep_open(self, repository: RepositoryName) -> None:
        """Keep this member's intents on a repository from ending, because an upload is still receiving data."""
        for intent in await self._holder.read_local(partial(self._holder.own_intents, repository=repository)):
            with suppress(OSError):
                await asyncio.to_thread(self._holder.records.touch, intent)

    async def close(self) -> None:
        """Try to commit this gateway's records and to end the member's intents. A restart finishes what remains."""
        self._closing.set()
        try:
            async with asyncio.timeout(CLOSE_SECONDS):
                while self._tasks:
                    await asyncio.wait(self._tasks)
                if intents := await self._holder.read_local(partial(self._holder.own_intents, repository=None)):
                    await self._holder.end(intents)
        except Exception as error:  # noqa: BLE001
            log.warning("intents_left_open", extra={"reason": str(error) or "the log did not respond in time"})

        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _start(self, work: Coroutine[Any, Any, T], context: Context | None = None) -> asyncio.Task[T]:
        task = asyncio.create_task(work, name="write intent", context=context)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _intent_opened_meanwhile(self, repository: RepositoryName, digest: Digest) -> StableIntent | None:
        """Return the intent that another blob of a push has opened while this upload was being stored."""
        intent = await self.stable_intent(repository, digest)
        if intent:
            try:  # Only now is the local state known to have all acknowledged rules.
                await self._checks.authorize_add(CONTINUATION, Addition(repository))
            except REFUSALS:  # The store has the blob already, so the log must learn about it.
                return None
        return intent

    def _may_hold_intent(self, repository: RepositoryName, txn: ReadTxn) -> bool:
        """Return whether the repository's blobs may be acknowledged early."""
        if get_membership(txn) is None or self._holder.is_stepping_down(txn):
            return False
        # A member of 1.0.0rc2 copies only recorded blobs.
        return txn.cluster_version >= SECOND_COPY_VERSION or push_wait(txn, repository) is None

    def _find_intent(self, repository: RepositoryName, digest: Digest, txn: ReadTxn) -> StableIntent | None:
        own = [intent for intent in intents_on(txn, repository) if intent.member == self._holder.member]
        # The first blob creates the repository, unless the log refused it.
        if not (own and self._may_hold_intent(repository, txn) and txn.has_repository(repository)):
            return None
        unlinked, _ = unlinked_and_unknown_blobs(txn, [digest])
        if unlinked:  # No other store would fetch it, because that could undo a deletion.
            return None

        oldest = min(own, key=lambda intent: intent.mod_index)
        txn.observe(oldest.mod_index)
        # A member that has not applied the blob's last deletion would find its old link, and would ask no holder.
        txn.observe(fence_index(txn, repository, digest))
        return StableIntent(oldest.id, txn.applied)

    def _needs_intent(self, repository: RepositoryName, txn: ReadTxn) -> bool:
        return self._may_hold_intent(repository, txn) and not self._holder.own_intents(txn, repository)

    async def _open_intent(self, repository: RepositoryName) -> LogError | None:
        """Try to open an intent, and return the error of the log if there is one. The next blob then tries again."""
        try:
            with suppress(OSError):
                intent = await asyncio.to_thread(self._holder.records.create_intent)
                command = OpenIntent(intent, repository, self._holder.member, self._holder.blobs.store_id)
                await self._holder.proposer.propose(command)
        except LogError as error:
            return error
        return None

    async def _record_later(self, pending: PendingBlob) -> bool:
        """Store a pending record and add it to a batch. Return False if the caller must wait for the log instead."""
        actor = current_actor.get()
        pending_by_share = self._pending_by_share
        if pending_by_share.total() >= MAX_PENDING or pending_by_share[actor.share] >= MAX_PENDING_PER_SHARE:
            return False
        try:
            record = await asyncio.to_thread(self._store, pending, actor)
        except OSError:  # Usually the intent has just been closed.
            return False

        self._checks.reserved.append(_reservation(record))
        self._pending_by_share[actor.share] += 1
        if pending.source:  # A mount does not wait, because it fails if its source is renamed or deleted first.
            self._start(self._commit(pending.intent, [record]), Context())
        elif pending.intent in self._batches:
            self._batches[pending.intent].append(record)
        else:
            self._batches[pending.intent] = [record]
            self._start(self._commit_batch(pending.intent), Context())
        EARLY_BLOBS.inc()
        return True

    def _store(self, pending: PendingBlob, actor: Actor) -> PendingRecord:
        self._require_space(pending.ordinary_command())  # The log never refuses an acknowledged blob for lack of space.
        return self._holder.records.add(pending, actor)

    async def _commit_batch(self, intent: str) -> None:
        """Commit those records of the next BATCH_SECONDS that no manifest has carried to the log by then."""
        with suppress(TimeoutError):
            async with asyncio.timeout(BATCH_SECONDS):
                await self._closing.wait()
        await self._commit(intent, self._batches.pop(intent))

    async def _commit(self, intent: str, batch: list[PendingRecord]) -> None:
        """Commit records. That can take any time. Until it is done, they use quota and count against the limits."""
        try:
            await self._commit_remaining(intent, [record.pending.blob.digest for record in batch])
        finally:
            for record in batch:
                self._checks.reserved.remove(_reservation(record))
            self._pending_by_share -= Counter(record.actor.share for record in batch)

    async def _commit_remaining(self, intent: str, digests: list[Digest]) -> None:
        backoff = Backoff(_MIN_RETRY_SECONDS, _MAX_RETRY_SECONDS)
        while True:
            with suppress(LogError, StoreError):
                return await self._holder.commit(await self._holder.find([intent], digests))
            await asyncio.sleep(backoff.next_delay())


def _reservation(record: PendingRecord) -> Addition:
    blob = record.pending.blob
    return Addition(record.pending.repository, arriving=ArrivingBlob(blob.digest, blob.size_bytes))

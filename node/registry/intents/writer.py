"""The recording of uploads and mounts, which waits for the log only if the member has no intent (rules 1 and 2)."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import Any, NamedTuple

from consensus.errors import LogError, LogUnavailable
from consensus.model.names import Digest, RepositoryName
from consensus.proposer import current_actor
from consensus.state.commands.base import Command, CommandResult, ResultStatus
from consensus.state.commands.blobs import BlobDescriptor, MountBlob, RecordBlobs
from consensus.state.commands.intents import PendingBlob, RecordFirstBlob
from consensus.state.read.cluster import get_membership
from consensus.state.read.intents import usable_intent
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from consensus.system.backoff import Backoff
from consensus.system.timeouts import wait_for_event
from consensus.version import FIRST_BLOB_VERSION
from node.errors import StateUnconfirmed
from node.metadata.background_reads import LocalReader
from node.metadata.outcomes import error_for_result, propose_or_raise
from node.registry.checks import REFUSALS, ContentChecks
from node.registry.intents.holder import IntentHolder
from node.registry.intents.metrics import EARLY_BLOBS
from node.registry.intents.pending import PendingRecord
from node.registry.purposes import CONTINUATION
from node.registry.rules import Addition, ArrivingBlob
from node.runtime.shared_tick import until_shared_tick
from replication.stores import StoreError

BATCH_SECONDS = 1.0  # How long the record of an upload waits for its manifest, and for other records.
BUSY_BATCH_SECONDS = 7.0  # More. Manifests come later on a busy node, which can least afford further log entries.
MAX_PENDING = 1024  # Per gateway. Further blobs wait for the log.
MAX_PENDING_PER_SHARE = 256
CLOSE_SECONDS = 3.0  # The time that a stopping gateway spends on its records and its member's intents.

_MIN_RETRY_SECONDS = 0.1
_MAX_RETRY_SECONDS = 2.0


log = logging.getLogger(__name__)


class StableIntent(NamedTuple):
    """An intent of this member that a linearizable read has found, and the index at which it did."""

    id: str
    read_index: int


class PendingWriter:
    """The writer of one blob's pending record. `record` is set once that is durable."""

    def __init__(
        self,
        holder: IntentHolder,
        require_space: Callable[[Command], None],
        intent: StableIntent,
        repository: RepositoryName,
        source: RepositoryName | None,
    ) -> None:
        self._holder = holder
        self._require_space = require_space
        self._intent = intent
        self._repository = repository
        self._source = source
        self._actor = current_actor.get()
        self.record: PendingRecord | None = None

    def write(self, blob: BlobDescriptor) -> bool:
        """Store the record, or return False if the blob must wait for the log. Blocks, and raises LogFull."""
        store = self._holder.blobs.store_id
        pending = PendingBlob(self._intent.id, self._intent.read_index, self._repository, store, blob, self._source)
        self._require_space(pending.ordinary_command())  # The log never refuses an acknowledged blob for lack of space.
        try:
            self.record = self._holder.records.add(pending, self._actor)
        except OSError:  # Usually the intent has just been closed.
            return False
        return True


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
        is_busy: Callable[[], bool],
    ) -> None:
        self._is_busy = is_busy
        self._holder = holder
        self._checks = checks
        self._confirm = confirm
        self._require_space = require_space
        self._openings: dict[RepositoryName, asyncio.Task[CommandResult]] = {}
        self._batches: dict[str, list[PendingRecord]] = {}  # By intent, until they are proposed.
        self._last_added_at: dict[str, float] = {}  # By the intents of those batches.
        self._tasks: set[asyncio.Task[Any]] = set()
        self._closing = asyncio.Event()
        self._pending_by_share = Counter[str]()
        self._pending_by_repository = Counter[RepositoryName]()

    async def stable_intent(self, repository: RepositoryName, digest: Digest) -> StableIntent | None:
        """Return an intent under which a blob can be acknowledged. Call this before checking the blob's rules.

        If another blob is opening an intent, this waits for it, which is no slower than a proposal of its own.

        Raises:
            LogError: the log did not accept that intent.
        """
        if opening := self._openings.get(repository):
            await asyncio.wait([opening])
            if not opening.cancelled():  # `close` cancels it.
                opening.result()

        if not self._pending_by_repository[repository]:
            intents = await self._holder.read_local(partial(self._holder.own_intents, repository=repository))
            if not intents:
                return None
        with suppress(StateUnconfirmed):  # The blob then waits for the log, which reports the problem.
            return await self._confirm(partial(self._find_intent, repository, digest))
        return None

    def pending_writer(
        self, intent: StableIntent | None, repository: RepositoryName, source: RepositoryName | None = None
    ) -> PendingWriter | None:
        """Return the writer of a blob's record, or None if it must wait for the log. Pass the record to `add`."""
        counts = self._pending_by_share
        is_full = counts.total() >= MAX_PENDING or counts[current_actor.get().share] >= MAX_PENDING_PER_SHARE
        if intent is None or is_full:
            return None
        return PendingWriter(self._holder, self._require_space, intent, repository, source)

    def add(self, record: PendingRecord) -> None:
        """Have a stored record committed in the background."""
        pending = record.pending
        self._checks.reserved.append(_reservation(record))
        self._pending_by_share[record.actor.share] += 1
        self._pending_by_repository[pending.repository] += 1
        if pending.source:  # A mount does not wait, because it fails if its source is renamed or deleted first.
            self._start(self._commit(pending.intent, [record]), Context())
        else:
            if pending.intent not in self._batches:
                self._start(self._commit_batch(pending.intent), Context())
            self._batches.setdefault(pending.intent, []).append(record)
            self._last_added_at[pending.intent] = clock.monotonic()
        EARLY_BLOBS.inc()

    async def record(
        self,
        command: RecordBlobs | MountBlob,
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
        if writer := self.pending_writer(intent, repository, source):
            await asyncio.to_thread(writer.write, blob)
            if writer.record:
                self.add(writer.record)
                return

        needs_intent = await self._holder.read_local(partial(self._needs_intent, repository))
        if not needs_intent or repository in self._openings:
            await self.record_now(command)
            return

        opening = self._openings[repository] = self._start(self._record_and_open_intent(command))
        opening.add_done_callback(partial(self._forget_opening, repository))
        await asyncio.wait([opening])
        if opening.cancelled():
            raise LogUnavailable("the gateway stopped before the log responded")
        result = opening.result()
        if result.status is not ResultStatus.DONE:
            raise error_for_result(command, result)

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

    def _start[T](self, work: Coroutine[Any, Any, T], context: Context | None = None) -> asyncio.Task[T]:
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
        """Return whether a repository's blobs may be acknowledged early."""
        if txn.cluster_version < FIRST_BLOB_VERSION:  # The command that opens an intent needs it.
            return False
        if get_membership(txn) is None:
            # A gateway does not see the pending records of the others. Without a WAN, an exact quota is worth the wait.
            return txn.project_limits().of(repository.value).max_bytes is None
        return not self._holder.is_stepping_down(txn)

    def _find_intent(self, repository: RepositoryName, digest: Digest, txn: ReadTxn) -> StableIntent | None:
        found = usable_intent(txn, self._holder.member, repository, digest)
        if found is None or not self._may_hold_intent(repository, txn):
            return None
        txn.observe(found.mod_index)
        # A member that has not applied the blob's last deletion would find its old link, and would ask no holder.
        txn.observe(found.fence_index)
        return StableIntent(found.id, txn.applied)

    def _needs_intent(self, repository: RepositoryName, txn: ReadTxn) -> bool:
        return self._may_hold_intent(repository, txn) and not self._holder.own_intents(txn, repository)

    async def _record_and_open_intent(self, command: RecordBlobs | MountBlob) -> CommandResult:
        """Propose a command, together with a new intent unless its directory cannot be created. Raises LogError."""
        holder = self._holder
        try:
            intent = await asyncio.to_thread(holder.records.create_intent)
        except OSError:
            return await holder.proposer.propose(command)
        return await holder.proposer.propose(RecordFirstBlob(command, intent, holder.member, holder.blobs.store_id))

    def _forget_opening(self, repository: RepositoryName, opening: asyncio.Task[CommandResult]) -> None:
        del self._openings[repository]
        if not opening.cancelled():
            opening.exception()  # Its client may have left.

    async def _commit_batch(self, intent: str) -> None:
        """Commit those records of the next BATCH_SECONDS that no manifest carries to the log within that time."""
        await wait_for_event(self._closing, BATCH_SECONDS)
        batch = self._batches.pop(intent)  # The records of a later push get their own time.
        await wait_for_event(self._closing, self._last_added_at.pop(intent) + BATCH_SECONDS - clock.monotonic())
        if self._is_busy():
            await wait_for_event(self._closing, BUSY_BATCH_SECONDS)
            await until_shared_tick()
        await self._commit(intent, batch)

    async def _commit(self, intent: str, batch: list[PendingRecord]) -> None:
        """Commit records. That can take any time. Until it is done, they use quota and count against the limits."""
        try:
            await self._commit_remaining(intent, [record.pending.blob.digest for record in batch])
        finally:
            for record in batch:
                self._checks.reserved.remove(_reservation(record))
            self._pending_by_share -= Counter(record.actor.share for record in batch)
            self._pending_by_repository -= Counter(record.pending.repository for record in batch)

    async def _commit_remaining(self, intent: str, digests: list[Digest]) -> None:
        backoff = Backoff(_MIN_RETRY_SECONDS, _MAX_RETRY_SECONDS)
        while True:
            with suppress(LogError, StoreError):
                return await self._holder.commit(await self._holder.find([intent], digests))
            await asyncio.sleep(backoff.next_delay())


def _reservation(record: PendingRecord) -> Addition:
    blob = record.pending.blob
    return Addition(
        record.pending.repository, arriving=ArrivingBlob(blob.digest, blob.size_bytes, pending=record.pending)
    )

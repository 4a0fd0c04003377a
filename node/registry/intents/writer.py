"""The recording of uploads and mounts, which waits for the log only if the member has no intent (rules 1 and 2)."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import NamedTuple

from consensus.errors import LogError
from consensus.model.names import Digest, RepositoryName
from consensus.proposer import current_actor
from consensus.state.commands.base import Actor, Command
from consensus.state.commands.blobs import BlobDescriptor
from consensus.state.commands.intents import OpenIntent, RecordPendingBlob
from consensus.state.read.cluster import get_membership
from consensus.state.read.intents import fence_index, intents_on
from consensus.state.read.view import ReadTxn
from consensus.system.backoff import Backoff
from consensus.system.tasks import run_all
from node.errors import StateUnconfirmed
from node.metadata.background_reads import LocalReader
from node.metadata.outcomes import propose
from node.registry.checks import ContentChecks
from node.registry.intents.holder import IntentHolder
from node.registry.intents.metrics import EARLY_BLOBS
from node.registry.intents.pending import PendingRecord
from node.registry.policy import durability_policy
from node.registry.rules import Addition, ArrivingBlob
from replication.stores import StoreError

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
        self._opening: set[RepositoryName] = set()
        self._committing: set[asyncio.Task[None]] = set()
        self._pending_by_share = Counter[str]()

    async def stable_intent(self, repository: RepositoryName, digest: Digest) -> StableIntent | None:
        """Return an intent under which a blob can be acknowledged. Call this before checking the blob's rules."""
        if not await self._holder.read_local(partial(self._holder.own_intents, repository=repository)):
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
        if intent:
            store = self._holder.blobs.store_id
            pending = RecordPendingBlob(intent.id, intent.read_index, repository, store, blob, source)
            if await self._record_later(pending):
                return

        if repository in self._opening or not await self._holder.read_local(partial(self._needs_intent, repository)):
            await self.record_now(command)
            return

        self._opening.add(repository)
        try:
            await run_all((self.record_now(command), self._open_intent(repository)))
        finally:
            self._opening.discard(repository)

    async def record_now(self, command: Command) -> None:
        """Wait until the log has a command, without using or opening an intent. The errors are as for `record`."""
        await propose(self._holder.proposer, command)

    async def keep_open(self, repository: RepositoryName) -> None:
        """Keep this member's intents on a repository from ending, because an upload is still receiving data."""
        for intent in await self._holder.read_local(partial(self._holder.own_intents, repository=repository)):
            with suppress(OSError):
                await asyncio.to_thread(self._holder.records.touch, intent)

    async def close(self) -> None:
        """Try to commit this gateway's records and to end the member's intents. A restart finishes what remains."""
        try:
            async with asyncio.timeout(CLOSE_SECONDS):
                while self._committing:
                    await asyncio.wait(self._committing)
                if intents := await self._holder.read_local(partial(self._holder.own_intents, repository=None)):
                    await self._holder.end(intents)
        except Exception as error:  # noqa: BLE001
            log.warning("intents_left_open", extra={"reason": str(error) or "the log did not respond in time"})

        for task in self._committing:
            task.cancel()
        await asyncio.gather(*self._committing, return_exceptions=True)

    def _may_hold_intent(self, repository: RepositoryName, txn: ReadTxn) -> bool:
        """Return whether the repository's blobs may be acknowledged early. Durable copies need recorded blobs."""
        if get_membership(txn) is None:
            return False
        return not self._holder.is_stepping_down(txn) and durability_policy(txn, repository) is None

    def _find_intent(self, repository: RepositoryName, digest: Digest, txn: ReadTxn) -> StableIntent | None:
        own = [intent for intent in intents_on(txn, repository) if intent.member == self._holder.member]
        # The first blob creates the repository, unless the log refused it.
        if not (own and self._may_hold_intent(repository, txn) and txn.has_repository(repository)):
            return None

        oldest = min(own, key=lambda intent: intent.mod_index)
        txn.observe(oldest.mod_index)
        # A member that has not applied the blob's last deletion would find its old link, and would ask no holder.
        txn.observe(fence_index(txn, repository, digest))
        return StableIntent(oldest.id, txn.applied)

    def _needs_intent(self, repository: RepositoryName, txn: ReadTxn) -> bool:
        return self._may_hold_intent(repository, txn) and not self._holder.own_intents(txn, repository)

    async def _open_intent(self, repository: RepositoryName) -> None:
        with suppress(OSError, LogError):  # The next blob then waits for the log too.
            intent = await asyncio.to_thread(self._holder.records.create_intent)
            command = OpenIntent(intent, repository, self._holder.member, self._holder.blobs.store_id)
            await self._holder.proposer.propose(command)

    async def _record_later(self, command: RecordPendingBlob) -> bool:
        """Store a pending record and start to commit it. Return False if the caller must wait for the log instead."""
        actor = current_actor.get()
        if len(self._committing) >= MAX_PENDING or self._pending_by_share[actor.share] >= MAX_PENDING_PER_SHARE:
            return False
        try:
            record = await asyncio.to_thread(self._store, command, actor)
        except OSError:  # Usually the intent has just been closed.
            return False

        blob = ArrivingBlob(command.blob.digest, command.blob.size_bytes)
        reservation = Addition(command.repository, arriving=blob)
        self._checks.reserved.append(reservation)
        self._pending_by_share[actor.share] += 1

        def release(task: asyncio.Task[None]) -> None:
            self._committing.discard(task)
            self._checks.reserved.remove(reservation)
            self._pending_by_share -= Counter([actor.share])

        task = asyncio.create_task(self._commit(record), name="pending record", context=Context())
        self._committing.add(task)
        task.add_done_callback(release)
        EARLY_BLOBS.inc()
        return True

    def _store(self, command: RecordPendingBlob, actor: Actor) -> PendingRecord:
        self._require_space(command.ordinary_command())  # The log never refuses an acknowledged blob for lack of space.
        return self._holder.records.add(command, actor)

    async def _commit(self, record: PendingRecord) -> None:
        """Commit a record, however long that takes. Until then it uses quota, and counts against the limits."""
        backoff = Backoff(_MIN_RETRY_SECONDS, _MAX_RETRY_SECONDS)
        is_new = True
        while True:
            with suppress(LogError, StoreError):
                return await self._holder.commit(record, is_new=is_new)
            is_new = False
            await asyncio.sleep(backoff.next_delay())

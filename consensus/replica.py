"""A replica, which applies the replicated log to the state machine.

Entries are applied in order in a dedicated thread, many per transaction. A proposal returns once its entry has been
applied and committed. Periodically the replica checkpoints the state and trims the log below that checkpoint.

A replica stops permanently at the first error from the log or the state. All waiting callers then get `LogUnavailable`,
and `failed` returns the cause. The process that owns the replica should exit and be restarted.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from consensus.db.snapshot import VerifiedSnapshot
from consensus.errors import InvalidCommand, LogCompacted, LogUnavailable, MemberHalted, StateRejected
from consensus.fairness.queue import ProposalQueue
from consensus.log.port import Entry, Log, LogStatus
from consensus.model.members import Membership
from consensus.snapshots.sync import SnapshotSync
from consensus.state.commands.base import SYSTEM, Actor, Command, CommandResult, Envelope
from consensus.state.commands.cluster import RaiseClusterVersion, RegisterProposer
from consensus.state.commands.codec import command_name, encode
from consensus.state.machine import StateMachine
from consensus.state.read.rules.history_usage import HistoryUsage
from consensus.system import clock, heartbeats
from consensus.system.overload import OverloadDetector
from consensus.system.tasks import first_error
from consensus.system.ticks import next_tick
from consensus.version import MAX_CLUSTER_VERSION, RELEASE

DEFAULT_KEEP_BYTES = 256 * 1024 * 1024
DEFAULT_CHECKPOINT_SECONDS = 300.0

_COMPACT_INTERVAL_SECONDS = 1.0
_MAX_UNCLAIMED = 1024

_logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class AppliedState:
    """The progress of the state machine at one moment. Readers see at least this state.

    Entries up to `durable` survive a restart of the machine. `holders` is the lease roster, which was last changed by
    the entry at `holders_mod_index`. The entry at `resources_mod_index` is the last one that changed any resource.
    """

    applied: int
    generation: int
    durable: int
    holders: frozenset[str]
    holders_mod_index: int
    membership: Membership | None = None
    resources_mod_index: int = 0


class Replica:
    """A log and the state machine that follows it. Create it with `open`, and use it from one event loop."""

    def __init__(self, log: Log, state: StateMachine, keep_bytes: int, region: str = "") -> None:
        self._region = region
        self._log = log
        self._state = state
        self._keep_bytes = keep_bytes
        self._executor = ThreadPoolExecutor(max_workers=1, thread_name_prefix="state")
        self._applied_state = _read_applied_state(state)
        self._state_bytes = state.size_bytes
        self._apply_lock = asyncio.Lock()  # Held while entries are applied or a snapshot is installed.
        self._bytes_since_checkpoint = 0
        self._checkpoint_due = asyncio.Event()
        self._compact_upto = 0
        self._appending = 0
        self._queue = ProposalQueue(OverloadDetector(clock.monotonic()).is_overloaded)
        self._proposals: dict[int, asyncio.Future[CommandResult]] = {}  # Keyed by the log index of the proposal.
        self._unclaimed: dict[int, CommandResult] = {}  # Results of entries applied before their append returned.
        self._index_waiters: dict[asyncio.Future[None], int] = {}  # Maps each waiter to the index that it waits for.
        self._stopped: str | None = None
        self._failed: asyncio.Future[Exception] = asyncio.get_running_loop().create_future()

    @classmethod
    @asynccontextmanager
    async def open(
        cls,
        log: Log,
        state: StateMachine,
        *,
        keep_bytes: int = DEFAULT_KEEP_BYTES,
        checkpoint_seconds: float = DEFAULT_CHECKPOINT_SECONDS,
        snapshot_sync: SnapshotSync | None = None,
        region: str = "",
    ) -> AsyncIterator[Replica]:
        """Run a replica for the duration of the block, starting with the entries that the state has not applied.

        Await `sync()` to know that it has caught up. Inside the block, only the replica may use the state. The caller
        still owns the log and the state, and closes them after the block.

        A checkpoint is taken after `keep_bytes` / 4 of log entries, or after `checkpoint_seconds` if anything was
        applied. The log is then trimmed to its newest `keep_bytes`. With `snapshot_sync`, this node fetches a snapshot
        when the entries that it needs have been trimmed, and serves snapshots to other nodes. `region` is recorded in
        the entries that this replica proposes.

        Raises:
            StateRejected: the state is ahead of the log.
            LogCompacted: the log no longer has the entries that the state needs.
        """
        _check_log_matches_state(log.status, state.applied)
        replica = cls(log, state, keep_bytes, region)
        running = asyncio.create_task(replica._run(checkpoint_seconds, snapshot_sync), name="replica")
        try:
            yield replica
        finally:
            running.cancel()
            await asyncio.wait([running])
            replica._stop("the replica is closed")
            await asyncio.to_thread(replica._executor.shutdown)

    @property
    def applied(self) -> int:
        """The index of the last entry that is applied, committed and visible to readers."""
        return self._applied_state.applied

    @property
    def cluster_version(self) -> int:
        """The cluster version as of the last applied entry."""
        return self._state.cluster_version

    @property
    def applied_state(self) -> AppliedState:
        """The current progress of the state machine."""
        return self._applied_state

    @property
    def state_bytes(self) -> int:
        """The size of the database, as of the last checkpoint or snapshot."""
        return self._state_bytes

    @property
    def history_usage(self) -> HistoryUsage:
        """The shares' use of the event history, as of a recently applied entry."""
        return self._queue.history

    def set_wan_seconds(self, seconds: float) -> None:
        """Set `ProposalQueue.wan_seconds`."""
        self._queue.wan_seconds = seconds

    @property
    def status(self) -> LogStatus:
        """The current status of the log."""
        return self._log.status

    @property
    def failed(self) -> asyncio.Future[Exception]:
        """A future that resolves to the error that stopped the replica. It never resolves otherwise."""
        return asyncio.shield(self._failed)

    async def register(self, name: str) -> int:
        """Open a client session and return its proposer id.

        Each call opens a new session, so a call that got no response is safe to retry.

        Raises:
            InvalidCommand: the name is not 1 to 255 printable ASCII characters.
            LogFull: the disk is full.
            LogUnavailable: the log or the replica is unavailable.
        """
        return (await self.propose(0, 0, 0, RegisterProposer(name))).index

    async def propose(
        self,
        proposer: int,
        sequence: int,
        acknowledged: int,
        command: Command,
        actor: Actor = SYSTEM,
        *,
        wait_until_visible: Callable[[CommandResult], Awaitable[None]] | None = None,
    ) -> CommandResult:
        """Propose a command, and return its result once it is durable in the log and committed in the state.

        A retry with the same proposer and sequence, even after a restart, returns the same result without applying the
        command again. This holds until a later call passes an `acknowledged` of at least `sequence`.

        `wait_until_visible` is awaited with the result. The proposal counts as in flight until then, so that this
        member admits proposals no faster than the other members apply them.

        Raises:
            InvalidCommand: the command is invalid, too large or not allowed by the cluster version. It was not applied.
            LogFull: the disk is full. The command was not applied and never will be.
            LogBusy: the actor's share has to wait (see `consensus.fairness.queue`). The command was not applied.
            LogUnavailable: the command may have been applied, or may still be. Retry with the same sequence.
        """
        self._check_running()
        if isinstance(command, RaiseClusterVersion) and command.version > MAX_CLUSTER_VERSION:
            raise InvalidCommand(f"Meridian {RELEASE} does not support cluster version {command.version}")

        if command.since > self.cluster_version:
            await self._require_cluster_version(command)
        actor = actor.for_version(self.cluster_version)

        async with self._queue.admit(command, actor):
            envelope = Envelope(proposer, sequence, acknowledged, clock.cluster_ms(), command, actor, self._region)
            self._appending += 1
            try:
                index = await self._log.append(encode(envelope))
            finally:
                self._appending -= 1

            result = await self._wait_for_result(index)
            if wait_until_visible:
                await wait_until_visible(result)
            return result

    async def read_index(self) -> int:
        """Return a read index: an index at or above that of every proposal completed on any node before this call.

        Raises:
            LogUnavailable: the log or the replica is unavailable.
        """
        self._check_running()
        return await self._log.read_index()

    async def sync(self) -> int:
        """Wait until readers see every write that any node acknowledged before this call.

        Returns an index up to which the state is applied.

        Raises:
            LogUnavailable: the log or the replica is unavailable.
        """
        index = await self.read_index()
        await self.wait_applied(index)
        return index

    async def wait_applied(self, index: int) -> None:
        """Wait until all entries up to and including `index` are applied.

        Raises:
            LogUnavailable: the replica has stopped.
        """
        if index <= self.applied:
            return
        self._check_running()
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._index_waiters[waiter] = index
        try:
            await waiter
        finally:
            del self._index_waiters[waiter]

    def allow_tombstone_compaction(self, upto: int) -> None:
        """Allow the tombstones up to `upto` to be compacted, because no reader needs them any more."""
        self._compact_upto = max(self._compact_upto, upto)

    def request_checkpoint(self) -> None:
        """Request a checkpoint, which makes the applied state durable."""
        self._checkpoint_due.set()

    async def _require_cluster_version(self, command: Command) -> None:
        await self.sync()  # The version may have been raised by an entry that this node has not applied yet.
        if command.since > self.cluster_version:
            raise InvalidCommand(
                f"{command_name(command)} needs cluster version {command.since}, but the cluster is at version "
                f"{self.cluster_version}: finish upgrading all members first"
            )

    async def _wait_for_result(self, index: int) -> CommandResult:
        unclaimed = self._unclaimed.pop(index, None)
        if unclaimed is not None:
            return unclaimed

        self._check_running()
        if index <= self.applied:
            raise LogUnavailable("the command was applied, but its result is no longer in memory; retry the request")

        future: asyncio.Future[CommandResult] = asyncio.get_running_loop().create_future()
        self._proposals[index] = future
        try:
            return await future
        finally:
            del self._proposals[index]

    async def _run(self, checkpoint_seconds: float, snapshot_sync: SnapshotSync | None) -> None:
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._apply_entries())
                tasks.create_task(self._take_checkpoints(checkpoint_seconds))
                tasks.create_task(self._compact_tombstones())
                if snapshot_sync is not None:
                    tasks.create_task(snapshot_sync.take_on_demand(self._state, partial(self._long_job, "snapshot")))
                    tasks.create_task(self._install_snapshots(snapshot_sync))
        except* Exception as group:
            self._fail(first_error(group))

    def _fail(self, cause: Exception) -> None:
        if not isinstance(cause, MemberHalted):  # The node reports a halt with its reason.
            _logger.error("replica_failed", exc_info=cause)
        self._stop(f"the replica has stopped permanently: {cause}")
        self._failed.set_result(cause)

    async def _apply_entries(self) -> None:
        while True:
            before = self.applied
            try:
                async for batch in self._log.entries(before):
                    async with self._apply_lock:
                        await self._apply_batch(batch)
            except LogCompacted:
                if self.applied == before:
                    raise
            else:
                raise LogUnavailable("the log was closed")

    async def _apply_batch(self, batch: Sequence[Entry]) -> None:
        # An installed snapshot may cover some of the entries.
        new_entries = [entry for entry in batch if entry.index > self.applied]
        if new_entries:
            results, applied_state, history = await self._in_thread(partial(self._apply, new_entries))
            self._queue.charge(self._state.costs, history)
            self._applied_state = replace(applied_state, durable=self._applied_state.durable)
            self._publish(new_entries, results)

    def _apply(self, entries: Sequence[Entry]) -> tuple[list[CommandResult], AppliedState, HistoryUsage]:
        results = self._state.apply(entries)
        changes_members = any(entry.is_membership for entry in entries)
        applied_state = _read_applied_state(self._state, None if changes_members else self._applied_state)
        return results, applied_state, self._state.read_history_usage()

    async def _install_snapshots(self, snapshot_sync: SnapshotSync) -> None:
        while True:
            snapshot = await snapshot_sync.fetch_when_needed(lambda: self.applied)
            async with self._apply_lock:
                if snapshot.metadata.applied > self.applied:
                    await snapshot_sync.install(snapshot, self._install_state)

    async def _install_state(self, snapshot: VerifiedSnapshot) -> Membership | None:
        await self._long_job("snapshot installation", partial(self._state.install, snapshot))
        applied_state = await self._in_thread(partial(_read_applied_state, self._state))
        self._applied_state = replace(applied_state, durable=applied_state.applied)
        self._state_bytes = snapshot.metadata.size_bytes
        self._unclaimed.clear()
        for index, future in self._proposals.items():
            if index <= self.applied and not future.done():
                future.set_exception(
                    LogUnavailable("the command was applied through a snapshot; retry the request to get its result")
                )
        self._notify_index_waiters()
        return applied_state.membership

    def _publish(self, batch: Sequence[Entry], results: Sequence[CommandResult]) -> None:
        if not self._appending:
            self._unclaimed.clear()
        for entry, result in zip(batch, results, strict=True):
            self._bytes_since_checkpoint += len(entry.payload)
            future = self._proposals.get(entry.index)
            if future is None:
                if self._appending:
                    self._unclaimed[entry.index] = result
            elif not future.done():
                future.set_result(result)

        while len(self._unclaimed) > _MAX_UNCLAIMED:
            del self._unclaimed[next(iter(self._unclaimed))]
        self._notify_index_waiters()
        if self._bytes_since_checkpoint >= self._keep_bytes // 4:
            self._checkpoint_due.set()

    def _notify_index_waiters(self) -> None:
        for waiter, index in self._index_waiters.items():
            if index <= self.applied and not waiter.done():
                waiter.set_result(None)

    async def _take_checkpoints(self, interval_seconds: float) -> None:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(interval_seconds):
                    await self._checkpoint_due.wait()
            self._checkpoint_due.clear()
            self._bytes_since_checkpoint = 0
            if self.applied > self._applied_state.durable:
                durable = await self._long_job("checkpoint", self._state.checkpoint)
                self._applied_state = replace(self._applied_state, durable=durable)
                self._state_bytes = await self._in_thread(lambda: self._state.size_bytes)
                await self._log.compact(durable, keep_bytes=self._keep_bytes)

    async def _compact_tombstones(self) -> None:
        done = 0
        while True:
            await next_tick(_COMPACT_INTERVAL_SECONDS)
            while self._compact_upto > done:
                upto = self._compact_upto
                if not await self._in_thread(partial(self._state.compact_tombstones, upto)):
                    done = upto

    async def _in_thread[T](self, call: Callable[[], T]) -> T:
        watched_call = heartbeats.job("apply thread")(call)
        return await asyncio.get_running_loop().run_in_executor(self._executor, watched_call)

    async def _long_job[T](self, activity: str, call: Callable[[], T]) -> T:
        return await self._in_thread(heartbeats.long_job(activity)(call))

    def _check_running(self) -> None:
        if self._stopped is not None:
            raise LogUnavailable(self._stopped)

    def _stop(self, reason: str) -> None:
        self._stopped = self._stopped or reason
        futures: list[asyncio.Future[Any]] = [*self._proposals.values(), *self._index_waiters]
        for future in futures:
            if not future.done():
                future.set_exception(LogUnavailable(self._stopped))


def _read_applied_state(state: StateMachine, previous: AppliedState | None = None) -> AppliedState:
    mod_index = state.lease_holders_mod_index()
    if previous and previous.holders_mod_index == mod_index:
        holders = previous.holders
    else:
        holders = frozenset(state.lease_holders())

    membership = previous.membership if previous else state.membership()
    return AppliedState(state.applied, state.generation, 0, holders, mod_index, membership, state.resources_mod_index())


def _check_log_matches_state(status: LogStatus, applied: int) -> None:
    if applied > status.commit:
        raise StateRejected(
            f"the state has applied entry {applied}, but the log ends at entry {status.commit}: the log was truncated, "
            "lost or restored from an older copy, and continuing would reuse log indexes. On a standalone node, "
            "restore the log and the state from the same backup. On a cluster member, run `meridian admin rejoin`. "
            "See docs/how-to/recover-a-node.md."
        )
    if applied + 1 < status.first_index:
        raise LogCompacted(
            f"the state has applied entry {applied}, but the log begins at entry {status.first_index}: the state was "
            f"lost or restored from an older copy. Restore a state at entry {status.first_index - 1} or later from a "
            "backup or, on a cluster member, run `meridian admin rejoin`. See docs/how-to/recover-a-node.md."
        )

"""The Raft implementation of the log port: a Raft thread, connected to the asyncio event loop.

The Raft thread runs a step whenever a message arrives or a timer is due. It does all writes and syncs, and passes
commits and results to the event loop. Readers get recent committed entries from memory and older ones from the
write-ahead log. The entry that each new leader appends is returned as a membership entry or a no-op entry.

This module is Meridian's own code. pysyncobj's threads and public API are not used.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Self

from consensus.errors import InvalidCommand, LogError, LogUnavailable, MemberHalted
from consensus.log.port import (
    IDLE_HEARTBEAT_SECONDS,
    MAX_PAYLOAD_BYTES,
    Entry,
    LeaderProof,
    LogStatus,
    Transition,
    leader_transitions,
)
from consensus.log.tail_cache import OVERHEAD_BYTES, TailCache
from consensus.log.wal import DEFAULT_SEGMENT_BYTES
from consensus.model.members import Member, Membership
from consensus.raft.attachments import Attachments, attachment_of
from consensus.raft.core import RaftCore, RaftTiming
from consensus.raft.identity import Fingerprint, Position, RaftIdentity
from consensus.raft.inbox import RaftInbox
from consensus.raft.node import POLL_SECONDS, RaftNode
from consensus.raft.pysyncobj_pin import now
from consensus.raft.status import LeadershipState, MemberCounts, count_members, describe_joining, leadership_state
from consensus.raft.storage import RaftStorage, to_entry
from consensus.system import clock, entropy, heartbeats, overload
from consensus.system.ticks import seconds_to_tick
from consensus.transport.port import Transport
from consensus.version import ATTACHED_RENEWALS_VERSION

MAX_PENDING_BYTES = 64 * 1024 * 1024
MAX_TRANSITIONS = 32

# A pause of the machine goes unnoticed for as long as the Raft thread planned to sleep.
_MAX_SLEEP_SECONDS = IDLE_HEARTBEAT_SECONDS + 0.05
_MOVE_LEADER_RETRY_SECONDS = 0.1  # The interval between repeated requests for a leadership transfer.
_TIMING_UPDATE_SECONDS = 1.0
_BATCH_WINDOW_DIVISOR = 20  # The batching window is the round-trip time to the nearest member, divided by this.
_MAX_BATCH_WINDOW_SECONDS = 0.004
# A longer unplanned gap between steps means that the machine was paused, or that this member lacked disk or CPU time.
_PAUSE_THRESHOLD_SECONDS = 0.5
_SNAPSHOT_CHECK_SECONDS = 1.0  # The interval between checks of whether this member needs a snapshot.
_FINGERPRINT_SECONDS = 0.25  # The pause after each renewal of the fingerprint, which happens when the log grows.
_POSITIONS_SECONDS = 2.0  # The interval between checks of the term and the peers' positions while the log is idle.

CATCH_UP_BYTES = 256 * 1024 * 1024
"""The most log that a leader retains beyond `keep_bytes` for followers that are catching up from a snapshot."""

MembersCallback = Callable[[Mapping[str, Member], Membership | None], None]
"""Receives the nodes to which links are needed, and the committed membership. It runs on the Raft thread."""

_logger = logging.getLogger(__name__)


class RaftLog:
    """The replicated log of one member. It implements all protocols of `consensus.log.port`.

    Create it with `open` inside a running event loop, and use it only on that loop. Every heartbeat of a leader starts
    a round, so the leadership confirmation is renewed without extra messages. `halted` is set if the log has stopped
    because an operator must intervene. `transitions` has the latest changes of the leader, oldest first.
    """

    def __init__(
        self,
        node: RaftNode,
        transport: Transport,
        fingerprint: Fingerprint,
        on_members: MembersCallback,
        attachments: Attachments,
    ) -> None:
        self.attachments = attachments
        self.halted: MemberHalted | None = None
        self.transitions: deque[Transition] = deque(maxlen=MAX_TRANSITIONS)
        self._followed: tuple[int, str | None] = (0, None)  # (term, leader). Used on the Raft thread.
        self._fingerprint = fingerprint
        self._fingerprint_task: asyncio.Task[None] | None = None
        self._on_members = on_members
        self._published_members: tuple[dict[str, Member], Membership | None] | None = None  # Used on the Raft thread.
        self._node = node
        self._transport = transport
        self._loop = asyncio.get_running_loop()
        self._wake = threading.Event()
        self._inbox = RaftInbox(self._wake.set)
        self._operations: list[Callable[[], None]] = []
        self._operations_lock = threading.Lock()
        self._pending_bytes = 0
        self._tail = TailCache()
        self._catching_up: dict[str, int] = {}  # Used on the Raft thread. See `_update_catching_up`.
        self._commit = node.core.commit
        self._published_commit = self._commit  # Used on the Raft thread.
        self._published_leadership = LeadershipState()  # Used on the Raft thread.
        self._leader_proof: LeaderProof | None = None
        self._quorum = True
        self._counts = MemberCounts()  # Written on the Raft thread.
        self._next_timing_update = 0.0
        self._overload = overload.OverloadDetector(clock.monotonic())
        self._last_step_at = clock.monotonic()  # Used on the Raft thread.
        self._batch_window_seconds = self._batch_window_end = 0.0
        self._watchers: set[asyncio.Future[None]] = set()
        self._leadership_watchers: set[asyncio.Future[None]] = set()
        self._failure: LogError | None = None
        self._closing = threading.Event()
        self._closing_reason = "the log is closed"
        self._closed = False
        self._thread = threading.Thread(target=self._run, name="raft", daemon=True)

    @classmethod
    def open(  # noqa: PLR0913
        cls,
        directory: Path,
        *,
        local_name: str,
        peers: tuple[str, ...],
        transport: Transport,
        applied: int,
        identity: RaftIdentity,
        membership: Membership | None = None,
        on_members: MembersCallback = lambda links, membership: None,
        segment_bytes: int = DEFAULT_SEGMENT_BYTES,
        attachments: Attachments | None = None,
    ) -> Self:
        """Open or create this member's log in `directory`, and start the transport and the Raft thread.

        The call blocks while the log is read and verified. `applied` is the index of the last entry that the state
        machine has applied, and `membership` is the membership as of that entry. `RaftBase` describes `peers` and
        `identity`. `on_members` is called before the entries that caused the call are delivered.

        Raises:
            MemberHalted: the directory is a copy.
            StateRejected: the log ends before `applied`.
            LogCorrupt: the log is corrupt.
            LogFull: the disk is full.
            LogUnavailable: another process holds the log's lock, or the disk failed.
        """
        attachments = attachments or Attachments()
        fingerprint = Fingerprint(directory)
        positions = fingerprint.check()
        storage = RaftStorage.open(directory, applied, membership=membership, segment_bytes=segment_bytes)
        try:
            core = RaftCore(
                local_name,
                peers,
                storage,
                partial(attachments.send, transport.send),
                timing=RaftTiming(),
                random_fraction=entropy.fraction,
                applied=applied,
                identity=identity,
            )
            core.positions = positions
            fingerprint.renew(positions)
            first_request_id = int.from_bytes(entropy.token_bytes(6), "big")
            node = RaftNode(core, lambda commit: log._publish_commit(commit), first_request_id=first_request_id)
            log = cls(node, transport, fingerprint, on_members, attachments)
            log._start()
        except BaseException:
            storage.wal.close()
            raise
        return log

    def _start(self) -> None:
        self._publish_members()
        self._transport.start(self._inbox.put, self._on_link_change)
        self._thread.start()
        self._fingerprint_task = asyncio.create_task(self._renew_fingerprint_loop(), name="fingerprint")

    def follow_cluster_version(self, cluster_version: Callable[[], int]) -> None:
        """Provide the cluster version of the state, on which adding members depends. It is called on any thread."""
        self._node.core.cluster_version = cluster_version

    async def change_membership(self, membership: Membership) -> int:
        """Propose the next version of the membership (see `MembershipLog.change_membership`)."""
        return await self._call_on_raft_thread(lambda done: self._node.propose(membership, done))

    async def append(self, payload: bytes) -> int:
        """Propose an entry and return its index once it is committed (see `Log.append`).

        If the pending appends would exceed MAX_PENDING_BYTES, the call fails immediately with LogUnavailable instead of
        waiting. In that case the entry is certainly not in the log.
        """
        if len(payload) > MAX_PAYLOAD_BYTES:
            raise InvalidCommand(f"log entry too large: {len(payload)} bytes, the limit is {MAX_PAYLOAD_BYTES}")
        size = len(payload) + OVERHEAD_BYTES
        if self._pending_bytes + size > MAX_PENDING_BYTES:
            raise LogUnavailable(f"too many pending proposals ({self._pending_bytes} bytes); try again later")
        self._pending_bytes += size
        try:
            return await self._call_on_raft_thread(lambda done: self._node.propose(payload, done))
        finally:
            self._pending_bytes -= size

    async def entries(self, after: int) -> AsyncIterator[tuple[Entry, ...]]:
        """Yield batches of committed entries with index > `after`, waiting for new ones (see `Log.entries`)."""
        while not self._closed:
            if self._failure is not None:
                raise LogUnavailable(str(self._failure)) from self._failure
            if after >= self._commit:
                await self._wait_for_change(self._watchers)
                continue
            # Capture this before the read: an entry beyond it may still be replaced before it is committed.
            commit = self._commit
            raw_entries = self._tail.batch(after) if after >= self._node.core.storage.first_index - 1 else ()
            raw_entries = raw_entries or await asyncio.to_thread(self._node.core.storage.wal.read, after)
            batch, after = _decode_committed(raw_entries, after, commit)
            if batch and not self._closed:
                yield batch

    async def read_index(self) -> int:
        """Return the leader's commit index, once a majority has confirmed its leadership (Raft's ReadIndex)."""
        return await self._call_on_raft_thread(self._node.read_index)

    async def compact(self, upto: int, *, keep_bytes: int = 0) -> None:
        """Delete whole segments of entries up to `upto`, but never the active segment (see `Log.compact`)."""
        await self._run_on_raft_thread(partial(self._compact, upto, keep_bytes))

    async def wait_snapshot_needed(self) -> str:
        """Wait until this member needs a snapshot, and return the name of the leader that should have one."""
        while (leader := self._node.core.snapshot_source) is None:
            self._check_usable()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds_to_tick(_SNAPSHOT_CHECK_SECONDS)):
                    await self._wait_for_change(self._watchers)
        return leader

    @property
    def leader_proof(self) -> LeaderProof | None:
        """The latest leadership confirmation, or None (see `Leadership.leader_proof`)."""
        return self._leader_proof

    async def leadership_changed(self) -> None:
        """Wait until the leadership confirmation, the term, the leader, its link or the quorum status changes."""
        self._check_usable()
        await self._wait_for_change(self._leadership_watchers)

    async def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if the log does not contain it."""
        storage = self._node.core.storage
        term = await self._call_on_raft_thread(lambda done: done(storage.term(index) or 0))
        return term or None

    async def expect_snapshot(self, base: tuple[int, int]) -> None:
        """Record durably that a snapshot with this base is about to be installed."""
        await self._run_on_raft_thread(partial(self._node.core.storage.set_snapshot_base, base))

    async def apply_snapshot(self, base: tuple[int, int], membership: Membership | None = None) -> None:
        """Continue the log from a newly installed snapshot (see `SnapshotTarget.apply_snapshot`)."""
        await self._run_on_raft_thread(partial(self._node.apply_snapshot, *base, membership))

    async def transfer_leadership(self, peer: str | None = None) -> bool:
        """Start a leadership transfer to `peer` as soon as it has caught up, and return True.

        If `peer` is None, the most up-to-date member is chosen. Return False if this member is not the leader or has no
        quorum.
        """
        try:
            while not await self._call_on_raft_thread(
                lambda done: done(int(self._node.core.transfer_leadership(peer)))
            ):
                if not (self._node.core.other_voters and self._quorum and self.status.is_leader):
                    return False
                await asyncio.sleep(POLL_SECONDS)
        except LogUnavailable:
            return False
        return True

    async def move_leader(self, peer: str) -> None:
        """Make `peer` the leader, and return once a majority has confirmed its leadership.

        This works on any member. It repeats the transfer request to the current leader until it succeeds, with no time
        limit.

        Raises:
            LogUnavailable: the log has stopped, or the new leader could not be confirmed.
        """
        while self.status.leader != peer:
            await self._call_on_raft_thread(lambda done: done(int(self._node.move_leader(peer))))
            await asyncio.sleep(_MOVE_LEADER_RETRY_SECONDS)
        await self.read_index()

    @property
    def status(self) -> LogStatus:
        """The current status of the log."""
        core = self._node.core
        members, voters, tolerated_failures = self._counts
        _, committed = self._published_members or ({}, None)
        return LogStatus(
            term=core.storage.getCurrentTerm(),  # Report the persisted term. Callers rely on it surviving a restart.
            leader=core.leader,
            is_leader=core.is_leader,
            first_index=min(core.storage.first_index, self._commit + 1),
            commit=self._commit,
            quorum=self._quorum,
            joining=describe_joining(core, committed),
            members=members,
            voters=voters,
            tolerated_failures=tolerated_failures,
            heartbeat_at=core.last_round_at if core.cluster_version() >= ATTACHED_RENEWALS_VERSION else None,
        )

    async def close(self) -> None:
        """Stop the Raft thread and close the transport and the storage.

        Pending calls fail with LogUnavailable.
        """
        self._closing.set()
        self._wake.set()
        await asyncio.to_thread(self._thread.join)
        if self._closed:
            return

        self._closed = True
        _notify_watchers(self._watchers)
        self._on_leadership_change(None, quorum=False)
        self._inbox.close()
        await asyncio.to_thread(self._transport.close)
        if self._fingerprint_task:
            self._fingerprint_task.cancel()
            await self._renew_fingerprint()
        self._node.core.storage.wal.close()

    # Methods that run on the event loop

    async def _renew_fingerprint_loop(self) -> None:
        core = self._node.core
        renewed_for = core.term, self._commit, dict(core.positions)
        while True:
            progress = core.term, self._commit, dict(core.positions)
            if progress != renewed_for:
                renewed_for = progress
                await self._renew_fingerprint()
                await asyncio.sleep(_FINGERPRINT_SECONDS)
                continue
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds_to_tick(_POSITIONS_SECONDS)):
                    await self._wait_for_change(self._watchers)

    async def _renew_fingerprint(self) -> None:
        core = self._node.core
        ids = {member.id for member in core.peers.values()}
        known = dict(core.positions)
        positions: dict[str, Position] = {key: position for key, position in known.items() if key in ids}
        try:
            await asyncio.to_thread(self._fingerprint.renew, positions)
        except OSError as error:
            _logger.warning("fingerprint_renewal_failed", extra={"reason": str(error)})

    async def _call_on_raft_thread(self, operation: Callable[[Callable[[int | LogError], None]], None]) -> int:
        """Run `operation` on the Raft thread, and return or raise the result that it passes to its callback."""
        self._check_usable()
        future: asyncio.Future[int] = self._loop.create_future()

        def done(result: int | LogError) -> None:
            self._call_on_loop(_complete_future, future, result)

        with self._operations_lock:
            self._operations.append(lambda: operation(done))
        self._wake.set()
        return await future

    async def _run_on_raft_thread(self, action: Callable[[], None]) -> None:
        """Run `action` on the Raft thread. Its LogError is raised here."""
        await self._call_on_raft_thread(lambda done: done(_capture_error(action)))

    def _check_usable(self) -> None:
        if self._closing.is_set():
            raise LogUnavailable(self._closing_reason)
        if self._failure is not None:
            raise LogUnavailable(str(self._failure)) from self._failure

    async def _wait_for_change(self, watchers: set[asyncio.Future[None]]) -> None:
        watcher: asyncio.Future[None] = self._loop.create_future()
        watchers.add(watcher)
        try:
            await watcher
        finally:
            watchers.discard(watcher)

    def _on_commit(self, commit: int, entries: tuple[Entry, ...], failure: LogError | None) -> None:
        self._commit = max(self._commit, commit)
        for entry in entries:
            self._tail.add(entry)
        self._failure = self._failure or failure
        _notify_watchers(self._watchers)
        if failure is not None:
            self._on_leadership_change(None, quorum=False)

    def _on_leadership_change(self, leader_proof: LeaderProof | None, *, quorum: bool) -> None:
        self._leader_proof = leader_proof
        self._quorum = quorum
        _notify_watchers(self._leadership_watchers)

    # Methods that run on the Raft thread (`_on_link_change` runs on any thread)

    def _on_link_change(self, peer: str, up: bool) -> None:
        self._node.on_link_change(peer, up)
        self._wake.set()

    def _run(self) -> None:
        failure: LogError = LogUnavailable("the log is closed")
        try:
            while not self._closing.is_set():
                with heartbeats.job("Raft thread"):
                    self._step()
        except LogError as error:
            failure = error
            self.halted = error if isinstance(error, MemberHalted) else None
        except Exception as error:
            # Report the failure here. Otherwise this thread would die unnoticed.
            _logger.exception("raft_failed")
            failure = LogUnavailable(f"the Raft thread failed: {error!r}")
        self._shut_down(failure)

    def _step(self) -> None:
        slept_seconds = self._wait_for_work()
        inbox_drained_at = now()
        previous_step_at = self._last_step_at
        self._last_step_at = clock.monotonic()
        gap_seconds = self._last_step_at - previous_step_at - slept_seconds
        if gap_seconds > _PAUSE_THRESHOLD_SECONDS:
            self._node.core.on_pause(gap_seconds)

        messages = []
        if self._node.has_work:
            self._wake.set()  # While the node has a backlog, messages stay in the bounded inbox for a later step.
        else:
            messages = self._inbox.take()
        for peer, message in messages:
            self._node.receive(peer, message)
        for operation in self._take_operations():
            operation()

        self._update_timing()
        self._node.step(inbox_drained_at)
        self._publish_members()
        self._publish_transitions()
        self._publish_leadership()
        for peer, message in messages:
            if data := attachment_of(self._node.core, peer, message):
                self._call_on_loop(self.attachments.on_received, peer, data)

    def _call_on_loop[*Ts](self, callback: Callable[[*Ts], object], *arguments: *Ts) -> None:
        with contextlib.suppress(RuntimeError):  # A closed event loop has no waiters left to notify.
            self._loop.call_soon_threadsafe(callback, *arguments)

    def _wait_for_work(self) -> float:
        """Wait until there is input or the next step is due. Return the seconds slept, up to the planned duration.

        While entries are uncommitted, events that arrive within a small fraction of a round trip are batched into one
        step. They then share one sync and one message to each member. An isolated event is not delayed.
        """
        started_at = now()
        due_in_seconds = max(0.0, self._node.next_step_at() - started_at)
        planned_seconds = min(due_in_seconds, _MAX_SLEEP_SECONDS)
        if not self._node.has_work and self._wake.wait(planned_seconds):
            if self._node.has_uncommitted_entries:
                self._closing.wait(max(0.0, self._batch_window_end - clock.monotonic()))
            self._batch_window_end = clock.monotonic() + self._batch_window_seconds
        self._wake.clear()
        return min(planned_seconds, now() - started_at)

    def _take_operations(self) -> list[Callable[[], None]]:
        with self._operations_lock:
            operations = self._operations
            self._operations = []
        return operations

    def _shut_down(self, failure: LogError) -> None:
        """Fail all pending and future calls after the Raft thread has stopped."""
        if not self._closing.is_set():
            self._closing_reason = str(failure)
            _logger.error("raft_stopped", extra={"reason": self._closing_reason})
            self._publish_commit(self._commit, failure)
        self._closing.set()
        self._node.close(self._closing_reason)
        for operation in self._take_operations():
            operation()
        self._node.close(self._closing_reason)

    def _publish_commit(self, commit: int, failure: LogError | None = None) -> None:
        """Pass the newly committed entries, or a fatal error, to the event loop."""
        storage = self._node.core.storage
        if failure is None:
            self._publish_members()
        entries = storage.recent(self._published_commit + 1, commit + 1)
        self._published_commit = commit
        self._call_on_loop(self._on_commit, commit, entries, failure)

    def _publish_members(self) -> None:
        core = self._node.core
        members = core.links(), core.storage.committed_membership(core.commit)
        if members != self._published_members:
            self._published_members = members
            self._on_members(*members)

    def _publish_transitions(self) -> None:
        old_term, old_leader = self._followed
        term = self._node.core.term
        leader = self._node.core.followed_leader
        if (term, leader) != (old_term, old_leader):
            self._followed = (term, leader)
            changes = leader_transitions(clock.wall_ms(), old_leader, leader)
            self._call_on_loop(self.transitions.extend, changes)

    def _publish_leadership(self) -> None:
        state = leadership_state(self._node.core)
        if state != self._published_leadership:
            self._published_leadership = state
            self._call_on_loop(partial(self._on_leadership_change, state.proof, quorum=state.has_quorum))

    def _compact(self, upto: int, keep_bytes: int) -> None:
        storage = self._node.core.storage
        # Retain one committed entry. On startup the first entry is assumed to be committed, and it serves as the
        # previous entry in the log matching check.
        upto = min(upto, self._node.core.commit, storage.wal.last_index) - 1
        self._update_catching_up(upto)

        first_needed = min(self._catching_up.values(), default=upto + 1)
        storage.wal.compact(first_needed - 1, keep_bytes=keep_bytes)
        storage.wal.compact(upto, keep_bytes=keep_bytes + CATCH_UP_BYTES)

    def _update_catching_up(self, upto: int) -> None:
        """Record the match index of each connected follower that needed a snapshot and has not passed `upto` since.

        If the leader compacted the entries that follow the snapshot, the follower would need another one.
        """
        core = self._node.core
        catching_up = {}
        for node, match_index in core.match_indexes.items():
            if not core.is_leader or node not in core.connected_nodes or match_index > upto:
                continue
            needs_snapshot = core.next_indexes[node] <= core.storage.first_index
            if needs_snapshot or node.id in self._catching_up:
                catching_up[node.id] = match_index
        self._catching_up = catching_up

    def _update_timing(self) -> None:
        """Periodically count the members, and adapt the timeouts and the batching to the round trips and the load."""
        current_time = clock.monotonic()
        if current_time < self._next_timing_update:
            return

        self._next_timing_update = current_time + _TIMING_UPDATE_SECONDS
        self._counts = count_members(self._node.core)
        self._node.core.adapt_timing(self._transport.round_trip_seconds)

        voters = [name for name, member in self._node.core.peers.items() if member.voter]
        round_trips = [seconds for seconds in map(self._transport.round_trip_seconds, voters) if seconds]
        nearest_seconds = min(round_trips, default=0.0)
        self._batch_window_seconds = min(_MAX_BATCH_WINDOW_SECONDS, nearest_seconds / _BATCH_WINDOW_DIVISOR)
        is_overloaded = self._overload.is_overloaded(current_time)
        self._node.batch_seconds = overload.batch_seconds(len(self._node.core.peers)) if is_overloaded else 0.0


def _decode_committed(raw_entries: tuple[Entry, ...], after: int, commit: int) -> tuple[tuple[Entry, ...], int]:
    """Decode the raw entries up to `commit` for readers.

    Return them and the index after which to continue.
    """
    batch: list[Entry] = []
    for raw in raw_entries:
        if raw.index > commit:
            break
        after = raw.index
        batch.append(to_entry(raw))
    return tuple(batch), after


def _notify_watchers(watchers: set[asyncio.Future[None]]) -> None:
    for watcher in watchers:
        if not watcher.done():
            watcher.set_result(None)


def _capture_error(action: Callable[[], None]) -> int | LogError:
    try:
        action()
    except LogError as error:
        return error
    return 0


def _complete_future(future: asyncio.Future[int], result: int | LogError) -> None:
    if future.done():
        return
    if isinstance(result, LogError):
        future.set_exception(result)
    else:
        future.set_result(result)

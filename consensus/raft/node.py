"""A Raft member without threads, like etcd's RawNode.

It takes proposals, reads and messages, and produces commits. A follower forwards proposals and ReadIndex requests to
the leader. The leader replies to a proposal with the index and term at which it appended the entry. The proposal
succeeds once the entry committed at that index has that term. A request that gets no result fails with LogUnavailable,
although its entry may still be committed later.

All work happens in `step`. Between steps, received messages are only queued. This module is Meridian's own code;
pysyncobj's command queue, forwarding and callbacks are not used.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from itertools import chain
from typing import Any

from consensus.errors import LogError, LogFull, LogUnavailable, MembershipRefused
from consensus.model.members import Membership
from consensus.raft.core import RaftCore
from consensus.raft.messages import (
    ChangeMembership,
    Propose,
    Proposed,
    RaftMessage,
    ReadIndexRequest,
    ReadIndexResponse,
    TransferLeader,
    decode_message,
)
from consensus.raft.pysyncobj_pin import now
from consensus.raft.storage import REGULAR
from consensus.transport.port import Message

REQUEST_TIMEOUT_SECONDS = 5.0
POLL_SECONDS = 0.02  # The longest time between two steps during an election, a commit or a join.
MAX_INBOX = 10_000
MAX_PENDING = 65_536

_MAX_MESSAGES_PER_STEP = 1000
_logger = logging.getLogger(__name__)

ResultCallback = Callable[[int | LogError], None]


@dataclass(slots=True)
class _PendingRequest:
    done: ResultCallback
    deadline: float
    term: int = 0  # The term of the entry, once it has been appended.
    leader: str | None = None  # The leader to which the request was forwarded.


@dataclass(slots=True)
class _PendingRead:
    done: ResultCallback
    deadline: float
    round: int = 0
    index: int | None = None  # None until the leader has committed an entry in its term.
    requester: str | None = None  # The follower that sent the request. If it votes, it counts towards the round.


class RaftNode:
    """A Raft member that tracks the proposals and ReadIndex requests in progress on a `RaftCore`.

    `on_commit` is called with each new commit index. Only `receive` and `on_link_change` are thread-safe. Call
    everything else from the Raft thread.

    Attributes:
        batch_seconds: The shortest time between two rounds that a leader starts for new entries.
    """

    def __init__(self, core: RaftCore, on_commit: Callable[[int], None], *, first_request_id: int) -> None:
        self.core = core
        self.batch_seconds = 0.0
        self._last_batch_at = -math.inf
        self._on_commit = on_commit
        self._inbox: deque[tuple[str, Message | bool]] = deque()
        self._awaiting_commit: dict[int, list[_PendingRequest]] = {}  # Keyed by entry index.
        self._forwarded_proposals: dict[int, _PendingRequest] = {}  # Keyed by request id.
        self._forwarded_reads: dict[int, _PendingRequest] = {}  # ReadIndex requests, keyed by request id.
        self._reads: list[_PendingRead] = []
        self._last_request_id = first_request_id
        self._commit = core.commit
        self._pending_count = 0
        self._has_new_entries = False
        self._last_known_leader = core.leader
        self._next_deadline = math.inf  # No pending request times out before this time.

    # Methods that any thread may call

    def receive(self, peer: str, message: Message) -> None:
        """Queue a message for the next step. The message is dropped if MAX_INBOX messages are already queued."""
        if len(self._inbox) < MAX_INBOX:
            self._inbox.append((peer, message))

    def on_link_change(self, peer: str, up: bool) -> None:
        """Queue a change of link state for the next step, in order with the messages."""
        self._inbox.append((peer, up))

    # Methods for the Raft thread only

    @property
    def has_work(self) -> bool:
        """Whether the next step should run immediately."""
        return bool(self._inbox) or self._is_batch_due or self._read_needs_round

    @property
    def has_uncommitted_entries(self) -> bool:
        """Whether the log has entries that are not yet known to be committed."""
        return self.core.storage.last_index > self.core.commit

    def next_step_at(self) -> float:
        """Return the time at which the next step is due if no message or request arrives, on the clock of `now`.

        An idle member waits for its earliest timer. Otherwise it runs a step at least every POLL_SECONDS, so the
        retries and delays of elections and membership changes need no timers of their own.
        """
        core = self.core
        last_step_at = core.inbox_drained_at
        if self.has_work or last_step_at == math.inf:
            return now()

        read_deadline = self._reads[0].deadline if self._reads else math.inf
        deadline = min(core.next_deadline(), self._next_deadline, read_deadline)
        poll_at = now() + POLL_SECONDS
        if deadline <= last_step_at:  # The last step could not reset this timer, so an immediate one would not either.
            return poll_at
        if self._has_new_entries:
            deadline = min(deadline, self._last_batch_at + self.batch_seconds)
        if (self.has_uncommitted_entries and core.is_voter) or core.has_joining_nodes:
            return min(deadline, poll_at)
        return deadline

    def propose(self, payload: bytes | Membership, done: ResultCallback) -> None:
        """Propose a command or a membership change.

        `done` receives the index of the entry once it is committed, or a LogUnavailable or MembershipRefused error.
        """
        core = self.core
        if self._pending_count >= MAX_PENDING:
            done(LogUnavailable(f"too many pending proposals (the limit is {MAX_PENDING}); try again later"))
        elif core.is_leader and not core.accepts_proposals:
            done(LogUnavailable("a leadership transfer or a migration is in progress; try again shortly"))
        elif core.is_leader:
            self._append_proposal(payload, _PendingRequest(self._track_pending(done), self._new_deadline()))
        elif core.leader is None:
            done(LogUnavailable("no leader is known"))
        else:
            waiter = _PendingRequest(self._track_pending(done), self._new_deadline(), leader=core.leader)
            if isinstance(payload, Membership):
                message = {"type": "change_membership", "payload": payload.encode()}
            else:
                message = {"type": "propose", "payload": payload}
            self._forward_to_leader(waiter, message, self._forwarded_proposals)

    def read_index(self, done: ResultCallback) -> None:
        """Request a read index. `done` receives the index or a LogUnavailable error.

        The index is at least that of every entry acknowledged anywhere before the call.
        """
        core = self.core
        if core.is_leader:
            self._start_read(done)
        elif core.leader is None:
            done(LogUnavailable("no leader is known"))
        else:
            waiter = _PendingRequest(done, self._new_deadline(), leader=core.leader)
            self._forward_to_leader(waiter, {"type": "read"}, self._forwarded_reads)

    def move_leader(self, peer: str) -> bool:
        """Request one attempt to transfer leadership to `peer`, through the current leader.

        The transfer starts only when `peer` has caught up, so the caller usually has to repeat the request. Return
        False if no leader is known or the leader is unreachable. On the leader, return whether the transfer started.
        """
        core = self.core
        if core.is_leader:
            return core.transfer_leadership(peer)
        if core.leader is None:
            return False
        return core.send(core.leader, {"type": "transfer_leader", "term": core.term, "peer": peer})

    def step(self, inbox_drained_at: float = math.inf) -> None:
        """Process queued messages, sync and replicate entries, run timers, and complete requests.

        Messages sent after `inbox_drained_at` may not have been received yet, so the quorum check does not count the
        time since then against a peer.

        Raises:
            LogUnavailable: the storage has failed permanently.
            LogCorrupt: the log is corrupt.
            MemberHalted: this member's log has been rolled back, or contradicts the leader's.
        """
        self.core.inbox_drained_at = min(now(), inbox_drained_at)
        has_received = bool(self._inbox)
        try:
            self._process_messages()
            self.core.flush_acks()
            self.core.send_hellos(has_received=has_received)
            self._has_new_entries |= self.core.reconcile()
            if self._is_batch_due or self._read_needs_round:
                if self._has_new_entries:
                    self._last_batch_at = now()
                self._has_new_entries = False
                self.core.broadcast()
            self.core.tick()
        except LogFull as error:
            self._on_disk_full(error)
        self._complete_requests()

    def apply_snapshot(self, base: int, term: int, membership: Membership | None = None) -> None:
        """Continue from an installed snapshot (see `Follower.apply_snapshot`).

        Proposals that wait for an entry covered by the snapshot fail with LogUnavailable, and their callers must retry.
        """
        self.core.apply_snapshot(base, term, membership)
        for index in [index for index in self._awaiting_commit if index <= base]:
            for waiter in self._awaiting_commit.pop(index):
                waiter.done(LogUnavailable("the entry was replaced by a snapshot before its result was known"))
        self._commit = max(self._commit, base)
        self._on_commit(self._commit)

    def close(self, reason: str = "the log is closed") -> None:
        """Fail all pending proposals and forwarded reads with LogUnavailable."""
        self._fail_matching(lambda _: True, reason)

    # Proposals

    def _append_proposal(self, payload: bytes | Membership, waiter: _PendingRequest) -> None:
        try:
            index, waiter.term = self._append(payload)
        except (LogUnavailable, MembershipRefused) as error:
            waiter.done(error)
        else:
            self._awaiting_commit.setdefault(index, []).append(waiter)

    def _append(self, payload: bytes | Membership) -> tuple[int, int]:
        core = self.core
        entry_id = core.change_membership(payload) if isinstance(payload, Membership) else core.add(REGULAR + payload)
        self._has_new_entries = True
        return entry_id

    @property
    def _is_batch_due(self) -> bool:
        return self._has_new_entries and now() >= self._last_batch_at + self.batch_seconds

    def _new_deadline(self) -> float:
        deadline = now() + REQUEST_TIMEOUT_SECONDS
        self._next_deadline = min(self._next_deadline, deadline)
        return deadline

    def _track_pending(self, done: ResultCallback) -> ResultCallback:
        self._pending_count += 1

        def tracked(result: int | LogError) -> None:
            self._pending_count -= 1
            done(result)

        return tracked

    def _forward_to_leader(
        self, waiter: _PendingRequest, message: Message, pending: dict[int, _PendingRequest]
    ) -> None:
        self._last_request_id += 1
        assert waiter.leader is not None
        if self.core.send(waiter.leader, message | {"term": self.core.term, "request": self._last_request_id}):
            pending[self._last_request_id] = waiter
        else:
            waiter.done(LogUnavailable(f"the leader {waiter.leader} is unreachable"))

    def _start_read(self, done: ResultCallback, requester: str | None = None) -> None:
        core = self.core
        read = _PendingRead(done, now() + REQUEST_TIMEOUT_SECONDS, core.round + 1, requester=requester)
        if not core.has_committed_in_term:
            read.round = core.round
        elif core.is_round_confirmed(read.round, requester):
            # With three members, the leader and the requester are a majority.
            done(core.commit)
            return
        else:
            read.index = core.commit
        self._reads.append(read)

    @property
    def _read_needs_round(self) -> bool:
        """Whether a read has arrived since the last round started.

        All such reads share the next round. An acknowledgement by itself never starts another round.
        """
        return bool(self._reads) and self._reads[-1].round > self.core.round

    # Messages

    def _process_messages(self) -> None:
        for _ in range(min(len(self._inbox), _MAX_MESSAGES_PER_STEP)):
            peer, message = self._inbox.popleft()
            if isinstance(message, bool):
                self.core.on_link_change(peer, message)
                continue
            try:
                self._handle(peer, decode_message(message))
            except ValueError as error:
                _logger.warning("raft_message_dropped", extra={"peer": peer, "reason": repr(error)})

    def _handle(self, peer: str, message: RaftMessage) -> None:
        if not self.core.accepts(peer, message):
            return
        handler = _HANDLERS.get(type(message))
        if handler:
            handler(self, peer, message)
        else:
            self.core.handle(peer, message)

    def _on_propose(self, peer: str, message: Propose | ChangeMembership) -> None:
        request_id = message.request
        payload = message.payload
        reply: Message = {"type": "proposed", "term": self.core.term, "request": request_id, "index": 0}

        has_capacity = self.core.accepts_proposals and self._pending_count < MAX_PENDING
        if has_capacity and self.core.is_from_member(peer, message):
            try:
                is_change = isinstance(message, ChangeMembership)
                reply["index"], reply["term"] = self._append(Membership.decode(payload) if is_change else payload)
            except MembershipRefused as error:
                reply["refused"] = str(error)
            except LogUnavailable:
                pass  # The index 0 makes the proposer try again.
        self.core.send(peer, reply)

    def _on_proposed(self, peer: str, message: Proposed) -> None:
        waiter = self._forwarded_proposals.get(message.request)
        if waiter is None or waiter.leader != peer:
            return

        index = message.index
        waiter.term = message.term
        del self._forwarded_proposals[message.request]
        if message.refused is not None:
            waiter.done(MembershipRefused(message.refused))
        elif index <= 0:
            waiter.done(LogUnavailable(f"{peer} rejected the proposal: it is no longer the leader, or is busy"))
        elif index > self._commit:
            self._awaiting_commit.setdefault(index, []).append(waiter)
        else:
            self._complete_proposals(index, [waiter])

    def _on_read(self, peer: str, message: ReadIndexRequest) -> None:
        request_id = message.request

        def done(result: int | LogError) -> None:
            index = result if isinstance(result, int) else 0
            self.core.send(peer, {"type": "read_at", "term": self.core.term, "request": request_id, "index": index})

        if self.core.is_leader and len(self._reads) < MAX_PENDING and self.core.is_from_member(peer, message):
            self._start_read(done, peer if message.term == self.core.term else None)
        else:
            done(LogUnavailable("not the leader"))

    def _on_read_at(self, peer: str, message: ReadIndexResponse) -> None:
        waiter = self._forwarded_reads.get(message.request)
        if waiter is None or waiter.leader != peer:
            return
        index = message.index
        del self._forwarded_reads[message.request]
        waiter.done(index if index > 0 else LogUnavailable(f"{peer} is no longer the leader, or cannot confirm it"))

    def _on_transfer_leader(self, _: str, message: TransferLeader) -> None:
        if message.term == self.core.term:  # A late request from an earlier term could undo a newer transfer.
            self.core.transfer_leadership(message.peer)

    # Completing requests

    def _complete_requests(self) -> None:
        commit = self.core.commit
        if commit > self._commit:
            newly_committed = range(self._commit + 1, commit + 1)
            self._commit = commit
            if self.core.is_leader:
                self.core.broadcast_commit()
            self._on_commit(commit)  # Publish the commit first, so that no result arrives before it.
            for index in newly_committed:
                if waiters := self._awaiting_commit.pop(index, None):
                    self._complete_proposals(index, waiters)
        self._complete_reads()
        self._fail_abandoned_requests()

    def _fail_abandoned_requests(self) -> None:
        """Fail the requests that have timed out or were forwarded to a former leader.

        This scans all pending requests, so it does so only after a leader change or when a deadline has passed.
        """
        leader = self.core.leader
        current_time = now()
        if leader != self._last_known_leader:
            self._last_known_leader = leader
            self._fail_matching(
                lambda waiter: waiter.leader not in {None, leader} and not waiter.term, "the leader has changed"
            )

        if current_time >= self._next_deadline:
            self._fail_matching(lambda waiter: waiter.deadline <= current_time, "the Raft request timed out")
            entries = (waiter for waiters in self._awaiting_commit.values() for waiter in waiters)
            outstanding = chain(entries, self._forwarded_proposals.values(), self._forwarded_reads.values())
            self._next_deadline = min((waiter.deadline for waiter in outstanding), default=math.inf)

    def _complete_proposals(self, index: int, waiters: list[_PendingRequest]) -> None:
        term = self.core.storage.term(index)
        for waiter in waiters:
            overwritten = LogUnavailable("the entry was overwritten by another leader")
            waiter.done(index if waiter.term == term else overwritten)

    def _complete_reads(self) -> None:
        core = self.core
        current_time = now()
        remaining: list[_PendingRead] = []
        for read in self._reads:
            if not core.is_leader or read.deadline <= current_time:
                read.done(LogUnavailable("this member is no longer the leader, or cannot confirm it"))
                continue
            if read.index is None and core.has_committed_in_term:
                read.round = core.round + 1
                read.index = core.commit
            if read.index is not None and core.is_round_confirmed(read.round, read.requester):
                read.done(read.index)
            else:
                remaining.append(read)
        self._reads = remaining

    def _fail_matching(self, matches: Callable[[_PendingRequest], bool], reason: str) -> None:
        pending: tuple[dict[int, _PendingRequest], ...] = (self._forwarded_proposals, self._forwarded_reads)
        for requests in pending:
            failed_ids = [request_id for request_id, waiter in requests.items() if matches(waiter)]
            for request_id in failed_ids:
                requests.pop(request_id).done(LogUnavailable(reason))

        failed_indexes = [index for index, waiters in self._awaiting_commit.items() if any(map(matches, waiters))]
        for index in failed_indexes:
            for waiter in self._awaiting_commit.pop(index):
                waiter.done(LogUnavailable(reason))

    def _on_disk_full(self, error: LogFull) -> None:
        """Step down because the disk is full.

        Followers may have entries that this leader failed to write.
        """
        _logger.error("raft_disk_full", extra={"reason": str(error), "was_leader": self.core.is_leader})
        self.core.step_down()


_HANDLERS: dict[type[RaftMessage], Callable[[RaftNode, str, Any], None]] = {
    Propose: RaftNode._on_propose,
    ChangeMembership: RaftNode._on_propose,
    Proposed: RaftNode._on_proposed,
    ReadIndexRequest: RaftNode._on_read,
    ReadIndexResponse: RaftNode._on_read_at,
    TransferLeader: RaftNode._on_transfer_leader,
}

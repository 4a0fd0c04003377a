"""The lease service of one node.

It does the I/O for `LeaseHolder` and `Grantor`, which make the decisions.

All work happens in ticks on the event loop. Every event triggers a tick: a request or grant arrives, an entry is
applied, leadership is confirmed again, or a timer expires. Each tick handles all pending events, in an order that
matters:

1. Write the shared lease status, so that gateways see it before a request reports this node's lease state.
2. If this node is the grantor, reply to the requests and publish the stable index.
3. Send this node's own request, and write the shared lease status again.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Protocol

import grpc
import grpc.aio

from consensus.errors import InvalidMessage, LogError, MemberHalted
from consensus.leases import LEASE_SECONDS, NEVER, read_rules
from consensus.leases.grantor import Grantor, MemberLeaseStatus, Roster
from consensus.leases.holder import LeaseHolder
from consensus.leases.last_confirmed import LastConfirmedFile
from consensus.leases.messages import LeaseGrant, LeaseRequest, RenewalFilter, StableIndex, decode, encode
from consensus.leases.shared_status import LeaseStatus, LeaseStatusWriter
from consensus.leases.slow_members import Penalty
from consensus.leases.streams import LeaseClient, LeaseRequestInbox, LeaseServer
from consensus.log.port import LeaderProof, Leadership, LogStatus, Transition
from consensus.proposer import Proposer
from consensus.replica import AppliedState, Replica
from consensus.state.commands import AddLeaseHolder, RemoveLeaseHolder
from consensus.system import clock
from consensus.transport.faults import CUT
from consensus.transport.inbound import PeerAuthenticator

_TIMER_RESOLUTION_SECONDS = 0.001  # The resolution of the event loop's clock.


class TickLoop:
    """A loop that calls `tick` when it is woken or when the next tick is due.

    It belongs to one event loop. `tick` does the work and returns the time (CLOCK_BOOTTIME) at which it is next due.
    All calls to `wake` between two ticks result in a single tick. Each write causes several ticks on every node, so the
    timer is replaced only if it has to fire earlier.
    """

    def __init__(self, tick: Callable[[], float]) -> None:
        self._tick = tick
        self._wake_event = asyncio.Event()
        self.wake = self._wake_event.set
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0

    async def run(self) -> None:
        """Run ticks until cancelled. Any exception from `tick` propagates."""
        try:
            while True:
                self._wake_event.clear()
                self._schedule(self._tick())
                await self._wake_event.wait()
        finally:
            if self._timer:
                self._timer.cancel()

    def _schedule(self, due: float) -> None:
        loop = asyncio.get_running_loop()
        fire_at = loop.time() + due - clock.boottime()  # The event loop's clock stops during suspend.
        if self._timer is None or fire_at < self._timer_at - _TIMER_RESOLUTION_SECONDS:
            if self._timer:
                self._timer.cancel()
            self._timer, self._timer_at = loop.call_at(fire_at, self._on_timer), fire_at

    def _on_timer(self) -> None:
        self._timer = None
        self.wake()


REQUEST_INTERVAL_SECONDS = LEASE_SECONDS / 6
REPORT_INTERVAL_SECONDS = 0.002  # The minimum time between two requests that report a new applied index.
RENEW_INTERVAL_SECONDS = 0.2  # The minimum time between two grants that only extend a lease.
SAVE_INTERVAL_SECONDS = 1.0  # The time between two saves of the last confirmation.
DRAIN_TIMEOUT_SECONDS = (
    1.5  # Enough to connect to the next leader and get its reply, which takes five and a half round trips.
)
TRANSFER_TIMEOUT_SECONDS = 1.5

log = logging.getLogger(__name__)


class GrantorLog(Leadership, Protocol):
    """The operations that the lease service needs from the log."""

    transitions: deque[Transition]  # The lease service adds the expiries of leases to those of the log.

    @property
    def status(self) -> LogStatus:
        """The current status of the log (see `Log.status`)."""

    async def transfer_leadership(self, peer: str | None = None) -> bool:
        """Transfer leadership as soon as the target has caught up.

        Return False if a transfer is not possible.
        """


@dataclass(frozen=True, slots=True)
class LeaseServiceReport:
    """A node's lease state, for status output. Times are CLOCK_BOOTTIME.

    `reason` explains why this node has no lease. `leader_proof`, `is_waiting_for_old_leases` (the grantor is new and
    publishes nothing yet) and `member_statuses` are set only on the grantor.
    """

    now: float
    lease_status: LeaseStatus
    leader: str | None
    reason: str
    leader_proof: LeaderProof | None
    is_waiting_for_old_leases: bool
    member_statuses: tuple[MemberLeaseStatus, ...]
    transitions: tuple[Transition, ...] = ()


class LeaseService:
    """The service that holds this node's lease and, on the leader, grants leases to all nodes.

    Create it inside the event loop that it will run on, with a shared lease status that has been cleared. It works only
    inside the `running` context. `incarnation` must be greater than that of every earlier process of the node.
    """

    def __init__(
        self,
        authenticator: PeerAuthenticator,
        incarnation: int,
        *,
        replica: Replica,
        log: GrantorLog,
        status_writer: LeaseStatusWriter,
        last_confirmed_file: LastConfirmedFile,
        connect: Callable[[str], grpc.aio.Channel],
    ) -> None:
        self._local_name, self._incarnation = authenticator.local_name, incarnation
        self._authenticator = authenticator
        self._log = log
        self._replica = replica
        self._status_writer = status_writer
        self._last_confirmed_file = last_confirmed_file
        self._started_at = clock.boottime()
        last_confirmed = last_confirmed_file.read(self._started_at, clock.wall_ms())
        self._holder = LeaseHolder(self._local_name, incarnation, last_confirmed=last_confirmed)
        self._grantor: Grantor | None = None
        self._client = LeaseClient(connect, self._on_grantor_message, self._request_now, authenticator.member_id)
        self._inbox = LeaseRequestInbox(self._wake_threadsafe)
        self._server = LeaseServer(authenticator, self._inbox.put)
        self._proposer = Proposer(replica, f"{self._local_name}/leases")
        self._pending_roster_changes: set[str] = set()
        # Transfers back off like slow members do, so that leadership does not keep moving between nodes.
        self._transfer_backoff = Penalty()
        self._tasks = asyncio.TaskGroup()
        self._loop = asyncio.get_running_loop()
        self._failed: asyncio.Future[Exception] = self._loop.create_future()
        self._tick_loop = TickLoop(self._tick)
        self._stable_waiters: dict[asyncio.Future[None], int] = {}
        self._roster = Roster(frozenset(), 0, clock.boottime())
        self._lease_status: LeaseStatus | None = None
        self._published: dict[str, tuple[int, int]] = {}  # The last (term, others_applied) published to each member.
        self._renewals = RenewalFilter(RENEW_INTERVAL_SECONDS)
        self._next_request_at = 0.0
        self._last_request: tuple[float, int] = (0.0, 0)  # (time, applied index) of the last request.
        self._reason = "no lease requested yet"
        self._has_lease = False

    def handler(self) -> grpc.GenericRpcHandler[bytes, bytes]:
        """Return the gRPC handler through which other members request leases from this node."""
        return self._server.handler()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run the service for the duration of the `async with` block."""
        task = asyncio.create_task(self._run(), name="leases")
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait([task])

    @property
    def failed(self) -> asyncio.Future[Exception]:
        """A future that resolves to the error that stopped the service permanently.

        Otherwise it never resolves.
        """
        return asyncio.shield(self._failed)

    async def stable_at(self, index: int) -> None:
        """Wait until the stable index reaches `index`."""
        if index <= self._holder.stable:
            return
        waiter: asyncio.Future[None] = self._loop.create_future()
        self._stable_waiters[waiter] = index
        try:
            await waiter
        finally:
            del self._stable_waiters[waiter]

    def on_read_index(self, requested_at: float, index: int) -> None:
        """Record that the node has applied the read index `index`.

        The node was therefore caught up when it requested that index.
        """
        self._holder.on_read_index(clock.boottime(), requested_at, index)
        self._tick_loop.wake()

    async def drain(self) -> None:
        """Release this node's lease before a planned shutdown, so that writes do not wait for it to expire.

        Wait up to DRAIN_TIMEOUT_SECONDS for the grantor to confirm the release.
        """
        self._holder.draining = True
        self._holder.release()
        self._request_now()
        with suppress(TimeoutError):
            async with asyncio.timeout(DRAIN_TIMEOUT_SECONDS):
                # Polling is acceptable here: it is bounded, and happens only at shutdown.
                while self._holder.is_releasing:  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
        log.info("lease_released", extra={"confirmed": not self._holder.is_releasing})

    @property
    def report(self) -> LeaseServiceReport:
        """The current lease state of this node."""
        now, grantor = clock.boottime(), self._grantor
        members = {self._local_name, *self._authenticator.peers}
        lease_status = self._lease_status or self._build_status(now, self._replica.applied_state)
        return LeaseServiceReport(
            now,
            lease_status,
            leader=self._log.status.leader,
            reason=self._reason,
            leader_proof=self._log.leader_proof,
            is_waiting_for_old_leases=grantor is not None and grantor.stable_index(now) is None,
            member_statuses=tuple(each for each in grantor.member_statuses(now) if each.node in members)
            if grantor
            else (),
            transitions=tuple(self._log.transitions),
        )

    # Ticks

    async def _run(self) -> None:
        try:
            async with self._tasks as tasks:
                tasks.create_task(self._client.run())
                tasks.create_task(self._wake_on_each(self._log.leadership_changed))
                tasks.create_task(self._wake_on_each(self._wait_next_applied))
                tasks.create_task(self._save_last_confirmed_loop())
                await self._tick_loop.run()
        except* Exception as group:
            if not isinstance(group.exceptions[0], MemberHalted):  # The node reports a halt with its reason.
                log.error("leases_failed", exc_info=group.exceptions[0])  # noqa: TRY400
            self._failed.set_result(group.exceptions[0])

    def _tick(self) -> float:
        """Run one tick, and return the time at which the next one is due."""
        now, state, status = clock.boottime(), self._replica.applied_state, self._log.status
        if state.holders_mod_index != self._roster.mod_index:
            self._roster = Roster(state.holders, state.holders_mod_index, now)
        if status.term > self._holder.term:
            self._holder.on_term(status.term)
            self._next_request_at = 0.0
        self._holder.on_applied(state.applied)
        local_member = state.membership.get(self._local_name) if state.membership else None
        self._holder.is_eligible = local_member is None or local_member.lease
        leader = None if status.is_leader else status.leader
        self._client.set_leader(None if leader and self._authenticator.link_delay(leader) == CUT else leader)
        request = self._next_request(now, state, status.term)
        self._write_status(now, state)
        self._run_grantor(now, state, request)
        if request is not None and self._grantor is None:
            self._send(leader or "", partial(self._client.send, encode(request)))
        self._write_status(now, state)
        self._replica.allow_tombstone_compaction(self._holder.stable)
        self._wake_stable_waiters()
        event = self._grantor.next_event(now) if self._grantor else float("inf")
        return min(self._next_request_at, event)

    def _next_request(self, now: float, state: AppliedState, term: int) -> LeaseRequest | None:
        """Return the next lease request, or None if none is due. A new applied index makes one due sooner."""
        requested_at, reported = self._last_request
        if state.applied > reported:
            self._next_request_at = min(self._next_request_at, requested_at + REPORT_INTERVAL_SECONDS)
        if now < self._next_request_at:
            return None
        self._last_request, self._next_request_at = (now, state.applied), now + REQUEST_INTERVAL_SECONDS
        return self._holder.next_request(now, state.applied, term)

    def _run_grantor(self, now: float, state: AppliedState, own_request: LeaseRequest | None) -> None:
        """Do the grantor's work for this tick, if this node's leadership is confirmed."""
        leader_proof = self._log.leader_proof
        if leader_proof is None:
            self._grantor = None  # Requests that have arrived stay in the inbox and wait for their reply.
            return
        if self._grantor is None or self._grantor.term != leader_proof.term:
            self._grantor = Grantor(self._local_name, leader_proof.term, now)
            self._grantor.on_expired = self._record_expiry
            self._request_now()
        requests = [*self._inbox.take(), *([own_request] if own_request else [])]
        # Read the clock again, so that the grantor counts each lease from a time after its request, however long this
        # tick takes.
        now = clock.boottime()
        self._grantor.on_leader_proof(now, leader_proof)
        self._grantor.on_applied(now, state.applied, self._roster)
        for request in requests:
            self._handle_request(now, self._grantor, request)
        self._publish(now, self._grantor, leader_proof)
        members = state.membership.members if state.membership else ()
        for node in self._roster.names - {each.name for each in members if each.lease} if members else ():
            self._change_roster(RemoveLeaseHolder(node))
        learners = [each.name for each in members if not each.voter]
        if (successor := self._grantor.successor(now, learners)) and not self._transfer_backoff.is_suspended(now):
            self._transfer_backoff.penalize(now)
            self._tasks.create_task(self._transfer_leadership(successor))

    def _handle_request(self, now: float, grantor: Grantor, request: LeaseRequest) -> None:
        grant = grantor.on_request(now, request)
        if request.node == self._local_name:
            self._deliver_to_holder(now, grant)
        elif self._renewals.should_send(now, request, grant):
            self._send(request.node, partial(self._server.send, request.node, encode(grant)))
        membership = self._replica.applied_state.membership
        is_eligible = membership is None or any(each.lease and each.name == request.node for each in membership.members)
        if request.wants_lease and is_eligible and request.node not in self._roster.names:
            self._change_roster(AddLeaseHolder(request.node))

    def _publish(self, now: float, grantor: Grantor, leader_proof: LeaderProof) -> None:
        """Send the stable index to each member for which the term or `others_applied` has advanced."""
        if (stable := grantor.stable_index(now)) is None:
            return
        for member in (self._local_name, *self._authenticator.peers):
            others_applied = grantor.others_applied(now, member)
            if (grantor.term, others_applied) <= self._published.get(member, (0, 0)):
                continue
            self._published[member] = grantor.term, others_applied
            message = StableIndex(grantor.term, stable, leader_proof.commit, others_applied)
            if member == self._local_name:
                self._holder.on_stable_index(now, message)
            else:
                self._send(member, partial(self._server.send, member, encode(message)))

    def _send(self, member: str, send: Callable[[], None]) -> None:
        """Send a message, unless a drill delays or drops it. The protocol tolerates loss and reordering."""
        if not (delay := self._authenticator.link_delay(member)):
            send()
        elif delay != CUT:
            self._loop.call_later(delay, send)

    def _record_expiry(self, member: str) -> None:
        self._log.transitions.append(Transition(clock.wall_ms(), "lease_expired", member))

    async def _transfer_leadership(self, successor: str) -> None:
        """Transfer leadership to `successor`, because this node applies entries too slowly."""
        transferred = False
        with suppress(TimeoutError):
            async with asyncio.timeout(TRANSFER_TIMEOUT_SECONDS):
                transferred = await self._log.transfer_leadership(successor)
        log.warning("slow_leader_transfer", extra={"successor": successor, "transferred": transferred})

    def _change_roster(self, command: AddLeaseHolder | RemoveLeaseHolder) -> None:
        """Propose a change to the roster, unless one for that node is pending. A later tick retries a failure."""
        if command.member not in self._pending_roster_changes:
            self._pending_roster_changes.add(command.member)
            self._tasks.create_task(self._propose_roster_change(command))

    async def _propose_roster_change(self, command: AddLeaseHolder | RemoveLeaseHolder) -> None:
        try:
            await self._proposer.propose(command)
        except LogError as error:
            log.warning("lease_roster_change_failed", extra={"holder": command.member, "reason": str(error)})
            await asyncio.sleep(REQUEST_INTERVAL_SECONDS)
        finally:
            self._pending_roster_changes.discard(command.member)

    # Incoming events

    def _on_grantor_message(self, leader: str, data: bytes) -> None:
        if self._authenticator.link_delay(leader) == CUT:
            return
        message = decode(data)
        if not isinstance(message, LeaseGrant | StableIndex):
            raise InvalidMessage("expected a lease grant or a stable index from the leader")
        if message.term > self._log.status.term:
            # This term is not persisted yet. The next process would not know it, although the grantor would rely on
            # that.
            return
        self._deliver_to_holder(clock.boottime(), message)
        self._tick_loop.wake()

    def _deliver_to_holder(self, now: float, message: LeaseGrant | StableIndex) -> None:
        if isinstance(message, StableIndex):
            self._holder.on_stable_index(now, message)
            return
        self._holder.on_grant(now, message)
        self._reason = message.reason or "no leader has renewed the lease"
        if self._holder.is_releasing:
            self._next_request_at = 0.0

    def _request_now(self) -> None:
        self._next_request_at = 0.0
        self._tick_loop.wake()

    def _wake_threadsafe(self) -> None:
        with suppress(RuntimeError):  # A closed event loop has no tick loop left to wake.
            self._loop.call_soon_threadsafe(self._tick_loop.wake)

    async def _wake_on_each(self, wait_for_change: Callable[[], Awaitable[None]]) -> None:
        while True:
            await wait_for_change()
            self._tick_loop.wake()

    async def _wait_next_applied(self) -> None:
        await self._replica.wait_applied(self._replica.applied + 1)

    # The shared lease status

    def _write_status(self, now: float, state: AppliedState) -> None:
        lease_status = self._build_status(now, state)
        if lease_status != self._lease_status:
            self._lease_status = lease_status
            self._status_writer.write(lease_status)
        if (has_lease := self._holder.has_lease(now)) != self._has_lease:
            self._has_lease = has_lease
            if has_lease:
                log.info("lease_acquired")
            else:
                log.info("lease_ended", extra={"reason": self._reason})
        if read_rules.is_partitioned(lease_status, now) and state.durable < state.applied:
            self._replica.request_checkpoint()  # A power failure must not roll back the state that stale reads return.

    def _build_status(self, now: float, state: AppliedState) -> LeaseStatus:
        holder = self._holder
        return LeaseStatus(
            lease_until=holder.lease_until,
            term=holder.term,
            stable=holder.stable,
            applied=state.applied,
            generation=state.generation,
            incarnation=self._incarnation,
            last_confirmed_at=holder.last_confirmed_at,
            last_confirmed_ms=self._to_wall_ms(now, holder.last_confirmed_at),
            confirmed_index=holder.confirmed_index,
            durable=state.durable,
            leader_contact_at=max(
                holder.leader_contact_at, self._started_at
            ),  # Count from the start of the process at the earliest.
            draining=holder.draining,
        )

    def _to_wall_ms(self, now: float, confirmed_at: float) -> int:
        """Convert a confirmation time to wall time.

        The result is reused, so that an unchanged status compares equal.
        """
        if self._lease_status is not None and self._lease_status.last_confirmed_at == confirmed_at:
            return self._lease_status.last_confirmed_ms
        return max(0, clock.wall_ms() - round(1000 * (now - confirmed_at))) if confirmed_at > NEVER else 0

    def _wake_stable_waiters(self) -> None:
        for waiter, index in self._stable_waiters.items():
            if index <= self._holder.stable and not waiter.done():
                waiter.set_result(None)

    async def _save_last_confirmed_loop(self) -> None:
        """Save the last confirmation to disk periodically, for use if the node restarts without a quorum."""
        saved_at, warned = self._holder.last_confirmed_at, False
        while True:
            await asyncio.sleep(SAVE_INTERVAL_SECONDS)
            confirmed_at, confirmed_index = self._holder.last_confirmed_at, self._holder.confirmed_index
            if confirmed_at == saved_at:
                continue
            try:
                await asyncio.to_thread(
                    self._last_confirmed_file.write, confirmed_at, confirmed_index, clock.boottime(), clock.wall_ms()
                )
                saved_at, warned = confirmed_at, False
            except OSError as error:
                if not warned:
                    log.warning("last_confirmed_save_failed", extra={"reason": str(error)})
                warned = True

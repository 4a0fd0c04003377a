"""The lease service of one node.

It does the I/O for `LeaseTicker`, which makes the decisions, and runs its ticks on the event loop.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Protocol

import grpc
import grpc.aio

from consensus.errors import InvalidMessage, LogError, LogUnavailable, MemberHalted
from consensus.leases.grantor import MemberLeaseStatus
from consensus.leases.last_confirmed import LastConfirmedFile
from consensus.leases.messages import LeaseGrant, LeaseRequest, StableIndex, decode, encode
from consensus.leases.renewals import REQUEST_INTERVAL_SECONDS
from consensus.leases.shared_status import LeaseStatus, LeaseStatusWriter
from consensus.leases.streams import LeaseClient, LeaseRequestInbox, LeaseServer
from consensus.leases.ticker import LeaseTicker, TickerIo
from consensus.log.port import LeaderProof, Leadership, LogStatus, Transition
from consensus.proposer import Proposer
from consensus.raft.attachments import Attachments
from consensus.replica import Replica
from consensus.state.commands.cluster import AddLeaseHolder, RemoveLeaseHolder
from consensus.system import clock
from consensus.system.overload import OverloadDetector
from consensus.system.tasks import first_error
from consensus.system.ticks import next_tick
from consensus.transport.connectivity import RoundTrips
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
            self._timer = loop.call_at(fire_at, self._on_timer)
            self._timer_at = fire_at

    def _on_timer(self) -> None:
        self._timer = None
        self.wake()


SAVE_INTERVAL_SECONDS = 1.0  # The time between two saves of the last confirmation.
# Enough to connect to the next leader and get its reply, which takes five and a half round trips.
DRAIN_TIMEOUT_SECONDS = 1.5
TRANSFER_TIMEOUT_SECONDS = 2.5  # The successor needs a round trip to catch up, however distant it is.

log = logging.getLogger(__name__)


class GrantorLog(Leadership, Protocol):
    """The operations that the lease service needs from the log."""

    transitions: deque[Transition]  # The lease service adds the expiries of leases to those of the log.
    attachments: Attachments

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

    def __init__(  # noqa: PLR0913
        self,
        authenticator: PeerAuthenticator,
        incarnation: int,
        *,
        replica: Replica,
        log: GrantorLog,
        status_writer: LeaseStatusWriter,
        last_confirmed_file: LastConfirmedFile,
        connect: Callable[[str], grpc.aio.Channel],
        round_trips: RoundTrips,
    ) -> None:
        self._local_name = authenticator.local_name
        self._authenticator = authenticator
        self._round_trips = round_trips
        self._log = log
        self._replica = replica
        self._status_writer = status_writer
        self._last_confirmed_file = last_confirmed_file
        self._inbox = LeaseRequestInbox(self._wake_threadsafe)
        self._server = LeaseServer(authenticator, self._inbox.put)
        self._proposer = Proposer(replica, f"{self._local_name}/leases")
        self._tasks = asyncio.TaskGroup()
        self._loop = asyncio.get_running_loop()
        self._failed: asyncio.Future[Exception] = self._loop.create_future()
        self._tick_loop = TickLoop(self._tick)
        self._was_reply_attached = False
        self._stable_waiters: dict[asyncio.Future[None], int] = {}
        last_confirmed = last_confirmed_file.read(clock.boottime(), clock.wall_ms())
        self._ticker = LeaseTicker(
            self._local_name, incarnation, replica=replica, log=log, io=self._ticker_io(), last_confirmed=last_confirmed
        )
        self._holder = self._ticker.holder
        self._client = LeaseClient(connect, self._on_grantor_message, self._ticker.request_now, authenticator.own_ids)
        log.attachments.on_received = self._on_attachment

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

    @property
    def heartbeat_age_seconds(self) -> float:
        """The time since the log's own messages last confirmed this node's lease, or infinity."""
        now = clock.boottime()
        status = self._log.status
        is_confirmed_by_log = status.heartbeat_at is not None and (status.is_leader or self._was_reply_attached)
        if not is_confirmed_by_log or not self._holder.has_lease(now):
            return float("inf")
        return now - self._holder.last_confirmed_at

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
        self._ticker.on_read_index(requested_at, index)

    def set_fit_to_lead(self, *, is_fit: bool) -> None:
        """Set whether a slow or badly connected leader may hand over to this node."""
        self._ticker.is_fit_to_lead = is_fit

    async def drain(self) -> None:
        """Release this node's lease before a planned shutdown, so that writes do not wait for it to expire.

        Wait up to DRAIN_TIMEOUT_SECONDS for the grantor to confirm the release.
        """
        self._ticker.drain()
        with suppress(TimeoutError):
            async with asyncio.timeout(DRAIN_TIMEOUT_SECONDS):
                # Polling is acceptable here: it is bounded, and happens only at shutdown.
                while self._holder.is_releasing:  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
        log.info("lease_released", extra={"confirmed": not self._holder.is_releasing})

    @property
    def report(self) -> LeaseServiceReport:
        """The current lease state of this node."""
        now = clock.boottime()
        grantor = self._ticker.grantor
        members = {self._local_name, *self._authenticator.peers}
        statuses = grantor.member_statuses(now) if grantor else []
        return LeaseServiceReport(
            now,
            self._ticker.lease_status(now),
            leader=self._log.status.leader,
            reason=self._ticker.reason,
            leader_proof=self._log.leader_proof,
            is_waiting_for_old_leases=grantor is not None and grantor.stable_index(now) is None,
            member_statuses=tuple(status for status in statuses if status.node in members),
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
            error = first_error(group)
            if not isinstance(error, MemberHalted | LogUnavailable):  # The node reports these with their reason.
                log.error("leases_failed", exc_info=error)  # noqa: TRY400
            self._failed.set_result(error)

    def _tick(self) -> float:
        due = self._ticker.tick()
        self._wake_stable_waiters()
        self._replica.set_wan_seconds(self._wan_seconds())
        return due

    def _wan_seconds(self) -> float:
        """Return the two round trips that a write needs at a distant member, and 0 at any other member."""
        leader = self._log.status.leader if self._holder.distance.is_distant else None
        round_trip_seconds = self._round_trips(leader) if leader else None
        return 2 * (round_trip_seconds or 0.0)

    # The I/O of a tick

    def _ticker_io(self) -> TickerIo:
        return TickerIo(
            boottime=clock.boottime,
            wall_ms=clock.wall_ms,
            wake=self._tick_loop.wake,
            peers=lambda: self._authenticator.peers,
            round_trips=self._round_trips,
            set_leader=self._set_leader,
            take_requests=self._inbox.take,
            send_request=self._send_request,
            send_to_holder=self._send_to_holder,
            write_status=self._write_status,
            change_roster=self._start_roster_change,
            transfer_leadership=self._start_transfer,
            on_lease_change=self._log_lease_change,
            on_expired=self._record_expiry,
            is_overloaded=OverloadDetector(clock.boottime()).is_overloaded,
        )

    def _set_leader(self, leader: str | None) -> None:
        self._client.set_leader(None if leader and self._authenticator.link_delay(leader) == CUT else leader)

    def _send_request(self, leader: str, request: LeaseRequest) -> None:
        # A stream that has been idle may have died unnoticed. Until it responds, a heartbeat carries a copy.
        if request.is_attached or self._was_reply_attached:
            self._log.attachments.put(leader, encode(replace(request, is_attached=True)))
        if not request.is_attached:
            self._send(leader, partial(self._client.send, encode(request)))

    def _send_to_holder(self, member: str, message: LeaseGrant | StableIndex) -> None:
        if isinstance(message, LeaseGrant) and message.is_attached:
            self._log.attachments.put(member, encode(message))
        else:
            self._send(member, partial(self._server.send, member, encode(message)))

    def _send(self, member: str, send: Callable[[], None]) -> None:
        """Send a message, unless a drill delays or drops it. The protocol tolerates loss and reordering."""
        if not (delay := self._authenticator.link_delay(member)):
            send()
        elif delay != CUT:
            self._loop.call_later(delay, send)

    def _write_status(self, lease_status: LeaseStatus) -> None:
        self._status_writer.write(lease_status)

    def _log_lease_change(self, has_lease: bool) -> None:
        if has_lease:
            log.info("lease_acquired")
        else:
            log.info("lease_ended", extra={"reason": self._ticker.reason})

    def _record_expiry(self, member: str) -> None:
        self._log.transitions.append(Transition(clock.wall_ms(), "lease_expired", member))

    def _start_transfer(self, successor: str) -> None:
        self._tasks.create_task(self._transfer_leadership(successor))

    async def _transfer_leadership(self, successor: str) -> None:
        """Transfer leadership to `successor`, because this node is slow or badly connected."""
        transferred = False
        with suppress(TimeoutError):
            async with asyncio.timeout(TRANSFER_TIMEOUT_SECONDS):
                transferred = await self._log.transfer_leadership(successor)
        log.warning("slow_leader_transfer", extra={"successor": successor, "transferred": transferred})

    def _start_roster_change(self, command: AddLeaseHolder | RemoveLeaseHolder) -> None:
        self._tasks.create_task(self._propose_roster_change(command))

    async def _propose_roster_change(self, command: AddLeaseHolder | RemoveLeaseHolder) -> None:
        try:
            await self._proposer.propose(command)
        except LogError as error:
            log.warning("lease_roster_change_failed", extra={"holder": command.member, "reason": str(error)})
            await asyncio.sleep(REQUEST_INTERVAL_SECONDS)
        finally:
            self._ticker.on_roster_change_done(command.member)

    # Incoming events

    def _on_grantor_message(self, leader: str, data: bytes) -> None:
        if self._authenticator.link_delay(leader) == CUT:
            return
        message = decode(data)
        if not isinstance(message, LeaseGrant | StableIndex):
            raise InvalidMessage("expected a lease grant or a stable index from the leader")
        self._was_reply_attached = isinstance(message, LeaseGrant) and message.is_attached
        self._ticker.on_grantor_message(message)

    def _on_attachment(self, member: str, data: bytes) -> None:
        status = self._log.status
        with suppress(InvalidMessage):  # The leader has changed. The request is repeated on the stream.
            if status.is_leader and member in self._authenticator.peers:
                self._inbox.put(member, data)
            elif member == status.leader:
                self._on_grantor_message(member, data)

    def _wake_threadsafe(self) -> None:
        with suppress(RuntimeError):  # A closed event loop has no tick loop left to wake.
            self._loop.call_soon_threadsafe(self._tick_loop.wake)

    async def _wake_on_each(self, wait_for_change: Callable[[], Awaitable[None]]) -> None:
        while True:
            await wait_for_change()
            self._tick_loop.wake()

    async def _wait_next_applied(self) -> None:
        await self._replica.wait_applied(self._replica.applied + 1)

    def _wake_stable_waiters(self) -> None:
        for waiter, index in self._stable_waiters.items():
            if index <= self._holder.stable and not waiter.done():
                waiter.set_result(None)

    async def _save_last_confirmed_loop(self) -> None:
        """Save the last confirmation to disk periodically, for use if the node restarts without a quorum."""
        saved_at = self._holder.last_confirmed_at
        warned = False
        while True:
            await next_tick(SAVE_INTERVAL_SECONDS)
            confirmed_at = self._holder.last_confirmed_at
            confirmed_index = self._holder.confirmed_index
            if confirmed_at == saved_at:
                continue
            try:
                await asyncio.to_thread(
                    self._last_confirmed_file.write, confirmed_at, confirmed_index, clock.boottime(), clock.wall_ms()
                )
                saved_at = confirmed_at
                warned = False
            except OSError as error:
                if not warned:
                    log.warning("last_confirmed_save_failed", extra={"reason": str(error)})
                warned = True

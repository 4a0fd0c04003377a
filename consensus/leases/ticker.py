"""The decisions of one node's lease service. They do no I/O, so the simulation runs the same code as the service.

All work happens in ticks. Every event triggers a tick: a request or grant arrives, an entry is applied, leadership is
confirmed again, or a timer expires. Each tick handles all pending events, in an order that matters:

1. Write the shared lease status, so that gateways see it before a request reports this node's lease state.
2. If this node is the grantor, reply to the requests and publish the stable index.
3. Send this node's own request, and write the shared lease status again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Protocol

from consensus.leases import NEVER, read_rules
from consensus.leases.grantor import Grantor, Roster
from consensus.leases.holder import LeaseHolder
from consensus.leases.messages import LeaseGrant, LeaseRequest, RenewalFilter, StableIndex
from consensus.leases.renewals import REQUEST_INTERVAL_SECONDS, RenewalSchedule
from consensus.leases.shared_status import LeaseStatus
from consensus.leases.slow_members import DISTANT_REASON, Penalty
from consensus.log.port import LeaderProof, LogStatus
from consensus.replica import AppliedState
from consensus.state.commands.cluster import AddLeaseHolder, RemoveLeaseHolder
from consensus.system.overload import batch_seconds
from consensus.transport.connectivity import Connectivity, RoundTrips, measure_connectivity

REPORT_INTERVAL_SECONDS = 0.002  # The minimum time between two requests that report a new applied index.
RENEW_INTERVAL_SECONDS = 0.2  # The minimum time between two grants that only extend a lease.


class LogView(Protocol):
    """The state of the log that a tick reads."""

    @property
    def status(self) -> LogStatus:
        """The current status of the log (see `Log.status`)."""

    @property
    def leader_proof(self) -> LeaderProof | None:
        """The latest leadership confirmation (see `Leadership.leader_proof`)."""


class ReplicaView(Protocol):
    """The operations of `Replica` that a tick uses. None of them blocks."""

    @property
    def applied_state(self) -> AppliedState:
        """The progress of the state machine."""

    def allow_tombstone_compaction(self, upto: int) -> None:
        """Allow the tombstones up to `upto` to be compacted."""

    def request_checkpoint(self) -> None:
        """Request a checkpoint, which makes the applied state durable."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TickerIo:
    """The functions through which a `LeaseTicker` reads clocks and does I/O. None of them blocks."""

    boottime: Callable[[], float]
    wall_ms: Callable[[], int]
    wake: Callable[[], None]  # Requests another tick.
    peers: Callable[[], Iterable[str]]
    round_trips: RoundTrips
    set_leader: Callable[[str | None], None]  # Sets the node to which the lease stream connects.
    take_requests: Callable[[], Iterable[LeaseRequest]]
    send_request: Callable[[str, LeaseRequest], None]  # The first argument is the leader, or "" if none is known.
    send_to_holder: Callable[[str, LeaseGrant | StableIndex], None]
    write_status: Callable[[LeaseStatus], None]
    # Starts a proposal. The owner calls `LeaseTicker.on_roster_change_done` when it has succeeded or failed.
    change_roster: Callable[[AddLeaseHolder | RemoveLeaseHolder], None]
    transfer_leadership: Callable[[str], None]
    on_lease_change: Callable[[bool], None]  # Called with whether this node has a lease now.
    on_expired: Callable[[str], None]  # See `Grantor.on_expired`.
    is_overloaded: Callable[[float], bool] = lambda _: False  # See `OverloadDetector.is_overloaded`.


class LeaseTicker:
    """The lease holder of one process and, while the node leads, its grantor.

    The owner calls `tick` after each change of the log's status, the leadership confirmation or the applied index,
    after each lease request, when `io.wake` is called, and when the time that the last tick returned has come.

    Attributes:
        reason: The reason why this node has no lease.
        is_fit_to_lead: See `LeaseRequest`. The owner sets it.
    """

    def __init__(
        self,
        local_name: str,
        incarnation: int,
        *,
        replica: ReplicaView,
        log: LogView,
        io: TickerIo,
        last_confirmed: tuple[float, int],
    ) -> None:
        self._local_name = local_name
        self._incarnation = incarnation
        self._replica = replica
        self._log = log
        self._io = io
        self._started_at = io.boottime()
        self.holder = LeaseHolder(local_name, incarnation, last_confirmed=last_confirmed)
        self.grantor: Grantor | None = None
        self.reason = "no lease requested yet"
        self.is_fit_to_lead = True
        self._connectivity: Connectivity | None = None
        self._next_measurement_at = NEVER
        self._pending_roster_changes: set[str] = set()
        # Transfers back off like slow members do, so that leadership does not keep moving between nodes.
        self._transfer_backoff = Penalty()
        self._roster = Roster(frozenset(), 0, self._started_at)
        self._lease_status: LeaseStatus | None = None
        self._published: dict[str, tuple[int, int]] = {}  # The last (term, others_applied) published to each member.
        self._renewals = RenewalFilter(RENEW_INTERVAL_SECONDS)
        self._schedule = RenewalSchedule()
        self._next_publication_at = 0.0
        self._next_request_at = 0.0
        self._last_request: tuple[float, int] = (0.0, 0)  # (time, applied index) of the last request.
        self._has_lease = False

    def lease_status(self, now: float) -> LeaseStatus:
        """Return the status that was last written, or the current one before the first tick."""
        return self._lease_status or self._build_status(now, self._replica.applied_state)

    # Incoming events

    def on_grantor_message(self, message: LeaseGrant | StableIndex) -> None:
        """Handle a message from the leader."""
        if message.term > self._log.status.term:
            # This term is not persisted yet. The next process would not know it, although the grantor would rely on
            # that.
            return
        self._deliver_to_holder(self._io.boottime(), message)
        self._io.wake()

    def on_read_index(self, requested_at: float, index: int) -> None:
        """Record that the node has applied a read index that it requested at `requested_at`."""
        self.holder.on_read_index(self._io.boottime(), requested_at, index)
        self._io.wake()

    def on_roster_change_done(self, member: str) -> None:
        """Record that the proposal for `member` has ended. A later tick repeats it if it is still needed."""
        self._pending_roster_changes.discard(member)

    def drain(self) -> None:
        """Release this node's lease, and request no further one."""
        self.holder.draining = True
        self.holder.release()
        self.request_now()

    def request_now(self) -> None:
        """Send a lease request in the next tick."""
        self._next_request_at = 0.0
        self._schedule.use_stream()
        self._io.wake()

    # Ticks

    def tick(self) -> float:
        """Run one tick, and return the time at which the next one is due."""
        now = self._io.boottime()
        state = self._replica.applied_state
        status = self._log.status
        if state.holders_mod_index != self._roster.mod_index:
            self._roster = Roster(state.holders, state.holders_mod_index, now)

        if status.term > self.holder.term:
            self.holder.on_term(status.term)
            self._next_request_at = 0.0
        self.holder.on_applied(state.applied)
        local_member = state.membership.get(self._local_name) if state.membership else None
        self.holder.is_eligible = local_member is None or local_member.lease
        leader = None if status.is_leader else status.leader
        self._io.set_leader(leader)
        request = self._next_request(now, state, status)
        self._write_status(now, state)
        self._run_grantor(now, state, request)
        if request is not None and self.grantor is None:
            self._io.send_request(leader or "", request)

        self._write_status(now, state)
        self._replica.allow_tombstone_compaction(self.holder.stable)
        event = self.grantor.next_event(now) if self.grantor else float("inf")
        if self._next_publication_at > now:
            event = min(event, self._next_publication_at)
        return min(self._next_request_at, event)

    def _batch_seconds(self, now: float) -> float:
        """Return the pause between reports, and between publications, which is 0 unless this node is overloaded."""
        membership = self._replica.applied_state.membership
        if membership is None or not self._io.is_overloaded(now):
            return 0.0
        return batch_seconds(len(membership.members) - 1)

    def _next_request(self, now: float, state: AppliedState, status: LogStatus) -> LeaseRequest | None:
        """Return the next lease request, or None if none is due. A new applied index makes one due sooner."""
        requested_at, reported = self._last_request
        if state.applied > reported:
            interval_seconds = max(REPORT_INTERVAL_SECONDS, self._batch_seconds(now))
            self._next_request_at = min(self._next_request_at, requested_at + interval_seconds)
        if now < self._next_request_at:
            return None
        self._last_request = (now, state.applied)
        heartbeat_at = status.heartbeat_at if self.holder.has_lease(now) and not status.is_leader else None
        self._next_request_at = self._schedule.next_request_at(now, heartbeat_at)
        self._measure_links(now, state)
        request = self.holder.next_request(now, state.applied, status.term)
        return replace(
            request,
            is_overloaded=self._io.is_overloaded(now),
            is_fit_to_lead=self.is_fit_to_lead,
            connectivity=self._connectivity,
            is_attached=self._schedule.should_attach(now, request, heartbeat_at),
        )

    def _measure_links(self, now: float, state: AppliedState) -> None:
        """Update this node's connectivity, but not for every report of a write."""
        if now >= self._next_measurement_at:
            self._next_measurement_at = now + REQUEST_INTERVAL_SECONDS / 2
            members = state.membership.members if state.membership else ()
            self._connectivity = measure_connectivity(self._local_name, members, self._io.round_trips)

    def _run_grantor(self, now: float, state: AppliedState, own_request: LeaseRequest | None) -> None:
        """Do the grantor's work for this tick, if this node's leadership is confirmed."""
        leader_proof = self._log.leader_proof
        if leader_proof is None:
            self.grantor = None  # Requests that have arrived stay in the inbox and wait for their reply.
            return

        if self.grantor is None or self.grantor.term != leader_proof.term:
            silent_since = leader_proof.predecessors_silent_since
            self.grantor = Grantor(self._local_name, leader_proof.term, now, predecessors_silent_since=silent_since)
            self.grantor.on_expired = self._io.on_expired
            self.request_now()

        requests = list(self._io.take_requests())
        if own_request:
            requests.append(own_request)
        # Read the clock again, so that the grantor counts each lease from a time after its request, however long this
        # tick takes.
        now = self._io.boottime()
        self.grantor.on_leader_proof(now, leader_proof)
        self.grantor.on_applied(now, state.applied, self._roster)
        for request in requests:
            self._handle_request(now, self.grantor, request)
        self._publish(now, self.grantor, leader_proof)

        members = state.membership.members if state.membership else ()
        if members:
            eligible = {member.name for member in members if member.lease}
            for node in self._roster.names - eligible:
                self._change_roster(RemoveLeaseHolder(node))

        excluded = [member.name for member in members if member.leaving or member.role != "voter"]
        successor = self.grantor.successor(now, excluded)
        if successor and not self._transfer_backoff.is_suspended(now):
            self._transfer_backoff.penalize(now)
            self._io.transfer_leadership(successor)

    def _handle_request(self, now: float, grantor: Grantor, request: LeaseRequest) -> None:
        grant = grantor.on_request(now, request)
        if request.node == self._local_name:
            self._deliver_to_holder(now, grant)
        elif self._renewals.should_send(now, request, grant):
            is_attached = request.is_attached and grant.lease_seconds is not None
            self._io.send_to_holder(request.node, replace(grant, is_attached=is_attached))

        membership = self._replica.applied_state.membership
        is_eligible = membership is None or any(
            member.lease and member.name == request.node for member in membership.members
        )
        if request.wants_lease and is_eligible and request.node not in self._roster.names:
            self._change_roster(AddLeaseHolder(request.node))

    def _publish(self, now: float, grantor: Grantor, leader_proof: LeaderProof) -> None:
        """Send the stable index to each member for which the term or `others_applied` has advanced."""
        stable = grantor.stable_index(now)
        if stable is None or now < self._next_publication_at:
            return

        recipients = 0
        for member in (self._local_name, *self._io.peers()):
            others_applied = grantor.others_applied(now, member)
            if (grantor.term, others_applied) <= self._published.get(member, (0, 0)):
                continue
            self._published[member] = grantor.term, others_applied
            recipients += 1
            message = StableIndex(grantor.term, stable, leader_proof.commit, others_applied)
            if member == self._local_name:
                self.holder.on_stable_index(now, message)
            else:
                self._io.send_to_holder(member, message)

        # The slowest holder gets its message first and alone. That must not delay the messages to the others.
        if recipients > 1:
            self._next_publication_at = now + self._batch_seconds(now)

    def _change_roster(self, command: AddLeaseHolder | RemoveLeaseHolder) -> None:
        """Propose a change to the roster, unless one for that node is pending. A later tick retries a failure."""
        if command.member not in self._pending_roster_changes:
            self._pending_roster_changes.add(command.member)
            self._io.change_roster(command)

    def _deliver_to_holder(self, now: float, message: LeaseGrant | StableIndex) -> None:
        if isinstance(message, StableIndex):
            self.holder.on_stable_index(now, message)
            return
        self.holder.on_grant(now, message)
        self._schedule.on_grant(now, message)
        fallback = DISTANT_REASON if self.holder.distance.is_distant else "no leader has renewed the lease"
        self.reason = message.reason or fallback
        if self.holder.is_releasing:
            self._next_request_at = 0.0

    # The shared lease status

    def _write_status(self, now: float, state: AppliedState) -> None:
        lease_status = self._build_status(now, state)
        if lease_status != self._lease_status:
            self._lease_status = lease_status
            self._io.write_status(lease_status)

        has_lease = self.holder.has_lease(now)
        if has_lease != self._has_lease:
            self._has_lease = has_lease
            self._io.on_lease_change(has_lease)
        if read_rules.is_partitioned(lease_status, now) and state.durable < state.applied:
            self._replica.request_checkpoint()  # A power failure must not roll back the state that stale reads return.

    def _build_status(self, now: float, state: AppliedState) -> LeaseStatus:
        holder = self.holder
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
            # Count from the start of the process at the earliest.
            leader_contact_at=max(holder.leader_contact_at, self._started_at),
            draining=holder.draining,
        )

    def _to_wall_ms(self, now: float, confirmed_at: float) -> int:
        """Convert a confirmation time to wall time.

        The result is reused, so that an unchanged status compares equal.
        """
        if self._lease_status is not None and self._lease_status.last_confirmed_at == confirmed_at:
            return self._lease_status.last_confirmed_ms
        return max(0, self._io.wall_ms() - round(1000 * (now - confirmed_at))) if confirmed_at > NEVER else 0

"""The simulated metadata server, which drives the production `LeaseHolder` and `Grantor`.

It runs as part of the member's steps. Sometimes it acts on the leadership state from before the current step. This
models the real metadata server, which learns of leadership changes slightly late because Raft runs on another thread.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Protocol

from chaos.simulation.leased.network import LeaseNetwork
from chaos.simulation.leased.proposals import RosterProposer
from chaos.simulation.machine import Machine
from chaos.simulation.replica import DatabaseReplica
from chaos.simulation.trace import SimulationTrace
from consensus.leases import NEVER, read_rules
from consensus.leases.grantor import Grantor, Roster
from consensus.leases.holder import LeaseHolder
from consensus.leases.messages import LeaseGrant, LeaseMessage, LeaseRequest, StableIndex, decode, encode
from consensus.leases.shared_status import SHARED_STATUS_BYTES, LeaseStatus, LeaseStatusReader, LeaseStatusWriter
from consensus.leases.slow_members import Penalty
from consensus.log.port import LeaderProof
from consensus.raft.core import RaftCore
from consensus.raft.node import RaftNode
from consensus.state.commands import AddLeaseHolder, CommandResult, RemoveLeaseHolder

_REQUEST_INTERVAL_SECONDS = 0.75
_REPUBLISH_SECONDS = 1.0
_COMPACT_INTERVAL_SECONDS = 1.0
_ROSTER_ADD_INTERVAL_SECONDS = 1.0

CommandResultCallback = Callable[
    [CommandResult | None], None
]  # The argument is None if this process cannot return the result.


class MetadataWorld(Protocol):
    """The parts of the simulated world that a metadata server uses."""

    trace: SimulationTrace
    now: float


@dataclass(frozen=True, slots=True)
class _LeadershipState:
    """The Raft leadership state, as last seen by the metadata server."""

    term: int = 0
    leader: str | None = None
    is_leader: bool = False
    leader_proof: LeaderProof | None = None


@dataclass(slots=True)
class _ProcessState:
    """The state that is lost when the process ends."""

    holder: LeaseHolder
    status_writer: LeaseStatusWriter
    proposals: RosterProposer
    started_at: float
    leadership: _LeadershipState
    last_status: LeaseStatus | None = None  # The status that was last written for the gateways.
    # The last confirmation, on the machine's clock and in wall-clock milliseconds.
    last_confirmed: tuple[float, int] = (NEVER, 0)
    grantor: Grantor | None = None
    roster: Roster | None = None
    transfer_backoff: Penalty = field(default_factory=Penalty)
    requested_at: float = 0.0
    last_request: tuple[int, int, str | None] = (0, 0, None)  # (applied index, term, leader) of the last lease request.
    published: dict[str, StableIndex] = field(default_factory=dict)
    published_at: float = 0.0
    compacted_at: float = 0.0
    roster_add_at: float = 0.0


class SimulatedMetadataServer:
    """The lease logic of one member's metadata server. It implements `chaos.simulation.machine.MachineHooks`.

    `memory` holds the shared lease status. It survives the end of the process and, at random, even a power loss.
    """

    def __init__(
        self, machine: Machine, replica: DatabaseReplica, world: MetadataWorld, lease_network: LeaseNetwork, rng: Random
    ) -> None:
        self.machine = machine
        self.replica = replica
        self.memory = bytearray(SHARED_STATUS_BYTES)
        self.boots = 1
        self.draining = False
        # Called with a node and the roster's mod index when the removal of that node may be acknowledged.
        self.on_released: Callable[[str, int], None] = lambda *_: None
        self._world = world
        self._lease_network = lease_network
        self._rng = rng
        self._process: _ProcessState | None = None
        self._inbox: list[tuple[str, LeaseMessage]] = []
        self._result_waiters: list[tuple[int, CommandResultCallback]] = []
        # Persisted: the wall-clock time of the last confirmation in milliseconds, and its confirmed index.
        self._saved_confirmation = (0, 0)

    @property
    def boot_id(self) -> bytes:
        """The boot id, which changes each time that the machine boots."""
        return self.boots.to_bytes(16, "big")

    @property
    def holder(self) -> LeaseHolder | None:
        """The lease holder, or None while the process is not running."""
        return self._process.holder if self._process else None

    @property
    def grantor(self) -> Grantor | None:
        """The grantor, or None unless this member currently acts as leader."""
        return self._process.grantor if self._process else None

    def on_start(self) -> None:
        """Start a new process, and reset the shared lease status before doing anything else."""
        machine, now = self.machine, self.machine.boottime()
        assert machine.member is not None
        wall_ms, confirmed_index = self._saved_confirmation
        last_confirmed = (now - (self._wall_ms() - wall_ms) / 1000, confirmed_index) if wall_ms else (NEVER, 0)
        holder = LeaseHolder(machine.name, machine.incarnation, last_confirmed=last_confirmed)
        status_writer = LeaseStatusWriter(self.memory, self.boot_id)
        self._process = _ProcessState(
            holder, status_writer, RosterProposer(machine), now, _leadership_state(machine.member.core)
        )
        self._inbox, self._result_waiters = [], []
        holder.on_term(machine.member.core.term)
        self._write_status(self._process)

    def on_stop(self, *, power_lost: bool) -> None:
        """End the process. Every caller that is waiting for a result gets None."""
        self._process = None
        waiters, self._result_waiters = self._result_waiters, []
        for _, callback in waiters:
            callback(None)
        if power_lost:
            self.boots += 1
            if self._rng.random() < 0.5:
                self.memory[:] = bytes(SHARED_STATUS_BYTES)

    def on_wipe(self) -> None:
        """Forget what was saved on the disk."""
        self._saved_confirmation = (0, 0)

    def receive(self, sender: str, message: bytes) -> None:
        """Receive a message from the lease network."""
        self._inbox.append((sender, decode(message)))
        self.machine.wake_soon()

    def wait_for_result(self, index: int, callback: CommandResultCallback) -> None:
        """Pass the result of this member's proposal at `index` to `callback`, once rule 1 allows it."""
        if self._process is None:
            callback(None)
            return
        self._result_waiters.append((index, callback))
        self.machine.wake_soon()

    def lease_status(self) -> LeaseStatus | None:
        """Return the shared lease status, as a gateway reads it."""
        return LeaseStatusReader(self.memory, self.boot_id).read()

    def on_read_index(self, requested_at: float, index: int) -> None:
        """Record that a read index was obtained and has been applied (rule 3)."""
        if self._process is not None:
            self._process.holder.on_read_index(self.machine.boottime(), requested_at, index)

    def remove_from_roster(self, node: str) -> None:
        """Propose the removal of a node from the roster."""
        if self._process is not None:
            self._process.proposals.propose(RemoveLeaseHolder(node))

    def before_step(self, member: RaftNode) -> None:
        """Run a tick in half of the cases, using the leadership state from before the Raft step."""
        if self._process and self._rng.random() < 0.5:
            self._tick(self._process, member)

    def after_step(self, member: RaftNode) -> None:
        """Refresh the leadership state after the Raft step, and run a tick."""
        if self._process:
            self._process.leadership = _leadership_state(member.core)
            self._tick(self._process, member)

    # Ticks

    def _tick(self, process: _ProcessState, member: RaftNode) -> None:
        leadership, holder = process.leadership, process.holder
        holder.on_term(leadership.term)
        self._update_grantor(process)
        messages, self._inbox = self._inbox, []
        for sender, message in messages:
            # Ignore messages from a term that the Raft node has not reached. A restarted process would forget that
            # term, but the grantor relies on it being remembered.
            if not isinstance(message, LeaseRequest) and message.term > member.core.term:
                continue
            self._handle_message(process, sender, message)
        self._publish(process)
        self._maintain_state(process)
        self._write_status(process)
        self._request_lease(process, member)
        self._write_status(process)
        self._return_results(process)
        if process.grantor is not None:
            now = self.machine.boottime()
            self._transfer_if_slow(process.grantor, process.transfer_backoff, member.core)
            self.machine.wake_soon(min(process.grantor.next_event(now) - now, _REQUEST_INTERVAL_SECONDS))

    def _update_grantor(self, process: _ProcessState) -> None:
        leadership, now = process.leadership, self.machine.boottime()
        if not leadership.is_leader:
            process.grantor = None
            return
        if process.grantor is None or process.grantor.term != leadership.term:
            process.grantor = Grantor(self.machine.name, leadership.term, now)
            process.published = {}
        if leadership.leader_proof is not None:
            process.grantor.on_leader_proof(now, leadership.leader_proof)
        process.grantor.on_applied(now, self.replica.applied, self._roster(process))

    def _transfer_if_slow(self, grantor: Grantor, transfer_backoff: Penalty, core: RaftCore) -> None:
        """Transfer leadership if this node applies entries too slowly to act as grantor (rule 8)."""
        now = self.machine.boottime()
        learners = [name for name, member in core.peers.items() if not member.voter]
        successor = None if transfer_backoff.is_suspended(now) else grantor.successor(now, learners)
        if successor is not None and core.is_leader and core.transfer_leadership(successor):
            transfer_backoff.penalize(now)

    def _roster(self, process: _ProcessState) -> Roster:
        names, mod_index = self.replica.lease_holders()
        if process.roster is None or process.roster.mod_index != mod_index:
            process.roster = Roster(frozenset(names), mod_index, self.machine.boottime())
        return process.roster

    def _handle_message(self, process: _ProcessState, sender: str, message: LeaseMessage) -> None:
        now, holder = self.machine.boottime(), process.holder
        if isinstance(message, LeaseRequest):
            if process.grantor is not None:
                grant = process.grantor.on_request(now, message)
                self._add_to_roster(process, message.node)
                self._send(process, sender, grant)
        elif isinstance(message, LeaseGrant):
            had_lease = holder.has_lease(now)
            holder.on_grant(now, message)
            if holder.has_lease(now) != had_lease:
                self._world.trace.add(
                    self._world.now, "lease", self.machine.name, message.term, f"{holder.lease_until - now:.2f}"
                )
        elif isinstance(message, StableIndex):
            holder.on_stable_index(now, message)

    def _add_to_roster(self, process: _ProcessState, node: str) -> None:
        """Propose adding a node to the roster, which is required before its first lease (rule 7)."""
        roster, now = process.roster, self.machine.boottime()
        if roster is None or node in roster.names or now < process.roster_add_at + _ROSTER_ADD_INTERVAL_SECONDS:
            return
        process.roster_add_at = now
        process.proposals.propose(AddLeaseHolder(node))

    def _publish(self, process: _ProcessState) -> None:
        grantor, now = process.grantor, self.machine.boottime()
        leader_proof = process.leadership.leader_proof
        if grantor is None or leader_proof is None or (stable := grantor.stable_index(now)) is None:
            return
        for peer in self.machine.peers:
            if process.roster and peer not in process.roster.names and grantor.is_released(now, peer):
                self.on_released(peer, process.roster.mod_index)
        republish = now >= process.published_at + _REPUBLISH_SECONDS
        if republish:
            process.published_at = now
        for peer in [*self.machine.peers, self.machine.name]:
            message = StableIndex(grantor.term, stable, leader_proof.commit, grantor.others_applied(now, peer))
            if message != process.published.get(peer):
                self._world.trace.add(
                    self._world.now, "stable", self.machine.name, peer, grantor.term, message.others_applied
                )
            elif not republish:
                continue
            process.published[peer] = message
            self._send(process, peer, message)

    def _request_lease(self, process: _ProcessState, member: RaftNode) -> None:
        leadership, holder, now = process.leadership, process.holder, self.machine.boottime()
        state = (self.replica.applied, leadership.term, leadership.leader)
        if not (
            state != process.last_request
            or holder.is_releasing
            or now >= process.requested_at + _REQUEST_INTERVAL_SECONDS
        ):
            return
        holder.draining = self.draining
        process.requested_at, process.last_request = now, state
        request = holder.next_request(now, self.replica.applied, member.core.term)
        self._write_status(process)  # The gateways must see the new status before the request reports it.
        if leadership.leader is not None:
            self._send(process, leadership.leader, request)

    def _send(self, process: _ProcessState, receiver: str, message: LeaseMessage) -> None:
        if receiver != self.machine.name:
            self._lease_network.send(self.machine.name, receiver, encode(message))
        else:
            self._handle_message(process, receiver, message)

    # Externally visible state

    def _maintain_state(self, process: _ProcessState) -> None:
        """Compact tombstones below the stable index, and checkpoint while partitioned to make stale reads durable."""
        holder, now = process.holder, self.machine.boottime()
        if now >= process.compacted_at + _COMPACT_INTERVAL_SECONDS:
            process.compacted_at = now
            self.replica.state.compact_tombstones(min(holder.stable, self.replica.applied))
            if holder.last_confirmed_at > NEVER:
                self._saved_confirmation = (self._last_confirmed_ms(process), holder.confirmed_index)
        partitioned = not holder.has_lease(now) and now - holder.leader_contact_at >= read_rules.PARTITIONED_SECONDS
        if partitioned and self.replica.durable < self.replica.applied:
            self.replica.checkpoint()

    def _write_status(self, process: _ProcessState) -> None:
        holder, replica = process.holder, self.replica
        holder.on_applied(replica.applied)
        status = LeaseStatus(
            lease_until=holder.lease_until,
            term=holder.term,
            stable=holder.stable,
            applied=replica.applied,
            generation=replica.state.generation,
            incarnation=self.machine.incarnation,
            last_confirmed_at=holder.last_confirmed_at,
            last_confirmed_ms=self._last_confirmed_ms(process),
            confirmed_index=holder.confirmed_index,
            durable=replica.durable,
            leader_contact_at=max(holder.leader_contact_at, process.started_at),
            draining=self.draining,
        )
        if status != process.last_status:
            process.last_status = status
            process.status_writer.write(status)

    def _return_results(self, process: _ProcessState) -> None:
        """Return the waiting results that rule 1 now allows."""
        remaining: list[tuple[int, CommandResultCallback]] = []
        due: list[tuple[CommandResultCallback, CommandResult]] = []
        for index, callback in self._result_waiters:
            result = self.machine.applier.results.get(index)
            if result is not None and may_return_result(process.holder.stable, index, result):
                due.append((callback, result))
            else:
                remaining.append((index, callback))
        self._result_waiters = remaining
        for callback, result in due:
            callback(result)

    def _last_confirmed_ms(self, process: _ProcessState) -> int:
        confirmed_at = process.holder.last_confirmed_at
        if confirmed_at != process.last_confirmed[0]:
            process.last_confirmed = (
                confirmed_at,
                self._wall_ms() - int(1000 * (self.machine.boottime() - confirmed_at)),
            )
        return process.last_confirmed[1]

    def _wall_ms(self) -> int:
        return int(1000 * self._world.now)


def may_return_result(stable: int, index: int, result: CommandResult) -> bool:
    """Return whether the result of the entry at `index` may be returned to the client (rule 1)."""
    return stable >= read_rules.required_stable_index(index, result.index, result.mod_index)


def _leadership_state(core: RaftCore) -> _LeadershipState:
    return _LeadershipState(core.term, core.leader, core.is_leader, core.leader_proof)

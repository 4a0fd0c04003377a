"""The simulated metadata server, which does the I/O for the production `LeaseTicker`.

It runs as part of the machine's steps. Sometimes it acts on the leadership state from before the current step. This
models the real metadata server, which learns of leadership changes slightly late because Raft runs on another thread.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from random import Random
from typing import NamedTuple, Protocol

from chaos.simulation.checker import RaftChecker
from chaos.simulation.leased.network import LeaseNetwork
from chaos.simulation.leased.proposals import RosterProposer
from chaos.simulation.machine import Machine, RequestCallback
from chaos.simulation.replica import DatabaseReplica
from chaos.simulation.trace import SimulationTrace
from consensus.errors import LogError, LogUnavailable
from consensus.leases import NEVER, read_rules
from consensus.leases.grantor import Grantor
from consensus.leases.holder import LeaseHolder
from consensus.leases.last_confirmed import LastConfirmedFile
from consensus.leases.messages import LeaseMessage, LeaseRequest, StableIndex, decode, encode
from consensus.leases.renewals import BEFORE_HEARTBEAT_SECONDS, REQUEST_INTERVAL_SECONDS
from consensus.leases.service import SAVE_INTERVAL_SECONDS, TRANSFER_TIMEOUT_SECONDS
from consensus.leases.shared_status import SHARED_STATUS_BYTES, LeaseStatus, LeaseStatusReader, LeaseStatusWriter
from consensus.leases.streams import LeaseRequestInbox
from consensus.leases.ticker import LeaseTicker, TickerIo
from consensus.log.port import IDLE_HEARTBEAT_SECONDS, LeaderProof, LogStatus
from consensus.replica import AppliedState
from consensus.state.commands.base import CommandResult
from consensus.state.commands.cluster import AddLeaseHolder, RemoveLeaseHolder

_MAX_CHECKPOINT_SECONDS = 1.0
_TRANSFER_RETRY_SECONDS = 0.1

# The argument is None if this process cannot return the result.
CommandResultCallback = Callable[[CommandResult | None], None]


class MetadataWorld(Protocol):
    """The parts of the simulated world that a metadata server uses."""

    checker: RaftChecker
    trace: SimulationTrace
    now: float

    def schedule(self, delay: float, key: str, call: Callable[[], None]) -> None:
        """Run `call` after `delay` simulated seconds."""


class _SyncWaiter(NamedTuple):
    read_index: int
    requested_at: float
    callback: RequestCallback


@dataclass(slots=True)
class _ProcessState:
    """The state that is lost when the process ends."""

    ticker: LeaseTicker
    proposals: RosterProposer
    tick_at: float = NEVER  # The time at which the next tick is due, on the machine's clock.
    ticked_on: object = None  # The state of the log and the applied index at the last tick.
    leader: str | None = None  # The node to which the lease stream is connected.
    compact_upto: int = 0
    saved_at: float = NEVER
    checkpoint_at: float = float("inf")
    messages: list[tuple[str, bytes]] = field(default_factory=list)
    result_waiters: list[tuple[int, CommandResultCallback]] = field(default_factory=list)
    sync_waiters: list[_SyncWaiter] = field(default_factory=list)


class SimulatedMetadataServer:
    """The metadata server of one member. It is the `LogView` and the `ReplicaView` of its `LeaseTicker`.

    Attributes:
        memory: The shared lease status. It survives the end of the process and, at random, even a power loss.
        leadership_stalled: If set, `status` and `leader_proof` do not change, although entries are still applied.
        on_tick: Called after each tick.
    """

    def __init__(
        self, machine: Machine, directory: Path, world: MetadataWorld, lease_network: LeaseNetwork, rng: Random
    ) -> None:
        assert isinstance(machine.replica, DatabaseReplica)
        self.machine = machine
        self.replica = machine.replica
        self.memory = bytearray(SHARED_STATUS_BYTES)
        self.boots = 1
        self.status: LogStatus = machine.status
        self.leader_proof: LeaderProof | None = None
        self.leadership_stalled = False
        self.ticks = 0
        self.on_tick: Callable[[SimulatedMetadataServer], None] = lambda _: None
        self._last_confirmed_path = directory / f"{machine.name}.confirmed"
        self._status_reader = LeaseStatusReader(self.memory, self._boot_id)
        self._world = world
        self._lease_network = lease_network
        self._rng = rng
        self._inbox = LeaseRequestInbox(self._wake)
        self._process: _ProcessState | None = None

    @property
    def holder(self) -> LeaseHolder | None:
        """The lease holder, or None while the process is not running."""
        return self._process.ticker.holder if self._process else None

    @property
    def grantor(self) -> Grantor | None:
        """The grantor, or None unless this member currently acts as leader."""
        return self._process.ticker.grantor if self._process else None

    def lease_status(self) -> LeaseStatus | None:
        """Return the shared lease status, as a gateway reads it."""
        return self._status_reader.read()

    # Requests from gateways, peers and scenarios

    def receive(self, sender: str, message: bytes) -> None:
        """Receive a message from the lease network."""
        if self._process is not None:
            self._process.messages.append((sender, message))
            self.machine.wake_soon()

    def wait_for_result(self, index: int, callback: CommandResultCallback) -> None:
        """Pass the result of this member's proposal at `index` to `callback`, once rule 1 allows it."""
        if self._process is None:
            callback(None)
        else:
            self._process.result_waiters.append((index, callback))

    def sync(self, callback: RequestCallback) -> None:
        """Get a read index and pass it to `callback` once it is applied, like `MetadataService.sync` (rule 3)."""
        requested_at = self.machine.boottime()
        min_index = self._world.checker.highest_acknowledged

        def on_result(result: int | LogError) -> None:
            if isinstance(result, int) and self._process is not None:
                self._world.checker.check_read_index(self.machine.name, result, min_index)
                self._process.sync_waiters.append(_SyncWaiter(result, requested_at, callback))
            else:
                callback(LogUnavailable("no read index"))

        self.machine.read_index(on_result)

    def drain(self) -> None:
        """Release the lease, and request none until `end_drain` is called or the process restarts."""
        if self._process is not None:
            self._process.ticker.drain()

    def end_drain(self) -> None:
        """Request a lease again."""
        if self._process is not None and self._process.ticker.holder.draining:
            self._process.ticker.holder.draining = False
            self._process.ticker.request_now()

    def set_fit_to_lead(self, *, is_fit: bool) -> None:
        """Set whether the leader may hand over to this member, as a drain of its region does."""
        if self._process is not None:
            self._process.ticker.is_fit_to_lead = is_fit

    def remove_from_roster(self, node: str) -> None:
        """Propose the removal of a node from the roster."""
        if self._process is not None:
            self._process.proposals.propose(RemoveLeaseHolder(node))

    # The `MachineHooks`

    def on_start(self) -> None:
        """Start a new process, and reset the shared lease status before doing anything else."""
        machine = self.machine
        io = TickerIo(
            boottime=machine.boottime,
            wall_ms=self._wall_ms,
            wake=self._wake,
            peers=lambda: machine.peers,
            round_trips=machine.round_trip_seconds,
            set_leader=self._set_leader,
            take_requests=self._inbox.take,
            send_request=self._send,
            send_to_holder=self._send,
            write_status=LeaseStatusWriter(self.memory, self._boot_id).write,
            change_roster=self._change_roster,
            transfer_leadership=self._transfer_leadership,
            on_lease_change=lambda held: self._world.trace.add(self._world.now, "lease", machine.name, held),
            on_expired=lambda node: self._world.trace.add(self._world.now, "expired", machine.name, node),
        )
        saved = LastConfirmedFile(self._last_confirmed_path, self._boot_id).read(machine.boottime(), self._wall_ms())
        ticker = LeaseTicker(machine.name, machine.incarnation, replica=self, log=self, io=io, last_confirmed=saved)
        self._process = _ProcessState(ticker, RosterProposer(machine))
        self.status = machine.status
        self.leader_proof = None
        self._inbox.take()

    def before_step(self) -> None:
        """In half of the cases, handle pending events with the leadership state from before the step."""
        if self._process and self._rng.random() < 0.5:
            self._handle_events(self._process)

    def after_step(self) -> None:
        """Refresh the leadership state, handle pending events, and return the results that are due."""
        if process := self._process:
            if not self.leadership_stalled:
                self.status = self.machine.status
                self.leader_proof = self.machine.leader_proof
            self._maintain_state(process)
            self._handle_events(process)
            self._return_results(process)
            self.machine.wake_soon(max(0.0, process.tick_at - self.machine.boottime()) / self.machine.clock_rate)

    def on_stop(self, *, power_lost: bool) -> None:
        """End the process. Every caller that is waiting for a result gets a failure."""
        process = self._process
        self._process = None
        if process:
            for _, callback in process.result_waiters:
                callback(None)
            for waiter in process.sync_waiters:
                waiter.callback(LogUnavailable("the member crashed"))
        if power_lost:
            self.boots += 1
            self._status_reader = LeaseStatusReader(self.memory, self._boot_id)
            if self._rng.random() < 0.5:
                self.memory[:] = bytes(SHARED_STATUS_BYTES)

    def on_wipe(self) -> None:
        """Forget what was saved on the disk."""
        self._last_confirmed_path.unlink(missing_ok=True)

    # The `ReplicaView`

    @property
    def applied_state(self) -> AppliedState:
        """The progress of the state machine."""
        return self.replica.applied_state

    def allow_tombstone_compaction(self, upto: int) -> None:
        """Allow the tombstones up to `upto` to be compacted."""
        assert self._process is not None
        self._process.compact_upto = upto

    def request_checkpoint(self) -> None:
        """Take a checkpoint after a random delay."""
        assert self._process is not None
        if self._process.checkpoint_at == float("inf"):
            self._process.checkpoint_at = self._world.now + _MAX_CHECKPOINT_SECONDS * self._rng.random()

    # Ticks

    def _handle_events(self, process: _ProcessState) -> None:
        """Deliver the received messages, and run a tick for the same reasons as `LeaseService`."""
        messages = process.messages
        process.messages = []
        for sender, data in messages:
            message = decode(data)
            if isinstance(message, LeaseRequest):
                self._inbox.put(sender, data)
            else:
                process.ticker.on_grantor_message(message)

        state = (self.status.term, self.status.leader, self.leader_proof, self.replica.applied)
        if state != process.ticked_on or self.machine.boottime() >= process.tick_at:
            process.ticked_on = state
            process.tick_at = float("inf")
            due = process.ticker.tick()
            process.tick_at = min(process.tick_at, due)
            self.ticks += 1
            self.on_tick(self)

    def _wake(self) -> None:
        if self._process is not None:
            self._process.tick_at = NEVER
            self.machine.wake_soon()

    def _set_leader(self, leader: str | None) -> None:
        assert self._process is not None
        if leader != self._process.leader:
            self._process.leader = leader
            self._process.ticker.request_now()  # `LeaseClient` does this once it has connected.

    def _send(self, receiver: str, message: LeaseMessage) -> None:
        if receiver not in self.machine.peers:
            return
        send = partial(self._lease_network.send, self.machine.name, receiver, encode(message))
        if isinstance(message, StableIndex) or not message.is_attached:
            send()
            return

        # An attachment waits for the next message of the log. One request in ten misses its heartbeat.
        is_on_time = isinstance(message, LeaseRequest) and self._rng.random() < 0.9
        wait_seconds = BEFORE_HEARTBEAT_SECONDS if is_on_time else IDLE_HEARTBEAT_SECONDS * self._rng.random()
        self._world.schedule(wait_seconds, self.machine.name, send)

    def _transfer_leadership(self, successor: str) -> None:
        """Start a transfer. On Raft, repeat it until the successor has caught up, as `RaftLog` does."""
        deadline = self._world.now + TRANSFER_TIMEOUT_SECONDS
        member = self.machine.member

        def attempt() -> None:
            self.machine.transfer_leadership(successor)
            is_pending = member is not None and member is self.machine.member and member.core.is_leader
            if is_pending and self._world.now < deadline:
                self._world.schedule(_TRANSFER_RETRY_SECONDS, self.machine.name, attempt)

        attempt()

    def _change_roster(self, command: AddLeaseHolder | RemoveLeaseHolder) -> None:
        assert self._process is not None
        ticker = self._process.ticker
        if command.member not in self._lease_network.kept_out_of_roster:
            self._process.proposals.propose(command)
        self._world.schedule(
            2 * REQUEST_INTERVAL_SECONDS, self.machine.name, lambda: ticker.on_roster_change_done(command.member)
        )

    def _maintain_state(self, process: _ProcessState) -> None:
        """Do the background work: checkpoints, tombstone compaction, and saving the last confirmation."""
        holder = process.ticker.holder
        now = self.machine.boottime()
        if self._world.now >= process.checkpoint_at:
            process.checkpoint_at = float("inf")
            self.replica.checkpoint()
        if now >= process.saved_at + SAVE_INTERVAL_SECONDS:
            process.saved_at = now
            self.replica.state.compact_tombstones(process.compact_upto)
            if holder.last_confirmed_at > NEVER:
                file = LastConfirmedFile(self._last_confirmed_path, self._boot_id)
                file.write(holder.last_confirmed_at, holder.confirmed_index, now, self._wall_ms())

    def _return_results(self, process: _ProcessState) -> None:
        """Return the read indexes that are applied, and the results that rule 1 now allows."""
        applied = [waiter for waiter in process.sync_waiters if waiter.read_index <= self.replica.applied]
        for waiter in applied:
            process.sync_waiters.remove(waiter)
            process.ticker.on_read_index(waiter.requested_at, waiter.read_index)
            waiter.callback(waiter.read_index)

        waiters = process.result_waiters
        process.result_waiters = []
        for index, callback in waiters:
            result = self.machine.applier.results.get(index)
            if result is not None and process.ticker.holder.stable >= read_rules.required_stable_index(
                result.index, result.index, result.mod_index
            ):
                callback(result)
            else:
                process.result_waiters.append((index, callback))

    @property
    def _boot_id(self) -> bytes:
        return self.boots.to_bytes(16, "big")

    def _wall_ms(self) -> int:
        return int(1000 * self._world.now)

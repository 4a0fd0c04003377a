"""A simulated member: a process that runs the production Raft modules, and a disk that survives its crashes.

The process can crash at any fsync. It runs a step when it receives input, and otherwise after its idle interval. After
each step, its log, commit index and leadership are reported to the checker.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Protocol

from chaos.harness.founding import append_membership, first_membership, initial_voter, voting_membership
from chaos.simulation.applier import Applier, read_range
from chaos.simulation.checker import InvariantViolation, RaftChecker
from chaos.simulation.membership.checker import NodeId
from chaos.simulation.observer import LogObserver
from chaos.simulation.plan import SimulationPlan
from chaos.simulation.replica import SimulatedReplica
from chaos.simulation.storage_monitor import EntryId, MonitoredStorage
from chaos.simulation.trace import SimulationTrace
from chaos.simulation.volume import SimulatedCrash, SimulatedVolume
from consensus.errors import LogError, LogUnavailable, MemberHalted
from consensus.log.port import LeaderProof, LogStatus
from consensus.model.members import Member
from consensus.raft.core import RaftCore
from consensus.raft.identity import RaftIdentity, load_identity
from consensus.raft.node import RaftNode
from consensus.state.commands.base import Command, CommandResult
from consensus.transport.port import Message

_REQUEST_IDS_PER_INCARNATION = 1_000_000  # The size of the request id range that each incarnation gets.

_UNLIMITED = nullcontext()

RequestCallback = Callable[[int | LogError], None]


class MachineWorld(Protocol):
    """The parts of the simulated world that a `Machine` uses."""

    plan: SimulationPlan
    machines: dict[str, Machine]
    trace: SimulationTrace
    checker: RaftChecker
    now: float

    def send(self, sender: str, receiver: str, message: Message, delay: float) -> bool:
        """Send a message after `delay` seconds, and return whether it was accepted."""

    def round_trip_seconds(self, one: str, other: str) -> float | None:
        """Return the mean round trip between two members, or None if either cannot reach the other."""

    def schedule(self, delay: float, key: str, call: Callable[[], None]) -> None:
        """Run `call` after `delay` simulated seconds."""

    def crash(self, name: str, *, power_lost: bool) -> None:
        """Handle a crash of a member's process, and schedule its restart."""

    def members_with_entry(self, index: int, term: int) -> set[NodeId]:
        """Return the nodes that store this entry, or that stored it when they were wiped."""

    def set_peers(self, name: str, peers: Container[str]) -> None:
        """Give a member links to exactly these peers."""

    def leader_entry_term(self, leader: str, term: int, index: int) -> int | None:
        """Return the term of the entry that `leader` has at `index`, or None if it is not the leader in `term`."""

    def on_applied(self, index: int, command: Command, result: CommandResult) -> None:
        """Record that a member has applied the command at `index`."""


class MachineHooks(Protocol):
    """Callbacks for components that run in a member's process alongside the log."""

    def on_start(self) -> None:
        """Handle the start of a new process."""

    def before_step(self) -> None:
        """Run just before each step of the log."""

    def after_step(self) -> None:
        """Run just after each step of the log."""

    def on_stop(self, *, power_lost: bool) -> None:
        """Handle the end of the process."""


@dataclass(frozen=True, slots=True)
class CrashTrigger:
    """A condition that makes a process crash.

    `syncs` crashes it at the nth fsync, and `messages` just after the nth sent message. Both count from when the
    trigger is armed, which may be the start of the process. `on_overwrite` crashes it at an fsync that would overwrite
    previously synced data, and `on_removal` at an fsync that would make the removal of a file durable.
    """

    syncs: int = 0
    messages: int = 0
    on_overwrite: bool = False  # This crash is always a power loss.
    on_removal: bool = False  # This crash is always a power loss.
    power_lost: bool = False


class Machine:
    """A simulated machine that runs one member. `member` is its Raft node, or None while that is not running."""

    def __init__(self, name: str, world: MachineWorld, volume: SimulatedVolume, replica: SimulatedReplica) -> None:
        plan = world.plan
        self.name = name
        self.peers = [peer for peer in plan.names if peer != name]
        self.volume = volume
        self.replica = replica
        self.member: RaftNode | None = None
        self.paused_until = 0.0
        self.applier = Applier(name, world, replica)
        self.observer = LogObserver(name, world)
        self.hooks: MachineHooks | None = None
        self.install_snapshot: Callable[[RaftNode], None] = lambda _: None  # Runs after each step.
        self.suspended_seconds = 0.0  # The time for which the machine was suspended since it booted.
        self.reports_silence = True  # If not, the member's votes lack the field `silent_ms`.
        self.steps = 0
        self._world = world
        self.faults_stopped = False
        self._idle_interval = plan.idle_intervals[plan.names.index(name)]
        self.clock_rate = plan.clock_rates[plan.names.index(name)]
        self._boot_time = -131.0 * plan.names.index(name)
        self._rng = Random(f"machine/{plan.seed}/{name}")
        self._links: set[str] | None = None
        self.incarnation = 0
        self._has_started = False
        self._calls: deque[Callable[[RaftNode], None]] = deque()
        self._ready_results: list[tuple[RequestCallback, int | LogError]] = []
        self._pending_callbacks: dict[int, RequestCallback] = {}
        self._last_call_id = 0
        self._next_step = float("inf")
        self._last_ack_at: dict[str, float] = {}
        self._inbox: list[tuple[str, Message]] = []
        self._leading_term = 0
        self._leading_since = 0.0
        self._last_leader_contact = float("-inf")  # The time of the last message from a leader.
        self._is_transfer: dict[str, bool] = {}  # For each candidate, whether its election is a leadership transfer.
        self._maybe_on_disk: set[EntryId] = set()  # The entries that may be on disk.
        self.pending_crashes: deque[CrashTrigger] = deque()  # One for each of the next processes.
        self._messages_left = 0
        self._crash_trigger = CrashTrigger()

    # The log, whichever engine provides it

    @property
    def is_running(self) -> bool:
        """Whether the process is running."""
        return self.member is not None

    @property
    def status(self) -> LogStatus:
        """The status of the log, as this process knows it."""
        if self.member is None:
            return LogStatus(0, None, is_leader=False, first_index=1, commit=0)
        core = self.member.core
        return LogStatus(
            core.term,
            core.leader,
            core.is_leader,
            core.storage.first_index,
            core.commit,
            heartbeat_at=core.last_round_at,
        )

    @property
    def leader_proof(self) -> LeaderProof | None:
        """The latest leadership confirmation."""
        return self.member.core.leader_proof if self.member else None

    def propose(self, payload: bytes, callback: RequestCallback) -> None:
        """Propose an entry. `callback` gets its index once it is committed, or an error."""
        self.submit(lambda member, done: member.propose(payload, done), callback)

    def read_index(self, callback: RequestCallback) -> None:
        """Request a read index. `callback` gets it, or an error."""
        self.submit(lambda member, done: member.read_index(done), callback)

    def transfer_leadership(self, peer: str | None) -> None:
        """Try once to transfer leadership to `peer`, or to any node, if this node is the leader."""

        def transfer(member: RaftNode) -> None:
            if member.core.is_leader:
                member.core.transfer_leadership(peer)

        self.enqueue(transfer)

    def round_trip_seconds(self, peer: str) -> float | None:
        """Return what the transport would measure (see `Transport.round_trip_seconds`)."""
        return self._world.round_trip_seconds(self.name, peer)

    # Process lifecycle

    def wipe(self) -> None:
        """Erase the disk of a stopped machine."""
        self.volume.wipe()
        self.replica.wipe()
        self._maybe_on_disk = set()
        self.observer = LogObserver(self.name, self._world)
        self._world.checker.on_wipe(self.name)
        self._world.trace.add(self._world.now, "wiped", self.name)

    def start(self) -> None:
        """Start a new process from the contents of the disk.

        Raises:
            InvariantViolation: the process cannot start, or it recovered the wrong entries.
        """
        plan = self._world.plan
        self.incarnation += 1
        try:
            if self.pending_crashes:
                self.arm_crash(self.pending_crashes.popleft())
            self.replica.open()
            directory = self.volume.root / "log"
            applied = self.replica.applied
            identity = self._load_identity()
            membership = self.replica.membership()
            storage = MonitoredStorage.open(directory, applied, membership=membership, segment_bytes=plan.segment_bytes)
            try:
                self._maybe_on_disk = self._world.checker.check_recovered_entries(
                    self.name, storage.entry_ids, self._maybe_on_disk
                )
                storage.maybe_on_disk = self._maybe_on_disk
                if not self._has_started:
                    self._create_cluster(storage, identity)
                    self._has_started = True
                self._start_member(storage, identity)
            except BaseException:
                storage.wal.close()
                raise
        except SimulatedCrash as crash:
            self._world.crash(self.name, power_lost=crash.power_lost)
            return
        except LogUnavailable:
            self._world.crash(self.name, power_lost=bool(self._rng.random() < 0.5))
            return
        except InvariantViolation:
            raise
        except Exception as error:
            raise InvariantViolation("members can restart", f"{self.name}: {error!r}") from error
        self._world.trace.add(self._world.now, "starts", self.name, self.replica.applied, self.observer.commit)

    def _create_cluster(self, storage: MonitoredStorage, identity: RaftIdentity) -> None:
        """Write the first membership.

        If the members change, the first node becomes the only one, as with `meridian cluster create`, and the others
        ask to join. Otherwise every node starts as a voter.
        """
        plan = self._world.plan
        if storage.last_index > 1:
            return
        if not plan.changes_members:
            append_membership(storage, voting_membership(plan.names))
        elif self.name == plan.names[0]:
            append_membership(storage, first_membership("simulated", identity.member))

    def _load_identity(self) -> RaftIdentity:
        plan = self._world.plan
        if not plan.changes_members:
            return RaftIdentity(initial_voter(self.name))
        try:
            stored = load_identity(self.volume.root / "log")
        except OSError as error:
            raise LogUnavailable(str(error)) from error

        role = plan.roles[plan.names.index(self.name)]
        committed = self._world.checker.members.committed
        if role == "witness" and committed and committed.etcd:  # A cluster on etcd refuses a witness.
            role = "auto"
        return RaftIdentity(Member(self.name, stored.id), role)

    def _start_member(self, storage: MonitoredStorage, identity: RaftIdentity) -> None:
        plan = self._world.plan
        applied = self.replica.applied
        core = RaftCore(
            self.name,
            self.peers,
            storage,
            self._send,
            timing=plan.timing,
            random_fraction=self._rng.random,
            applied=applied,
            boottime=self.boottime,
            identity=identity,
        )
        self._world.checker.members.on_start(self.name, identity.member.id)

        first = storage.first_index
        last = storage.last_index
        acked_index = self._world.checker.acked_index(self.name)
        self._world.checker.check_restart(self.name, first, last, {acked_index: storage.term(acked_index)})
        self._world.checker.on_term(self.name, core.term)
        self.applier.on_start(core.commit)
        self._last_ack_at = {}
        self._inbox = []
        self._leading_term = 0
        self._leading_since = 0.0
        self._last_leader_contact = float("-inf")
        self._is_transfer = {}
        first_request_id = self.incarnation * _REQUEST_IDS_PER_INCARNATION
        self.member = RaftNode(core, lambda _: None, first_request_id=first_request_id)
        self.observer.on_start(core, storage)
        self._on_started()

    def _on_started(self) -> None:
        self._calls = deque()
        self._pending_callbacks = {}
        self._ready_results = []
        self.paused_until = 0.0
        if self.hooks:
            self.hooks.on_start()
        self._next_step = float("inf")
        self._wake(0.0)

    def arm_crash(self, trigger: CrashTrigger) -> None:
        """Make the process crash when `trigger` fires. An empty trigger cancels the previous one."""
        self._crash_trigger = trigger
        self._messages_left = trigger.messages
        self.volume.syncs_until_crash = trigger.syncs
        self.volume.crash_keeps_power = not trigger.power_lost
        self.volume.crash_on_overwrite = trigger.on_overwrite
        self.volume.crash_on_removal = trigger.on_removal

    def stop(self, *, power_lost: bool) -> None:
        """Stop the process immediately, in the middle of its current operation."""
        if self.member is not None:
            self.observer.on_stop()
            self.member.core.storage.wal.close()

        self.member = None
        self._next_step = float("inf")
        if self.hooks:
            self.hooks.on_stop(power_lost=power_lost)

        self.arm_crash(CrashTrigger())
        self.volume.syncs_until_error = 0
        self.replica.close(power_lost=power_lost)
        if power_lost:
            self.volume.lose_power(self._world.plan.torn_write_probability)
            self._boot_time = self._world.now
            self.suspended_seconds = 0.0
        self._world.trace.add(self._world.now, "stops", self.name, "power lost" if power_lost else "killed")
        self._fail_pending_calls()

    def _fail_pending_calls(self) -> None:
        pending_callbacks = self._pending_callbacks
        self._pending_callbacks = {}
        for callback in pending_callbacks.values():
            callback(LogUnavailable("the member crashed"))

    def resume(self) -> None:
        """Resume a paused process."""
        self.paused_until = min(self.paused_until, self._world.now)
        if self.is_running:
            self._wake(0.0)

    # Inputs

    def receive(self, sender: str, message: Message) -> None:
        """Receive a message from the network."""
        if self.member is not None:
            self.member.receive(sender, message)
            if message["type"] == "request_vote":
                self._is_transfer[sender] = self._is_transfer.get(sender, False) or message["transfer"]
            elif message["type"] == "next_node_idx" and message["reset"]:
                self._world.checker.on_resend_request(sender, self.name)
            self._inbox.append((sender, message))
            self._wake(self._rng.uniform(0.0002, 0.002))

    def on_link_change(self, peer: str, up: bool) -> None:
        """Notify the member that its connection to `peer` went up or down."""
        if self.member is not None:
            self.member.on_link_change(peer, up)
            self._wake(self._rng.uniform(0.0002, 0.002))

    def submit(self, call: Callable[[RaftNode, RequestCallback], None], callback: RequestCallback) -> None:
        """Queue a client call to run before the next step.

        `callback` always gets a result. If the process stops first, the result is an error.
        """
        if done := self._track(callback):
            self._calls.append(lambda member: call(member, done))
            self._wake(self._rng.uniform(0.0002, 0.002))

    def _track(self, callback: RequestCallback) -> RequestCallback | None:
        """Return a function that passes its first result on to `callback`, or fail the call and return None."""
        if not self.is_running:
            callback(LogUnavailable("the member is not running"))
            return None
        self._last_call_id += 1
        call_id = self._last_call_id
        self._pending_callbacks[call_id] = callback

        def done(result: int | LogError) -> None:
            if pending := self._pending_callbacks.pop(call_id, None):
                self._ready_results.append((pending, result))

        return done

    def wake_soon(self, delay: float = 0.0) -> None:
        """Schedule a step within about `delay` seconds, because the hooks have new input or a deadline."""
        if self.is_running:
            self._wake(delay + self._rng.uniform(0.0002, 0.002))

    def enqueue(self, call: Callable[[RaftNode], None]) -> None:
        """Queue a call to run on the member's Raft thread before the next step."""
        if self.member is not None:
            self._calls.append(call)
            self._wake(0.0001)

    # Steps

    def _wake(self, delay: float) -> None:
        due = max(self._world.now + delay, self.paused_until)
        if due < self._next_step:
            self._next_step = due
            self._world.schedule(due - self._world.now, self.name, lambda: self._run(due))

    def _run(self, due: float) -> None:
        if self._next_step != due or not self.is_running:
            return
        self._next_step = float("inf")
        if self._world.now < self.paused_until:
            self._wake(0.0)
            return

        self.steps += 1
        try:
            self._step()
        except SimulatedCrash as crash:
            self._world.crash(self.name, power_lost=crash.power_lost)
        except LogUnavailable as error:
            self._world.trace.add(self._world.now, "fails", self.name, type(error).__name__)
            self._world.crash(self.name, power_lost=self._rng.random() < 0.7)

        if self.member is not None:
            busy = self.volume.busy_seconds
            self.volume.busy_seconds = 0.0
            self.paused_until = max(self.paused_until, self._world.now + busy)
            self._wake(0.0001 if self.member.has_work else self._idle_seconds(self.member.core))

    def _idle_seconds(self, core: RaftCore) -> float:
        """Return the time until the next step if no input arrives.

        A step shortly before a heartbeat postpones that heartbeat by a whole interval, which can make the leader step
        down. That is a fault, so it must not happen after the faults have stopped.
        """
        seconds = self._idle_interval * self._rng.uniform(0.8, 1.2)
        if self.faults_stopped and core.is_leader:
            return min(seconds, 0.75 * core.timing.check_quorum_timeout - core.timing.heartbeat)
        return seconds

    def _step(self) -> None:
        member = self.member
        assert member is not None
        messages = self._inbox
        self._inbox = []
        if self.hooks:
            self.hooks.before_step()

        previous_entry = self.observer.last_entry
        self._step_member(member)
        self._is_transfer = {}
        for sender, message in messages:
            if message["type"] == "next_node_idx" and message["term"] == member.core.term:
                self._last_ack_at[sender] = self._world.now
            if message["type"] == "append_entries" and message["term"] == member.core.term:
                self._last_leader_contact = self._world.now

        self.observer.observe_log()
        self.observer.observe_commit()
        self.applier.apply(member.core.commit, partial(read_range, member.core.storage))
        self._check_leadership(member.core)
        self._check_membership(member.core)
        self._check_change(member.core, previous_entry)
        links = set(member.core.links())
        if links != self._links:
            self._links = links
            self._world.set_peers(self.name, links)
        self._finish_step()
        self.install_snapshot(member)

    def _finish_step(self) -> None:
        ready_results = self._ready_results
        self._ready_results = []
        for callback, result in ready_results:
            callback(result)
        if self.hooks:
            self.hooks.after_step()

    def boottime(self) -> float:
        """Return the time, in seconds, on the clock that this machine uses for leases."""
        return self.clock_rate * (self._world.now - self._boot_time)

    def _step_member(self, member: RaftNode) -> None:
        with self.volume.size_limited() if self.volume.full else _UNLIMITED:
            try:
                while self._calls:
                    self._calls.popleft()(member)
                if self._world.plan.adapts_timing:
                    member.core.adapt_timing(self.round_trip_seconds)
                member.step()
            except InvariantViolation, LogUnavailable:
                raise
            except MemberHalted as error:
                raise InvariantViolation("members halt only after a rollback", f"{self.name}: {error}") from error
            except Exception as error:
                raise InvariantViolation("members fail only on disk errors", f"{self.name}: {error!r}") from error

    def _send(self, receiver: str, message: Message) -> bool:
        if not self.reports_silence:
            message = {field: value for field, value in message.items() if field != "silent_ms"}
        claimed_entries = self._claimed_entries(message)
        accepted = self._world.send(self.name, receiver, message, self.volume.busy_seconds)
        if message["type"] in {"response_vote", "pre_vote_granted"} and not self._is_transfer.get(receiver):
            assert self.member is not None
            election_min = self.member.core.timing.election_min
            self._world.checker.check_vote(self.name, self._world.now - self._last_leader_contact, election_min)
        if accepted:
            self._world.checker.on_send(self.name, receiver, message, claimed_entries)
            for index, term in claimed_entries.items():
                self._world.checker.check_ack(
                    self.name, index, term, self._world.leader_entry_term(receiver, message["term"], index)
                )
            self._count_down_to_crash()
        return accepted

    def _claimed_entries(self, message: Message) -> dict[int, int]:
        """Return the entry that a message claims this member stores, as a mapping from index to term.

        A follower makes that claim by acknowledging the entry, and a leader by announcing it as committed.
        """
        if self.member is None:
            return {}
        if message["type"] == "append_entries":
            index = message["commit_index"]
        elif message["type"] == "next_node_idx" and message["success"]:
            self.observer.observe_log()  # The log may have been truncated before it grew to the acknowledged index.
            index = message["next_node_idx"] - 1
        else:
            return {}
        term = self.member.core.storage.term(index)
        return {} if term is None else {index: term}

    def _count_down_to_crash(self) -> None:
        if self._messages_left:
            self._messages_left -= 1
            if not self._messages_left:
                raise SimulatedCrash(power_lost=self._crash_trigger.power_lost)

    # Checks

    def _check_leadership(self, core: RaftCore) -> None:
        self._world.checker.on_term(self.name, core.term)
        if not core.is_leader:
            return
        if self._leading_term != core.term:
            self._leading_term = core.term
            self._leading_since = self._world.now
            self._world.trace.add(self._world.now, "leads", self.name, core.term)
            checker = self._world.checker
            first = core.storage.first_index
            expected = {index: core.storage.term(index) for index in checker.committed if index >= first}
            checker.on_leader(self.name, core.term, expected, self.observer.last_entry)

        cutoff = self._world.now - core.timing.check_quorum_timeout
        if not self._has_majority_since(cutoff, self._leading_since):
            detail = f"{self.name} is still leader in term {core.term} without recent replies from a majority"
            raise InvariantViolation("leaders are in contact with a majority", detail)

    def _check_membership(self, core: RaftCore) -> None:
        entries = self.observer.last_entry, (core.commit, core.storage.term(core.commit) or 0)
        expected = tuple(map(self._world.checker.members.membership_at, entries))
        if (core.membership, core.storage.committed_membership(core.commit)) != expected:
            detail = f"the newest or the committed membership of {self.name} is not the one in its log"
            raise InvariantViolation("members use the membership in their log", detail)

    def _check_change(self, core: RaftCore, previous_entry: EntryId) -> None:
        """Check a membership change that this member has appended after `previous_entry`, if there is one."""
        old, new = map(self._world.checker.members.membership_at, (previous_entry, self.observer.last_entry))
        is_author = self._leading_term == core.term == self.observer.last_entry[1]
        cutoff = self._world.now - self._world.plan.timing.election_min
        if old and new and new.version > old.version and is_author and not self._has_majority_since(cutoff):
            detail = f"{self.name} appended version {new.version} without recent replies from a majority of its voters"
            raise InvariantViolation("changes keep the quorum", detail)

    def _has_majority_since(self, cutoff: float, default: float = 0.0) -> bool:
        """Return whether a majority has replied after `cutoff`. Each peer counts as having replied at `default`."""
        members = self._world.checker.members
        voters = [name for name, _ in members.voters(members.membership_at(self.observer.last_entry))]
        active = sum(name == self.name or max(self._last_ack_at.get(name, 0.0), default) > cutoff for name in voters)
        return 2 * active > len(voters)

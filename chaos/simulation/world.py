"""Runs one simulation in a single thread, on a clock that jumps from one event to the next."""

from __future__ import annotations

import gc
import logging
import tempfile
from collections.abc import Callable, Container, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from heapq import heappop, heappush
from pathlib import Path
from random import Random

from chaos.harness.founding import voting_membership
from chaos.simulation.applier import read_range
from chaos.simulation.checker import InvariantViolation, RaftChecker
from chaos.simulation.client import LogClient
from chaos.simulation.etcd import EtcdMachine, EtcdStore
from chaos.simulation.leased.client import RegistryClient
from chaos.simulation.leased.world import LEASE_RECOVERY_SECONDS, LeaseWorld
from chaos.simulation.machine import Machine
from chaos.simulation.membership.checker import NodeId
from chaos.simulation.membership.operator import Operator
from chaos.simulation.mutations.patches import patched
from chaos.simulation.nemesis import RECOVERY_TIMEOUTS, Nemesis
from chaos.simulation.network import SimulatedNetwork
from chaos.simulation.observer import LogObserver
from chaos.simulation.plan import ETCD, SimulationPlan
from chaos.simulation.replica import CounterReplica, DatabaseReplica, SimulatedReplica
from chaos.simulation.snapshots import SnapshotInstaller
from chaos.simulation.trace import SimulationTrace
from chaos.simulation.volume import SimulatedDisks
from consensus.raft import leader, storage
from consensus.raft.pysyncobj_pin import use_clock
from consensus.raft.storage import MEMBERSHIP, RaftEntry
from consensus.state.commands.base import Command, CommandResult
from consensus.system import clock, entropy
from consensus.transport.port import Message

_CLIENTS = 3
_TMPFS = Path("/dev/shm")  # The files of a run are small and temporary.
_START_TIME = 1000.0
_QUIET_SECONDS = 2.5  # The time at the end of a run in which clients send nothing and all members catch up.
_SETTLE_SECONDS = 60.0  # The time allowed for all nodes to become members, and then for them to catch up.
_TRACE_EVENTS = 50
_RECOVERY_RATE = 5.0  # Requests per maximum election timeout during the recovery phase.


@dataclass(frozen=True, slots=True)
class SimulationOutcome:
    """The outcome of a run. If an invariant was violated, `trace_text` has the last events before the violation."""

    seed: int
    invariant: str | None
    detail: str
    trace_text: str
    digest: str
    seconds: float  # Simulated time.
    commits: int
    acknowledged: int
    reads: int
    terms: int
    crashes: int
    faults: int
    messages: int
    lease_reads: int  # Reads that were served under a lease.
    stale_reads: int  # Reads that were served by a partitioned node.
    snapshot_installs: int
    membership_changes: int
    wipes: int
    shortened_waits: int  # Changes of the leader after which the wait for old leases counted from the votes.
    lost_quorums: int  # 1 if wipes destroyed the quorum, so that only safety was checked.


class SimulationWorld:
    """The simulated cluster, clients and event queue for one plan. It can be run only once."""

    def __init__(self, plan: SimulationPlan, directory: Path, disks: SimulatedDisks) -> None:
        self.plan = plan
        self.now = _START_TIME
        self.trace = SimulationTrace()
        self.checker = RaftChecker(plan.names)
        self.crashes = 0
        self.messages = 0
        self._queue: list[tuple[float, str, int, Callable[[], None]]] = []
        self._serial: dict[str, int] = {}
        self.network = SimulatedNetwork(plan, self.schedule, self._deliver, self._on_link_change, lambda: self.now)
        self._etcd = EtcdStore(self) if plan.engine == ETCD else None
        self.machines: dict[str, Machine] = {}
        for name in plan.names:
            rng = Random(f"volume/{plan.seed}/{name}")
            volume = disks.add(directory / name, rng, sector_bytes=plan.sector_bytes)
            replica: SimulatedReplica = (
                DatabaseReplica(directory / f"{name}.state") if plan.real_state else CounterReplica()
            )
            self.machines[name] = (
                EtcdMachine(name, self, volume, replica, self._etcd)
                if self._etcd
                else Machine(name, self, volume, replica)
            )

        self._installers: list[SnapshotInstaller] = []
        if plan.leases or plan.changes_members:
            for name, machine in self.machines.items():
                self._installers.append(SnapshotInstaller(machine, self, Random(f"crossing/{plan.seed}/{name}")))
                machine.install_snapshot = self._installers[-1].fetch_if_needed

        self._wiped: list[tuple[NodeId, LogObserver]] = []
        self._lost_quorum = False
        self.lease_world = LeaseWorld(self, directory) if plan.leases else None
        self._clients = [self._create_client(number) for number in range(_CLIENTS)]
        self._rng = Random(f"world/{plan.seed}")
        self._nemesis: Nemesis | None = None
        self._starting: set[str] = set()

    def run(self) -> SimulationOutcome:
        """Run the simulation until it ends or an invariant is violated."""
        violation: InvariantViolation | None = None
        try:
            self._run()
        except InvariantViolation as error:
            violation = error

        gateways = self.lease_world.gateways if self.lease_world else {}
        return SimulationOutcome(
            seed=self.plan.seed,
            invariant=violation.invariant if violation else None,
            detail=violation.detail if violation else "",
            trace_text=self.trace.format_last(_TRACE_EVENTS) if violation else "",
            digest=self.trace.digest if violation else "",
            seconds=self.now - _START_TIME,
            commits=self.checker.highest_committed,
            acknowledged=sum(client.acknowledged for client in self._clients),
            reads=sum(client.reads for client in self._clients),
            terms=len(self.checker.leaders),
            crashes=self.crashes,
            faults=self._nemesis.count if self._nemesis else 0,
            messages=self.messages,
            lease_reads=sum(gateway.lease_reads for gateway in gateways.values()),
            stale_reads=self.lease_world.read_checker.stale_reads if self.lease_world else 0,
            snapshot_installs=sum(installer.count for installer in self._installers),
            membership_changes=self.checker.members.changes,
            wipes=len(self._wiped),
            shortened_waits=len(self.lease_world.failover_checker.shortened_terms) if self.lease_world else 0,
            lost_quorums=int(self._lost_quorum),
        )

    def start_machines(self) -> None:
        """Start every member. `run` does this itself."""
        if self._etcd and self.plan.migration_seconds:
            self.schedule(self.plan.migration_seconds, ETCD, self._etcd.migrate)
        elif self._etcd:
            self._etcd.append(MEMBERSHIP + voting_membership(self.plan.names).encode())
        for name in self.plan.names:
            self._start(name)

    # Interface for the simulated components

    def schedule(self, delay: float, key: str, call: Callable[[], None]) -> None:
        """Run `call` after `delay` simulated seconds.

        Events that are due at the same time run in the order of their keys, and then in the order in which they were
        scheduled. The order therefore never depends on the iteration order of a set.
        """
        self._serial[key] = serial = self._serial.get(key, 0) + 1
        heappush(self._queue, (self.now + delay, key, serial, call))

    def send(self, sender: str, receiver: str, message: Message, delay: float) -> bool:
        """Send a message after `delay` seconds, and return whether it was accepted."""
        self.messages += 1
        if not delay:
            return self.network.send(sender, receiver, message)
        self.schedule(delay, f"{sender}>{receiver}", lambda: self._send_delayed(sender, receiver, message))
        return True

    def round_trip_seconds(self, one: str, other: str) -> float | None:
        """Return the mean round trip between two members, or None if either cannot reach the other."""
        links = self.network.links[one, other], self.network.links[other, one]
        if not self.machines[other].is_running or any(link.cuts for link in links):
            return None
        return sum(link.delay + (self.plan.jitter + link.extra_delay) / 2 for link in links)

    def crash(self, name: str, *, power_lost: bool, restart_seconds: float | None = None) -> None:
        """Crash a member, and schedule its restart after `restart_seconds`, or after a random delay."""
        machine = self.machines[name]
        if name in self._starting:
            return
        self.crashes += 1
        self.network.stop(name)
        machine.stop(power_lost=power_lost)
        self._starting.add(name)
        max_delay = 0.05 if machine.pending_crashes else self._rng.choice((0.05, 0.5, 3.0))
        self.schedule(restart_seconds or max_delay * self._rng.random(), "start", lambda: self._start(name))

    def wipe(self, name: str) -> None:
        """Stop a node and erase its disk. It is restarted under the same name after a random delay."""
        machine = self.machines[name]
        self.crash(name, power_lost=True)
        self._wiped.append((self.checker.members.node(name), machine.observer))
        self.network.discard_messages_to(name)
        if self.lease_world:
            self.lease_world.gateways[name].close()
            self.lease_world.metadata_servers[name].on_wipe()
            self.lease_world.read_checker.on_wipe(name)
        machine.wipe()

    def set_peers(self, name: str, peers: Container[str]) -> None:
        """Give a member links to exactly these peers."""
        self.network.set_peers(name, peers)

    def members_with_entry(self, index: int, term: int) -> set[NodeId]:
        """Return the nodes that store this entry, or that stored it when they were wiped."""
        current = [(self.checker.members.node(name), machine.observer) for name, machine in self.machines.items()]
        return {node for node, observer in (*current, *self._wiped) if observer.has_entry(index, term)}

    def leader_entry_term(self, leader: str, term: int, index: int) -> int | None:
        """Return the term of the entry that `leader` has at `index`, or None if it is not the leader in `term`."""
        member = self.machines[leader].member
        if member is None or not member.core.is_leader or member.core.term != term:
            return None
        return member.core.storage.term(index)

    def on_applied(self, index: int, command: Command, result: CommandResult) -> None:
        """Pass an applied command to the reference model, if the run uses leases."""
        if self.lease_world:
            self.lease_world.on_applied(index, command, result)

    # Running the simulation

    def _create_client(self, number: int) -> LogClient:
        if self.lease_world:
            client = RegistryClient(number, self, self.plan.seed, cluster=self.lease_world)
            self.lease_world.clients.append(client)
            return client
        return LogClient(number, self, self.plan.seed, real_state=self.plan.real_state)

    def _run(self) -> None:
        self.start_machines()
        for client in self._clients:
            self._propose(client)
            self._read(client)

        self._compact_logs()
        self._nemesis = Nemesis(self)
        self.schedule(self.plan.active_seconds, "calm", self._start_recovery)
        if not self.plan.changes_members:
            recovery_seconds = RECOVERY_TIMEOUTS * self.plan.timing.election_max
            self.run_until(_START_TIME + self.plan.active_seconds + recovery_seconds)
            self._stop_clients()
            self.run_until(self.now + _QUIET_SECONDS)
        elif not self._run_with_operator():
            self._lost_quorum = True
            return
        if self.lease_world:
            self.run_until(self.now + LEASE_RECOVERY_SECONDS)
            if self.lease_world.members_without_lease:  # A suspension may have only just ended.
                self.run_until(self.now + 2.0)
            self.lease_world.check_final_state()
        self._check_final_state()

    def _run_with_operator(self) -> bool:
        """Run the fault phase, then wait until all nodes are members. Return False if wipes destroyed the quorum."""
        operator = Operator(self)
        checker = self.checker
        self.run_until(_START_TIME + self.plan.active_seconds)
        operator.stop()
        commit_index = checker.highest_committed

        def has_recovered() -> bool:
            return not operator.unsettled_nodes() and checker.highest_committed > commit_index

        def lagging() -> list[str]:
            return [
                name for name, machine in self.machines.items() if machine.replica.applied < checker.highest_committed
            ]

        self._wait_for(lambda: has_recovered() or not operator.has_quorum())
        if not operator.has_quorum():
            self.run_until(self.now + 3 * self.plan.timing.election_max)
            return False
        if not has_recovered():
            detail = f"{operator.unsettled_nodes()} are missing at index {checker.highest_committed}"
            raise InvariantViolation("all nodes become members after faults end", detail)

        self._stop_clients()
        self._wait_for(lambda: not lagging() and not self._starting)
        if lagging():
            raise InvariantViolation("all members catch up after faults end", f"{lagging()} are behind")
        return True

    def _wait_for(self, condition: Callable[[], bool]) -> None:
        deadline = self.now + _SETTLE_SECONDS
        while not condition() and self.now < deadline:
            self.run_until(self.now + 0.5)

    def _stop_clients(self) -> None:
        for client in self._clients:
            client.stopped = True

    def run_until(self, end: float) -> None:
        """Run all events up to the simulated time `end`."""
        queue = self._queue
        while queue and queue[0][0] <= end:
            self.now, _, _, call = heappop(queue)
            call()
        self.now = end

    def _start(self, name: str) -> None:
        self._starting.discard(name)
        machine = self.machines[name]
        machine.start()
        if machine.member is not None:
            self.network.start(name)

    def _deliver(self, sender: str, receiver: str, message: Message) -> None:
        self.trace.add(self.now, "message", f"{sender}>{receiver}", message)
        self.machines[receiver].receive(sender, message)

    def _on_link_change(self, sender: str, receiver: str, up: bool) -> None:
        self.trace.add(self.now, "link", f"{sender}>{receiver}", "up" if up else "down")
        self.machines[sender].on_link_change(receiver, up)

    def _send_delayed(self, sender: str, receiver: str, message: Message) -> None:
        if self.machines[sender].member is not None:
            self.network.send(sender, receiver, message)

    def _propose(self, client: LogClient) -> None:
        client.propose()
        delay = self._rng.expovariate(self._rate(self.plan.proposal_rate))
        self.schedule(delay, client.key, lambda: self._propose(client))

    def _read(self, client: LogClient) -> None:
        client.read()
        delay = self._rng.expovariate(self._rate(self.plan.read_rate))
        self.schedule(delay, client.key, lambda: self._read(client))

    def _start_recovery(self) -> None:
        assert self._nemesis is not None
        self._nemesis.start_recovery()
        for client in self._clients:
            self._propose(client)
            self._read(client)

    def _rate(self, planned: float) -> float:
        """Return the request rate of one client. The recovery phase only needs some requests per election timeout."""
        return (_RECOVERY_RATE / self.plan.timing.election_max if self.network.faults_stopped else planned) / _CLIENTS

    def _compact_logs(self) -> None:
        """Checkpoint the replicas and compact the logs.

        Logs are compacted up to the index that is durable on every member. In runs with snapshots, each member may
        instead compact up to its own durable index, so that others may need its snapshot. One extra entry is kept for
        the consistency check of the entry after it.
        """
        for machine in self.machines.values():
            if machine.is_running and self._rng.random() < 0.7:
                machine.replica.checkpoint()
        compact_index = {machine.name: machine.replica.durable - 1 for machine in self.machines.values()}
        if not self._installers or self._rng.random() < 0.5:
            compact_index = dict.fromkeys(compact_index, min(compact_index.values()))
        for machine in self.machines.values():
            machine.enqueue(lambda member, name=machine.name: member.core.storage.wal.compact(compact_index[name]))  # type: ignore[misc]
        self.schedule(self._rng.expovariate(1 / self.plan.compaction_interval), "trim", self._compact_logs)

    def _check_final_state(self) -> None:
        logs = {}
        hashes = {}
        for machine in self.machines.values():
            entries = self._etcd.entries if self._etcd else _committed_entries(machine)
            logs[machine.name] = {entry[1]: entry for entry in entries}
            hashes[machine.name] = (machine.replica.applied, machine.replica.hash())
        self.checker.check_final_state(logs, hashes)

    def close(self) -> None:
        """Close all open files."""
        for machine in self.machines.values():
            if machine.member is not None:
                machine.member.core.storage.wal.close()
            machine.replica.close(power_lost=False)
        if self.lease_world:
            self.lease_world.close()


def _committed_entries(machine: Machine) -> list[RaftEntry]:
    assert machine.member is not None
    return read_range(machine.member.core.storage, machine.observer.first_index, machine.member.core.commit)


class _DroppedMessageHandler(logging.Handler):
    """A log handler that detects dropped Raft messages.

    If one member rejects a message from another as invalid, one of the two has a bug.
    """

    def __init__(self, world: SimulationWorld) -> None:
        super().__init__()
        self._world = world

    def emit(self, record: logging.LogRecord) -> None:
        if record.msg == "raft_message_dropped":
            reason = str(getattr(record, "reason", ""))
            self._world.trace.add(self._world.now, "dropped", reason)
            if not self._world.plan.unreliable_network and "full_disk" not in self._world.plan.faults:
                raise InvariantViolation("members send only valid messages", reason)


def simulate(plan: SimulationPlan, *, with_digest: bool = False, trace_events: int = 0) -> SimulationOutcome:
    """Run a plan, and return its outcome."""
    with open_world(plan) as world:
        outcome = world.run()
        return _with_trace(outcome, world.trace, trace_events) if with_digest or trace_events else outcome


@contextmanager
def open_world(plan: SimulationPlan) -> Iterator[SimulationWorld]:
    """Create the world of a plan in a temporary directory.

    This is not thread-safe, because it replaces the process-wide clock and disk functions.
    """
    with tempfile.TemporaryDirectory(dir=_TMPFS if _TMPFS.is_dir() else None) as directory, ExitStack() as stack:
        disks = SimulatedDisks()
        stack.enter_context(disks.installed())
        world = SimulationWorld(plan, Path(directory), disks)
        stack.callback(world.close)
        stack.enter_context(_simulated_environment(world))
        stack.enter_context(_gc_disabled())
        yield world


def _with_trace(outcome: SimulationOutcome, trace: SimulationTrace, trace_events: int) -> SimulationOutcome:

    return replace(
        outcome, digest=trace.digest, trace_text=trace.format_last(trace_events) if trace_events else outcome.trace_text
    )


@contextmanager
def _gc_disabled() -> Iterator[None]:
    """Disable Python's garbage collector. The objects of a run live until it ends, so collection only costs time."""
    enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if enabled:
            gc.enable()


@contextmanager
def _simulated_environment(world: SimulationWorld) -> Iterator[None]:
    rng = Random(f"entropy/{world.plan.seed}")
    originals = entropy.token_bytes, clock.monotonic, storage._CACHE_BYTES, leader._BATCH_ENTRIES
    logger = logging.getLogger("consensus")
    handler = _DroppedMessageHandler(world)
    propagate = logger.propagate
    entropy.token_bytes = lambda count: rng.randbytes(count)
    clock.monotonic = lambda: world.now
    storage._CACHE_BYTES = world.plan.cache_bytes
    leader._BATCH_ENTRIES = world.plan.batch_entries
    use_clock(lambda: world.now)
    logger.addHandler(handler)
    logger.propagate = False
    try:
        with patched([(clock, "wall_ms", lambda: int(1000 * world.now))]):
            yield
    finally:
        entropy.token_bytes, clock.monotonic, storage._CACHE_BYTES, leader._BATCH_ENTRIES = originals
        use_clock(clock.monotonic)
        logger.removeHandler(handler)
        logger.propagate = propagate

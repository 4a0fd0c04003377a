"""A model of the etcd engine: a linearizable store, and machines that follow it through one ordered watch each.

Any node appends directly. An append is acknowledged when the node's own watch delivers it, and it can time out and
still be applied. A *barrier* is a linearizable request that returns the last index and the term.

Leadership is fenced by the term key. Any node may take over at any time, with a compare-and-swap that raises the term
and appends a no-op entry. Normally that happens when the leader's etcd lease has expired, or for a transfer. The leader
confirms its leadership with a barrier, and learns of a successor only from a barrier or from its watch.

A run can also start on Raft and migrate. Raft then stops on all nodes at its highest committed index, which withdraws
the leadership confirmation. etcd continues that log in a higher term, and each node connects to it at a different time.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Protocol

from chaos.simulation.machine import Machine, MachineWorld, RequestCallback
from chaos.simulation.network import SimulatedNetwork
from chaos.simulation.plan import ETCD
from chaos.simulation.replica import SimulatedReplica
from chaos.simulation.volume import SimulatedVolume
from consensus.errors import LogUnavailable
from consensus.log.port import LeaderProof, LogStatus
from consensus.raft.storage import NO_OP, REGULAR, RaftEntry

CONFIRM_INTERVAL_SECONDS = 0.25
_LEADER_TTL_SECONDS = 2.0  # The lifetime of the leader's etcd lease, which each of its barriers renews.
_REQUEST_TIMEOUT_SECONDS = 3.0
_RETRY_SECONDS = 0.1  # The interval at which a blocked message tries again.
_CAMPAIGN_INTERVAL_SECONDS = 0.5
_MAX_SWITCH_SECONDS = 4.0  # In a migration, the longest time until a node connects to etcd.


class EtcdWorld(MachineWorld, Protocol):
    """The parts of the simulated world that the etcd model uses."""

    network: SimulatedNetwork


@dataclass(frozen=True, slots=True)
class Revision:
    """The state of etcd at one moment. `leader` is None once the leader's etcd lease has expired."""

    number: int = 0
    index: int = 0
    term: int = 0
    leader: str | None = None


class EtcdStore:
    """The etcd cluster, as one linearizable store. While `frozen`, it handles and sends nothing."""

    def __init__(self, world: EtcdWorld) -> None:
        self.entries: list[RaftEntry] = []
        self.revision = Revision()
        self.frozen = False
        self.has_log = not world.plan.migration_seconds  # Until it does, the nodes run Raft.
        self.watchers: list[Callable[[Revision], None]] = []
        self._world = world
        self._renewed_at = 0.0

    def migrate(self) -> None:
        """Stop Raft, and continue its log in a term above that of every node."""
        checker = self._world.checker
        machines = self._world.machines.values()
        self._world.trace.add(self._world.now, "migrates", checker.highest_committed)
        for index in range(1, checker.highest_committed + 1):
            known = checker.committed.get(index)
            self.entries.append((known.command, index, known.term) if known else (NO_OP, index, 0))
        term = 1 + max([*checker.leaders, *(machine.status.term for machine in machines)])
        self.has_log = True
        for machine in machines:
            assert isinstance(machine, EtcdMachine)
            machine.leave_raft()
        self._publish(term, None)

    def append(self, command: bytes) -> int:
        """Append an entry and return its index."""
        return self._commit(command, self.revision.term, self.revision.leader)

    def take_over(self, name: str, expected_term: int) -> Revision | None:
        """Make `name` the leader of the next term, and return the result. Return None if the term has changed."""
        if expected_term != self.revision.term:
            return None
        self._world.checker.leaders[expected_term + 1] = name
        self._world.trace.add(self._world.now, "leads", name, expected_term + 1)
        self._commit(NO_OP, expected_term + 1, name)
        self.renew(expected_term + 1)
        return self.revision

    def renew(self, term: int) -> None:
        """Renew the etcd lease of the leader of `term`, unless it has ended."""
        if term == self.revision.term and self.revision.leader is not None:
            self._renewed_at = renewed_at = self._world.now
            self._world.schedule(_LEADER_TTL_SECONDS, ETCD, lambda: self._expire(renewed_at))

    def _expire(self, renewed_at: float) -> None:
        if self.frozen:
            self._world.schedule(_RETRY_SECONDS, ETCD, lambda: self._expire(renewed_at))
        elif renewed_at == self._renewed_at:
            self._publish(self.revision.term, None)

    def _commit(self, command: bytes, term: int, leader: str | None) -> int:
        self.entries.append((command, len(self.entries) + 1, term))
        self._world.checker.on_etcd_commit(self.entries[-1])
        self._world.trace.add(self._world.now, "commits", ETCD, len(self.entries))
        self._publish(term, leader)
        return len(self.entries)

    def _publish(self, term: int, leader: str | None) -> None:
        self.revision = Revision(self.revision.number + 1, len(self.entries), term, leader)
        for watcher in self.watchers:
            watcher(self.revision)


@dataclass(slots=True)
class _Session:
    """The state of one process of an `EtcdMachine`."""

    commit: int  # The highest index that the watch has delivered.
    watched: Revision = field(default_factory=Revision)
    term: int = 0  # 0 until the process has read the term from etcd.
    leader: str | None = None
    won: Revision | None = None  # The result of this process's takeover, until it learns of a later term.
    confirmed_at: float | None = None
    next_request_at: float = 0.0  # The time of the next confirmation, campaign or read of the term.
    inbox: list[Callable[[], None]] = field(default_factory=list)
    waiters: list[tuple[int, Callable[[], None]]] = field(default_factory=list)  # Each waits for an index.


class EtcdMachine(Machine):
    """A machine whose log is in etcd. `member` is None, except before a migration."""

    def __init__(
        self, name: str, world: EtcdWorld, volume: SimulatedVolume, replica: SimulatedReplica, store: EtcdStore
    ) -> None:
        super().__init__(name, world, volume, replica)
        self.watch_stalled = False
        self.store = store
        self._network = world.network
        self._link_rng = Random(f"etcd/{world.plan.seed}/{name}")
        self._session: _Session | None = None
        self._connects_at = 0.0
        store.watchers.append(self._notify)

    @property
    def is_running(self) -> bool:
        """Whether the process is running."""
        return self._session is not None or super().is_running

    @property
    def status(self) -> LogStatus:
        """The status of the log, as this process knows it."""
        session = self._session
        if session is None:
            return super().status
        return LogStatus(session.term, session.leader, session.won is not None, 1, session.commit)

    @property
    def leader_proof(self) -> LeaderProof | None:
        """The latest leadership confirmation. Its commit index follows the watch."""
        session = self._session
        if session is None:
            return super().leader_proof
        if session.won is None or session.confirmed_at is None:
            return None
        return LeaderProof(session.won.term, session.won.index, session.confirmed_at, session.commit)

    def start(self) -> None:
        """Start a new process, whose watch begins after the applied index."""
        if not self.store.has_log:
            super().start()
            return
        self.incarnation += 1
        self.replica.open()
        self._session = _Session(self.replica.applied)
        self.applier.on_start(self.replica.applied)
        self._world.trace.add(self._world.now, "starts", self.name, self.replica.applied)
        self._on_started()

    def stop(self, *, power_lost: bool) -> None:
        """Stop the process immediately."""
        self._session = None
        super().stop(power_lost=power_lost)

    def leave_raft(self) -> None:
        """Close the Raft node of a running process, which keeps its term and its lease until it connects to etcd."""
        self._connects_at = self._world.now + _MAX_SWITCH_SECONDS * self._rng.random() ** 2
        if self.member is not None:
            status = self.status
            self._session = _Session(status.commit, term=status.term, leader=status.leader)
            self.observer.on_stop()
            self.member.core.storage.wal.close()
            self.member = None
            self._network.stop(self.name)
            self._fail_pending_calls()
            self.wake_soon()

    def propose(self, payload: bytes, callback: RequestCallback) -> None:
        """Append an entry. `callback` gets its index once the watch has delivered it, or an error."""
        if not self.store.has_log:
            super().propose(payload, callback)
        elif done := self._track_with_timeout(callback):
            self._request(lambda: self.store.append(REGULAR + payload), lambda index: self._after_watch(index, done))

    def read_index(self, callback: RequestCallback) -> None:
        """Run a barrier. `callback` gets its index once the watch has reached it, or an error."""
        if not self.store.has_log:
            super().read_index(callback)
        elif done := self._track_with_timeout(callback):
            self._request(lambda: self.store.revision.index, lambda index: self._after_watch(index, done))

    def transfer_leadership(self, peer: str | None) -> None:
        """Ask `peer`, or a random node, to take over."""
        if not self.store.has_log:
            super().transfer_leadership(peer)
        elif self.status.is_leader:
            successor = self._world.machines[peer or self._rng.choice(self.peers)]
            assert isinstance(successor, EtcdMachine)
            self._world.schedule(self._world.plan.delay, successor.name, successor.take_over)

    def take_over(self) -> None:
        """Try to become the leader, whether or not the current one is alive."""
        session = self._session
        if session is not None:
            term = session.term
            started_at = self.boottime()
            self._request(lambda: self.store.take_over(self.name, term), lambda won: self._on_takeover(won, started_at))

    def install_snapshot_from(self, source: Machine) -> None:
        """Replace the state with that of a member that is further ahead, as if the entries had been compacted."""
        if self._session is not None and source.is_running and source.replica.applied > self.replica.applied:
            self._world.trace.add(self._world.now, "snapshot", self.name, self.replica.applied, source.replica.applied)
            self.replica.install(source.replica.take_snapshot(source.status.term))
            self.wake_soon()

    # Steps

    def _step(self) -> None:
        session = self._session
        if session is None:
            super()._step()
            return
        if self.hooks:
            self.hooks.before_step()

        inbox = session.inbox
        session.inbox = []
        for handle in inbox:
            handle()

        waiters = session.waiters
        session.waiters = []
        for index, resume in waiters:
            if index <= session.commit:
                resume()
            else:
                session.waiters.append((index, resume))

        if self._world.now >= session.next_request_at:
            self._send_periodic_request(session)
        self.applier.apply(session.commit, lambda first, last: self.store.entries[first - 1 : last])
        self._finish_step()
        self._wake(min(session.next_request_at - self._world.now, CONFIRM_INTERVAL_SECONDS))

    def _send_periodic_request(self, session: _Session) -> None:
        interval = _CAMPAIGN_INTERVAL_SECONDS * self._rng.uniform(0.5, 1.5)
        if not session.watched.number:
            self._request(lambda: self.store.revision, self._on_first_revision)
        if session.won is not None:
            interval = CONFIRM_INTERVAL_SECONDS
            self._confirm(session.won.term)
        elif session.leader is None:
            self.take_over()
        session.next_request_at = self._world.now + interval

    def _on_first_revision(self, revision: Revision) -> None:
        self._learn(revision)
        self._notify(self.store.revision)

    def _confirm(self, term: int) -> None:
        started_at = self.boottime()

        def barrier() -> Revision:
            self.store.renew(term)
            return self.store.revision

        self._request(barrier, lambda revision: self._on_barrier(revision, term, started_at))

    def _on_barrier(self, revision: Revision, term: int, started_at: float) -> None:
        self._learn(revision)
        self._after_watch(revision.index, lambda _: self._record_confirmation(term, started_at))

    def _record_confirmation(self, term: int, started_at: float) -> None:
        session = self._session
        if session is not None and session.won is not None and session.won.term == term:
            session.confirmed_at = max(started_at, session.confirmed_at or started_at)

    def _on_takeover(self, won: Revision | None, started_at: float) -> None:
        """Start to lead. A process leads only in a term that it has won itself, so a term has only one grantor."""
        session = self._session
        if session is not None and won is not None and won.term >= session.term:
            self._learn(won)
            session.won = won
            session.next_request_at = 0.0
            self._on_barrier(won, won.term, started_at)

    def _on_watch(self, revision: Revision) -> None:
        session = self._session
        if session is not None and revision.number > session.watched.number:
            session.watched = revision
            session.commit = max(session.commit, revision.index)
            self._learn(revision)

    def _learn(self, revision: Revision) -> None:
        """Record the term and leader of a revision, and stop leading if the term is a later one."""
        session = self._session
        assert session is not None
        if revision.term > session.term:
            session.term = revision.term
            session.leader = revision.leader
            session.won = session.confirmed_at = None
        elif revision.term == session.term and revision.leader is None:
            session.leader = None

    def _after_watch(self, index: int, done: Callable[[int], None]) -> None:
        assert self._session is not None
        self._session.waiters.append((index, lambda: done(index)))

    # Messages

    def _track_with_timeout(self, callback: RequestCallback) -> RequestCallback | None:
        if done := self._track(callback):
            timeout = LogUnavailable("the etcd request timed out")
            self._world.schedule(_REQUEST_TIMEOUT_SECONDS, self.name, lambda: done(timeout))
        return done

    def _request[T](self, operation: Callable[[], T], on_reply: Callable[[T], None]) -> None:
        """Run `operation` in etcd, and pass its result to `on_reply` in a later step of this process."""
        session = self._session

        def handle() -> None:
            result = operation()
            self._transmit((ETCD, self.name), lambda: self._receive(session, lambda: on_reply(result)))

        if self._world.now >= self._connects_at:
            self._transmit((self.name, ETCD), handle, self._world.plan.etcd_commit_seconds)

    def _notify(self, revision: Revision) -> None:
        """Send a watch event. It covers all earlier ones, so the watch is ordered even if events overtake others."""
        session = self._session

        def deliver() -> None:
            if session is not self._session:
                return
            is_stalled = self.watch_stalled or self._world.now < self._connects_at
            if not (is_stalled or self.store.frozen or self._network.links[ETCD, self.name].cuts):
                self._receive(session, lambda: self._on_watch(revision))
            else:
                self._world.schedule(_RETRY_SECONDS, f"{ETCD}>{self.name}", deliver)

        self._world.schedule(self._delay((ETCD, self.name)), f"{ETCD}>{self.name}", deliver)

    def _transmit(self, pair: tuple[str, str], arrive: Callable[[], None], extra_seconds: float = 0.0) -> None:
        link = self._network.links[pair]

        def deliver() -> None:
            if not (link.cuts or self.store.frozen):
                arrive()
            elif link.buffering or not link.cuts:
                self._world.schedule(_RETRY_SECONDS, link.name, deliver)

        if self._network.faults_stopped or self._link_rng.random() >= self._world.plan.loss_probability:
            self._world.schedule(self._delay(pair) + extra_seconds, link.name, deliver)

    def _delay(self, pair: tuple[str, str]) -> float:
        link = self._network.links[pair]
        return link.delay + (self._world.plan.jitter + link.extra_delay) * self._link_rng.random()

    def _receive(self, session: _Session | None, handle: Callable[[], None]) -> None:
        if session is not None and session is self._session:
            session.inbox.append(handle)
            self.wake_soon()

"""A model of the replicated log and of read leases, with a production state machine for each member.

The model gives only the guarantees of `consensus.leases`. An entry is stable once all lease holders have applied it,
and a result is returned once its entry is stable. A member without a lease can be arbitrarily far behind. A proposal
can be lost, can be overtaken, can outlive its process, and can be committed although its proposer gets an error.
"""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path

from chaos.simulation.intents.events import EventQueue, resolve
from chaos.simulation.replica import CLUSTER
from consensus.errors import LogUnavailable
from consensus.leases import LEASE_SECONDS, NEVER
from consensus.leases.shared_status import LeaseStatus
from consensus.log.port import Entry
from consensus.model.members import Member, Membership
from consensus.state.commands.base import SYSTEM, Actor, Command, CommandResult, Envelope
from consensus.state.commands.cluster import RaiseClusterVersion, RegisterProposer
from consensus.state.commands.codec import encode
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.machine import StateMachine
from consensus.state.read.view import StateReader
from consensus.system import clock
from consensus.version import MAX_CLUSTER_VERSION
from node.cluster.settings import SETTINGS_KIND

_HEARTBEAT_SECONDS = 0.5
_LOSS_PROBABILITY = 0.03  # Of a proposal, and also of its response.
_DELAY_PROBABILITY = 0.1
_MAX_DELAY_SECONDS = 2.0
_ONE_COPY = WriteResources((ResourceWrite(SETTINGS_KIND, "default", b'{"default_copies":1}'),))
_FIRST_ENTRIES = (
    Entry(1, encode(Envelope(0, 0, 0, 1, RegisterProposer("setup")))),
    Entry(2, encode(Envelope(1, 1, 0, 1, RaiseClusterVersion(MAX_CLUSTER_VERSION)))),
    Entry(3, encode(Envelope(1, 2, 0, 1, _ONE_COPY))),  # The model has no transfers.
)


@cache
def initial_state() -> dict[str, bytes]:
    """Return the files of a new state, because creating one takes long."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name) / "state"
        state = StateMachine.open(directory, CLUSTER)
        state.apply(_FIRST_ENTRIES)
        state.checkpoint()
        state.close()
        return {path.name: path.read_bytes() for path in directory.iterdir() if path.is_file()}


class ModelLog:
    """The committed entries, and the leader that grants leases.

    Attributes:
        leaderless_until: Until this time, nothing is committed and no lease is renewed.
        on_result: Called with the command and the result of each entry that takes effect.
    """

    def __init__(self, events: EventQueue) -> None:
        self.entries = list(_FIRST_ENTRIES)
        self.stable = len(self.entries)
        self.membership = Membership("c" * 32, 0, ())
        self.replicas: list[ModelReplica] = []
        self.leaderless_until = 0.0
        self.on_result: Callable[[Command, CommandResult], None] = lambda *_: None
        self._events = events
        self._unreported: dict[int, Command] = {}
        events.later(0.0, self._heartbeat)

    @property
    def has_leader(self) -> bool:
        """Whether there is a leader."""
        return self._events.now >= self.leaderless_until

    def append(self, envelope: Envelope[Command]) -> int:
        """Commit a command, and return its index."""
        index = len(self.entries) + 1
        self._unreported[index] = envelope.command
        self._commit(Entry(index, encode(envelope)))
        return index

    def change_members(self, members: list[Member]) -> None:
        """Commit a new membership."""
        ordered = tuple(sorted(members, key=lambda member: member.name))
        self.membership = Membership(self.membership.cluster_id, self.membership.version + 1, ordered)
        self._commit(Entry(len(self.entries) + 1, self.membership.encode(), is_membership=True))

    def on_applied(self, index: int, result: CommandResult) -> None:
        """Record the result that a member got for an entry."""
        command = self._unreported.pop(index, None)
        if command is not None and result.index == index:  # Otherwise the entry repeats an earlier one.
            self._events.record("entry", index, result.status, result.reason, command)
            self.on_result(command, result)

    def advance_stable(self) -> None:
        """Raise the stable index to the lowest applied index of the lease holders, and publish it."""
        holders = [replica for replica in self.replicas if replica.granted_until > self._events.now]
        stable = min((holder.applied for holder in holders), default=len(self.entries))
        if self.has_leader and stable > self.stable:
            self.stable = stable
            self._replicate()

    def _commit(self, entry: Entry) -> None:
        self.entries.append(entry)
        self._replicate()

    def _replicate(self) -> None:
        for replica in self.replicas:
            is_current = replica.applied == replica.stable == len(self.entries)
            if replica.reaches_leader and not is_current:
                self._events.later(replica.draw_delay(), partial(replica.receive, len(self.entries), self.stable))

    def _heartbeat(self) -> None:
        for replica in self.replicas:
            if replica.reaches_leader:
                replica.on_heartbeat()
        self.advance_stable()
        self._replicate()
        self._events.later(_HEARTBEAT_SECONDS, self._heartbeat)


class ModelReplica:
    """The metadata server of one member. It is the `ProposalChannel` of the member's processes.

    Attributes:
        granted_until: The end of the member's lease as the leader sees it. A crash does not shorten it.
        stable: The highest stable index that the member has learnt.
        cut_off_until: Until this time, the member cannot reach the leader.
        slow_until: Until this time, entries reach the member late.
        proposal_delay_seconds: An additional delay of the member's proposals.
    """

    def __init__(self, member: Member, directory: Path, log: ModelLog, events: EventQueue) -> None:
        self.member = member
        self.directory = directory
        self.granted_until = 0.0
        self.cut_off_until = 0.0
        self.slow_until = 0.0
        self.proposal_delay_seconds = 0.0
        self._log = log
        self._events = events
        self._latency_seconds = events.rng.choice((0.002, 0.04, 0.12))
        self._incarnation = 0
        self.stable = 0
        self._leader_contact_at = events.now
        self._open(len(log.entries))
        log.replicas.append(self)

    @property
    def applied(self) -> int:
        """The applied index."""
        return self._state.applied

    @property
    def is_member(self) -> bool:
        """Whether the newest membership has this member."""
        return any(member.id == self.member.id for member in self._log.membership.members)

    @property
    def reaches_leader(self) -> bool:
        """Whether the member can exchange messages with a leader."""
        return self._log.has_leader and self._events.now >= self.cut_off_until and self.is_member

    def draw_delay(self) -> float:
        """Return the seconds that one message from the leader takes."""
        extra_seconds = _MAX_DELAY_SECONDS if self._events.now < self.slow_until else self._latency_seconds
        return self._latency_seconds + extra_seconds * self._events.rng.random()

    def lose_power(self, lost_entries: int) -> None:
        """Forget the lease and the last entries, because the state is not synced. No process may be running."""
        applied = max(len(_FIRST_ENTRIES), self.applied - lost_entries)
        self.close()
        self._open(applied)

    def close(self) -> None:
        """Close the state."""
        self.reader.close()
        self._state.close()

    # Messages from the leader

    def receive(self, commit: int, stable: int) -> None:
        """Apply the entries up to `commit`, and return the results that are stable."""
        if not self.reaches_leader:
            return
        self._apply(commit)
        self._log.advance_stable()

        self.stable = max(self.stable, stable)
        for index in [index for index in self._waiters if index <= min(self.stable, self.applied)]:
            resolve(self._waiters.pop(index), self._results[index])

    def on_heartbeat(self) -> None:
        """Renew the lease if the member has every stable entry."""
        self._leader_contact_at = self._events.now
        if self.member.lease and self.applied >= self._log.stable:
            self.granted_until = self._lease_until = self._events.now + LEASE_SECONDS

    # Requests from the member's processes

    def lease_status(self) -> LeaseStatus:
        """Return the status that `LeaseReader` needs."""
        return LeaseStatus(
            lease_until=self._lease_until,
            term=1,
            stable=self.stable,
            applied=self.applied,
            generation=self._state.generation,
            incarnation=self._incarnation,
            last_confirmed_at=NEVER,
            last_confirmed_ms=0,
            confirmed_index=0,
            durable=0,
            leader_contact_at=self._leader_contact_at,
            draining=False,
        )

    async def sync(self) -> int:
        """Return a read index once it is applied. Raises LogUnavailable."""
        await asyncio.sleep(self._latency_seconds)
        commit = len(self._log.entries)
        stable = self._log.stable
        await asyncio.sleep(self.draw_delay())
        if not self.reaches_leader:
            raise LogUnavailable("no leader is reachable")
        self.receive(commit, stable)
        return commit

    async def register(self, name: str) -> int:
        """Open a session. Raises LogUnavailable."""
        result = await self.propose(0, 0, 0, RegisterProposer(name))
        return result.index

    async def propose(
        self, proposer: int, sequence: int, acknowledged: int, command: Command, actor: Actor = SYSTEM
    ) -> CommandResult:
        """Send a command to the leader, and return its result once that is stable. Raises LogUnavailable."""
        if not self.reaches_leader:
            raise LogUnavailable("no leader is reachable")
        seconds = self._latency_seconds + self.proposal_delay_seconds
        if self._events.is_fault_due(_DELAY_PROBABILITY):
            seconds += self._events.rng.uniform(0, _MAX_DELAY_SECONDS)

        envelope = Envelope(proposer, sequence, acknowledged, clock.wall_ms(), command, actor, self.member.region)
        result: asyncio.Future[CommandResult] = asyncio.get_running_loop().create_future()
        self._events.later(seconds, partial(self._reach_leader, envelope, result))
        return await result

    def _reach_leader(self, envelope: Envelope[Command], result: asyncio.Future[CommandResult]) -> None:
        if not self._log.has_leader or self._events.is_fault_due(_LOSS_PROBABILITY):
            resolve(result, LogUnavailable("the proposal was lost"))
            return
        self._waiters[self._log.append(envelope)] = result
        if self._events.is_fault_due(_LOSS_PROBABILITY):
            resolve(result, LogUnavailable("the response was lost"))

    def _open(self, applied: int) -> None:
        shutil.rmtree(self.directory, ignore_errors=True)
        self.directory.mkdir(parents=True)
        for name, content in initial_state().items():
            (self.directory / name).write_bytes(content)

        self._state = StateMachine.open(self.directory, CLUSTER)
        self.reader = StateReader(self.directory)
        self._incarnation += 1
        self._lease_until = 0.0
        self._results: dict[int, CommandResult] = {}
        self._waiters: dict[int, asyncio.Future[CommandResult]] = {}
        self._apply(applied)

    def _apply(self, commit: int) -> None:
        if entries := self._log.entries[self.applied : commit]:
            for entry, result in zip(entries, self._state.apply(entries), strict=True):
                self._results[entry.index] = result
                self._log.on_applied(entry.index, result)

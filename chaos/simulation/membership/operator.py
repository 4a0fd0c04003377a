"""The simulated operator, which proposes membership changes and replaces disks.

Many of its proposals are invalid or unsafe, and the leader must refuse those. Nodes are added by the production code,
because a node with an empty disk asks to join. A removed node keeps running until the operator wipes it.

After the faults, the operator gives witnesses and edges their leases back. It asks only a leader that is not a witness,
so a run fails if a witness keeps the leadership.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Protocol

from msgspec.structs import replace

from chaos.simulation.machine import Machine
from chaos.simulation.scenario_steps import ScenarioWorld, current_leader, request_read_index
from consensus.model.members import Member, Membership, Role
from consensus.raft.node import RaftNode

_UNSAFE_WIPE_PROBABILITY = 0.1  # The probability of going ahead with a wipe that destroys the quorum.


class OperatorWorld(ScenarioWorld, Protocol):
    """The parts of the simulated world that the operator uses."""

    def wipe(self, name: str) -> None:
        """Stop a node and erase its disk. It is restarted under the same name after a random delay."""


class Operator:
    """The operator of one run. It starts as soon as it is created."""

    def __init__(self, world: OperatorWorld) -> None:
        self._world = world
        self._members = world.checker.members
        self._rng = Random(f"operator/{world.plan.seed}")
        self._stopped = False
        self._schedule_action()

    def stop(self) -> None:
        """Stop making changes."""
        self._stopped = True

    def has_quorum(self, without: str = "") -> bool:
        """Return whether a majority of the voters still has its disk, in every membership that may take effect."""
        machines = [machine for machine in self._world.machines.values() if machine.name != without]
        nodes = {self._members.node(machine.name) for machine in machines}
        committed = self._members.committed
        newest = [self._members.membership_at(machine.observer.last_entry) for machine in machines]
        possible = [committed]
        for membership in filter(None, newest):
            is_pending = committed is None or membership.version > committed.version
            if is_pending:
                possible.append(membership)
        return all(self._members.is_majority(nodes, membership) for membership in possible)

    def unsettled_nodes(self) -> list[str]:
        """Return the nodes that are not yet members with their final role, and take the next steps towards that."""
        self._wipe_removed()
        leader = current_leader(self._world)
        if leader and self._world.plan.has_limited_roles:
            leader.enqueue(self._restore_lease)

        members = self._members.committed.members if self._members.committed else ()
        settled = {(member.name, member.id) for member in members if member.lease and not member.promote}
        return [name for name in self._world.machines if self._members.node(name) not in settled]

    def _schedule_action(self) -> None:
        self._later(self._rng.expovariate(1 / self._world.plan.mean_change_interval), self._act)

    def _later(self, seconds: float, call: Callable[[], None]) -> None:
        self._world.schedule(seconds, "operator", lambda: None if self._stopped else call())

    def _act(self) -> None:
        actions = (self._propose, self._wipe_any, self._wipe_removed, self._strand_leader, self._transfer_and_propose)
        (action,) = self._rng.choices(actions, weights=(10, 2, 3, 1, 1))
        action()
        self._schedule_action()

    # Proposals

    def _propose(self) -> None:
        """Propose one change, or two in quick succession, on the leader or on any other node."""
        leader = current_leader(self._world)
        machine = leader if leader and self._rng.random() < 0.7 else self._random_machine()
        for _ in range(self._rng.choice((1, 1, 2))):
            machine.enqueue(self._propose_on)

    def _propose_on(self, node: RaftNode) -> None:
        core = node.core
        membership = core.membership if core.is_leader else core.storage.committed_membership(core.commit)
        if membership:
            node.propose(self._random_change(membership), lambda _: None)

    def _random_change(self, old: Membership) -> Membership:
        first = self._rng.choice(old.members)
        second = self._rng.choice(old.members)
        kind = self._rng.choices(("role", "remove", "two roles", "add voter"), (12, 2, 2, 1))[0]
        self._world.trace.add(self._world.now, "change", kind, first.name, second.name, old.version)
        if kind == "remove":
            return old.without(first.name)
        outsiders = [name for name in self._world.machines if old.get(name) is None]
        if kind == "add voter" and outsiders:
            return old.with_member(Member(*self._members.node(outsiders[0]), voter=True))
        new = old.with_member(self._with_other_role(first))
        if kind == "two roles":
            new = replace(new.with_member(self._with_other_role(second)), version=new.version)
        return new

    def _with_other_role(self, member: Member) -> Member:
        plan = self._world.plan
        if not plan.has_limited_roles:
            return member.with_role("learner" if member.voter else "voter")

        roles: list[Role] = ["voter", "voter", "learner", "edge"]
        if member.name == plan.names[-1]:  # A second witness could be refused for ever when it joins again.
            roles += ["witness"] * 3
        return member.with_role(self._rng.choice([role for role in roles if role != member.role]))

    def _restore_lease(self, node: RaftNode) -> None:
        membership = node.core.membership
        if membership is None or not node.core.can_change_membership:
            return

        leads_as_witness = all(voter.name != node.core.local_name for voter in membership.full_voters)
        if leads_as_witness and membership.full_voters:
            return
        for member in membership.members:
            if not member.lease:
                node.propose(membership.with_member(replace(member, lease=True)), lambda _: None)
                return

    def _transfer_and_propose(self) -> None:
        """Move the leadership, and propose changes while the new leader is taking over."""
        successor = self._transfer()
        if successor is not None:
            plan = self._world.plan
            for step in range(3, 7):
                self._later(step * (plan.delay + plan.jitter / 2), lambda: successor.enqueue(self._propose_on))

    def _strand_leader(self) -> None:
        """Move the leadership, leave the old leader connected only to the learners, and read from that side."""
        world = self._world
        leader = current_leader(self._world)
        membership = self._members.committed
        if leader is None or membership is None or self._transfer() is None:
            return

        side = [leader.name, *(member.name for member in membership.members if not member.voter)]
        pairs = [pair for pair in world.network.links if pair[0] not in side and pair[1] in side]
        for pair in pairs:
            world.network.cut(*pair, buffer=True)

        seconds = world.plan.timing.election_min
        for pair in pairs:
            world.schedule(seconds, "operator", partial(world.network.heal, *pair))
        for _ in range(6):
            reader = world.machines[self._rng.choice(side)]
            self._later(seconds * self._rng.random(), partial(request_read_index, world, reader))

    def _transfer(self) -> Machine | None:
        """Ask the leader to hand over to another voter, and return that voter."""
        leader = current_leader(self._world)
        membership = self._members.committed
        if leader is None or not membership:
            return None

        names = [voter.name for voter in membership.voters if voter.name != leader.name]
        if not names:
            return None

        name = self._rng.choice(names)

        def transfer(node: RaftNode) -> None:
            node.move_leader(name)

        leader.enqueue(transfer)
        return self._world.machines[name]

    # Wipes

    def _wipe_any(self) -> None:
        name = self._random_machine().name
        if self.has_quorum(without=name) or self._rng.random() < _UNSAFE_WIPE_PROBABILITY:
            self._wipe(name)

    def _wipe_removed(self) -> None:
        for name, member_id in list(self._members.ids.items()):
            if self._members.committed and self._members.committed.is_removed(member_id):
                self._wipe(name)

    def _wipe(self, name: str) -> None:
        """Wipe a node, unless no other one has a log, because nothing would create the cluster again."""
        others = [machine for machine in self._world.machines.values() if machine.name != name]
        if any(machine.observer.last_entry[0] > 1 for machine in others):
            self._world.wipe(name)

    def _random_machine(self) -> Machine:
        return self._rng.choice(list(self._world.machines.values()))

"""Derives the voters from the observed log entries, and checks each membership change.

It never asks a member for its membership, so it also detects a member that uses the wrong one.
"""

from __future__ import annotations

from collections.abc import Sequence

from chaos.simulation.storage_monitor import EntryId
from consensus.model.members import Membership
from consensus.raft.storage import MEMBERSHIP, RaftEntry

NodeId = tuple[str, str]  # (name, member id). A wiped node keeps its name and gets a new id.


class InvariantViolation(Exception):
    """An invariant was violated."""

    def __init__(self, invariant: str, detail: str) -> None:
        super().__init__(f"{invariant}: {detail}")
        self.invariant = invariant
        self.detail = detail


class MembershipChecker:
    """The membership as of each observed entry.

    Attributes:
        ids: The current member id of each name. It is "" until the node has started.
        committed: The newest committed membership.
        changes: The number of committed changes.
    """

    def __init__(self, names: Sequence[str]) -> None:
        self.ids = dict.fromkeys(names, "")
        self.committed: Membership | None = None
        self.changes = 0
        # For each entry, the membership in effect and the index of the entry that last changed it.
        self._memberships: dict[EntryId, tuple[Membership | None, int]] = {}
        self._acked: dict[NodeId, int] = {}
        self._commit = 0
        self._committed_terms: set[int] = set()

    def node(self, name: str) -> NodeId:
        """Return the node that has this name now."""
        return name, self.ids[name]

    def on_start(self, name: str, member_id: str) -> None:
        """Record the id with which a node has started."""
        self.ids[name] = member_id

    def on_ack(self, name: str, index: int) -> None:
        """Record that a node has acknowledged the entries up to `index`."""
        self._acked[self.node(name)] = max(index, self._acked.get(self.node(name), 0))

    def membership_at(self, entry: EntryId) -> Membership | None:
        """Return the membership that is in effect in a log that ends with `entry`."""
        return self._memberships.get(entry, (None, 0))[0]

    def voters(self, membership: Membership | None) -> set[NodeId]:
        """Return the voters of a membership."""
        if membership is None:
            return set()
        return {(voter.name, voter.id) for voter in membership.voters}

    def is_majority(self, nodes: set[NodeId], membership: Membership | None) -> bool:
        """Return whether `nodes` include a majority of the voters."""
        voters = self.voters(membership)
        return 2 * len(voters & nodes) > len(voters)

    def on_new_entry(self, entry: RaftEntry, prev_term: int | None) -> None:
        """Record an entry that no log has had before, and check it if it changes the membership."""
        command, index, term = entry
        old, changed_at = self._memberships.get((index - 1, prev_term or 0), (None, 0))
        new = Membership.decode(command[1:]) if command[:1] == MEMBERSHIP else old
        if new is not None and (old is None or new.version != old.version):
            if term:  # The entry that creates the cluster has no leader.
                self._check_change(old, new, (index, term), changed_at)
            changed_at = index
        self._memberships[index, term] = new, changed_at

    def on_commit(self, index: int, term: int) -> None:
        """Record that an entry is committed for the first time."""
        self._committed_terms.add(term)
        if index > self._commit:
            self._commit = index
            self.committed, changed_at = self._memberships.get((index, term), (None, 0))
            self.changes += changed_at == index

    def _check_change(self, old: Membership | None, new: Membership, entry: EntryId, previous_index: int) -> None:
        before = self.voters(old)
        after = self.voters(new)
        index, term = entry
        detail = f"entry {index} of term {term} changes the voters from {sorted(before)} to {sorted(after)}"
        if term not in self._committed_terms:
            raise InvariantViolation("a leader commits in its term before it changes the members", detail)
        if previous_index > self._commit:
            raise InvariantViolation("at most one membership change is uncommitted", detail)
        if len(before ^ after) > (1 if old else 0):
            raise InvariantViolation("a change adds or removes at most one voter", detail)

        for node in after - before:
            if old is None or node not in {(member.name, member.id) for member in old.members}:
                raise InvariantViolation("new voters were learners", detail)
            if self._acked.get(node, 0) < previous_index:
                raise InvariantViolation("new voters have caught up", detail)

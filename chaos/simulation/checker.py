"""Checks the invariants of the replicated log against observations, in the order in which they were made.

The checker does no I/O and reads no clock, so the same observations always give the same verdict.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from chaos.simulation.membership.checker import InvariantViolation, MembershipChecker, NodeId
from chaos.simulation.storage_monitor import EntryId
from consensus.raft.storage import RaftEntry
from consensus.state.commands.base import CommandResult, ResultStatus
from consensus.transport.port import Message

__all__ = ["InvariantViolation", "RaftChecker"]


@dataclass(frozen=True, slots=True)
class CommittedEntry:
    command: bytes
    term: int  # The term of the entry.
    committed_in_term: int  # The term of the member that first reported the entry as committed.


@dataclass(slots=True)
class _Acknowledgement:
    """An entry that a member has claimed to store, by acknowledging or committing it in some term."""

    index: int
    entry_term: int
    acked_in_term: int


class _ObservedEntry(NamedTuple):
    prev_term: int | None  # None if the member no longer had the previous entry.
    command: bytes

    def contradicts(self, other: _ObservedEntry) -> bool:
        knows_both_terms = self.prev_term is not None and other.prev_term is not None
        return self.command != other.command or (knows_both_terms and self.prev_term != other.prev_term)


class RaftChecker:
    """The checker of the Raft invariants. It raises `InvariantViolation` at the observation that violates one."""

    def __init__(self, names: Sequence[str]) -> None:
        self.members = MembershipChecker(names)
        self.committed: dict[int, CommittedEntry] = {}
        self.highest_committed = 0  # The highest index that any member has committed.
        self.acknowledged: dict[bytes, int] = {}
        self.highest_acknowledged = 0  # The highest index that was acknowledged to a client.
        self.leaders: dict[int, str] = {}
        self.transfers: set[tuple[str, int]] = set()  # The (candidate, term) of each election for a transfer.
        self._entries: dict[EntryId, _ObservedEntry] = {}
        self._votes: dict[int, dict[NodeId, str]] = {}  # The candidate that each node voted for, by term.
        self._terms: dict[str, int] = {}
        self._acks: dict[str, _Acknowledgement] = {}
        self._applied: dict[tuple[int, int], int] = {}
        self._last_sent: dict[tuple[str, str], tuple[int, int]] = {}  # (leader, follower) -> (term, highest index sent)

    def on_wipe(self, member: str) -> None:
        """Record that a node has lost its disk. The next node with its name has made no promises."""
        self.members.ids[member] = "wiped"
        self._terms.pop(member, None)
        self._acks.pop(member, None)

    def on_send(self, member: str, receiver: str, message: Message, claimed_entries: dict[int, int]) -> None:
        """Record a message that a member sent.

        If the message claims that the member stores an entry, `claimed_entries` maps the index of that entry to its
        term.
        """
        kind = message["type"]
        term = message["term"]
        if kind == "response_vote":
            self._record_vote(member, term, receiver)
        elif kind == "request_vote":
            self._record_vote(member, term, member)
            if message["transfer"]:
                self.transfers.add((member, term))
        elif kind == "append_entries" and message.get("entries"):
            self._check_no_resend(member, receiver, term, message["entries"])
        for index, entry_term in claimed_entries.items():
            self._record_ack(member, _Acknowledgement(index, entry_term, term))
        if kind in {"request_vote", "pre_vote", "append_entries"}:  # Other message types may carry an earlier term.
            self.on_term(member, term)

    def check_ack(self, member: str, index: int, term: int, expected: int | None) -> None:
        """Check that an acknowledged entry has the same term on the follower (`term`) and on the leader (`expected`).

        `expected` is None if the recipient of the acknowledgement is no longer the leader.
        """
        if expected is not None and term != expected:
            detail = f"{member} acknowledged entry {index} of term {expected}, but its own entry has term {term}"
            raise InvariantViolation("acknowledgements match the leader's log", detail)

    def on_resend_request(self, member: str, leader: str) -> None:
        """Record that a member reported missing entries to the leader, which may now resend them."""
        self._last_sent.pop((leader, member), None)

    def check_vote(self, member: str, seconds: float, min_seconds: float) -> None:
        """Check that a member did not vote within `min_seconds` of its last contact with a leader.

        The member granted a vote or pre-vote `seconds` after that contact. Votes for a leadership transfer are exempt.
        """
        if seconds < min_seconds:
            detail = f"{member} voted {seconds:.3f} s after its last contact with a leader"
            raise InvariantViolation("members with an active leader do not vote", detail)

    def on_term(self, member: str, term: int) -> None:
        """Record a member's current term, and check that it has not decreased."""
        if term < self._terms.get(member, 0):
            raise InvariantViolation(
                "terms never decrease", f"{member} was in term {self._terms[member]}, now in {term}"
            )
        self._terms[member] = term

    def on_leader(self, member: str, term: int, log: dict[int, int | None], last: EntryId) -> None:
        """Check a newly elected leader, whose log ends with `last`.

        `log` maps each committed index that it should have to its entry's term.
        """
        leader = self.leaders.setdefault(term, member)
        if leader != member:
            raise InvariantViolation(
                "at most one leader per term", f"{leader} and {member} are both leader in term {term}"
            )

        node = self.members.node(member)
        membership = self.members.membership_at(last)
        if node not in self.members.voters(membership):
            raise InvariantViolation("leaders are voters", f"{member} became leader in term {term}")

        voters = {node, *(voter for voter, candidate in self._votes.get(term, {}).items() if candidate == member)}
        if not self.members.is_majority(voters, membership):
            detail = f"{member} became leader in term {term} with only the votes of {sorted(voters)}"
            raise InvariantViolation("leaders are elected by a majority", detail)

        for index, entry_term in log.items():
            known = self.committed[index]
            if known.committed_in_term < term and entry_term != known.term:
                raise InvariantViolation(
                    "leaders have all committed entries",
                    f"{member} is leader in term {term} and its entry {index} has term {entry_term}, but an entry "
                    f"of term {known.term} was committed there in term {known.committed_in_term}",
                )

    def on_append(self, member: str, entries: Iterable[RaftEntry], prev_term: int | None) -> None:
        """Check entries that were appended to a member's log, in order, against the Log Matching property.

        `prev_term` is the term of the entry before them, or None if the member no longer has that entry.
        """
        for command, index, term in entries:
            known = self._entries.get((index, term))
            if known is None:
                self._entries[index, term] = _ObservedEntry(prev_term, command)
                self.members.on_new_entry((command, index, term), prev_term)
            elif known.contradicts(_ObservedEntry(prev_term, command)):
                detail = f"entry {index} of term {term} on {member} differs from the one that was observed earlier"
                raise InvariantViolation("logs match", detail)
            prev_term = term

    def on_truncate(self, member: str, last: int, term: int) -> None:
        """Check that a running member in `term` was allowed to remove the entries after `last`."""
        ack = self._acks.get(member)
        if ack and ack.index > last:
            if ack.acked_in_term >= term:
                raise InvariantViolation(
                    "acknowledged entries are not truncated",
                    f"{member} truncated its log after {last} in term {term}, but had acknowledged {ack.index}",
                )
            ack.index = last
            ack.entry_term = -1

    def check_recovered_entries(
        self, member: str, recovered: set[EntryId], maybe_on_disk: set[EntryId]
    ) -> set[EntryId]:
        """Check the entries that a new process found on disk, and return them as the new set of possible entries."""
        if reappeared := recovered - maybe_on_disk:
            detail = f"{member} restarted with the entry {sorted(reappeared)[0]}, which it had removed or lost"
            raise InvariantViolation("removed entries do not reappear", detail)
        return recovered

    def check_restart(self, member: str, first: int, last: int, term_of: dict[int, int | None]) -> None:
        """Check that a member that restarted with the entries `first` to `last` still has what it acknowledged.

        `term_of` maps the member's highest acknowledged index to the term of the entry that is now at that index.
        """
        ack = self._acks.get(member)
        if ack is None:
            return
        if ack.index > last:
            raise InvariantViolation(
                "acknowledged entries are durable",
                f"{member} acknowledged entry {ack.index} in term {ack.acked_in_term}, but after a restart its "
                f"log ends at {last}",
            )

        actual_term = term_of.get(ack.index)
        if ack.index >= first and ack.entry_term >= 0 and actual_term != ack.entry_term:
            raise InvariantViolation(
                "acknowledged entries are durable",
                f"{member} acknowledged entry {ack.index} of term {ack.entry_term}, but after a restart "
                f"that entry has term {actual_term}",
            )

    def acked_index(self, member: str) -> int:
        """Return the highest index that the member has claimed to store."""
        ack = self._acks.get(member)
        return ack.index if ack else 0

    def on_commit(self, member: str, term: int, entries: list[RaftEntry], holders: set[NodeId], last: EntryId) -> None:
        """Check entries that a member committed in `term`.

        `holders` are the nodes that store the last of them, and the member's log ends with `last`.
        """
        membership = self.members.membership_at(last)
        # A follower may lack the membership under which its leader committed the entries.
        knows_voters = membership is None or self.leaders.get(term) == member
        is_new = entries and entries[-1][1] > self.highest_committed
        if is_new and knows_voters and not self.members.is_majority(holders, membership):
            detail = f"{member} committed entry {entries[-1][1]}, which is stored only on {sorted(holders)}"
            raise InvariantViolation("committed entries are stored on a majority", detail)

        for command, index, entry_term in entries:
            known = self.committed.get(index)
            if known is None:
                self.committed[index] = CommittedEntry(command, entry_term, term)
                self.highest_committed = max(self.highest_committed, index)
                self.members.on_commit(index, entry_term)
            elif (known.command, known.term) != (command, entry_term):
                raise InvariantViolation(
                    "at most one committed entry per index",
                    f"{member} committed an entry of term {entry_term} at {index}, but a different entry of term "
                    f"{known.term} was already committed there",
                )
            self._record_ack(member, _Acknowledgement(index, entry_term, term))

    def on_etcd_commit(self, entry: RaftEntry) -> None:
        """Record an entry that the model of etcd has committed."""
        command, self.highest_committed, term = entry
        self.committed[self.highest_committed] = CommittedEntry(command, term, term)

    def on_client_ack(self, member: str, payload: bytes, index: int) -> None:
        """Check that a proposal that was acknowledged to a client as entry `index` is committed at that index."""
        known = self.committed.get(index)
        if known is None or known.command[1:] != payload:
            actual = f"{known.command[1:20]!r}" if known else "nothing"
            detail = f"{member} acknowledged {payload[:19]!r} at index {index}, but {actual} is committed there"
            raise InvariantViolation("acknowledged proposals are committed", detail)
        self.acknowledged[payload] = index
        self.highest_acknowledged = max(self.highest_acknowledged, index)

    def check_read_index(self, member: str, index: int, min_index: int) -> None:
        """Check a read index against `min_index`, the highest index acknowledged before the read started."""
        if index < min_index:
            detail = f"{member} returned read index {index}, but {min_index} was acknowledged before the read started"
            raise InvariantViolation("reads see acknowledged writes", detail)

    def on_apply(self, member: str, request: tuple[int, int], index: int, result: CommandResult) -> None:
        """Check that a request, which a member applied at `index`, did not also take effect at another index."""
        if result.status is not ResultStatus.DONE or result.index != index or not request[0]:
            return
        first = self._applied.setdefault(request, index)
        if first != index:
            detail = f"{member} applied request {request} at both {first} and {index}"
            raise InvariantViolation("requests are applied at most once", detail)

    def check_final_state(self, logs: dict[str, dict[int, RaftEntry]], hashes: dict[str, tuple[int, str]]) -> None:
        """Check the final logs and states after the cluster has recovered.

        `logs` has the committed entries of each member, and `hashes` has its applied index and state hash.
        """
        for payload, index in self.acknowledged.items():
            for member, log in logs.items():
                is_compacted = index < min(log, default=self.highest_committed + 1)
                command = log[index][0] if index in log else None
                if not is_compacted and (command is None or command[1:] != payload):
                    detail = f"{member} is missing {payload[:19]!r} at index {index}"
                    raise InvariantViolation("acknowledged proposals are never lost", detail)

        by_applied: dict[int, tuple[str, str]] = {}
        for member, (applied_index, state_hash) in hashes.items():
            other, expected = by_applied.setdefault(applied_index, (member, state_hash))
            if state_hash != expected:
                raise InvariantViolation(
                    "states are equal", f"{member} and {other} differ at applied index {applied_index}"
                )

    def _check_no_resend(self, leader: str, receiver: str, term: int, entries: list[RaftEntry]) -> None:
        _, first_index, _ = entries[0]
        _, last_index, _ = entries[-1]
        sent_term, sent_index = self._last_sent.get((leader, receiver), (0, 0))
        if sent_term == term and first_index <= sent_index:
            detail = f"{leader} resent entry {first_index} to {receiver} after sending entries up to {sent_index}"
            raise InvariantViolation("entries are resent only on request", detail)
        self._last_sent[leader, receiver] = term, last_index

    def _record_vote(self, member: str, term: int, candidate: str) -> None:
        voted_for = self._votes.setdefault(term, {}).setdefault(self.members.node(member), candidate)
        if voted_for != candidate:
            detail = f"{member} voted for both {voted_for} and {candidate} in term {term}"
            raise InvariantViolation("at most one vote per term", detail)

    def _record_ack(self, member: str, ack: _Acknowledgement) -> None:
        self.members.on_ack(member, ack.index)
        known = self._acks.get(member)
        if known is None or ack.index >= known.index:
            self._acks[member] = ack

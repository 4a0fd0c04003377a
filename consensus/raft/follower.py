"""The follower role: handling of AppendEntries.

A follower checks that its log matches the leader's before it accepts entries or a commit index, and syncs entries
before it acknowledges them. This code replaces pysyncobj's AppendEntries handler completely. It only keeps pysyncobj's
role, term, election deadline and commit index up to date.
"""

from __future__ import annotations

from typing import Any

from consensus.errors import LogFull, MemberHalted
from consensus.model.members import Membership, has_two_leaders_in_a_term
from consensus.raft.base import RaftBase
from consensus.raft.messages import AppendEntries, StaleTerm
from consensus.raft.pysyncobj_pin import Node, RaftRole, now
from consensus.transport.port import Message


class Follower(RaftBase):
    """The follower role. Acknowledgements are queued and sent together after a single sync."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.snapshot_source: str | None = None  # The leader that has compacted entries that this member needs.
        self._acks: list[tuple[str, Message]] = []
        self._known_commit = 0  # The commit index of the received entries, which may not be synced yet.
        super().__init__(*args, **kwargs)

    def apply_snapshot(self, base: int, term: int, membership: Membership | None = None) -> None:
        """Continue from an installed snapshot that ends at entry `base` and holds `membership`.

        The log is kept if it matches that entry.
        """
        self._acks = []
        # A log that is already compacted beyond `base` covers everything in the snapshot.
        if base >= self.storage.first_index and self.storage.term(base) != term:
            self.storage.apply_snapshot(base, term, membership)
            self.update_membership()
            self.set_role(RaftRole.FOLLOWER)  # A candidate must not count its votes against the new voters.
        self._known_commit = max(self._known_commit, base)
        self.snapshot_source = None
        self._advance_commit()

    def flush_acks(self) -> None:
        """Sync the entries received since the last call, then send the queued acknowledgements."""
        acks, self._acks = self._acks, []  # If the sync fails, none of them is sent.
        try:
            self.storage.flush()
        except LogFull:
            # The storage has dropped the unsynced entries, so they must not count as committed. The leader will resend
            # them.
            self._known_commit = min(self._known_commit, self.storage.last_index)
            raise

        self._advance_commit()
        for peer, ack in acks:
            # An acknowledgement from an older term may refer to entries that have since been truncated.
            if ack["term"] == self.term:
                self.send(peer, ack)

    def on_append_entries(self, node: Node, message: AppendEntries) -> None:
        """Handle an AppendEntries message: new entries, a heartbeat, or notice that a snapshot may be needed.

        Raises:
            MemberHalted: the leader's log contradicts entries that this member has committed.
        """
        self._check_history(node, message)
        if message.term < self.term:
            self.send(node.id, {"type": "stale", "term": self.term})
            return
        if message.term == self.term and self.is_leader:
            raise ValueError("received entries from a second leader in this term")
        self._become_follower(node, message.term)

        if message.prev_index is None:
            # The leader has compacted the entries that it would send next. A snapshot may have been installed here
            # while the message was in flight, so check whether one is still needed.
            self.snapshot_source = node.id if self.commit < message.first else None
            # Resume from the commit index. Later entries may come from a deposed leader, and may extend beyond the
            # current leader's log.
            self._queue_ack(node, message, self.commit + 1, success=False, reset=True)
            return

        self.snapshot_source = None
        try:
            self._append_entries(node, message, message.prev_index)
        finally:
            self.update_membership()

    def on_stale(self, _: Node, message: StaleTerm) -> None:
        """Become a follower in the newer term, after a peer has rejected this member's term as stale."""
        if message.term > self.term:
            self.set_term(message.term, None)
            self.set_role(RaftRole.FOLLOWER)
            self.leader_node = None

    def _check_history(self, node: Node, message: AppendEntries) -> None:
        # A leader has every committed entry. A deposed one agrees at least on the entries that it has committed.
        # A snapshot can hold entries of a term that this member has not reached yet.
        is_current = message.term >= max(self.term, self.storage.term(self.commit) or 0)
        index = self.commit if is_current else min(self.commit, message.commit_index)
        if self.contradicts(message, index):
            raise MemberHalted(
                "diverged",
                f"this member has committed entry {index}, which the log of the leader {node.id} contradicts: the disk "
                "of a voter has been rolled back, and this member may have writes that the cluster has lost",
            )
        if is_current and self.membership and has_two_leaders_in_a_term(self.membership.terms, message.terms):
            # Entries of the two leaders have the same index and term, so log matching would not replace them.
            raise MemberHalted(
                "diverged",
                f"this member and the leader {node.id} have entries from different leaders of the same term: the disk "
                "of a voter has been rolled back, and this member may have writes that the cluster has lost",
            )

    def _become_follower(self, node: Node, term: int) -> None:
        self._last_leader_contact = now()
        self.last_round_at = self._boottime()
        self._has_timed_out = False
        if term > self.term:
            self.is_transfer_target = False
            self.set_term(term, None)
        if not self.is_transfer_target:
            self.election_deadline = now() + self.random_election_timeout()
        self.leader_node = node
        self.set_role(RaftRole.FOLLOWER)

    def _append_entries(self, node: Node, message: AppendEntries, prev_index: int) -> None:
        entries = message.entries
        if prev_index > self.commit and self.storage.term(prev_index) != message.prev_term:
            self._queue_ack(node, message, self._next_index_hint(prev_index), success=False, reset=True)
            return

        # Up to the commit index, every leader's log matches this one.
        matched_index = max(prev_index, min(self.commit, prev_index + len(entries)))
        for command, index, term in entries:
            if index <= self.commit:
                continue
            if self.storage.term(index) not in {None, term}:
                self.storage.truncate(index - 1)
            if index > self.storage.last_index:
                self.storage.add(command, index, term)
            matched_index = index

        if entries or not message.quiet:
            self._queue_ack(node, message, matched_index + 1, success=True, reset=False)
        self._known_commit = max(self._known_commit, min(message.commit_index, matched_index))

    def _advance_commit(self) -> None:
        if self._known_commit > self.commit:
            self.set_commit(self._known_commit)

    def _next_index_hint(self, prev_index: int) -> int:
        """Return the index from which the leader should resend after a mismatch at `prev_index`."""
        if prev_index > self.storage.last_index:
            return self.storage.last_index + 1
        term = self.storage.term(prev_index)
        while prev_index > self.commit + 1 and self.storage.term(prev_index - 1) == term:
            prev_index -= 1
        return prev_index

    def _queue_ack(self, node: Node, message: AppendEntries, next_index: int, *, success: bool, reset: bool) -> None:
        ack = {
            "type": "next_node_idx",
            "term": self.term,
            "next_node_idx": next_index,
            "success": success,
            "reset": reset,
            "round": message.round,
            "number": message.number,
        }
        self._acks.append((node.id, ack))

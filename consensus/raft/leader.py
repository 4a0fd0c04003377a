"""The leader role: replicating entries, advancing the commit index and confirming leadership.

This code replaces pysyncobj's replication, commit rule and leader tick. pysyncobj still holds the next and match
indexes, and carries out leadership transfers. Learners count towards no quorum, so they take no part in most
rounds. They receive new entries together with the commit index, and fewer heartbeats.
"""

from __future__ import annotations

from collections import deque
from typing import Any, NamedTuple

from msgspec.structs import replace

from consensus.log.port import LeaderProof
from consensus.model.members import MAX_TERMS, Membership, TermStart
from consensus.raft.base import RaftBase
from consensus.raft.messages import AppendResponse
from consensus.raft.pysyncobj_pin import Node, RaftRole, now
from consensus.raft.storage import MEMBERSHIP, RaftEntry

LEARNER_HEARTBEAT_SECONDS = 0.25  # A quarter of the shortest election timeout.

_BATCH_BYTES = 1024 * 1024
_BATCH_ENTRIES = 4096
_MAX_BATCHES_PER_PEER = 16  # Batches sent to one member before the leader moves on to the next.
_MAX_UNCONFIRMED_ROUNDS = 4096  # The number of rounds whose start times are kept.


class _RoundStart(NamedTuple):
    round: int
    started_at: float


class Leader(RaftBase):
    """The leader role.

    Each broadcast of AppendEntries is a numbered *round*, and every acknowledgement carries its term and round number.
    Once a majority has acknowledged a round, leadership is confirmed as of the start of that round. Start times are
    read from `boottime`, the clock that leases use.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.round = 0
        # The starts of the latest confirmed round and of the unconfirmed rounds after it.
        self._round_starts: deque[_RoundStart] = deque()
        self._acked_round: dict[str, int] = {}
        self._confirmed_round = 0  # A confirmed round stays confirmed when a voter is added.
        self._message_number = 0  # Numbers the AppendEntries messages, across all followers.
        self._proposals_paused_until = float("-inf")
        self._witness_transfer_at = float("-inf")  # The earliest time of a witness's next attempt to hand over.
        self._reset_at: dict[str, int] = {}
        self._learner_heartbeat_at: dict[str, float] = {}  # The time at which each learner's next heartbeat is due.
        super().__init__(*args, **kwargs)

    @property
    def accepts_proposals(self) -> bool:
        """Whether this member is the leader, is not transferring leadership, and has no cut-over to etcd in its log."""
        is_cut_over = self.membership is not None and self.membership.uses_etcd
        return self.is_leader and now() >= self._proposals_paused_until and not is_cut_over

    @property
    def has_committed_in_term(self) -> bool:
        """Whether this member is the leader and has committed an entry in its own term.

        Only then does `commit` cover everything that was acknowledged in earlier terms, which reads require.
        """
        return self.is_leader and self.term_start_index is not None and self.commit >= self.term_start_index

    def is_round_confirmed(self, round: int, requester: str | None = None) -> bool:
        """Return whether a majority has acknowledged this round, or a later one, in this term.

        If so, no other member had taken over as leader when the round started. `requester` counts as having
        acknowledged the round. It is a follower whose read request in this term shows that it still followed this
        leader after the read began.
        """
        responders = {peer for peer, acked in self._acked_round.items() if acked >= round}
        if requester is not None:
            responders.add(requester)
        return self.is_majority(responders)

    @property
    def leader_proof(self) -> LeaderProof | None:
        """The latest leadership confirmation, or None if there is none.

        It gives the last time at which a majority is known to have been in this term. The acknowledgements that commit
        an entry also confirm the round that carried it.
        """
        if not self.has_committed_in_term or not self._round_starts:
            return None
        assert self.term_start_index is not None
        round_number, started_at = self._round_starts[0]
        if round_number > self._confirmed_round:
            return None
        return LeaderProof(self.term, self.term_start_index, started_at, self.commit, self.predecessors_silent_since)

    def match_index(self, peer: str) -> int:
        """Return the index up to which a peer has acknowledged this leader's log."""
        return self.match_indexes[Node(peer)]

    def silent_seconds(self, peer: str) -> float:
        """Return the time since a peer last responded, or since this leader started to replicate to it."""
        return now() - self.last_response_at[Node(peer)]

    def is_responding(self, peer: str) -> bool:
        """Return whether a peer is connected, and has responded to this leader within the election timeout."""
        is_connected = Node(peer) in self.connected_nodes
        return is_connected and peer in self._acked_round and self.silent_seconds(peer) < self._timing.election_min

    def add(self, command: bytes) -> tuple[int, int]:
        """Append an entry locally and return its (index, term). The entry is not yet synced or sent."""
        index = self.storage.last_index + 1
        self.storage.add(command, index, self.term)
        return index, self.term

    def add_membership(self, membership: Membership) -> tuple[int, int]:
        """Append a membership entry without any checks, start using it, and return its (index, term)."""
        terms = self.membership.terms if self.membership else ()
        previous = self.peers
        if not terms or terms[-1].term != self.term:
            start = TermStart(self.storage.last_index + 1, self.term, int(self._random_fraction() * 2**52))
            terms = (*terms, start)[-MAX_TERMS:]

        index, term = self.add(MEMBERSHIP + replace(membership, terms=terms).encode())
        self.update_membership()
        for name, member in self.peers.items():
            if name not in previous or previous[name].id != member.id:
                self._reset_progress(name, index)
        return index, term

    def broadcast(self) -> None:
        """Start a new round: send each follower its missing entries, or a heartbeat if it has them all."""
        if self.is_leader:
            self.start_round()

    def broadcast_commit(self) -> None:
        """Send the commit index to all followers without starting a round.

        A follower acknowledges this message only if it also carries entries or does not match its log.
        """
        for node in self._followers():
            self._replicate(node, quiet=True)

    def next_deadline(self) -> float:
        """Add the next heartbeat, and the times at which silent peers stop counting towards the quorum."""
        if not self.is_leader:
            return super().next_deadline()

        timeout = self._timing.check_quorum_timeout
        cutoff = self.inbox_drained_at - timeout
        expiries = [time + timeout for time in self.last_response_at.values() if time > cutoff]
        return min(super().next_deadline(), self.next_heartbeat_at, *expiries)

    def tick(self) -> None:
        """Advance the commit index, check the quorum and send heartbeats.

        On a non-leader, run pysyncobj's tick. The leader does not use pysyncobj's tick, which would scan every
        uncommitted entry.
        """
        if not self.is_leader:
            super().tick()
            return

        self.storage.flush()
        match_indexes = sorted([*(self.match_indexes[node] for node in self.other_voters), self.storage.last_index])
        quorum_index = match_indexes[-(len(match_indexes) // 2 + 1)]  # The highest index that a majority has stored.
        if quorum_index > self.commit and self.storage.term(quorum_index) == self.term:
            self.set_commit(quorum_index)
            for name in self._acked_round.keys() & self.peers.keys():
                self._record_progress(name)

        cutoff = min(now(), self.inbox_drained_at) - self._timing.check_quorum_timeout
        if not self.is_majority(node.id for node, time in self.last_response_at.items() if time > cutoff):
            self.step_down()
        elif now() > self.next_heartbeat_at:
            self.broadcast()
        self._hand_over_if_witness()

    def _hand_over_if_witness(self) -> None:
        """Pass a witness's leadership on. It must be able to win an election, because it may have the longest log."""
        is_witness = self.local_member is not None and self.local_member.role == "witness"
        if not is_witness or not self.has_committed_in_term or now() < self._witness_transfer_at:
            return

        successor = self._caught_up_full_voter()
        if successor and self.transfer_leadership(successor):
            # Proposals pause during each attempt, so a successor that cannot win must not cause one after another.
            self._witness_transfer_at = now() + self._timing.election_max

    def _caught_up_full_voter(self) -> str | None:
        """Return the responding voter with the longest log that has all committed entries and is not a witness."""
        names = [name for name, member in self.peers.items() if member.role == "voter" and self.is_responding(name)]
        caught_up = [name for name in names if self.match_index(name) >= self.commit]
        return max(caught_up, key=self.match_index, default=None)

    def transfer_leadership(self, peer: str | None) -> bool:
        """Start a leadership transfer to `peer`, or to the most up-to-date follower if `peer` is None.

        Return False if the transfer cannot start yet because the target has not caught up. The leader pauses proposals
        for a short time, so that the target catches up and no other log is newer when it runs for election. Proposals
        are not paused for a named peer that is unresponsive or far behind.
        """
        has_witness = any(member.role == "witness" for member in self.peers.values())
        if peer is None and self.is_leader and has_witness:  # A witness could hand the leadership straight back.
            peer = self._caught_up_full_voter()
            if peer is None:
                return False
        if peer and not self._is_transfer_candidate(Node(peer)):
            return False
        if self.is_leader:
            self._proposals_paused_until = now() + self._timing.election_min / 2
        return self.send_timeout_now(peer)

    def _is_transfer_candidate(self, node: Node) -> bool:
        is_active = self.last_response_at.get(node, float("-inf")) > now() - self._timing.check_quorum_timeout
        lag = self.storage.last_index - self.match_indexes.get(node, 0)
        return node in self.other_voters and is_active and lag <= _BATCH_ENTRIES

    def on_next_node_idx(self, node: Node, message: AppendResponse) -> None:
        """Handle an AppendEntries response: an acknowledgement, or a rejection with the index to resend from."""
        if message.term != self.term or not self.is_leader or not self.is_from_member(node.id, message):
            return
        if not 1 <= message.next_node_idx <= self.storage.last_index + 1:
            raise ValueError("the acknowledged index is outside the leader's log")

        self._acked_round[node.id] = max(self._acked_round.get(node.id, 0), min(message.round, self.round))
        self._prune_round_starts()
        self.last_response_at[node] = now()
        next_indexes = self.next_indexes
        match_indexes = self.match_indexes
        if message.success:
            match_indexes[node] = max(match_indexes[node], message.next_node_idx - 1)
            next_indexes[node] = max(next_indexes[node], message.next_node_idx)
            self._record_progress(node.id)
        elif message.reset and message.number > self._reset_at.get(node.id, 0):
            self._reset_at[node.id] = self._message_number
            next_indexes[node] = max(message.next_node_idx, match_indexes[node] + 1)

    def _record_progress(self, peer: str) -> None:
        self.record_position(self.peers[peer].id, self.term, min(self.match_index(peer), self.commit))

    def _reset_progress(self, peer: str, next_index: int) -> None:
        node = Node(peer)
        self.next_indexes[node] = next_index
        self.match_indexes[node] = 0
        self.last_response_at[node] = now()
        self._acked_round.pop(peer, None)
        self._reset_at.pop(peer, None)
        self._learner_heartbeat_at.pop(peer, None)

    def become_leader(self) -> None:
        """Reset the progress of all peers, then append and send the first entry of this term."""
        self._acked_round.clear()
        self._round_starts.clear()
        self._reset_at.clear()
        self._proposals_paused_until = float("-inf")  # This member may have transferred leadership just before.
        self.leader_node = Node(self.local_name)
        self.set_role(RaftRole.LEADER)
        self.last_response_at.clear()
        for name in self.peers:
            self._reset_progress(name, self.storage.last_index + 1)

        # The first entry repeats the membership, which adds this leader to its `terms`.
        assert self.membership is not None  # Only a voter can be elected.
        self.term_start_index, _ = self.add_membership(self.membership)
        self.start_round()

    def start_round(self) -> None:
        """Send AppendEntries to the followers. Unlike `broadcast`, this does not check that this member leads."""
        is_idle = self._confirmed_round == self.round and self.commit == self.storage.last_index
        self.next_heartbeat_at = now() + (self._timing.idle_heartbeat if is_idle else self._timing.heartbeat)
        self.round += 1
        started_at = self._boottime()  # This precedes the first message.
        self.last_round_at = started_at
        if len(self._round_starts) < _MAX_UNCONFIRMED_ROUNDS:
            self._round_starts.append(_RoundStart(self.round, started_at))
        self._prune_round_starts()
        for node in self._followers():
            if self._needs_round(node):
                self._replicate(node)

    def _needs_round(self, node: Node) -> bool:
        """Return whether a peer votes, is about to vote, lacks committed entries, or is due for a heartbeat.

        Every member asks for a read index regularly, and each request of a learner starts a round. If all learners took
        part in those, the number of messages would grow with the square of their number.
        """
        member = self.peers[node.id]
        if member.voter or member.promote or self.next_indexes[node] <= self.commit:
            return True
        return now() >= self._learner_heartbeat_at.get(node.id, float("-inf"))

    def _followers(self) -> list[Node]:
        """Return the connected peers to replicate to. Learners wait until the newest membership is committed.

        A new node would stop asking to join if it received an addition that is later lost. A demoted voter would stop
        starting elections, but its longer log would make it refuse the votes that the old voters still need from it.
        """
        is_committed = self.storage.membership_index <= self.commit
        nodes = (Node(name) for name, member in sorted(self.peers.items()) if member.voter or is_committed)
        return [node for node in nodes if node in self.connected_nodes]

    def _prune_round_starts(self) -> None:
        """Discard the start times of the rounds before the latest confirmed round."""
        while len(self._round_starts) > 1 and self.is_round_confirmed(self._round_starts[1].round):
            self._round_starts.popleft()
            self._confirmed_round = self._round_starts[0].round

        if self._round_starts:
            oldest = self._round_starts[0].round
            if oldest > self._confirmed_round and self.is_round_confirmed(oldest):
                self._confirmed_round = oldest

    def _replicate(self, node: Node, *, quiet: bool = False) -> None:
        """Send a follower as many of its missing entries as fit in the send queue, or a heartbeat."""
        next_indexes = self.next_indexes
        header = {"type": "append_entries", "term": self.term, "commit_index": self.commit, "round": self.round}
        if quiet:
            header["quiet"] = True
        if not quiet or self.storage.first_index < next_indexes[node] <= self.storage.last_index:  # It is answered.
            self._learner_heartbeat_at[node.id] = now() + LEARNER_HEARTBEAT_SECONDS

        if not self.match_indexes[node]:  # The follower must check the history before it accepts anything.
            header |= self.history()
        # The entries are compacted. A message without `prevLogIdx` signals that the follower may need a snapshot.
        if next_indexes[node] <= self.storage.first_index:
            self._message_number += 1
            self.send(node.id, header | {"first": self.storage.first_index, "number": self._message_number})
            return

        for _ in range(_MAX_BATCHES_PER_PEER):
            prev_index = next_indexes[node] - 1
            entries = self._next_batch(next_indexes[node])
            self._message_number += 1
            body = {"prevLogIdx": prev_index, "prevLogTerm": self.storage.term(prev_index), "entries": entries}
            if not self.send(node.id, header | body | {"number": self._message_number}):
                return
            next_indexes[node] += len(entries)
            if next_indexes[node] > self.storage.last_index:
                return

    def _next_batch(self, start: int) -> list[RaftEntry]:
        size = 0
        entries = self.storage.range(start, start + _BATCH_ENTRIES)
        for count, (command, _, _) in enumerate(entries, start=1):
            size += len(command)
            if size >= _BATCH_BYTES:
                return entries[:count]
        return entries

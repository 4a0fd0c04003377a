"""Leader election: pysyncobj's election plus pre-vote, leader stickiness and split-vote avoidance.

pysyncobj runs the election timer, starts the election, decides whether to grant a vote, and counts the votes. Meridian
adds these rules:

- A member starts an election only if a majority would vote for it (pre-vote, Raft thesis section 9.6).
- A member does not vote while it is in contact with a leader (section 4.2.3).
- A member that grants a pre-vote delays its own election, so that the other member goes first.

Only voters start elections, and only their votes count. A member does not vote for a candidate whose committed entries
differ from its own, which can happen only after a disk was rolled back.

The third rule matters in small clusters with long round trips. Two members that start elections within half a round
trip of each other split the vote, and both wait for another full timeout. With one of three members down, that would
happen in about one election in ten.

Each vote also reports how long the voter has been *silent*: the time since it last sent or accepted AppendEntries. A
leadership confirmation needs a quorum, which overlaps the quorum of the votes. No earlier leader was therefore
confirmed after the shortest of these silences began, and the wait for its read leases can count from that time. See
"The wait after an election" in docs/contributing/internals/consistency.md.
"""

from __future__ import annotations

from typing import Any

from consensus.raft.base import RaftBase
from consensus.raft.messages import PreVote, PreVoteGranted, RaftMessage, RequestVote, TimeoutNow, Vote
from consensus.raft.pysyncobj_pin import Node, now
from consensus.transport.port import Message

# After this time, no read lease is left that the voters of the previous membership have confirmed.
MEMBERSHIP_SETTLE_SECONDS = 5.0


class Election(RaftBase):
    """The election role. It filters vote messages before pysyncobj handles them, and implements pre-vote.

    Each voter is counted once per term. A leadership transfer bypasses pre-vote and leader stickiness.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._voters: set[str] = set()
        self._pre_votes: set[str] = set()
        self._pre_vote_key: tuple[int, int, int] | None = None
        self._pre_vote_sent_at = float("-inf")
        # The term and the time of the last leader contact when this member last delayed its election for another.
        self._last_deferral: tuple[int, float] | None = None
        self._transferring = False
        super().__init__(*args, **kwargs)

    @property
    def followed_leader(self) -> str | None:
        """The known leader, or None if the election timer has fired since the last contact with it."""
        return None if self._has_timed_out and not self.is_leader else self.leader

    def send_library_message(self, peer: str, message: Message) -> bool:
        """Send a message from pysyncobj, with the fields that Meridian adds to vote requests and votes."""
        if message["type"] == "request_vote":
            message = message | {"transfer": self._transferring} | self.history()
        elif message["type"] == "response_vote":
            message = message | {"silent_ms": int(1000 * (self._boottime() - self.last_round_at))}
        return super().send_library_message(peer, message)

    def on_pre_vote(self, node: Node, message: PreVote) -> None:
        """Grant a pre-vote if the sender's term and log are up to date and no leader is in contact."""
        candidate_entry_id = (message.last_log_term, message.last_log_index)
        if self._has_other_history(message):
            return
        if message.term < self.term:
            self.send(node.id, {"type": "stale", "term": self.term})
        elif candidate_entry_id >= self._last_entry_id and not self.has_recent_leader:
            grant = {"type": "pre_vote_granted", "term": message.term, "last_log_index": message.last_log_index}
            self.send(node.id, grant)
            self._defer_election(node, has_newer_log=candidate_entry_id > self._last_entry_id)

    def on_pre_vote_granted(self, node: Node, message: PreVoteGranted) -> None:
        """Count a granted pre-vote, if it is for the current pre-vote request."""
        is_current = self._pre_vote_key and (message.term, message.last_log_index) == self._pre_vote_key[:2]
        if is_current and self.is_from_member(node.id, message):
            self._pre_votes.add(node.id)

    def on_request_vote(self, node: Node, message: RequestVote) -> None:
        """Pass a vote request to pysyncobj.

        While a leader is in contact, ignore it unless it is for a transfer.
        """
        if (message.transfer or not self.has_recent_leader) and not self._has_other_history(message):
            self.pass_to_library(node, message)

    def on_response_vote(self, node: Node, message: Vote) -> None:
        """Pass a vote to pysyncobj, unless it is for another term or the voter has already been counted."""
        is_voter = self.is_from_member(node.id, message) and self.peers[node.id].voter
        if is_voter and message.term == self.term and node.id not in self._voters:
            self._voters.add(node.id)
            self._record_silence(message.silent_ms)
            self.pass_to_library(node, message)

    def on_timeout_now(self, node: Node, message: TimeoutNow) -> None:
        """Pass the leader's TimeoutNow message to pysyncobj, which then starts an election."""
        self.pass_to_library(node, message)

    def _record_silence(self, silent_ms: object) -> None:
        """Take the silence that a vote reports into account. It counts back from now, which is after the vote."""
        if self.predecessors_silent_since is None:
            return
        if type(silent_ms) is not int or silent_ms < 0:
            self.predecessors_silent_since = None
            return

        silent_since = self._boottime() - silent_ms / 1000
        self.predecessors_silent_since = max(self.predecessors_silent_since, silent_since)

    def _may_use_silence(self) -> bool:
        """Return whether the election that starts now is an ordinary one, whose votes may shorten the wait."""
        is_migrating = self.membership is not None and self.membership.etcd is not None
        is_near_change = self._boottime() < self._membership_changed_at + MEMBERSHIP_SETTLE_SECONDS
        return not (self._transferring or is_migrating or is_near_change)

    def _has_other_history(self, message: RaftMessage) -> bool:
        return self.contradicts(message, min(self.commit, message.commit_index))

    def _defer_election(self, node: Node, *, has_newer_log: bool) -> None:
        """Delay this member's election while `node` runs its own.

        This happens at most once per term and loss of the leader. If two members request pre-votes from each other, the
        one with the newer log goes first. If the logs are equal, the one whose name sorts first does.
        """
        leaderless_period = (self.term, self._last_leader_contact)
        deadline = self.election_deadline
        sender_goes_first = has_newer_log or deadline >= now() or node.id < self.local_name
        if sender_goes_first and leaderless_period != self._last_deferral:
            self._last_deferral = leaderless_period
            delay = (1 + self._random_fraction()) * self._timing.election_min / 3
            self.election_deadline = max(deadline, now() + delay)

    @property
    def _last_entry_id(self) -> tuple[int, int]:
        _, index, term = self.storage[-1]
        return term, index

    def set_term(self, term: int, voted_for: str | None) -> None:
        """Set the term and the vote. A new term discards the votes that were counted."""
        if term > self.term:
            self._voters.clear()
        if voted_for == self.local_name:  # An election starts with the candidate's own vote.
            self.predecessors_silent_since = self.last_round_at if self._may_use_silence() else None
        super().set_term(term, voted_for)

    def may_start_election(self) -> bool:
        """Return whether a majority has granted this member a pre-vote, and send pre-vote requests if needed.

        pysyncobj calls this method when its election timer has expired, and starts the election only if it returns
        True.
        """
        self._has_timed_out = True
        if not self.is_voter:
            return False

        self._transferring = self.is_transfer_target
        if self._transferring or not self.other_voters:
            return True

        last_term, index = self._last_entry_id
        key = (self.term, index, last_term)
        if key != self._pre_vote_key or now() - self._pre_vote_sent_at > self._timing.election_min / 2:
            self._pre_vote_key = key
            self._pre_vote_sent_at = now()
            self._pre_votes = set()
            request = {"type": "pre_vote", "term": self.term, "last_log_index": index, "last_log_term": last_term}
            for node in sorted(self.other_voters, key=lambda node: str(node.id)):
                self.send(node.id, request | self.history())
        return self.is_majority(self._pre_votes)

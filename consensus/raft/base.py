"""The base class of the Raft roles.

pysyncobj holds the Raft state (role, term, vote, commit index and per-follower progress) and runs the election timer.
The roles reach both through `SyncObjAdapter`. This module adds the membership, member ids and timeouts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

import msgspec

from consensus.log.port import IDLE_HEARTBEAT_SECONDS
from consensus.model.members import Member, Membership, histories_conflict
from consensus.raft.identity import Position, RaftIdentity
from consensus.raft.messages import Alive, HelloMessage, Join, RaftMessage
from consensus.raft.pysyncobj_pin import Node, RaftRole, SyncObjAdapter, now
from consensus.raft.storage import RaftStorage
from consensus.system import clock
from consensus.transport.connectivity import RoundTrips, measure_connectivity
from consensus.transport.port import Message

Send = Callable[[str, Message], bool]

# These messages are addressed to the id that the sender's membership has for the name. The others are addressed to the
# node with that name that last sent a request.
_ADDRESSED_BY_MEMBERSHIP = frozenset({"append_entries", "pre_vote", "request_vote", "timeout_now"})


@dataclass(frozen=True, slots=True)
class RaftTiming:
    """Raft's timeouts, in seconds.

    Each election timeout is random between `election_min` and `election_max`.
    """

    heartbeat: float = 0.15
    election_min: float = 1.0
    election_max: float = 2.0

    @classmethod
    def for_round_trip(cls, seconds: float) -> RaftTiming:
        """Return timeouts for a quorum that responds within `seconds`.

        The election timeout is ten times that, but at most 2 s more than two round trips, which is enough for TCP to
        resend a packet.
        """
        minimum = max(1.0, min(10 * seconds, 2.0 + 2 * seconds))
        return cls(max(0.1, min(0.2, seconds)), minimum, 2 * minimum)

    @property
    def idle_heartbeat(self) -> float:
        """The heartbeat interval while all entries are committed and a majority responds to each round in time."""
        return max(self.heartbeat, min(IDLE_HEARTBEAT_SECONDS, 0.3 * self.election_min))

    @property
    def check_quorum_timeout(self) -> float:
        """The time after which a leader steps down if a majority has not responded (etcd's CheckQuorum)."""
        return self.election_min


class RaftBase(SyncObjAdapter):
    """The state and operations that all Raft roles share, on top of pysyncobj's `SyncObj`.

    It creates no threads or sockets. The caller drives it with `tick`, and outgoing messages go to `send`. `applied` is
    the index of the last entry that the state machine has applied, which is therefore committed. `random_fraction`
    returns a number in [0, 1) and randomizes the election timeouts. `boottime` is the clock that leases use.

    `peers` are the names of the other nodes in the configuration, which a node contacts until it is a member.

    Attributes:
        membership: The newest membership in the log, which is the one in effect.
        local_member: This node's record in it, or None if this node is not a member.
        peers: The other members, by name.
        positions: The highest position that each member is known to have reached, by id.
        cluster_version: Returns the cluster version of this node's state.
        last_round_at: When this node last sent or accepted a round of AppendEntries, on `boottime`. It starts at the
            start of the process, because the previous process may have done so until then.
        ignored_cluster_id: The id of another cluster that has added this node too, or "".
        predecessors_silent_since: See `LeaderProof`. It describes this node's latest election.
    """

    def __init__(  # noqa: PLR0913
        self,
        local_name: str,
        peers: Iterable[str],
        storage: RaftStorage,
        send: Send,
        *,
        timing: RaftTiming,
        random_fraction: Callable[[], float],
        identity: RaftIdentity,
        applied: int = 0,
        boottime: Callable[[], float] = clock.boottime,
    ) -> None:
        self.identity = identity
        self.configured_peers = tuple(peers)
        self.membership: Membership | None = None
        self.local_member: Member | None = None
        self.peers: dict[str, Member] = {}
        self.positions: dict[str, Position] = {}
        self.cluster_version: Callable[[], int] = lambda: 0
        self.last_round_at = boottime()
        self.ignored_cluster_id = ""
        self.predecessors_silent_since: float | None = None
        self._boottime = boottime
        self._membership_changed_at = float("-inf")  # When the version of the membership last changed, on `boottime`.
        self._send = send
        self._requester_ids: dict[str, str] = {}
        self._first_cluster_id = ""
        self._timing = timing
        self._random_fraction = random_fraction
        self._last_leader_contact = float("-inf")  # When the last message from a leader arrived.
        self._has_timed_out = False  # Whether the election timer has fired since then.
        self.inbox_drained_at = float("inf")  # When the current step started to read incoming messages.
        super().__init__(local_name, storage, timing, applied)
        self._use_membership()

    @property
    def timing(self) -> RaftTiming:
        """The timeouts that are in effect."""
        return self._timing

    @property
    def is_voter(self) -> bool:
        """Whether this node is a voter in the newest membership in its log."""
        return self.local_member is not None and self.local_member.voter

    @property
    def is_quorum_connected(self) -> bool:
        """Whether this member is connected to a majority. A lost connection takes a few heartbeats to detect."""
        return self.local_member is not None and self.is_majority(node.id for node in self.connected_nodes)

    @property
    def has_recent_leader(self) -> bool:
        """Whether a leader was in contact within the minimum election timeout.

        On the leader itself, this is true if a majority has responded within that time.
        """
        cutoff = now() - self._timing.election_min
        if not self.is_leader:
            return self._last_leader_contact > cutoff
        return self.is_majority(node.id for node, time in self.last_response_at.items() if time > cutoff)

    def is_majority(self, peers: Iterable[str]) -> bool:
        """Return whether this member and the named peers include a majority of the voters. Learners do not count."""
        count = sum(name in self.peers and self.peers[name].voter for name in set(peers))
        return 2 * (count + self.is_voter) > len(self.other_voters) + self.is_voter

    def is_from_member(self, peer: str, message: RaftMessage) -> bool:
        """Return whether a message is from the node that the membership has under the sender's name."""
        return peer in self.peers and self.peers[peer].id == message.sender_id

    def accepts(self, peer: str, message: RaftMessage) -> bool:
        """Return whether a message is meant for this node, and if so note which node to reply to.

        A node that has lost its disk has a new id, so it ignores everything that is meant for the member it used to be.
        The sender need not be a known member, because this node's log may lack the entry that added it.
        """
        if isinstance(message, HelloMessage | Join | Alive):
            return True
        is_accepted = message.recipient_id == self.identity.member.id and self._accepts_cluster(message)
        if is_accepted and message.sender_id:
            self._requester_ids[peer] = message.sender_id
        return is_accepted

    def _accepts_cluster(self, message: RaftMessage) -> bool:
        """Two clusters can both add an empty node. It belongs to the first one that sends it a message."""
        cluster_id = message.cluster_id
        self._first_cluster_id = self._first_cluster_id or cluster_id
        own_cluster_id = self.membership.cluster_id if self.membership else self._first_cluster_id
        is_accepted = cluster_id in ("", own_cluster_id)
        if not is_accepted:
            self.ignored_cluster_id = cluster_id
        return is_accepted

    def send(self, peer: str, message: Message) -> bool:
        """Send a message with the ids of its sender and its recipient. Return False if it was dropped."""
        recipient = self.peers[peer].id if peer in self.peers else ""
        if message["type"] not in _ADDRESSED_BY_MEMBERSHIP:
            recipient = self._requester_ids.get(peer, recipient)

        message = message | {"from": self.identity.member.id}
        if recipient:
            message["to"] = recipient
        if self.membership:
            message["cluster_id"] = self.membership.cluster_id
        return self._send(peer, message)

    def history(self) -> Message:
        """Return the message fields from which a peer can tell which leaders wrote this member's log."""
        if self.membership is None:
            return {}
        return {"terms": msgspec.to_builtins(self.membership.terms), "commit_index": self.commit}

    def contradicts(self, message: RaftMessage, index: int) -> bool:
        """Return whether the `history` in a message shows that the sender has a different entry at `index`."""
        return self.membership is not None and histories_conflict(self.membership.terms, message.terms, index)

    def record_position(self, member_id: str, term: int, index: int) -> None:
        """Remember that a member has reached `term`, and has the committed entries up to `index` on its disk."""
        if member_id and any(member.id == member_id for member in self.peers.values()):
            known_term, known_index = self.positions.get(member_id, (0, 0))
            self.positions[member_id] = max(term, known_term), max(index, known_index)

    def update_membership(self) -> None:
        """Start using the newest membership in the log. Call this after entries were added or removed."""
        newest = self.storage.membership
        if newest is self.membership:
            return
        if newest is None or self.membership is None or newest.version != self.membership.version:
            self._membership_changed_at = self._boottime()
        self._use_membership()

    def _use_membership(self) -> None:
        self.membership = self.storage.membership
        members = self.membership.members if self.membership else ()
        self.peers = {member.name: member for member in members}
        named = self.peers.pop(self.local_name, None)
        self.local_member = named if named and named.id == self.identity.member.id else None
        self.other_voters = {Node(name) for name, member in self.peers.items() if member.voter}
        if self.is_voter and not self.other_voters:
            self.election_deadline = float("-inf")  # A single voter can elect itself immediately.

    def send_library_message(self, peer: str, message: Message) -> bool:
        """Send a message that pysyncobj generated: a vote request, a vote or TimeoutNow."""
        return self.send(peer, message)

    def set_timing(self, timing: RaftTiming) -> None:
        """Change the timeouts. Timers that are already running are not affected."""
        if timing != self._timing:
            self._timing = timing
            self.set_library_timing(timing)

    def adapt_timing(self, round_trips: RoundTrips) -> None:
        """Set the timeouts for the nearest quorum that responds. They stay as they are while there is none."""
        members = [member for member in (self.local_member, *self.peers.values()) if member]
        if connectivity := measure_connectivity(self.local_name, members, round_trips):
            self.set_timing(RaftTiming.for_round_trip(connectivity.quorum_round_trip))

    def on_pause(self, seconds: float) -> None:
        """Move the timers forward after this member did not run for `seconds`.

        The member could not receive messages during the pause. The gap must therefore neither start an election nor
        make a leader step down.
        """
        timestamp = now()
        self._last_leader_contact = min(timestamp, self._last_leader_contact + seconds)
        self.election_deadline += seconds
        for node, responded_at in list(self.last_response_at.items()):
            self.last_response_at[node] = min(timestamp, responded_at + seconds)

    def next_deadline(self) -> float:
        """Return the time at which the earliest timer expires. Each role adds its own timers.

        The time may have passed: the election timer stays expired until an election starts or a leader is in contact.
        """
        return float("inf") if self.is_leader else self.election_deadline

    def tick(self) -> None:
        """Run pysyncobj's tick, which starts an election when one is due.

        Pending entries are synced first, so that this member's log counts only once it is on disk. If the tick fails,
        the commit index is restored.
        """
        self.storage.flush()
        self.run_library_tick()

    def step_down(self) -> None:
        """Stop leading in this term, because this member cannot write to its disk or has lost its quorum.

        It then waits for the maximum election timeout, so that another member is likely to win the next election.
        """
        self.update_membership()  # A full disk discards the entries that were not synced.
        if self.is_leader:
            self.set_role(RaftRole.FOLLOWER)
            self.leader_node = None
            self.election_deadline = now() + self._timing.election_max

    def random_election_timeout(self) -> float:
        """Return a random time between the minimum and the maximum election timeout, in seconds."""
        minimum = self._timing.election_min
        maximum = self._timing.election_max
        return minimum + (maximum - minimum) * self._random_fraction()

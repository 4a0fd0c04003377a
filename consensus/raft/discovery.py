"""Discovery: the hello messages through which nodes find each other, and the detection of lost or diverged logs.

Every node sends a hello when a link comes up, and periodically after that. It serves three purposes:

- A node without a log asks to join (see `membership`).
- A member that missed membership changes learns the address of a leader that it does not know.
- A member learns the highest position that its peer has seen it reach. If its log is now behind that position, its disk
  has been rolled back, and it halts.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import msgspec

from consensus.errors import MemberHalted
from consensus.model.members import MAX_MEMBERS, Member
from consensus.raft.base import RaftBase
from consensus.raft.messages import Alive, Hello, HelloMessage, Join
from consensus.raft.pysyncobj_pin import Node, now
from consensus.version import MAX_CLUSTER_VERSION

HELLO_SECONDS = 5.0
JOINING_HELLO_SECONDS = 0.25  # The interval on a node that is not a member yet.
EARLY_HELLO_SECONDS = 0.4  # Longer than the interval between the heartbeats of an idle log.
EXPIRY_SECONDS = 3 * HELLO_SECONDS


class ReceivedHello(NamedTuple):
    """A hello, and the time of its arrival in seconds on the monotonic clock."""

    hello: Hello
    time: float


class Discovery(RaftBase):
    """The part of a member that sends and receives hello messages."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._hellos: dict[tuple[str, str], ReceivedHello] = {}  # By name and id.
        self._next_hello_at = 0.0
        super().__init__(*args, **kwargs)

    @property
    def is_empty(self) -> bool:
        """Whether this node has never been part of a cluster."""
        return self.term == 0 and self.storage.last_index <= 1

    def recent_hellos(self, max_age_seconds: float = EXPIRY_SECONDS) -> list[Hello]:
        """Return the last hello of each node that has sent one recently, sorted by name and id."""
        cutoff = now() - max_age_seconds
        return [received.hello for _, received in sorted(self._hellos.items()) if received.time > cutoff]

    def links(self) -> dict[str, Member]:
        """Return the nodes to which this one needs a connection, by name.

        Learners need none to each other. Any node that describes itself as a voter may be the leader, even if an
        uncommitted entry in this log has removed it. A record without an address stands for the configured address.
        """
        links = {name: member for name, member in self.peers.items() if self.is_voter or member.voter}
        if self.local_member is None:
            links = {name: Member(name, "") for name in self.configured_peers} | links
        version = self.membership.version if self.membership else 0
        for hello in sorted(self.recent_hellos(), key=lambda hello: hello.version):
            is_unknown_voter = hello.member.voter and hello.member.name not in links
            if (hello.version > version or is_unknown_voter) and self._is_same_cluster(hello):
                links[hello.member.name] = hello.member
        return links

    def on_link_change(self, peer: str, up: bool) -> None:
        """Record the state of a link. A hello is the first message on a new link."""
        super().on_link_change(peer, up)
        if up:
            self._send_hello(peer)

    def next_deadline(self) -> float:
        """Add the time of the next hello."""
        return min(super().next_deadline(), self._next_hello_at)

    def send_hellos(self, *, has_received: bool = False) -> None:
        """Send a hello on every link if one is due, or if it soon is and can join the replies to other messages."""
        early_seconds = EARLY_HELLO_SECONDS if has_received and self.local_member else 0.0
        if now() < self._next_hello_at - early_seconds:
            return
        self._next_hello_at = now() + (HELLO_SECONDS if self.local_member else JOINING_HELLO_SECONDS)

        cutoff = now() - EXPIRY_SECONDS
        self._hellos = {key: received for key, received in self._hellos.items() if received.time > cutoff}
        for name in sorted(node.id for node in self.connected_nodes):
            self._send_hello(name)

    def on_hello(self, node: Node, message: HelloMessage) -> None:
        """Handle a node's own hello.

        Raises:
            MemberHalted: the sender has seen this member at a position that its log no longer reaches.
        """
        hello = message.hello
        if hello.member.name != node.id:
            raise ValueError("the hello describes another node")

        self._store_hello(hello)
        if hello.is_empty and self.leader not in {None, self.local_name}:
            self.send(str(self.leader), {"type": "join", "term": self.term, "hello": msgspec.to_builtins(hello)})
        member_id, term, index = message.position
        committed = min(self.commit, max(index, message.commit_index))
        # Positions in a history that has parted from this one prove nothing. The leader's messages halt the side that
        # has lost. If the rolled-back member halted as well, the cluster would lose its quorum.
        if not self._is_same_cluster(hello) or self.contradicts(message, committed):
            return

        self.record_position(hello.member.id, message.term, message.commit_index)
        if member_id == self.identity.member.id and (self.term < term or self.storage.last_index < index):
            raise MemberHalted(
                "rolled_back",
                f"{node.id} has seen this member at term {term} and entry {index}, but its log ends at term "
                f"{self.term} and entry {self.storage.last_index}: its disk has been rolled back",
            )

    def on_join(self, node: Node, message: Join) -> None:
        """Handle the hello of an empty node, which a member has forwarded to the leader."""
        hello = message.hello
        if hello.is_empty and node.id in self.peers:
            self._store_hello(hello)

    def on_alive(self, _node: Node, _message: Alive) -> None:
        """Ignore the first message of a member whose log is in etcd."""

    def _store_hello(self, hello: Hello) -> None:
        key = hello.member.name, hello.member.id
        if key in self._hellos or len(self._hellos) < 4 * MAX_MEMBERS:
            self._hellos[key] = ReceivedHello(hello, now())

    def _is_same_cluster(self, hello: Hello) -> bool:
        return self.membership is None or hello.cluster_id in {"", self.membership.cluster_id}

    def _send_hello(self, peer: str) -> None:
        identity = self.identity
        membership = self.membership
        hello = Hello(
            member=self.local_member if membership and self.local_member else identity.member,
            cluster_id=membership.cluster_id if membership else "",
            version=membership.version if membership else 0,
            is_empty=self.is_empty,
            role=identity.role,
            max_cluster_version=MAX_CLUSTER_VERSION,
        )
        peer_id = self.peers[peer].id if peer in self.peers else ""
        fields = {"commit_index": self.commit, "position": (peer_id, *self.positions.get(peer_id, (0, 0)))}
        fields |= self.history()
        self.send(peer, {"type": "hello", "term": self.term, "hello": msgspec.to_builtins(hello), **fields})

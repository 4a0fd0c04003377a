"""The links between the members of a cluster on etcd, and the addition of new members.

The links carry no log entries. They show which members can reach each other, and carry these messages:

- `hello` and `join` come from a node that runs Raft: it is empty, or it has missed the cut-over. An empty node is
  added by the leader as on Raft, so it needs a valid certificate and not only access to etcd.
- `use_etcd` is the reply to such a node, once it is a member.
- `alive` tells the leader which node is running under a member's name.
- `take_over` asks a voter to become the leader.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator

import msgspec
from msgspec.structs import replace

from consensus.etcd.view import EtcdView
from consensus.model.members import MAX_MEMBERS, Member, Membership, change_refusal
from consensus.raft.discovery import JOINING_HELLO_SECONDS, ReceivedHello
from consensus.raft.engine import MembersCallback
from consensus.raft.membership import NAME_REUSE_SECONDS, REPLACE_AFTER_SECONDS, WantedChange, new_member
from consensus.raft.messages import Hello
from consensus.system import clock
from consensus.transport.log_throttle import ThrottledLogger
from consensus.transport.port import Message, Transport

ALIVE_SECONDS = 1.0

_MAX_HELLO_AGE_SECONDS = 6 * JOINING_HELLO_SECONDS

_logger = logging.getLogger(__name__)


class MemberLinks:
    """One node's links to the other members. Use it on the event loop.

    Attributes:
        connected: The names of the nodes to which the link is up.
        cluster_version: Returns the cluster version of this node's state.
        on_take_over: Called with the term whose leader this member is asked to replace.
    """

    def __init__(self, view: EtcdView, local: Member, transport: Transport, on_members: MembersCallback) -> None:
        self.local_name = local.name
        self.connected: set[str] = set()
        self.cluster_version: Callable[[], int] = lambda: 0
        self.on_take_over: Callable[[int], None] = lambda _: None
        self._view = view
        self._local_id = local.id
        self._transport = transport
        self._on_members = on_members
        self._linked_membership: Membership | None = None
        self._linked_leader = ""
        self._changed_at = clock.monotonic()  # When the membership or the leader last changed.
        self._heard_at: dict[str, float] = {}  # By member id.
        self._hellos: dict[str, ReceivedHello] = {}  # Those of empty nodes, by id.
        self._log = ThrottledLogger(_logger)

    @property
    def local_member(self) -> Member | None:
        """This node's record, or None if it is not a member."""
        member = self._view.membership.get(self.local_name)
        return member if member and member.id == self._local_id else None

    @property
    def reach(self) -> int:
        """The number of members that this one is connected to, including itself. Edges do not count."""
        members = self._view.membership.members
        return 1 + sum(member.is_full_region and member.name in self.connected for member in members)

    def responding_voters(self) -> list[str]:
        """On the leader, return the other voters that are running, nearest first."""
        cutoff = clock.monotonic() - 3 * ALIVE_SECONDS
        voters = (voter for voter in self._view.membership.voters if self._heard_at.get(voter.id, 0.0) > cutoff)
        names = self.connected & {voter.name for voter in voters}
        return sorted(names, key=lambda name: (self._transport.round_trip_seconds(name) or 0.0, name))

    def update(self) -> None:
        """Open and close links after a change of the view. Learners need links only to the voters and the leader."""
        membership = self._view.membership
        leader = self._view.term.leader
        if membership is self._linked_membership and leader == self._linked_leader:
            return

        self._linked_membership = membership
        self._linked_leader = leader
        self._changed_at = clock.monotonic()
        local = self.local_member
        needs_all = leader == self.local_name or (local is not None and local.voter)
        links = {
            member.name: member for member in membership.members if needs_all or member.voter or member.name == leader
        }
        links.pop(self.local_name, None)
        self._on_members(links, membership)
        self.send(leader, "alive")

    def send(self, peer: str, kind: str, **fields: object) -> bool:
        """Send a message in the current term. Return False if it was dropped."""
        sender = {"from": self._local_id, "cluster_id": self._view.membership.cluster_id}
        return self._transport.send(peer, {"type": kind, "term": self._view.term.number, **sender, **fields})

    def receive(self, peer: str, message: Message) -> None:
        """Handle a message from a node that has a valid certificate. Raft's other messages are ignored."""
        if _cluster_of(message) not in ("", self._view.membership.cluster_id):
            return

        member = self._view.membership.get(peer)
        is_member = member is not None and member.id == message.get("from")
        if is_member:
            self._heard_at[message["from"]] = clock.monotonic()

        try:
            match message.get("type"):
                case "take_over" if is_member:
                    self.on_take_over(int(message["term"]))
                case "hello" if is_member:
                    if self._view.revisions:  # The log exists in etcd, so the cut-over no longer depends on this node.
                        self.send(peer, "use_etcd", membership=self._view.membership.encode())
                case "hello" | "join" if is_member or message["type"] == "hello":
                    self._on_hello(peer, message)
        except (KeyError, TypeError, ValueError) as error:
            self._log.warning("raft_message_dropped", peer, peer=peer, reason=repr(error))

    def next_change(self) -> Membership | None:
        """On the leader, return the next membership change that needs no operator, if there is one."""
        for name, change, waiting_for in self._wanted_changes(self._view.membership):
            reason = self.refusal(change) if change else waiting_for
            if reason:
                self._log.warning("membership_change_waiting", name, member=name, reason=reason)
            elif change:
                return replace(change, time_ms=clock.cluster_ms(), actor="system:membership")
        return None

    def refusal(self, new: Membership) -> str:
        """Return the reason why `new` cannot be the next membership, or ""."""
        return change_refusal(self._view.membership.members, new)

    def _on_hello(self, peer: str, message: Message) -> None:
        hello = msgspec.convert(message["hello"], Hello)
        is_forwarded = message["type"] == "join"
        if hello.is_empty and (is_forwarded or hello.member.name == peer):
            cutoff = clock.monotonic() - _MAX_HELLO_AGE_SECONDS
            self._hellos = {key: received for key, received in self._hellos.items() if received.time > cutoff}
            if len(self._hellos) < 4 * MAX_MEMBERS:
                self._hellos[hello.member.id] = ReceivedHello(hello, clock.monotonic())
            if not is_forwarded:
                self.send(self._view.term.leader, "join", hello=message["hello"])

    def _wanted_changes(self, membership: Membership) -> Iterator[WantedChange]:
        """Yield the next step for each node that is joining."""
        now = clock.monotonic()
        version = self.cluster_version()
        for member in membership.members:
            if member.promote and (member.id in self._heard_at or member.id == self._local_id):
                yield WantedChange(member.name, membership.with_member(replace(member, voter=True, promote=False)))

        recent = [hello for hello, received_at in self._hellos.values() if now - received_at < _MAX_HELLO_AGE_SECONDS]
        for hello in recent:
            name = hello.member.name
            existing = membership.get(name)
            if membership.is_removed(hello.member.id) or (existing and existing.id == hello.member.id):
                continue
            if hello.max_cluster_version < version:
                yield WantedChange(name, reason=f"its release does not support cluster version {version}")
            elif existing is None:
                if not membership.last_removed(name) or now - self._changed_at >= NAME_REUSE_SECONDS:
                    yield WantedChange(name, membership.with_member(new_member(membership, hello)))
            elif name == self.local_name or now - self._heard_at.get(existing.id, 0.0) < REPLACE_AFTER_SECONDS:
                yield WantedChange(name, reason="another node with this name is a running member")
            elif now - self._changed_at >= REPLACE_AFTER_SECONDS:
                yield WantedChange(name, membership.without(name, replaced=True))


def _cluster_of(message: Message) -> object:
    """Return the id of the sender's cluster, or "" if the message has none."""
    match message:
        case {"cluster_id": cluster_id} | {"hello": {"cluster_id": cluster_id}}:
            return cluster_id
    return ""

"""The membership of a cluster, as it is recorded in the log.

Each membership entry holds the whole value. `version` counts the changes, so that a change which was derived from an
outdated value is refused.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from operator import attrgetter
from typing import Annotated, Literal

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from consensus.errors import DECODE_ERRORS, InvalidCommand

MEMBERSHIP_KIND = "Membership"  # The internal kind of the resource that has it.
MAX_MEMBERS = 64
MAX_VOTERS = 7
DEFAULT_VOTERS = 3  # A node that joins with the role "auto" becomes a voter while the cluster has fewer than this.
MAX_REMOVED = 200
MAX_TERMS = 64
MAX_ETCD_ENDPOINTS = 16

EngineName = Literal["raft", "migrating", "etcd"]
Role = Literal["voter", "learner", "witness", "edge"]
JoinRole = Literal["auto", Role]
VOTING_ROLES = ("voter", "witness")
FULL_ROLES = ("voter", "learner")
LIMITED_ROLES = ("witness", "edge")
MemberName = Annotated[str, Meta(pattern=r"^[a-z0-9][a-z0-9.-]{0,62}\Z")]
_Text = Annotated[str, Meta(pattern=r"^[ -~]{0,300}\Z")]
_Count = Annotated[int, Meta(ge=0, le=2**63 - 1)]
EtcdEndpoint = Annotated[str, Meta(pattern=r"^https?://([A-Za-z0-9_.-]{1,253}|\[[0-9A-Fa-f:.]{2,45}\]):[0-9]{1,5}\Z")]
EtcdPrefix = Annotated[str, Meta(pattern=r"^[!-~]{1,200}\Z")]


class Member(msgspec.Struct, frozen=True, omit_defaults=True):
    """One member of a cluster.

    Attributes:
        id: A random id that is created with the member's log and is never reused. A node that has lost its disk keeps
            its name but has a new id, so it is a different member.
        raft_address, peer_address: The `host:port` at which other members reach its Raft and peer API listeners.
        voter: Whether it counts towards quorums. In Raft's terms, a member that does not is a learner.
        promote: Whether the leader makes this learner a voter once it has caught up.
        lease: Whether it may hold a read lease. A member that may not is a witness if it votes, and otherwise an edge.
        leaving: Whether its removal has been requested, and its blobs are being copied to other members.
        moved: Whether its addresses have changed since its name first joined, which outdates the nodes' contacts.
    """

    name: MemberName
    id: _Text
    region: _Text = ""
    raft_address: _Text = ""
    peer_address: _Text = ""
    voter: bool = False
    promote: bool = False
    lease: bool = True
    leaving: bool = False
    moved: bool = False

    @property
    def role(self) -> Role:
        """The name of the member's role."""
        if self.lease:
            return "voter" if self.voter else "learner"
        return "witness" if self.voter or self.promote else "edge"

    @property
    def stores_blobs(self) -> bool:
        """Whether it stores blobs and serves registry clients, as every member but a witness does."""
        return self.role != "witness"

    @property
    def is_full_region(self) -> bool:
        """Whether it is a voter or a learner. Only those are in DNS, get copies and run jobs."""
        return self.role in FULL_ROLES

    def with_role(self, role: Role) -> Member:
        """Return this member with another role."""
        return replace(self, voter=role in VOTING_ROLES, promote=False, lease=role in FULL_ROLES)


class RemovedMember(msgspec.Struct, frozen=True, omit_defaults=True):
    """A former member. If it is `replaced`, the next node that joins under its name takes over its role.

    `cluster_id` is the id that the cluster had at the removal.
    """

    member: Member
    replaced: bool = False
    cluster_id: _Text = ""


class TermStart(msgspec.Struct, frozen=True, array_like=True):
    """The first entry that a leader wrote.

    `nonce` is random. A voter whose disk was rolled back can vote twice in a term, so two leaders can then have the
    same term. The nonce distinguishes their entries.
    """

    index: _Count
    term: _Count
    nonce: _Count


class EtcdTarget(msgspec.Struct, frozen=True, omit_defaults=True):
    """The etcd to which the log is being migrated, or has been.

    Attributes:
        id: A random id for each attempt. The keys are under `<prefix>/<id>/`.
        endpoints: The URLs for the nodes whose configuration has none.
        hold: Whether the cut-over waits for the operator.
        is_initial: Whether the cluster was created for etcd, so that it is not ready before the cut-over.
        index, term: Those of the cut-over entry, or 0 before it.
    """

    id: _Text
    endpoints: tuple[EtcdEndpoint, ...]
    prefix: EtcdPrefix
    hold: bool = False
    is_initial: bool = False
    index: _Count = 0
    term: _Count = 0

    @property
    def root(self) -> str:
        """The prefix of all keys of this log."""
        return f"{self.prefix.rstrip('/')}/{self.id}/"


class Membership(msgspec.Struct, frozen=True, omit_defaults=True):
    """The members of a cluster, and the record of its former members and leaders.

    Attributes:
        cluster_id: The id of this history. Nodes with the same certificates that start anew get a different one.
        members: The members, sorted by name.
        removed: The last MAX_REMOVED former members, oldest first.
        revoked: For each name, the Unix time in seconds before which a certificate must not have become valid.
        terms: The last MAX_TERMS leaders, oldest first. The leader maintains this field.
        time_ms, actor: The time and the origin of the last change, for its events.
        etcd: The etcd that orders the log, or that will after a migration.
        original_id: The id that the cluster had before its first recovery, or "" if it has had no other id.
    """

    cluster_id: _Text
    version: _Count
    members: tuple[Member, ...]
    removed: tuple[RemovedMember, ...] = ()
    revoked: dict[MemberName, _Count] = {}  # noqa: RUF012
    terms: tuple[TermStart, ...] = ()
    time_ms: _Count = 0
    actor: _Text = "system"
    etcd: EtcdTarget | None = None
    original_id: _Text = ""

    @property
    def uses_etcd(self) -> bool:
        """Whether the cut-over to etcd has been made."""
        return self.etcd is not None and self.etcd.term > 0

    @property
    def engine(self) -> EngineName:
        """The name of the engine that orders the log, for status output."""
        if self.uses_etcd:
            return "etcd"
        return "migrating" if self.etcd else "raft"

    def needed_voters(self, voters: int) -> int:
        """Return how many of `voters` must be running for writes to succeed.

        Raft needs a majority. With etcd the members do not vote, and one is enough to grant the read leases.
        """
        return 1 if self.uses_etcd else voters // 2 + 1

    @property
    def voters(self) -> tuple[Member, ...]:
        """The members that vote."""
        return tuple(member for member in self.members if member.voter)

    @property
    def full_voters(self) -> tuple[Member, ...]:
        """The voters that are not witnesses. Only they keep the leadership."""
        return tuple(voter for voter in self.voters if voter.is_full_region)

    @property
    def full_regions(self) -> frozenset[str]:
        """The regions that have a member which is neither a witness nor an edge."""
        return frozenset(member.region for member in self.members if member.is_full_region)

    def get(self, name: str) -> Member | None:
        """Return the member with this name, or None."""
        return next((member for member in self.members if member.name == name), None)

    def id_of(self, name: str) -> str:
        """Return the id of the member with this name, or "" if there is none."""
        member = self.get(name)
        return member.id if member else ""

    def qualified_id(self, name: str) -> str:
        """Return `<cluster id>/<member id>` for a name. Two clusters that add one empty node share its member id."""
        return f"{self.cluster_id}/{self.id_of(name)}"

    def last_removed(self, name: str) -> RemovedMember | None:
        """Return the most recently removed member with this name, or None."""
        return next((removed for removed in reversed(self.removed) if removed.member.name == name), None)

    def is_removed(self, member_id: str) -> bool:
        """Return whether the member with this id has been removed."""
        return any(removed.member.id == member_id for removed in self.removed)

    def is_revoked(self, name: str, not_before: float) -> bool:
        """Return whether a certificate for `name` that became valid at Unix time `not_before` is revoked."""
        return not_before < self.revoked.get(name, 0)

    @property
    def revocation_mark(self) -> int:
        """A number that starts at 0, and grows whenever the certificates of a removed member are revoked."""
        return sum(self.revoked.values())

    def joins_as_voter(self, role: JoinRole) -> bool:
        """Return whether a new node that asks for `role` is meant to become a voter."""
        voters = sum(member.voter or member.promote for member in self.members)
        return role in VOTING_ROLES or (role == "auto" and voters < DEFAULT_VOTERS)

    def with_member(self, member: Member) -> Membership:
        """Return the next version, in which `member` is added, or takes the place of the member with its name."""
        others = [other for other in self.members if other.name != member.name]
        members = sorted([*others, member], key=attrgetter("name"))
        return replace(self, version=self.version + 1, members=tuple(members))

    def without(self, name: str, *, replaced: bool = False, revoke_ms: int = 0) -> Membership:
        """Return the next version, in which a member is removed.

        If `revoke_ms` is the current Unix time in milliseconds, all certificates that exist for its name are revoked.
        """
        removed = [RemovedMember(member, replaced, self.cluster_id) for member in self.members if member.name == name]
        revoked = {name: max(revoke_ms // 1000, self.revoked.get(name, 0)) + 1} if revoke_ms else {}
        return replace(
            self,
            version=self.version + 1,
            members=tuple(member for member in self.members if member.name != name),
            removed=(*self.removed, *removed)[-MAX_REMOVED:],
            revoked=self.revoked | revoked,
        )

    def encode(self) -> bytes:
        """Encode the membership as JSON, which is the payload of its log entry."""
        return msgspec.json.encode(self)

    @classmethod
    def decode(cls, payload: bytes) -> Membership:
        """Decode the result of `encode`. Unknown fields are ignored.

        Raises:
            InvalidCommand: the payload is not a membership.
        """
        try:
            return msgspec.json.decode(payload, type=cls)
        except DECODE_ERRORS as error:
            raise InvalidCommand(f"invalid membership: {str(error)[:300]}") from error


def change_refusal(old: Sequence[Member], new: Membership) -> str:
    """Return the reason why the members `old` cannot become `new` in one step, or "" if they can.

    Any majority of the old voters overlaps any majority of the new ones if the two differ in at most one voter
    (Ongaro's thesis, section 4.1).
    """
    old_voters = {(member.name, member.id) for member in old if member.voter}
    new_voters = {(member.name, member.id) for member in new.voters}
    if len(old_voters ^ new_voters) > 1:
        return "only one voter can be added or removed at a time"
    if new_voters - {(member.name, member.id) for member in old}:
        return "a new member must join as a learner"

    names = {member.name for member in new.members}
    addresses = [member.raft_address for member in new.members if member.raft_address]
    addresses += [member.peer_address for member in new.members if member.peer_address]
    if len(names) < len(new.members) or len(set(addresses)) < len(addresses):
        return "two members would have the same name or address"

    eventual_voters = sum(member.voter or member.promote for member in new.members)
    if len(new.members) > MAX_MEMBERS or eventual_voters > MAX_VOTERS:
        return f"a cluster can have at most {MAX_MEMBERS} members, of which at most {MAX_VOTERS} are voters"
    return _witness_refusal(old, new)


def _witness_refusal(old: Sequence[Member], new: Membership) -> str:
    """Refuse a witness on etcd, and a quorum of only witnesses. A removal passes, because the member may be lost."""
    witnesses = [member.name for member in new.members if member.role == "witness"]
    if witnesses and new.etcd:
        return (
            f"{witnesses[0]} cannot be a witness in a cluster on etcd, where members do not vote. "
            "Run a member of etcd at its site instead"
        )

    is_removal = len(new.members) < len(old)
    if not is_removal and _witness_surplus(new.members) > max(0, _witness_surplus(old)):
        return "most voters would be witnesses, which do not keep the leadership. Add a voter first"
    return ""


def _witness_surplus(members: Sequence[Member]) -> int:
    """Return by how many the witnesses outnumber the other voters, once all promotions are made."""
    voters = [member for member in members if member.voter or member.promote]
    witnesses = sum(voter.role == "witness" for voter in voters)
    return 2 * witnesses - len(voters)


def histories_conflict(first: Sequence[TermStart], second: Sequence[TermStart], index: int) -> bool:
    """Return whether two logs are known to have entries from different leaders at `index`."""
    leaders = []
    for terms in (first, second):
        position = bisect_right(terms, index, key=lambda start: start.index)
        leaders.append(terms[position - 1] if position else None)
    return None not in leaders and leaders[0] != leaders[1]


def has_two_leaders_in_a_term(first: Sequence[TermStart], second: Sequence[TermStart]) -> bool:
    """Return whether two logs have entries from different leaders that had the same term."""
    starts = {start.term: start for start in second}
    return bool(starts) and any(starts.get(start.term, start) != start for start in first)

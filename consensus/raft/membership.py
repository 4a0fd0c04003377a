"""Membership changes (Ongaro's thesis, chapter 4): the leader's checks, and the changes that need no operator.

A member uses the newest membership in its log, whether or not that is committed. The leader accepts a change only if:

- it has committed an entry in its own term, and the previous change is committed;
- the change adds or removes at most one voter, and a new voter is a learner that has caught up;
- the leader stays a voter, and a majority of the new voters is responding.

The leader makes these changes by itself:

- It adds an empty node that asks to join, as a learner. If an unresponsive member has the same name, it first removes
  that member, whose role the new one takes over.
- It promotes a learner that is meant to be a voter.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Any, NamedTuple

from msgspec.structs import replace

from consensus.errors import LogUnavailable, MembershipRefused
from consensus.model.members import LIMITED_ROLES, Member, Membership, change_refusal
from consensus.raft.discovery import JOINING_HELLO_SECONDS, Discovery
from consensus.raft.leader import Leader
from consensus.raft.messages import Hello
from consensus.raft.pysyncobj_pin import now
from consensus.system import clock
from consensus.transport.log_throttle import ThrottledLogger

REPLACE_AFTER_SECONDS = 4.0  # How long a member must be unresponsive before an empty node with its name replaces it.
# How long a name stays unused after its removal is committed. Leases are granted by name, so this must be longer than
# a read lease with its drift margins.
NAME_REUSE_SECONDS = 3.6
MAX_PROMOTION_LAG = 1000  # Entries.

_MAX_HELLO_AGE_SECONDS = 6 * JOINING_HELLO_SECONDS

_logger = logging.getLogger(__name__)


class WantedChange(NamedTuple):
    """The membership that the node `name` needs next, or else the reason why that node must wait."""

    name: str
    membership: Membership | None = None
    reason: str = ""


class MembershipChanges(Leader, Discovery):
    """The part of a member that changes the membership."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._committed_version = -1
        self._committed_at = 0.0  # When this member first saw that version as the leader.
        self._throttled_log = ThrottledLogger(_logger)
        super().__init__(*args, **kwargs)

    @property
    def can_change_membership(self) -> bool:
        """Whether this member is a leader that has committed both an entry in its term and the previous change."""
        return self.accepts_proposals and self.has_committed_in_term and self.storage.membership_index <= self.commit

    @property
    def has_joining_nodes(self) -> bool:
        """Whether a node is waiting to be added or promoted, so that `reconcile` may have something to do."""
        return bool(self._empty_nodes()) or any(member.promote for member in self.peers.values())

    def change_membership(self, new: Membership) -> tuple[int, int]:
        """Append the next version of the membership, and return the (index, term) of its entry.

        Raises:
            LogUnavailable: no change is possible at the moment, or `new` was derived from an outdated version.
            MembershipRefused: the change is invalid or unsafe.
        """
        old = self.membership
        if old is None or not self.can_change_membership or new.version != old.version + 1:
            raise LogUnavailable("another membership change or an election is in progress; try again")
        if reason := self._refusal(old, new):
            raise MembershipRefused(reason)
        if new.etcd and new.uses_etcd:
            new = replace(new, etcd=replace(new.etcd, index=self.storage.last_index + 1, term=self.term))
        return self.add_membership(new)

    def reconcile(self) -> bool:
        """Make the next change that needs no operator, if there is one. Return whether an entry was appended."""
        if self.membership is None or not self.can_change_membership:
            return False

        if self._committed_version != self.membership.version:
            self._committed_version = self.membership.version
            self._committed_at = now()

        for name, change, waiting_for in self._wanted_changes(self.membership):
            reason = self._refusal(self.membership, change) if change else waiting_for
            if reason:
                self._throttled_log.warning("membership_change_waiting", name, member=name, reason=reason)
            elif change:
                self.add_membership(replace(change, time_ms=clock.cluster_ms(), actor="system:membership"))
                return True
        return False

    def _refusal(self, old: Membership, new: Membership) -> str:
        if reason := change_refusal(old.members, new):
            return reason

        voters = [voter.name for voter in new.voters]
        if self.local_name not in voters:
            return f"{self.local_name} is the leader: move the leadership to another voter first"

        for name in voters:
            if name in self.peers and not self.peers[name].voter and not self._has_caught_up(name):
                return f"{name} is not responding, or has not caught up with the log"
        silent = [name for name in voters if name != self.local_name and not self.is_responding(name)]
        if 2 * len(silent) >= len(voters):
            return (
                f"the cluster would lose its quorum: it would have {len(voters)} voters, and {', '.join(silent)} "
                f"{'is' if len(silent) == 1 else 'are'} not responding"
            )
        return ""

    def _has_caught_up(self, name: str) -> bool:
        needed = max(self.storage.membership_index, self.commit - MAX_PROMOTION_LAG)
        return self.is_responding(name) and self.match_index(name) >= needed

    def _wanted_changes(self, membership: Membership) -> Iterator[WantedChange]:
        """Yield the next step for each node that is joining."""
        for member in membership.members:
            if member.promote and self._has_caught_up(member.name):
                yield WantedChange(member.name, membership.with_member(replace(member, voter=True, promote=False)))
        for hello in self._empty_nodes():
            name = hello.member.name
            member_id = hello.member.id
            existing = membership.get(name)
            if membership.is_removed(member_id) or (existing and existing.id == member_id):
                continue
            if hello.max_cluster_version < self.cluster_version():
                yield WantedChange(
                    name, reason=f"its release does not support cluster version {self.cluster_version()}"
                )
            elif existing is None:
                if not membership.last_removed(name) or now() - self._committed_at >= NAME_REUSE_SECONDS:
                    yield WantedChange(name, membership.with_member(new_member(membership, hello)))
            elif name == self.local_name or self.is_responding(name):
                yield WantedChange(name, reason="another node with this name is a running member")
            elif self.silent_seconds(name) >= REPLACE_AFTER_SECONDS:
                yield WantedChange(name, membership.without(name, replaced=True))

    def _empty_nodes(self) -> list[Hello]:
        return [hello for hello in self.recent_hellos(_MAX_HELLO_AGE_SECONDS) if hello.is_empty]


def new_member(membership: Membership, hello: Hello) -> Member:
    """Return the learner that an empty node becomes."""
    described = hello.member
    previous = membership.last_removed(hello.member.name)
    addresses = described.raft_address, described.peer_address
    promote = membership.joins_as_voter(hello.role)
    lease = hello.role not in LIMITED_ROLES
    if previous and previous.replaced:
        promote = previous.member.voter or previous.member.promote
        lease = previous.member.lease

    moved = False
    if previous:
        previous_addresses = previous.member.raft_address, previous.member.peer_address
        moved = previous.member.moved or addresses != previous_addresses
    return Member(described.name, described.id, described.region, *addresses, promote=promote, lease=lease, moved=moved)

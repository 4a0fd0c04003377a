"""Mutations that each disable one guard of the membership code.

Random seeds detect those in `MEMBERSHIP_GUARDS`. Those in `DIRECTED_GUARDS` need a rolled-back disk or an exact order
of events, so the scenarios in tests/consensus/raft detect them.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType

from chaos.simulation.mutations.guards import patched_handlers
from chaos.simulation.mutations.patches import Patch, edited, patched
from consensus.raft import follower, membership
from consensus.raft.base import RaftBase
from consensus.raft.discovery import Discovery
from consensus.raft.election import Election
from consensus.raft.follower import Follower
from consensus.raft.leader import Leader
from consensus.raft.membership import MembershipChanges
from consensus.raft.storage import RaftStorage

Edit = tuple[type | ModuleType, str, str, str]  # (target, function name, old source text, new source text)

_VOTER_MAJORITY = "((len(self.other_voters) + 1) // 2 + 1)"
_ASK_LEARNERS = "self.history(); [self.send(name, message) for name, each in self.peers.items() if not each.voter]"

MEMBERSHIP_GUARDS: dict[str, tuple[Edit, ...]] = {
    "messages for another member id are ignored": (
        (RaftBase, "accepts", "message.recipient_id == self.identity.member.id", "True"),
    ),
    "learners do not count towards commit": (
        (Leader, "tick", "for node in self.other_voters", "for node in map(Node, self.peers)"),
        (Leader, "tick", "(len(match_indexes) // 2 + 1)", _VOTER_MAJORITY),
    ),
    "learners do not count towards votes": (
        (Election, "send_library_message", "self.history()", _ASK_LEARNERS),
        (Election, "on_response_vote", " and self.peers[node.id].voter", ""),
    ),
    "learners do not count towards check-quorum": (
        (Leader, "tick", "if not self.is_majority(", "if len(self.other_voters) > 2 * sum(1 or "),
    ),
    "learners do not start elections": (
        (Election, "may_start_election", "if not self.is_voter:", "if self.local_member is None:"),
    ),
    "one membership change at a time": (
        (MembershipChanges, "can_change_membership", " and self.storage.membership_index <= self.commit", ""),
    ),
    "a leader commits in its term before a membership change": (
        (
            MembershipChanges,
            "can_change_membership",
            "self.has_committed_in_term and self.storage.membership_index <= self.commit",
            "self.storage.membership_index <= max(self.commit, self.term_start_index)",
        ),
    ),
    "a change adds or removes at most one voter": (
        (membership, "change_refusal", "new_voters) > 1", "new_voters) > 9"),
    ),
    "a new member is a learner": ((membership, "change_refusal", "if new_voters - {", "if set() - {"),),
    "a new voter has caught up": ((MembershipChanges, "_refusal", "not self._has_caught_up(name)", "False"),),
    "a change keeps the quorum": ((MembershipChanges, "_refusal", "2 * len(silent) >= len(voters)", "False"),),
    "the leader stays a voter": ((MembershipChanges, "_refusal", "self.local_name not in voters", "not voters"),),
    "truncation reverts the membership": (
        (RaftStorage, "_drop_cached_after", "self._memberships[-1][0] > after", "False"),
    ),
    "a snapshot sets the membership": ((RaftStorage, "apply_snapshot", "[(base, membership)]", "self._memberships"),),
}

DIRECTED_GUARDS: dict[str, tuple[Edit, ...]] = {
    "replies from another member id are ignored": (
        (RaftBase, "is_from_member", " and self.peers[peer].id == message.sender_id", ""),
    ),
    "learners do not confirm leadership": (
        (Leader, "is_round_confirmed", "self.is_majority(responders)", f"len(responders) + 1 >= {_VOTER_MAJORITY}"),
    ),
    "a learner that requests a read index does not count": (
        (Leader, "is_round_confirmed", "responders.add(requester)", "responders.add(min(self.peers))"),
    ),
    "learners receive only committed memberships": ((Leader, "_followers", "member.voter or is_committed", "True"),),
    "a member links to every node that may lead": ((Discovery, "links", " or is_unknown_voter", ""),),
    "a snapshot ends an election": ((Follower, "apply_snapshot", "self.set_role(RaftRole.FOLLOWER)", "pass"),),
    "a member checks the position that its peers remember": (
        (Discovery, "on_hello", "member_id == self.identity.member.id", "False"),
    ),
    "a follower checks the leader's history": (
        (Follower, "on_append_entries", "self._check_history(node, message)", "pass"),
    ),
    "a follower detects two leaders of one term": (
        (follower, "has_two_leaders_in_a_term", "return bool(starts)", "return False"),
    ),
    "votes require the same history": ((Election, "_has_other_history", "return self", "return False and self"),),
}


@contextmanager
def disable_membership_guard(guard: str) -> Iterator[None]:
    """Disable a guard in `MEMBERSHIP_GUARDS` or `DIRECTED_GUARDS` for the duration of the context."""
    edits: dict[tuple[type | ModuleType, str], list[tuple[str, str]]] = {}
    for target, name, old, new in (MEMBERSHIP_GUARDS | DIRECTED_GUARDS)[guard]:
        edits.setdefault((target, name), []).append((old, new))
    patches: list[Patch] = [edited(target, name, changes) for (target, name), changes in edits.items()]
    with patched(patches), patched_handlers(patches):
        yield

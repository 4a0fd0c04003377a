"""The parts of `LogStatus` that describe a Raft member's view of the cluster."""

from __future__ import annotations

from typing import NamedTuple

from consensus.log.port import LeaderProof
from consensus.model.members import Membership
from consensus.raft.core import RaftCore


class MemberCounts(NamedTuple):
    """The values of the fields with the same names in `LogStatus`."""

    members: int = 0
    voters: int = 0
    tolerated_failures: int = 0


class LeadershipState(NamedTuple):
    """The values whose change ends a call of `Leadership.leadership_changed`."""

    term: int = 0
    leader: str | None = None
    proof: LeaderProof | None = None
    has_quorum: bool = True
    has_link_to_leader: bool = False


def leadership_state(core: RaftCore) -> LeadershipState:
    """Return the current state of the leadership. Call this on the Raft thread."""
    has_link_to_leader = core.leader_node is not None and core.leader_node in core.connected_nodes
    return LeadershipState(core.term, core.leader, core.leader_proof, core.is_quorum_connected, has_link_to_leader)


def count_members(core: RaftCore) -> MemberCounts:
    """Count the members in the newest membership. Call this on the Raft thread."""
    members = len(core.peers) + (core.local_member is not None)
    other_voters = [name for name, peer in core.peers.items() if peer.voter]
    voters = len(other_voters) + core.is_voter
    if not core.is_leader:
        return MemberCounts(members, voters)

    responding = 1 + sum(map(core.is_responding, other_voters))
    majority = voters // 2 + 1
    return MemberCounts(members, voters, max(responding - majority, 0))


def describe_joining(core: RaftCore, committed: Membership | None) -> str:
    """Return the value of `LogStatus.joining`."""
    member = committed.get(core.local_name) if committed else None
    if member and member.id == core.identity.member.id:
        return "this learner is catching up before it becomes a voter" if member.promote else ""
    if core.ignored_cluster_id:
        return (
            f"two clusters have added this node, and it ignores the one with the id {core.ignored_cluster_id}: "
            "see docs/how-to/recover-a-node.md#a-node-is-in-another-cluster"
        )
    if not core.is_empty:
        return "this node is receiving the log as a new member"

    peers = ", ".join(core.configured_peers) or "any member"
    waiting = f"this node has no log, and is waiting to join the cluster through {peers}"
    return f"{waiting}, which needs a quorum. If it has one, look for membership_change_waiting in the leader's log"

"""Reads of the limited roles, witness and edge. A member with one of them gets no copies, and counts as none."""

from consensus.model.members import Role
from consensus.model.policy import NO_POLICY, CurrentPolicy
from consensus.state.read.cluster import get_membership
from consensus.state.read.view import ReadTxn


def limited_roles(txn: ReadTxn) -> dict[str, Role]:
    """Return the role of each witness and each edge, by name."""
    membership = get_membership(txn)
    members = membership.members if membership else ()
    return {member.name: member.role for member in members if not member.is_full_region}


def edge_names(txn: ReadTxn) -> set[str]:
    """Return the names of the edges, which may be switched off at any time."""
    return {name for name, role in limited_roles(txn).items() if role == "edge"}


def limited_regions(txn: ReadTxn) -> frozenset[str]:
    """Return the regions in which every member is a witness or an edge."""
    membership = get_membership(txn)
    members = membership.members if membership else ()
    return frozenset(member.region for member in members) - full_regions(txn)


def full_regions(txn: ReadTxn) -> frozenset[str]:
    """Return the regions that have a voter or a learner. A standalone node has none."""
    membership = get_membership(txn)
    return membership.full_regions if membership else frozenset()


def placement_policy(txn: ReadTxn, member: str) -> CurrentPolicy:
    """Return the policy that decides which blobs a member fetches in advance. For a limited role, it is empty."""
    return NO_POLICY if member in limited_roles(txn) else txn.policy()

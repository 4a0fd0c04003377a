"""The rule that keeps an unattended start from creating a second cluster beside a working one.

A bootstrap node creates a cluster whenever it and all the nodes that it lists are empty. They cannot tell lost disks
from a first start, so the members that it does not list must not be able to accept writes without them.
"""

from __future__ import annotations

from collections.abc import Collection

from consensus.model.members import Membership


def bootstrap_problem(membership: Membership, node: str, listed: Collection[str]) -> str:
    """Return why a node may not keep `cluster.bootstrap` in a membership, or "".

    `listed` has the names in its `cluster.members`, including its own. It is empty if it is not a bootstrap node.
    """
    unlisted = [member for member in membership.members if member.name not in listed]
    if not listed or not unlisted:
        return ""

    # On etcd, any one member can accept writes. And the loss of a single disk must never create a cluster.
    must_list_all = membership.etcd is not None or len(listed) == 1
    unlisted_voters = sum(member.voter or member.promote for member in unlisted)
    listed_voters = sum(_is_meant_to_vote(membership, name) for name in listed)
    if not must_list_all and unlisted_voters <= listed_voters:
        return ""

    names = ", ".join(member.name for member in unlisted)
    return (
        f"{node} has cluster.bootstrap and does not list {names} in cluster.members, so it could create a second, "
        "empty cluster if the listed nodes lost their disks"
    )


def bootstrap_fix(node: str) -> str:
    """Return the advice that goes with a `bootstrap_problem`."""
    return f"Remove cluster.bootstrap from {node} or list all members there, and restart it"


def bootstrap_refusal(old: Membership, new: Membership) -> str:
    """Return the problem that a change would cause, or "". A problem that exists already blocks no change."""
    for node, listed in new.bootstrap_lists.items():
        problem = bootstrap_problem(new, node, listed)
        if problem and not bootstrap_problem(old, node, listed):
            return f"this change is unsafe: {problem}. {bootstrap_fix(node)}"
    return ""


def _is_meant_to_vote(membership: Membership, name: str) -> bool:
    """A voter still counts while it is replaced, so that no step of a replacement is refused."""
    member = membership.get(name)
    removed = membership.last_removed(name)
    if member is None and removed and removed.replaced:
        member = removed.member
    return member is not None and (member.voter or member.promote)

"""The rule that keeps an unattended start from creating a second cluster beside a working one.

A bootstrap node creates a cluster whenever it and all the nodes that it lists are empty. They cannot tell lost disks
from a first start, so the members that it does not list must not be able to accept writes without them.

A node that has been removed can still start with its old configuration. Its list therefore applies until it joins again
with another configuration, or until an operator confirms that it will not start with this one.

Only the latest list of each name is known. The rule cannot cover an older configuration, or the old machine of a member
that has been replaced.
"""

from __future__ import annotations

from collections.abc import Collection

from consensus.model.members import Membership


def bootstrap_problem(membership: Membership, node: str, listed: Collection[str]) -> str:
    """Return why a node may not keep `cluster.bootstrap` in a membership, or "".

    `listed` has the names in its `cluster.members`, including its own. It is empty if it is not a bootstrap node.
    """
    if not _excess(membership, listed):
        return ""
    names = ", ".join(member.name for member in membership.members if member.name not in listed)
    return (
        f"{node} has cluster.bootstrap and does not list {names} in cluster.members, so it could create a second, "
        "empty cluster if the listed nodes lost their disks"
    )


def bootstrap_fix(node: str) -> str:
    """Return the advice that goes with a `bootstrap_problem`."""
    return f"Remove cluster.bootstrap from {node} or list all members there, and restart it"


def forget_advice(node: str, command: str = "") -> str:
    """Return how to drop the list of a node that is gone. `command` defaults to the removal of that node."""
    command = command or f"node remove {node}"
    return (
        f"Make sure that {node} never starts with its old configuration again, "
        f"and then run `meridian {command} --forget-bootstrap`"
    )


def removed_node_warnings(membership: Membership) -> list[str]:
    """Return a warning for each bootstrap node that has been removed, and whose list still applies."""
    warnings = []
    for node, listed in membership.bootstrap_lists.items():
        if membership.get(node) is None:
            reminder = f"{node} has cluster.bootstrap, so its member list can still block joins and replacements"
            problem = bootstrap_problem(membership, node, listed) or reminder
            warnings.append(f"{problem}. {forget_advice(node)} on a remaining member")
    return warnings


def bootstrap_refusal(old: Membership, new: Membership) -> str:
    """Return the problem that a change would cause or make worse, or ""."""
    for node, listed in new.bootstrap_lists.items():
        if _excess(new, listed) <= _excess(old, listed):
            continue

        problem = f"this change is unsafe: {bootstrap_problem(new, node, listed)}"
        if old.get(node) is None:
            return f"{problem}. It has been removed, but it may start again. {forget_advice(node)}"
        if_lost = forget_advice(node, f"node remove {node} --force")
        return f"{problem}. {bootstrap_fix(node)}. If {node} is lost, do this instead: {if_lost}"
    return ""


def _excess(membership: Membership, listed: Collection[str]) -> int:
    """Return how many unlisted members would have to leave for a list to be safe."""
    if not listed:
        return 0

    # On etcd, any one member can accept writes. And the loss of a single disk must never create a cluster.
    unlisted = [member for member in membership.members if member.name not in listed]
    if membership.etcd is not None or len(listed) == 1:
        return len(unlisted)

    unlisted_voters = sum(member.voter or member.promote for member in unlisted)
    listed_voters = sum(voter.name in listed for voter in membership.voters)
    return max(unlisted_voters - listed_voters, 0)

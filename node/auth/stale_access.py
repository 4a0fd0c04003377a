"""The limit on what people can read from a member that cannot learn of revocations.

Robots and workloads have no such limit, because pods must start. Neither has anyone at an edge, which is meant to work
while it is cut off.
"""

from __future__ import annotations

from node.access import ALL_REPOSITORIES, Action
from node.auth.kinds import REPOSITORY_ACTIONS
from node.auth.principal import Principal
from node.cluster.membership import MemberView
from node.errors import StateUnconfirmed
from node.metadata.lease_reads import stale_age_seconds

MAX_STALE_SECONDS_FOR_PEOPLE = 15 * 60
REFUSAL = (
    f"this member has had no quorum for over {MAX_STALE_SECONDS_FOR_PEOPLE // 60} minutes, so it serves private "
    "content only to robots and workloads. Use another region"
)


def refuses_people(members: MemberView, name: str) -> bool:
    """Return whether the current request has read a state that is too old for people. `name` is this member's."""
    if stale_age_seconds() <= MAX_STALE_SECONDS_FOR_PEOPLE:
        return False
    membership = members.membership
    member = membership.get(name) if membership else None
    return member is None or member.role != "edge"


class PublicOnlyPrincipal(Principal):
    """A person who can still read public repositories, and use the permissions on the cluster to diagnose it."""

    def allows(self, action: Action, repositories: str = ALL_REPOSITORIES) -> bool:
        """Raise StateUnconfirmed instead of allowing private content. A denial would silently shorten lists."""
        is_allowed = super().allows(action, repositories)
        if is_allowed and action in REPOSITORY_ACTIONS and not self.state.is_public(Action.PULL, repositories):
            raise StateUnconfirmed(REFUSAL)
        return is_allowed

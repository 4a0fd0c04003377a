"""The temporary accounts of the cluster's own jobs that use the public APIs, such as a scheduled drill.

A controller writes such an account for one run, and deletes it afterwards, which revokes its tokens. The account has no
password or key. Its permissions are stored with it, so neither role bindings nor rate limits apply to it.
"""

from __future__ import annotations

import msgspec

from consensus.state.read.internal_kinds import InternalKind
from node.access import Action
from node.auth.rules import Decision, Permissions, Policy, Rule

JOB_ACCOUNT = "JobAccount"  # An internal kind. The name of a resource is its principal.
SCHEDULE_PREFIX = "schedule:"  # The start of that principal.


class JobAccount(msgspec.Struct, frozen=True, kw_only=True):
    """The account of one run.

    Attributes:
        run: The id of the run.
        credential: A random id, so that a token is not valid for a later account with the same name.
        expires_ms: The Unix time from which the account is refused, even if it has not been deleted.
        actions: The allowed actions, by repository. The key "**" has those on the cluster.
        paths: The paths of the management API that it may use without their permission.
    """

    run: str
    credential: str
    expires_ms: int
    actions: dict[str, frozenset[Action]]
    paths: tuple[str, ...] = ()


JOB_ACCOUNTS = InternalKind(JOB_ACCOUNT, JobAccount)


class JobPermissions(Permissions):
    """The permissions that are stored with a job's account."""

    def __init__(self, account: JobAccount) -> None:
        super().__init__(Policy({}), frozenset(), None)
        self._rules = [Rule("the job's account", actions, (name,)) for name, actions in account.actions.items()]

    def decide(self, action: Action, target: str) -> Decision:
        """See `Permissions.decide`."""
        is_allowed = any(rule.covers(action, target) for rule in self._rules)
        return Decision(is_allowed, "the job needs it" if is_allowed else "the job does not need it")

    def has_own_grant(self, action: Action, target: str) -> bool:
        """See `Permissions.has_own_grant`."""
        return self.allows(action, target)

    def allows_some(self, action: Action) -> bool:
        """See `Permissions.allows_some`."""
        return bool(self.granted_globs(action))

    def granted_globs(self, action: Action) -> set[str]:
        """See `Permissions.granted_globs`."""
        return {name for rule in self._rules if action in rule.actions for name in rule.repositories}

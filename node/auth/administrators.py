"""The rule that a cluster keeps an administrator, and the warning about projects that lose their last maintainer.

Only people count, because a robot's keys end with the person who made them. The node's socket is exempt from the rule:
its user can always create another administrator, and must be able to revoke a stolen account at once.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import partial

import msgspec

from consensus.model.projects import NO_PROJECT, project_of, repositories_of
from consensus.state.commands.resources import ResourceWrite
from consensus.state.read.resources import Section, get_resource, section_mod_index
from consensus.state.read.view import ReadTxn
from node.access import ALL_REPOSITORIES, Action, Caller
from node.auth.kinds import AUTHENTICATED, GROUP, ROLE, ROLE_BINDING, USER
from node.auth.principal import Principal
from node.auth.providers.kinds import LDAP_PROVIDER, OIDC_PROVIDER
from node.auth.state import EXTERNAL_USER, AccessState, Account, StateCache, state_after
from node.cluster.settings import SETTINGS_KIND
from node.errors import Conflict
from node.metadata.consistency import LinearizableReader
from node.resources.plan import Approval

_USER_KINDS = (USER.name, EXTERNAL_USER)
_RULE_KINDS = (GROUP.name, ROLE.name, ROLE_BINDING.name, OIDC_PROVIDER.name, LDAP_PROVIDER.name, SETTINGS_KIND)


async def keep_administrator(read: LinearizableReader, caller: Caller, writes: Collection[ResourceWrite]) -> Approval:
    """Return the conditions under which the writes leave an administrator. A cluster without one accepts any writes.

    Raises:
        Conflict: the writes would remove the last administrator.
    """
    if not any(map(_may_remove_administrator, writes)):
        return Approval()
    return await read(partial(_approve, caller, writes))


def _may_remove_administrator(write: ResourceWrite) -> bool:
    is_cluster_wide_rule = write.kind in _RULE_KINDS and "/" not in write.name
    if not is_cluster_wide_rule and write.kind not in _USER_KINDS:
        return False
    if write.spec is None or write.expected != 0:
        return True
    # A deny rule can name a group before it exists.
    return write.kind in (GROUP.name, SETTINGS_KIND) or msgspec.json.decode(write.spec).get("effect") == "deny"


def _approve(caller: Caller, writes: Collection[ResourceWrite], txn: ReadTxn) -> Approval:
    before = StateCache().load(txn)
    after = state_after(txn, before, writes)
    users = [f"user:{write.name}" for write in writes if write.kind in _USER_KINDS]
    projects = _abandoned_projects(before, after, users)
    warnings = tuple(f"this leaves the project {project} without a maintainer" for project in projects)
    if not isinstance(caller, Principal):
        return Approval(warnings=warnings)

    remaining = list(_people_with(after, Action.MANAGE, ALL_REPOSITORIES))
    if not remaining:
        if former := list(_people_with(before, Action.MANAGE, ALL_REPOSITORIES)):
            raise Conflict(
                f"the cluster would have no administrator without {former[0]}; first give the role admin on ** to "
                "another user who can log in, or to a group of an identity provider"
            )
        return Approval(warnings=warnings)

    # The rules and one administrator must stay as they are. Any other user could keep changing to delay a revocation.
    sections = [Section(kind, NO_PROJECT) for kind in _RULE_KINDS]
    unchanged = {section.label: section_mod_index(txn, section) for section in sections}
    administrator = after.accounts.get(caller.name if caller.name in remaining else remaining[0])
    if administrator is None or administrator.name in users:  # A group has no record, and a write states a version.
        return Approval(unchanged, warnings=warnings)

    stored = get_resource(txn, administrator.kind, administrator.resource)
    assert stored
    pinned = ResourceWrite(stored.kind, stored.name, stored.spec, stored.version, stored.owner)
    return Approval(unchanged, (pinned,), warnings)


def _abandoned_projects(before: AccessState, after: AccessState, users: Collection[str]) -> list[str]:
    """Return the projects of some users that have a maintainer only before a change."""
    projects = set[str]()
    for account in filter(None, map(before.accounts.get, users)):
        projects.update(map(project_of, before.grants(account).permissions.granted_globs(Action.GRANT)))

    def is_maintained(state: AccessState, project: str) -> bool:
        return any(_people_with(state, Action.GRANT, repositories_of(project)))

    existing = sorted(project for project in projects if project in after.policy.projects)
    return [project for project in existing if is_maintained(before, project) and not is_maintained(after, project)]


def _people_with(state: AccessState, action: Action, glob: str) -> Iterator[str]:
    """Yield the users and the groups of identity providers that have an action through a binding on exactly this glob.

    The members of a provider's group are unknown until they log in, so such a group always counts.
    """
    subjects = state.policy.grantees(action, glob)
    if any(subject.startswith("group:") for subject in subjects):
        subjects.update([member for member, groups in state.memberships.items() if not subjects.isdisjoint(groups)])
    if AUTHENTICATED in subjects:
        subjects.update(state.accounts)

    for subject in sorted(subjects):
        if account := state.accounts.get(subject):
            if _is_person_with_login(state, account) and state.decide(account, action, glob).allowed:
                yield subject
        elif _admits_users_of_provider(state, subject):
            permissions = state.policy.permissions(state.subjects_of(subject))
            if permissions.allows(action, glob):
                yield subject


def _is_person_with_login(state: AccessState, account: Account) -> bool:
    if account.kind != USER.name:
        return account.is_user
    password = account.credential("password")
    return bool(password and password.hash) and state.settings.local_password_networks != ()


def _admits_users_of_provider(state: AccessState, subject: str) -> bool:
    if subject == AUTHENTICATED:
        return bool(state.providers)
    provider, separator, _ = subject.removeprefix("group:").partition("/")
    return subject.startswith("group:") and bool(separator) and provider in state.providers

"""The robot keys and reusable join tokens that end because a change takes away the access with which they were made.

`descendants` covers the deletion of an account. A change of a person's groups at an identity provider is no change of
a resource, so it only limits that person's keys (`AccessState.lost_creator`).
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from itertools import product

from consensus.model.projects import repositories_of
from consensus.state.commands.resources import ResourceWrite
from consensus.state.read.view import ReadTxn
from node.access import ALL_REPOSITORIES, Action, Caller
from node.auth.join_tokens import JOIN_TOKENS, reusable_tokens
from node.auth.kinds import AUTHENTICATED
from node.auth.providers.groups import has_required_group
from node.auth.state import AccessState, StateCache, programs_in, state_after
from node.features.identity.access.descendants import Descendants, require_other_key, without_keys
from node.features.identity.access.key_status import Key, keys_of
from node.resources import plan
from node.resources.plan import SideEffects

_PROJECT_ACTIONS = (Action.PULL, Action.PUSH, Action.DELETE, Action.GRANT)


def end_lost_access(txn: ReadTxn, writes: Collection[ResourceWrite], caller: Caller) -> SideEffects:
    """Return what ends with some writes to users, providers, groups, roles and role bindings.

    Raises:
        Conflict: the caller's own key would end.
    """
    projects = {plan.Key(write.kind, write.name).project or None for write in writes}
    project = projects.pop() if len(projects) == 1 else None
    before = StateCache().load(txn)
    find = partial(_find_ended, before, state_after(txn, before, writes), project)

    def find_writes(current: ReadTxn) -> list[ResourceWrite]:
        ended = find(current)
        token_deletions = [JOIN_TOKENS.write(token_id, None) for token_id in ended.join_tokens]
        return without_keys(current, ended.keys) + token_deletions

    ended = find(txn)
    require_other_key(ended.keys, caller, "the access of the person who made it")
    warnings = [f"{title} ends with the access of the person who made it" for title in ended.titles(caller)]
    return SideEffects(warnings, find_writes)


def _find_ended(before: AccessState, after: AccessState, project: str | None, txn: ReadTxn) -> Descendants:
    """Search the current keys, because the person can make another one until the change has been committed."""
    keys = keys_of(programs_in(txn, before, project))
    ended_keys = [key for key in keys if key.credential.type == "key" and _ends(before, after, key)]

    def was_administrator(creator: str) -> bool:
        is_person = creator.startswith("user:") and creator in after.accounts
        return is_person and _is_administrator(before, creator) and not _is_administrator(after, creator)

    tokens = reusable_tokens(txn) if project is None else {}
    ended_tokens = [token_id for token_id, token in tokens.items() if any(map(was_administrator, token.creators))]
    return Descendants(ended_keys, ended_tokens)


def _ends(before: AccessState, after: AccessState, key: Key) -> bool:
    """Return whether a key's creator loses something in its project, and could not make it now or it can do that."""
    project = key.account.project
    robot = after.grants(key.account).permissions
    for creator in key.credential.creator_ids.keys() & after.accounts.keys():
        remaining = _granted(after, creator, project)
        lost = _granted(before, creator, project) - remaining
        if lost and before.lost_creator(*key):  # The key was kept on purpose, and what everyone has does not count.
            lost -= _granted_to(before, frozenset([AUTHENTICATED]), project)
        if lost and (not remaining or after.lost_creator(*key)):
            return True

        lost |= _newly_denied(before, after, creator, project) & remaining
        is_limited = bool(key.credential.actions)
        carried = {action for action in lost if not is_limited or action.value in key.credential.actions}
        if any(robot.granted_globs(action) for action in carried):
            return True
    return False


def _granted(state: AccessState, person: str, project: str) -> set[Action]:
    """Return the actions that a person is granted in a whole project, whatever the deny rules there."""
    account = state.accounts.get(person)
    if account is None or account.spec.get("disabled"):
        return set()
    if account.provider and not has_required_group(state.providers[account.provider], {"groups": (), **account.spec}):
        return set()

    grants = state.grants(account)
    actions = _granted_to(state, grants.subjects, project)
    if grants.permissions.allows(Action.MANAGE, ALL_REPOSITORIES):
        actions.add(Action.MANAGE)
    return actions


def _granted_to(state: AccessState, subjects: frozenset[str], project: str) -> set[Action]:
    actions = _PROJECT_ACTIONS if project else ()
    return {action for action in actions if state.policy.find_grant(subjects, action, repositories_of(project))}


def _newly_denied(before: AccessState, after: AccessState, person: str, project: str) -> set[Action]:
    """Return the actions that are now denied to a person in a project, or for pulls and pushes, in a part of it.

    A rule for everyone does not count, because it binds the robots too.
    """
    if not project or person not in before.accounts:
        return set()

    old = before.grants(before.accounts[person]).permissions
    new = after.grants(after.accounts[person]).permissions
    everyone = after.policy.permissions([AUTHENTICATED])
    whole_project = product(_PROJECT_ACTIONS, [f"{project}/_"])  # No narrower rule matches this name.
    any_part = product((Action.PULL, Action.PUSH), [repositories_of(project)])
    return {
        action
        for action, target in (*whole_project, *any_part)
        if new.denial(action, target) and not (old.denial(action, target) or everyone.denial(action, target))
    }


def _is_administrator(state: AccessState, person: str) -> bool:
    return Action.MANAGE in _granted(state, person, "")

"""The rule that nobody hands out more than they have, in actions or in time.

Administrators are exempt from it, except that no key outlives the key that made it.

`Principal.why_not_manage` checks the actions of each resource. This module limits the credentials that a caller
creates, and checks what depends on the caller's lifetime or on the difference that a change makes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from ipaddress import ip_network
from typing import Any

import msgspec

from consensus.model.projects import PROJECT_KIND, qualified_name, repositories_of, split_name
from consensus.system import clock
from consensus.version import SAFE_DEFAULTS_VERSION
from node.access import ANONYMOUS, Action, Caller, Forbidden
from node.auth.credentials import Credential, Spec, credentials_of, with_credentials
from node.auth.kinds import REPOSITORY_ACTIONS, ROBOT, ROLE_BINDING
from node.auth.principal import Principal
from node.auth.providers.kinds import WORKLOAD_IDENTITY
from node.auth.state import Account, robot_expiry_ms
from node.resources.kinds import AccountWrite
from node.schemas.resources import ResourceChange
from node.telemetry.logs import timestamp

MAX_CREATORS = 16
MAX_AUTHORS = 12  # Of a CI identity. This leaves room for the keys that it creates.

_Spec = Mapping[str, Any]


def key_fields(caller: Caller, robot: Account, cluster_version: int) -> dict[str, Any]:
    """Return the fields of `Credential` that name the creators of a robot's new key, and limit it to what they have.

    Raises:
        Forbidden: the caller's own key is the last of too long a chain of keys, or descends from a key of the robot.
    """
    fields = creator_fields(caller)
    if not (isinstance(caller, Principal) and caller.account and caller.credential):
        return fields

    is_administrator = caller.allows(Action.MANAGE)
    if not is_administrator:
        fields |= _inherited_limits(caller, robot.project)
    if caller.credential.type == "key":
        fields |= _inherited_lifetime(caller, robot)
    elif caller.account.kind == WORKLOAD_IDENTITY.name and not is_administrator:
        fields["expires_ms"] = clock.cluster_ms() + 1000 * caller.account.spec["session_seconds"]

    # A provider does not report that a person has left, so only an expiry ends that person's keys.
    comes_from_provider = any(name.startswith("user:") and "/" in name for name in fields["creators"])
    if comes_from_provider and cluster_version >= SAFE_DEFAULTS_VERSION:
        fields["provider_key_ms"] = caller.credential.provider_key_ms or clock.cluster_ms()
    return fields


def _inherited_lifetime(caller: Principal, robot: Account) -> dict[str, Any]:
    """Return the fields that end a new key with the caller's key. A robot's own new key takes the place of that key."""
    parent = caller.credential
    assert parent
    if not robot.credentials.keys().isdisjoint(parent.parent_keys):
        raise Forbidden(
            f"access denied: your key was made with a key of {robot.name}, and would end with it; let a person rotate "
            "that robot"
        )

    parent_keys = parent.parent_keys if caller.name == robot.name else (*parent.parent_keys, parent.id)
    return {
        "expires_ms": _deadline_ms(caller),
        "parent_keys": parent_keys,
        "inherited_ms": parent.inherited_ms or parent.created_ms,
    }


def workload_credentials(write: AccountWrite) -> Spec:
    """Return the spec of a CI identity with its authors and their limits, as `key_fields` does for a key.

    Each author may have added a claim, so all of them are kept. If one has been removed, the next person who applies
    the identity becomes its only author. An administrator keeps the limits of an identity that a maintainer wrote.

    Raises:
        LoginTooOld: the identity changes, and the caller has not logged in recently.
    """
    caller = write.caller
    is_taken_over = _takes_over(write)
    if write.after == write.before and not is_taken_over:
        return write.after
    if not write.dry_run:
        caller.require_recent_login()

    credential = next(iter(credentials_of(write.after)), Credential(id="", type="external"))
    fields = creator_fields(caller)
    if not is_taken_over:
        earlier = [name for name in credential.creators if name not in fields["creators"]]
        fields["creators"] = (*earlier, *fields["creators"])[-MAX_AUTHORS:]
        creator_ids = fields["creator_ids"] | credential.creator_ids
        fields["creator_ids"] = {name: creator_ids[name] for name in fields["creators"] if name in creator_ids}
    if isinstance(caller, Principal) and not caller.allows(Action.MANAGE):
        project, _ = split_name(write.name)
        fields |= _inherited_limits(caller, project)
    return with_credentials(write.after, [msgspec.structs.replace(credential, **fields)])


def provider_credentials(write: AccountWrite) -> Spec:
    """Return the spec of an identity provider unchanged. A provider creates logins, so a change needs a recent one."""
    if write.after != write.before and not write.dry_run:
        write.caller.require_recent_login()
    return write.after


def _takes_over(write: AccountWrite) -> bool:
    """Return whether a person with lasting access applies a CI identity whose author has been removed."""
    caller = write.caller
    if not (isinstance(caller, Principal) and caller.account and caller.account.is_user):
        return False
    workload = caller.state.workloads.get(write.name)
    if workload is None or not caller.may_manage(WORKLOAD_IDENTITY.name, write.name, write.after):
        return False

    (credential,) = workload.account.credentials.values()
    has_lasting_access = caller.allows(Action.MANAGE) or not _deadline_ms(caller)
    return has_lasting_access and bool(caller.state.lost_creator(workload.account, credential))


def creator_fields(caller: Caller) -> dict[str, Any]:
    """Return the fields of `Credential` that lead back to the person from whom a program's credential descends."""
    if not (isinstance(caller, Principal) and caller.account and caller.credential):
        return {"creators": (caller.name,), "creator_ids": {}}

    creators = (*(name for name in caller.creators if name != caller.name), caller.name)
    if len(creators) > MAX_CREATORS:
        raise Forbidden(f"access denied: this key descends from {MAX_CREATORS} accounts; let a person replace it")
    creator_ids = {caller.name: caller.account.id} if caller.account.is_user else caller.credential.creator_ids
    return {"creators": creators, "creator_ids": creator_ids}


def _inherited_limits(caller: Principal, project: str) -> dict[str, Any]:
    """Return the limits of a credential for an account in a project that the caller maintains."""
    maintained = repositories_of(project)
    actions = set(REPOSITORY_ACTIONS)
    if caller.allows(Action.PULL_UNVERIFIED, maintained):
        actions.add(Action.PULL_UNVERIFIED)

    candidates = {glob for limit in caller.limits for glob in (*limit.repositories, maintained)}
    within_limits = [glob for glob in candidates if all(limit.covers(Action.GRANT, glob) for limit in caller.limits)]
    return {
        "actions": tuple(sorted(action.value for action in actions)),
        "repositories": () if "**" in within_limits else tuple(sorted(within_limits)),
        "allowed_networks": _common_networks(caller.network_limits),
    }


def _common_networks(limits: Sequence[tuple[str, ...]]) -> tuple[str, ...]:
    """Return the address ranges that are within each of the lists."""

    def is_within(text: str, limit: tuple[str, ...]) -> bool:
        network = ip_network(text)
        return any(network.overlaps(other) and network.prefixlen >= other.prefixlen for other in map(ip_network, limit))

    candidates = {text for limit in limits for text in limit}
    return tuple(sorted(text for text in candidates if all(is_within(text, limit) for limit in limits)))


def authorize_changes(caller: Caller, changes: Sequence[ResourceChange]) -> None:
    """Refuse changes with which a program gives itself access, or that give access beyond the caller's lifetime.

    Raises:
        Forbidden: one of the changes does so.
    """
    assert isinstance(caller, Principal)
    robots = {_subject(change): change.after for change in changes if change.kind == ROBOT.name}
    robot_specs = {subject: document.spec if document else None for subject, document in robots.items()}

    for change in changes:
        before = change.before.spec if change.before else None
        if change.after is None or change.after.spec == before:
            continue

        after = change.after.spec
        if change.kind == ROLE_BINDING.name:
            reason = _why_not_bind(caller, before, after, robot_specs)
        else:
            reason = _why_not_outlast(caller, change.kind, before, after)
        if reason:
            name = qualified_name(change.project, change.name)
            raise Forbidden(f"access denied: {caller.name} may not change {change.kind} {name}: {reason}")


def _gaining_subjects(caller: Principal, before: _Spec | None, after: _Spec) -> set[str]:
    """Return the subjects to which a change of a role binding may give something new."""
    roles = caller.state.policy.roles
    actions = roles[after["role"]]
    gaining = set(after["subjects"])
    if before and actions <= roles[before["role"]] and set(after["repositories"]) <= set(before["repositories"]):
        gaining -= set(before["subjects"])
    return gaining


def _why_not_bind(caller: Principal, before: _Spec | None, after: _Spec, robots: Mapping[str, _Spec | None]) -> str:
    actions = caller.state.policy.roles[after["role"]]
    gaining = _gaining_subjects(caller, before, after)
    if ANONYMOUS in gaining and actions & {Action.PUSH, Action.DELETE}:
        return "only an administrator can let anonymous clients push or delete"

    # Such a binding would keep a program's access alive after the binding that it came from has been removed.
    programs = {name for name in (caller.name, *caller.creators) if name.startswith(("robot:", "workload:"))}
    if programs and Action.GRANT in actions:
        programs |= caller.grants.subjects
    if own := gaining & programs:
        return f"a robot or CI identity cannot give access to itself or to its creator, so a person must add {min(own)}"

    deadline_ms = _deadline_ms(caller)
    for subject in sorted(gaining):
        if deadline_ms and not _expires_by(_managed_robot(caller, subject, robots), deadline_ms):
            return _expiry_reason(deadline_ms, f"{subject} is not one of your robots that expires by then")
    return ""


def _why_not_outlast(caller: Principal, kind: str, before: _Spec | None, after: _Spec) -> str:
    deadline_ms = _deadline_ms(caller)
    changes_only_description = before is not None and {**before, "description": ""} == {**after, "description": ""}
    if not deadline_ms or changes_only_description:
        return ""

    if kind == ROBOT.name and not after.get("disabled") and not _expires_by(after, deadline_ms):
        return _expiry_reason(deadline_ms, "the robot does not expire by then (see --ttl, or spec.expires)")
    if kind == WORKLOAD_IDENTITY.name:
        return _expiry_reason(deadline_ms, "a CI identity does not expire")
    if kind == PROJECT_KIND and after.get("public") and not (before and before.get("public")):
        return _expiry_reason(deadline_ms, "the project would stay public")
    return ""


def _managed_robot(caller: Principal, subject: str, changed: Mapping[str, _Spec | None]) -> _Spec | None:
    """Return the spec that a robot has after the change, or None if the subject is no robot that the caller manages."""
    if subject in changed:
        return changed[subject]
    account = caller.state.accounts.get(subject)
    if account and account.kind == ROBOT.name and caller.may_manage(ROBOT.name, account.resource, account.spec):
        return account.spec
    return None


def _deadline_ms(caller: Principal) -> int:
    """Return the Unix time at which the caller's account or key expires, or 0.

    The end of a session does not count. Neither do the cluster's lifetimes of keys, under which no pipeline could
    otherwise apply a role binding.
    """
    assert caller.account
    assert caller.credential
    return min(filter(None, (caller.account.expires_ms, caller.credential.expires_ms)), default=0)


def _expires_by(robot: _Spec | None, deadline_ms: int) -> bool:
    return robot is not None and 0 < robot_expiry_ms(msgspec.convert(robot, ROBOT.spec_type)) <= deadline_ms


def _expiry_reason(deadline_ms: int, problem: str) -> str:
    return (
        f"your credentials expire at {timestamp(deadline_ms)}, and {problem}. To give lasting access, use "
        "`meridian login` with a password or single sign-on, a key that does not expire, or a CI identity"
    )


def _subject(robot: ResourceChange) -> str:
    return f"robot:{qualified_name(robot.project, robot.name)}"

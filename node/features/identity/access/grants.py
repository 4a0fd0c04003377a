"""The rule that grants name only accounts that exist, so that a later account of some name inherits nothing.

A grant to a missing local account is refused, and the deletion of an account removes its grants.
"""

from __future__ import annotations

from os.path import commonprefix
from typing import Any

import msgspec

from consensus.model.projects import PROJECT_KIND, split_name
from consensus.model.resource_index import StoredResource
from consensus.state.commands.resources import ResourceWrite
from consensus.state.read.view import ReadTxn
from node.access import Action, Caller
from node.auth.credentials import credentials_of
from node.auth.kinds import GROUP, ROLE_BINDING, USER
from node.auth.principal import ACCOUNT_TYPES
from node.auth.state import EXTERNAL_USER
from node.features.identity.access.queries import resources_containing
from node.resources.kinds import Reference
from node.resources.plan import Key
from node.schemas.resources import ResourceChange

_SUBJECT_TYPES = {**ACCOUNT_TYPES, USER.name: "user", EXTERNAL_USER: "user"}
_LOCAL_KINDS = {account_type: kind for kind, account_type in _SUBJECT_TYPES.items() if kind != EXTERNAL_USER}


def granted_accounts(caller: Caller, change: ResourceChange) -> list[Reference]:
    """Return the local accounts that a role binding or a group names. A deny rule can name any account.

    The robots and CI identities that the caller may not see are left out, because a refusal would reveal which exist.
    """
    assert change.after
    after = change.after.spec
    if after.get("effect") == "deny":
        return []

    field = "members" if change.kind == GROUP.name else "subjects"
    before = change.before.spec if change.before else None
    earlier_subjects = set(before[field]) if before and _grants_no_more(before, after) else set()

    references = []
    for subject in dict.fromkeys(after[field]):
        account = _local_account(subject)
        if account and _may_see(caller, account):
            problem = _missing_account(subject, account, change.project)
            references.append(Reference(account, f"spec.{field}", problem, subject not in earlier_subjects))
    return references


def _grants_no_more(before: dict[str, Any], after: dict[str, Any]) -> bool:
    has_same_role = before.get("effect") != "deny" and before.get("role") == after.get("role")
    return has_same_role and set(after.get("repositories", ())) <= set(before.get("repositories", ()))


def _local_account(subject: str) -> Key | None:
    account_type, _, name = subject.partition(":")
    is_external = account_type == "user" and "/" in name
    return Key(_LOCAL_KINDS[account_type], name) if account_type in _LOCAL_KINDS and not is_external else None


def _may_see(caller: Caller, account: Key) -> bool:
    if account.kind == USER.name or caller.allows(Action.INSPECT) or caller.allows(Action.MANAGE):
        return True
    return bool(account.project) and not caller.why_not_maintain(account.project)


def _missing_account(subject: str, account: Key, project: str) -> str:
    """Return the error for a missing account, with the names that may have been meant in a project."""
    problem = f"the account {subject} would not exist; create the {account.kind} first, or remove the name"
    if account.project:
        return problem

    program_type = ACCOUNT_TYPES.get(account.kind, "robot")
    hints = [f"A project's {program_type} is written as {program_type}:{project or 'PROJECT'}/{account.name}"]
    if account.kind == USER.name:
        hints.append(f"the user of an identity provider as user:PROVIDER/{account.name}")
    return f"{problem}. {', and '.join(hints)}"


def remove_grants(txn: ReadTxn, deleted: list[Key]) -> list[ResourceWrite]:
    """Return the writes that take deleted accounts out of all role bindings and groups.

    A deleted project stands for every account that it could have. A binding without other subjects is deleted. Deny
    rules stay as they are, and so do the groups that only deny rules name. A maintainer who created credentials that
    still exist stays in every group that a deny rule names, because the rule applies to those credentials.
    """
    accounts = {f"{_SUBJECT_TYPES[key.kind]}:{key.name}" for key in deleted if key.kind != PROJECT_KIND}
    projects = {key.name for key in deleted if key.kind == PROJECT_KIND}

    def is_deleted(subject: str) -> bool:
        account_type, _, name = subject.partition(":")
        project, _ = split_name(name)
        return subject in accounts or (account_type in ACCOUNT_TYPES.values() and project in projects)

    search_text = commonprefix([f":{_as_stored(key.name)}" for key in deleted])  # noqa: RUF071
    writes = []
    for kind, field in ((GROUP.name, "members"), (ROLE_BINDING.name, "subjects")):
        for stored in resources_containing(txn, kind, search_text):
            spec = msgspec.json.decode(stored.spec)
            removed = _removable(txn, stored, set(filter(is_deleted, spec[field])))
            if not removed:
                continue
            kept = [subject for subject in spec[field] if subject not in removed]
            encoded = msgspec.json.encode({**spec, field: kept}) if kept or kind == GROUP.name else None
            writes.append(ResourceWrite(kind, stored.name, encoded, stored.version, stored.owner))
    return writes


def _removable(txn: ReadTxn, stored: StoredResource, subjects: set[str]) -> set[str]:
    """Return the deleted subjects that can be taken out of a role binding or a group."""
    if not subjects:
        return set()

    bindings = [stored]
    if stored.kind == GROUP.name:
        bindings = resources_containing(txn, ROLE_BINDING.name, f'"group:{stored.name}"')
    effects = {msgspec.json.decode(binding.spec).get("effect") for binding in bindings}
    if effects == {"deny"}:
        return set()
    if "deny" in effects:
        return {subject for subject in subjects if not _is_user_who_created_credentials(txn, subject)}
    return subjects


def _is_user_who_created_credentials(txn: ReadTxn, subject: str) -> bool:
    quoted = f'"{_as_stored(subject)}"'
    programs = [stored for kind in ACCOUNT_TYPES for stored in resources_containing(txn, kind, quoted)]
    credentials = [credential for stored in programs for credential in credentials_of(msgspec.json.decode(stored.spec))]
    is_creator = any(credential.actions and subject in credential.creators for credential in credentials)
    return subject.startswith("user:") and is_creator


def _as_stored(text: str) -> str:
    """Return a text as it appears in a JSON string. The names from identity providers can need escaping."""
    return msgspec.json.encode(text).decode()[1:-1]

"""The removal of a deleted account's grants, so that a later account or project of that name inherits nothing."""

from __future__ import annotations

from os.path import commonprefix

import msgspec

from consensus.model.projects import PROJECT_KIND, split_name
from consensus.model.resource_index import StoredResource
from consensus.state.commands.resources import ResourceWrite
from consensus.state.read.view import ReadTxn
from node.auth.credentials import credentials_of
from node.auth.kinds import GROUP, ROLE_BINDING, USER
from node.auth.principal import ACCOUNT_TYPES
from node.auth.state import EXTERNAL_USER
from node.features.identity.access.queries import resources_containing
from node.resources.plan import Key

_SUBJECT_TYPES = {**ACCOUNT_TYPES, USER.name: "user", EXTERNAL_USER: "user"}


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

"""The removal of a deleted account's grants, so that a later account or project of that name inherits nothing."""

from __future__ import annotations

from os.path import commonprefix

import msgspec

from consensus.model.projects import PROJECT_KIND, split_name
from consensus.state.commands import ResourceWrite
from consensus.state.resources import StoredResource
from consensus.state.view import ReadTxn
from node.auth.kinds import GROUP, ROLE_BINDING
from node.auth.principal import ACCOUNT_TYPES
from node.features.identity.access.queries import resources_containing
from node.resources.plan import Key


def remove_grants(txn: ReadTxn, deleted: list[Key]) -> list[ResourceWrite]:
    """Return the writes that take deleted robots and CI identities out of all role bindings and groups.

    A deleted project stands for every account that it could have. A binding without other subjects is deleted. Deny
    rules stay as they are, and so do the groups that only deny rules name.
    """
    accounts = {f"{ACCOUNT_TYPES[key.kind]}:{key.name}" for key in deleted if key.kind != PROJECT_KIND}
    projects = {key.name for key in deleted if key.kind == PROJECT_KIND}

    def is_deleted(subject: str) -> bool:
        account_type, _, name = subject.partition(":")
        project, _ = split_name(name)
        return subject in accounts or (account_type in ACCOUNT_TYPES.values() and project in projects)

    search_text = commonprefix([f":{key.name}" for key in deleted])  # noqa: RUF071
    writes = []
    for kind, field in ((GROUP.name, "members"), (ROLE_BINDING.name, "subjects")):
        for stored in resources_containing(txn, kind, search_text):
            spec = msgspec.json.decode(stored.spec)
            kept = [subject for subject in spec[field] if not is_deleted(subject)]
            if kept == spec[field] or _only_denies(txn, stored):
                continue
            encoded = msgspec.json.encode({**spec, field: kept}) if kept or kind == GROUP.name else None
            writes.append(ResourceWrite(kind, stored.name, encoded, stored.version, stored.owner))
    return writes


def _only_denies(txn: ReadTxn, stored: StoredResource) -> bool:
    """Return whether a resource is a deny rule, or a group that deny rules name and no other binding does."""
    bindings = [stored]
    if stored.kind == GROUP.name:
        bindings = resources_containing(txn, ROLE_BINDING.name, f'"group:{stored.name}"')
    effects = {msgspec.json.decode(binding.spec).get("effect") for binding in bindings}
    return effects == {"deny"}

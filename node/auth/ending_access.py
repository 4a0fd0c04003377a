"""The decision whether a write to a resource is a revocation, which means that it can end someone's access."""

from __future__ import annotations

from typing import Any

import msgspec

from consensus.state.commands.resources import ResourceWrite
from consensus.state.read.resources import get_resource
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.auth import signing_keys
from node.auth.credentials import Spec, credentials_of
from node.auth.kinds import PROJECT, RATE_LIMIT
from node.auth.state import KINDS
from node.cluster.settings import SETTINGS_KIND
from node.resources.kinds import HIDDEN_FIELD, ORIGIN_FIELD

_GRANTING_LISTS = ("subjects", "members", "actions", "repositories")  # Another item only adds access.
_IGNORED_FIELDS = ("description", ORIGIN_FIELD, HIDDEN_FIELD)


def is_revocation(txn: ReadTxn, write: ResourceWrite) -> bool:
    """Return whether a write that has not been applied yet can end access."""
    if write.kind not in KINDS or write.kind == RATE_LIMIT.name:
        return False
    stored = get_resource(txn, write.kind, write.name)
    old = msgspec.json.decode(stored.spec) if stored else None
    new = msgspec.json.decode(write.spec) if write.spec else None
    return ends_access(write.kind, old, new)


def ends_access(kind: str, old: Spec | None, new: Spec | None) -> bool:
    """Return whether a change to a resource of access control can end access. None means that it does not exist."""
    before = old or {}
    after = new or {}
    if kind == PROJECT.name:
        return bool(before.get("public")) and not after.get("public")
    if kind == SETTINGS_KIND:
        return bool(after.get("access")) and after["access"] != before.get("access")
    if after.get("effect") == "deny":
        return before.get("effect") != "deny" or _narrows(after, before)
    if old is None or before.get("effect") == "deny":
        return False
    if new is None:
        return True
    return kind != signing_keys.SIGNING_KEYS.name and (_narrows(old, new) or _ends_credential(old, new))


def _narrows(old: Spec, new: Spec) -> bool:
    """Return whether the new spec may cover less than the old one. A change to an unknown field may."""
    names = {*old, *new}.difference(_IGNORED_FIELDS)
    return any(_narrows_field(name, old.get(name), new.get(name)) for name in names)


def _narrows_field(name: str, old: Any, new: Any) -> bool:
    if name == "disabled":
        return bool(new) and not old
    if name in _GRANTING_LISTS and old and new:
        return not set(old) <= set(new)
    return bool(old != new)


def _ends_credential(old: Spec, new: Spec) -> bool:
    """A credential that changes may have lost a session or a part of its lifetime."""
    now_ms = clock.cluster_ms()
    remaining = credentials_of(new)
    return any(credential not in remaining and not credential.has_expired(now_ms) for credential in credentials_of(old))

"""Changes that disable or delete an account. A thief who keeps changing credentials must not be able to delay them."""

from __future__ import annotations

from typing import Any

import msgspec

from consensus.model.merges import ResourceMerge
from consensus.model.resource_index import StoredResource
from node.resources.kinds import HIDDEN_FIELD, ORIGIN_FIELD
from node.resources.plan import Key, Plan, Wanted

_GUARDED_FIELDS = ("repositories", ORIGIN_FIELD)  # These decide who may change an account.


def merge_into(stored: StoredResource, position: int, **parts: Any) -> ResourceMerge:
    """Return the merge for a write to an account. `parts` has the optional fields of `ResourceMerge`."""
    spec = msgspec.json.decode(stored.spec)
    guarded = msgspec.json.encode({name: spec.get(name) for name in _GUARDED_FIELDS})
    return ResourceMerge(position, stored.owner, guarded, **parts)


def only_disables(entry: Wanted, stored: StoredResource | None) -> bool:
    """Return whether a document disables an account and overwrites nothing else, so that its version may be old."""
    if not (stored and entry.spec and entry.spec.get("disabled")):
        return False
    is_update = entry.document.version != 0 and entry.document.owner in ("", stored.owner)
    return is_update and _changed_fields(stored, msgspec.json.encode(entry.spec)) == {"disabled"}


def protect(plan: Plan, key: Key, position: int, entry: Wanted | None) -> None:
    """Add a merge to the plan if its write to an account is a revocation. `entry` is None for a pruned account."""
    stored = plan.current.get(key)
    needs_exact_version = entry and entry.document.version is not None and not only_disables(entry, stored)
    if stored is None or needs_exact_version:
        return

    spec = plan.writes[key].spec
    if spec is None:
        plan.revocations[key] = merge_into(stored, position)
    elif msgspec.json.decode(spec).get("disabled"):
        fields = _changed_fields(stored, spec) | {"disabled"}
        plan.revocations[key] = merge_into(stored, position, fields=tuple(sorted(fields)))


def is_always_valid(plan: Plan, key: Key) -> bool:
    """Return whether a write is a revocation that cannot exceed a quota, and so relies on no other resource."""
    return key in plan.revocations and "repositories" not in plan.revocations[key].fields


def _changed_fields(stored: StoredResource, spec: bytes) -> set[str]:
    before = msgspec.json.decode(stored.spec)
    after = msgspec.json.decode(spec)
    return {name for name in before | after if before.get(name) != after.get(name)} - {HIDDEN_FIELD, ORIGIN_FIELD}

"""The groups that an identity provider requires of its users."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from consensus.model.resource_index import StoredResource
from node.auth.providers.kinds import LDAP_PROVIDER


def required_groups(provider: StoredResource) -> list[str]:
    """Return the groups of which a user needs one. There may be none."""
    return list(msgspec.json.decode(provider.spec).get("required_groups", ()))


def has_required_group(provider: StoredResource, record: Mapping[str, Any]) -> bool:
    """Return False if a user's record has none of the groups that the provider requires."""
    required = required_groups(provider)
    groups = record["groups"]
    if provider.kind == LDAP_PROVIDER.name:
        required = [group.casefold() for group in required]
        groups = [group.casefold() for group in groups]
    return not (required and set(required).isdisjoint(groups))

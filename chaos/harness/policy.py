"""Converts a whole replication policy into the resources that make it up, for tests and benchmarks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from consensus.model.policy import ReplicationPolicy
from node.config.unit_fields import format_spec

OWNER = "harness"

_KINDS = {
    "rules": "ReplicationRule",
    "prefetch": "ReplicationRule",
    "residency": "ResidencyRule",
    "limits": "BandwidthLimit",
    "durability": "DurabilityRule",
}


def policy_documents(policy: ReplicationPolicy | Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return one document for each rule, as a user writes it."""
    stored = msgspec.json.decode(msgspec.json.encode(policy))
    return split_policy(format_spec(stored, ReplicationPolicy))


def split_policy(policy: ReplicationPolicy | Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return one resource for each rule, with its fields unchanged. A rule without a name gets its position as one."""
    fields = msgspec.json.decode(msgspec.json.encode(policy))
    documents = []
    for key, kind in _KINDS.items():
        for position, spec in enumerate(fields.get(key, ())):
            name = spec.pop("name", f"rule-{position:03}")
            documents.append({"kind": kind, "name": name, "spec": spec})
    return documents


def replace_policy_request(policy: ReplicationPolicy | Mapping[str, Any]) -> dict[str, Any]:
    """Return the body of a POST to /api/v1/apply that replaces the policy which an earlier such request set."""
    return {"resources": policy_documents(policy), "owner": OWNER, "prune": True}

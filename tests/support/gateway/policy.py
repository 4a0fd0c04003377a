"""Changes the replication policy directly in the log, without the validation and review of the management API."""

from __future__ import annotations

import msgspec

from consensus.model.policy import POLICY_KINDS, ReplicationPolicy
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.resources import list_resources
from consensus.state.read.view import StateReader
from node.cluster.settings import SETTINGS_KIND, ClusterSettings
from tests.support.consensus.policies import write_policy


def replace_policy(views: StateReader, policy: ReplicationPolicy) -> WriteResources:
    """Return a command that writes the resources of `policy`, and deletes all other policy resources in `views`."""
    stored = views.read_blocking(lambda txn: [each for kind in POLICY_KINDS for each in list_resources(txn, kind)])
    writes = {(each.kind, each.name): ResourceWrite(each.kind, each.name, None) for each in stored}
    writes |= {(each.kind, each.name): each for each in write_policy(policy).writes}
    return WriteResources(tuple(writes.values()))


def write_grace_period(seconds: float, **settings: int) -> WriteResources:
    """Return a command that replaces the cluster's settings with a grace period for garbage collection."""
    spec = msgspec.json.encode(ClusterSettings(gc_grace_seconds=seconds, **settings))
    return WriteResources((ResourceWrite(SETTINGS_KIND, "default", spec),))

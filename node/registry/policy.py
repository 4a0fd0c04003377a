"""Decides whether a push waits for copies of its blobs, and for how many."""

from __future__ import annotations

from consensus.model.names import RepositoryName
from consensus.state.read.view import ReadTxn
from node.cluster.members import members
from node.cluster.settings import current_settings
from replication.copies.messages import PushWait
from replication.placement.planner import SAFE_COPIES
from replication.placement.rules import cluster_durability_of, denied_regions, durability_of, waits_by_default

DEFAULT_WAIT_SECONDS = 15  # Docker and containerd give up after about 30 s without a response.


def push_wait(txn: ReadTxn, repository: RepositoryName) -> PushWait | None:
    """Return what a push to the repository waits for, or None if it does not wait."""
    policy = txn.policy().policy
    name = repository.value
    if rule := durability_of(policy, name):
        is_project_rule = rule != cluster_durability_of(policy, name)
        return PushWait(rule.copies, rule.deadline_seconds, True, is_project_rule, denied_regions(policy, name))

    if len(members(txn)) < SAFE_COPIES:
        return None
    if not waits_by_default(policy, name, current_settings(txn).default_copies):
        return None
    return PushWait(SAFE_COPIES, DEFAULT_WAIT_SECONDS, False, False, denied_regions(policy, name))

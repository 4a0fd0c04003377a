"""The part of the replication policy that makes pushes wait for copies."""

from __future__ import annotations

from consensus.model.names import RepositoryName
from consensus.model.policy import ReplicationPolicy
from consensus.state.view import ReadTxn
from replication.placement.rules import durability_of


def durability_policy(txn: ReadTxn, repository: RepositoryName) -> ReplicationPolicy | None:
    """Return the replication policy if it makes pushes to the repository wait for copies, or else None."""
    policy = txn.policy().policy
    return policy if policy.durability and durability_of(policy, repository.value) else None

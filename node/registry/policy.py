"""The part of the replication policy that makes pushes wait for copies."""

from __future__ import annotations

from consensus.model.names import RepositoryName
from consensus.model.policy import ReplicationPolicy
from consensus.model.projects import project_of
from consensus.state.read.view import ReadTxn
from replication.placement.rules import durability_of


def durability_policy(txn: ReadTxn, repository: RepositoryName) -> ReplicationPolicy | None:
    """Return the result of `waiting_policy` for the current policy."""
    return waiting_policy(txn.policy().policy, repository)


def waiting_policy(policy: ReplicationPolicy, repository: RepositoryName) -> ReplicationPolicy | None:
    """Return the replication policy if it makes pushes to the repository wait for copies, or else None.

    The rules of other projects are left out, so that a change to them does not make a push wait again.
    """
    return policy.for_project(project_of(repository.value)) if durability_of(policy, repository.value) else None

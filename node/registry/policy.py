"""Enforcement of the replication policy."""

from __future__ import annotations

from consensus.model.names import RepositoryName
from consensus.model.policy import ReplicationPolicy
from consensus.state.view import ReadTxn, StateReader
from node.errors import RegionDenied
from node.metadata.consistency import Consistency
from replication.placement.rules import denied_regions, durability_of


def check_residency(txn: ReadTxn, repository: RepositoryName, *regions: str) -> int:
    """Check that the repository's blobs are allowed in all of `regions`, and return the applied index.

    Raises:
        RegionDenied: a residency rule denies one of the regions.
    """
    denied = denied_regions(txn.policy().policy, str(repository))
    for region in regions:
        if region in denied:
            raise RegionDenied(repository, region)
    return txn.applied


def durability_policy(txn: ReadTxn, repository: RepositoryName) -> ReplicationPolicy | None:
    """Return the replication policy if it makes pushes to the repository wait for copies, or else None."""
    policy = txn.policy().policy
    return policy if policy.durability and durability_of(policy, repository.value) else None


class ResidencyCheck:
    """Residency checks, to be made before blob data is received, forwarded or sent to another region.

    They apply to this node's region unless another region is given.
    """

    def __init__(self, region: str, views: StateReader, consistency: Consistency) -> None:
        self._region = region
        self._views = views
        self._consistency = consistency

    def check(self, repository: RepositoryName, region: str = "") -> None:
        """Check the residency rules in the local state, which may be out of date.

        Raises:
            RegionDenied: a rule denies the region.
        """
        self._views.read(lambda txn: check_residency(txn, repository, region or self._region))

    async def confirm(self, repository: RepositoryName) -> None:
        """Check the current residency rules with a consistent read.

        Raises:
            RegionDenied: a rule denies this node's region.
            StateUnconfirmed: the read could not be confirmed.
        """
        await self._consistency.read(lambda txn: check_residency(txn, repository, self._region))

    async def check_forward(self, repository: RepositoryName, region: str) -> None:
        """Check that upload data may pass through this region and be forwarded to `region`.

        Forwarding to another region needs a consistent read, because that region may have been denied since the upload
        started.

        Raises:
            RegionDenied: a rule denies either region.
            StateUnconfirmed: `region` is another region and the read could not be confirmed.
        """
        if region == self._region:
            self.check(repository)
        else:
            await self._consistency.read(lambda txn: check_residency(txn, repository, self._region, region))

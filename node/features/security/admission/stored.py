"""Verdicts for controllers, which check many images and retry later instead of waiting for scans."""

from __future__ import annotations

from dataclasses import dataclass

from consensus.model.names import Digest, RepositoryName
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import UNAUTHENTICATED, Caller
from node.errors import ImageRefused
from node.features.security.admission.blocks.lookup import blob_block_reason, block_reason
from node.features.security.admission.kinds import admission_policies
from node.features.security.admission.verdict import Criteria, Verdict, decide
from node.features.security.scanning.settings import ScanSettings
from node.metadata.background_reads import LocalReader


@dataclass(frozen=True, slots=True)
class StoredVerdicts:
    """An `AdmissionCheck` that uses only the stored results of scans and verifications. It returns no warnings."""

    read_local: LocalReader

    block_reason = staticmethod(block_reason)
    blob_block_reason = staticmethod(blob_block_reason)

    def admitted_until(self, txn: ReadTxn, repository: RepositoryName, digest: Digest) -> int | None:
        """See `AdmissionCheck.admitted_until`."""
        return 0 if admission_policies(txn).of(repository.value) else None

    async def check(
        self,
        repository: RepositoryName,
        digest: Digest,
        name: str,
        *,
        target: str = "",
        caller: Caller = UNAUTHENTICATED,
        is_pull: bool = False,
    ) -> str:
        """See `AdmissionCheck.check`. A controller copies for others, so the caller's permissions admit nothing."""

        def compute(txn: ReadTxn) -> Verdict:
            policies = admission_policies(txn).of(target or repository.value)
            criteria = Criteria(policies, ScanSettings(txn), clock.cluster_ms(), target, use="copy")
            return decide(criteria, repository, digest, txn)

        violations = (await self.read_local(compute)).enforced
        if violations:
            reason = f"AdmissionPolicy {violations[0].policy} blocks it: {violations[0].reason}"
            raise ImageRefused(reason, is_pending=any(violation.pending for violation in violations))
        return ""

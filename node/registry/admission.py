"""The interface through which pulls and promotions consult admission policies (`node.features.security.admission`)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from consensus.model.names import Digest, RepositoryName
from consensus.state.read.view import ReadTxn
from node.access import UNAUTHENTICATED, Caller


class AdmissionCheck(Protocol):
    """The verdicts of one gateway."""

    def admitted_until(self, txn: ReadTxn, repository: RepositoryName, digest: Digest) -> int | None:
        """Return the Unix time in milliseconds until which a pull is known to meet all policies in this state.

        Return None if no policy selects the repository, and 0 if the caller must use `check`. This takes microseconds.
        """

    def block_reason(self, txn: ReadTxn, repository: RepositoryName, digests: Sequence[Digest]) -> str:
        """Return the reason of a block that stops one of these manifests, or "". They need not be stored."""

    def blob_block_reason(self, txn: ReadTxn, repository: RepositoryName, blob: Digest) -> str:
        """Return the reason of a block if all images that have the blob are blocked, or an empty text."""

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
        """Check a manifest, which messages call `name`, and return a warning or "". This may wait for a few seconds.

        The policies are those of the repository `target`, if that is given. They only warn a `caller` with the
        permission pull-unverified, and admit a build cache for one who may push. `is_pull` means that the caller
        gets no entry of an index without another check.

        Raises:
            ImageRefused: an enforcing policy is not met.
        """

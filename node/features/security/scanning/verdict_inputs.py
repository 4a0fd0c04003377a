"""The manifests, signatures and scan reports that a verdict and its description share."""

from __future__ import annotations

from consensus.model.names import Digest, RepositoryName
from consensus.state.read.view import ReadTxn
from node.features.security.scanning.findings import MatchedPackages
from node.features.security.scanning.report import ReportBuilder
from node.features.security.scanning.settings import ScanSettings
from node.features.security.scanning.signatures import ImageClaims, SignerSet, read_claims
from node.registry.images.graph import ManifestReader


class VerdictInputs:
    """A cache for the work on one image, with its platforms and attachments, in one transaction and at one time.

    `target` is the repository into which the image is being promoted, or "". The methods raise TooLarge.
    """

    def __init__(
        self, txn: ReadTxn, repository: RepositoryName, settings: ScanSettings, now_ms: int, target: str = ""
    ) -> None:
        self.reader = ManifestReader(txn, repository)
        self.settings = settings
        self._now_ms = now_ms
        self._target = target
        self._claims: dict[tuple[Digest, str], ImageClaims] = {}
        self._builders: dict[tuple[Digest, bool], ReportBuilder] = {}
        self._matched: dict[Digest, MatchedPackages] = {}

        exceptions = settings.exceptions_of(target or repository.value)
        self.has_project_exceptions = any("/" in name for name in exceptions)

    def claims(self, digest: Digest, trust: SignerSet) -> ImageClaims:
        """Return the claims that some signers make about a manifest."""
        key = (digest, trust.project)
        if key not in self._claims:
            self._claims[key] = read_claims(self.reader, digest, trust, self._now_ms)
        return self._claims[key]

    def builder(self, digest: Digest, *, with_project_exceptions: bool = True) -> ReportBuilder:
        """Return the builder of a manifest's report. It is shared, so do not add the attached SBOMs to it."""
        omits_exceptions = self.has_project_exceptions and not with_project_exceptions
        key = (digest, omits_exceptions)
        if key not in self._builders:
            settings = self.settings.without_project_exceptions() if omits_exceptions else self.settings
            self._builders[key] = ReportBuilder(
                self.reader, digest, settings, self._now_ms, target=self._target, matched=self._matched
            )
        return self._builders[key]

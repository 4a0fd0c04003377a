"""The resources on which scans and reports depend, compiled once for each change to them."""

from __future__ import annotations

from functools import cache

import msgspec

from consensus.model import globs
from consensus.model.policy import RESIDENCY_KIND
from consensus.model.resource_index import ResourceIndex
from consensus.model.rules import RuleIndex
from consensus.state.scans.commands import FEED_KIND
from consensus.state.view import ReadTxn, ResourceRows
from node.features.security.scanning import kinds, queries
from node.features.security.scanning.kinds import ExternalScanner, ScanPolicy, VexSource, VulnerabilityException
from node.features.security.scanning.signatures import ADMISSION_KIND, SIGNER_KINDS, cluster_trust
from node.registry.checks import is_region_allowed

_OWN_KINDS = (kinds.SCAN_POLICY.name, kinds.EXTERNAL_SCANNER.name, kinds.EXCEPTION.name, kinds.VEX_SOURCE.name)
SETTINGS_KINDS = (*_OWN_KINDS, *SIGNER_KINDS, RESIDENCY_KIND)  # Everything that a report depends on.
PROJECT_SETTINGS_KINDS = (ADMISSION_KIND, kinds.EXCEPTION.name)  # Those that can belong to a project.

_SCANNERS = RuleIndex(kinds.EXTERNAL_SCANNER.name, ExternalScanner)
_EXCEPTIONS = RuleIndex(kinds.EXCEPTION.name, VulnerabilityException)
_VEX_SOURCES = RuleIndex(kinds.VEX_SOURCE.name, VexSource)
_VEX_STATEMENTS = ResourceIndex(
    kinds.VEX_SOURCE.name, lambda stored: cache(msgspec.json.decode(stored.spec, type=VexSource).statements)
)


def _decode_policy(rows: ResourceRows) -> ScanPolicy:
    return msgspec.json.decode(rows[0][2], type=ScanPolicy) if rows else ScanPolicy()


class ScanSettings:
    """The settings as of one transaction. The object can be used after it, and in any thread."""

    def __init__(self, txn: ReadTxn) -> None:
        self.policy = txn.compiled((kinds.SCAN_POLICY.name,), _decode_policy)
        self.exceptions = txn.indexed(_EXCEPTIONS)
        self.vex = txn.indexed(_VEX_SOURCES)
        statements = txn.indexed(_VEX_STATEMENTS).all
        self.statements = lambda name: statements[name]()
        self.policy_version = txn.kind_mod_index(kinds.SCAN_POLICY.name)
        self.trust = cluster_trust(txn)
        self._scanners = txn.indexed(_SCANNERS)
        self._replication = txn.policy().policy
        self._has_feeds = queries.has_resources(txn, FEED_KIND)
        self.has_admission_policies = queries.has_resources(txn, ADMISSION_KIND)

    @property
    def is_active(self) -> bool:
        """Whether any push can lead to a job."""
        scans = self._has_feeds if self.policy.repositories is None else self.policy.repositories
        return bool(scans or self._scanners.all or self.trust.fingerprint or self.has_admission_policies)

    def scans_on_push(self, repository: str) -> bool:
        """Return whether the built-in scanner scans the repository's images without being asked."""
        selected = self.policy.repositories
        if selected is None:
            return self._has_feeds
        return bool(selected) and globs.matches(selected, repository)

    def scanners(self, repository: str) -> dict[str, ExternalScanner]:
        """Return the external scanners that select the repository and may read it."""
        selected = self._scanners.of(repository)
        return {name: scanner for name, scanner in selected.items() if self.may_read(scanner, repository)}

    def may_read(self, scanner: ExternalScanner, repository: str) -> bool:
        """Return whether the repository's residency rules allow the scanner's region."""
        return is_region_allowed(self._replication, repository, scanner.region or "")

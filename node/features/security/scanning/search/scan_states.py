"""The images of each repository by the state of their scan. Only the repositories that have changed are read again."""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from consensus.errors import ManifestDamaged
from consensus.model.names import Digest, RepositoryName
from consensus.model.policy import RESIDENCY_KIND
from consensus.state.read.view import ReadTxn
from node.features.security.inspection.model import NO_PACKAGES
from node.features.security.scanning.kinds import EXTERNAL_SCANNER
from node.features.security.scanning.results import ExternalReport, ScanResult
from node.features.security.scanning.search import queries
from node.features.security.scanning.search.queries import RepositoryChange
from node.features.security.scanning.settings import ScanSettings
from node.registry.images.graph import ManifestReader

MAX_PARSED_MANIFESTS = 10_000  # In one search. Further manifests without a scan count as images.

_decode_scan = msgspec.msgpack.Decoder(ScanResult).decode


class RepositoryScans(NamedTuple):
    """The content ids of a repository's images. An image whose rescan has failed is both `scanned` and `failed`.

    Attributes:
        not_covered: The images with packages that could not be listed, including those `without_packages`.
        external_scanner: The name of the repository's ExternalScanner, or "" for the built-in scanner.
        has_old_findings: Whether that scanner has failed to scan an image again.
        is_exact: False if other artifacts may have been counted as images.
    """

    scanned: tuple[int, ...]
    not_scanned: tuple[int, ...]
    failed: tuple[int, ...]
    not_covered: tuple[int, ...] = ()
    without_packages: tuple[int, ...] = ()
    external_scanner: str = ""
    has_old_findings: bool = False
    is_exact: bool = True


class ScanStates:
    """The `RepositoryScans` of one member's state, which need about 40 bytes an image. Use it from one thread."""

    def __init__(self) -> None:
        self._version: object = None
        self._cached: dict[int, tuple[RepositoryChange, RepositoryScans]] = {}

    def read(self, txn: ReadTxn, repositories: list[int] | None) -> list[RepositoryScans]:
        """Return the current images of the repositories with the given ids, or of all."""
        version = (txn.generation, txn.kind_mod_index(EXTERNAL_SCANNER.name, RESIDENCY_KIND))
        if version != self._version:  # These kinds decide which scanner a repository has.
            self._cached.clear()
            self._version = version

        reader = _Reader(txn)
        found = []
        for repository in queries.repository_changes(txn, repositories):
            change, scans = self._cached.get(repository.id, (None, None))
            if change != repository or scans is None or not scans.is_exact:
                scans = reader.read(repository)
                self._cached[repository.id] = repository, scans
            found.append(scans)
        return found


class _Reader:
    """The reads of one search, which share MAX_PARSED_MANIFESTS."""

    def __init__(self, txn: ReadTxn) -> None:
        self._txn = txn
        self._settings = ScanSettings(txn)
        self._examined_manifests = 0

    def read(self, repository: RepositoryChange) -> RepositoryScans:
        examined_before = self._examined_manifests
        scanner = self._settings.scanner_of(repository.name)
        scans = self._external_scans(repository, scanner.name) if scanner else self._built_in_scans(repository)
        return scans._replace(is_exact=self._examined_manifests <= max(examined_before, MAX_PARSED_MANIFESTS))

    def _built_in_scans(self, repository: RepositoryChange) -> RepositoryScans:
        scanned, not_scanned, failed, not_covered, without_packages = [], [], [], [], []
        for content, body in queries.possible_images(self._txn, repository.id):
            scan = _decode_scan(body) if body else ScanResult()
            if scan.engine and not scan.error:
                scanned.append(content)
            elif not self._may_be_image(repository, content):
                continue
            elif not scan.error:
                not_scanned.append(content)

            if scan.error or scan.rescan_error:
                failed.append(content)
            if scan.not_covered:
                not_covered.append(content)
            if scan.not_covered == (NO_PACKAGES,):
                without_packages.append(content)
        return RepositoryScans(
            tuple(scanned), tuple(not_scanned), tuple(failed), tuple(not_covered), tuple(without_packages)
        )

    def _external_scans(self, repository: RepositoryChange, scanner: str) -> RepositoryScans:
        results = queries.external_failures(self._txn, repository.id, scanner)
        scanned, not_scanned, failed = [], [], []
        has_old_findings = False
        for content, _ in queries.possible_images(self._txn, repository.id):
            if not self._may_be_image(repository, content):
                continue
            if content not in results:
                not_scanned.append(content)
                continue

            body = results[content]
            report = msgspec.msgpack.decode(body, type=ExternalReport) if body else ExternalReport()
            if report.error:
                failed.append(content)
            else:
                scanned.append(content)
            has_old_findings |= bool(report.rescan_error)
        return RepositoryScans(
            tuple(scanned),
            tuple(not_scanned),
            tuple(failed),
            external_scanner=scanner,
            has_old_findings=has_old_findings,
        )

    def _may_be_image(self, repository: RepositoryChange, content: int) -> bool:
        self._examined_manifests += 1
        if self._examined_manifests > MAX_PARSED_MANIFESTS:
            return True

        digest = Digest.from_bytes(queries.packed_digest(self._txn, content))
        try:
            parsed = ManifestReader(self._txn, RepositoryName(repository.name)).get(digest)
        except ManifestDamaged:
            return True
        return parsed is not None and (parsed.kind == "image" or parsed.resembles_image)

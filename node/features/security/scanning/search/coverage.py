"""The gaps of a search. Every figure is computed only from the repositories that the caller may pull."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from consensus.state.read.view import ReadTxn
from node.features.security.inspection.advisories.lookup import ecosystem_of
from node.features.security.scanning.coverage import (
    NOT_MATCHED,
    CoverageGap,
    feed_gaps,
    package_gap,
    unlisted_packages_gap,
)
from node.features.security.scanning.findings import decode_matches
from node.features.security.scanning.search import queries
from node.features.security.scanning.search.scan_states import RepositoryScans
from node.schemas.base import Schema
from node.units import format_count

MAX_COUNTED_ROWS = 500_000  # Images with a package that is not covered.


class ImageCounts(Schema, frozen=True):
    """The distinct images that the caller may pull. Each platform of an index is one image.

    Attributes:
        total: All of them. The other numbers count those with a gap.
        not_scanned: Those that lack the result of their scanner.
        not_covered: Those without packages or with some that could not be listed, or in a search for findings, with
            packages that could not be matched.
        is_exact: False if there was too much to count. `total` and `not_scanned` may then include other artifacts, and
            `not_covered` may be too low.
    """

    total: int = 0
    not_scanned: int = 0
    failed: int = 0
    not_covered: int = 0
    is_exact: bool = True

    def describe(self) -> str:
        """Return the numbers as a sentence."""
        about = "" if self.is_exact else "about "
        return (
            f"You may pull {about}{format_count(self.total, 'image')}: {self.not_scanned} not scanned, "
            f"{self.failed} with a failed scan, {self.not_covered} with content that is not covered."
        )


class SearchCoverage:
    """The gaps of a search in the repositories with the given ids, or in all. `scans` has their images.

    Feeds matter only if the search `needs_findings`. The sets hold content ids.
    """

    def __init__(
        self, txn: ReadTxn, repositories: list[int] | None, scans: list[RepositoryScans], *, needs_findings: bool
    ) -> None:
        self._txn = txn
        self._repositories = repositories
        self._scanned = set[int]().union(*(repository.scanned for repository in scans))
        self._not_scanned = set[int]().union(*(repository.not_scanned for repository in scans))
        self._failed = set[int]().union(*(repository.failed for repository in scans))
        self._not_covered = set[int]().union(*(repository.not_covered for repository in scans))
        self._without_packages = set[int]().union(*(repository.without_packages for repository in scans))
        self._images = self._scanned | self._not_scanned | self._failed
        self._is_exact = all(repository.is_exact for repository in scans)
        self._gaps: list[CoverageGap] = []

        if self._without_packages:
            detail = f"no packages were found in {format_count(len(self._without_packages), 'image')}"
            self._gaps.append(CoverageGap("unknown_content", detail))
        if incomplete := self._not_covered - self._without_packages:
            amount = format_count(len(incomplete), "image")
            detail = f"some packages of {amount} could not be listed; the scan report of an image has the reason"
            self._gaps.append(CoverageGap("unknown_content", detail))
        if needs_findings:
            self._check_packages()
        for repository in scans:
            if repository.external_scanner:
                self._check_external_scans(repository, needs_findings=needs_findings)

    def counts(self) -> ImageCounts:
        """Return the numbers of images."""
        return ImageCounts(
            total=len(self._images),
            not_scanned=len(self._not_scanned - self._failed),
            failed=len(self._failed),
            not_covered=len(self._not_covered),
            is_exact=self._is_exact,
        )

    def gaps(self) -> Iterator[CoverageGap]:
        """Yield the gaps."""
        counts = self.counts()
        if not self._scanned:
            yield CoverageGap("not_scanned", "no image that you may pull has been scanned")
        elif counts.not_scanned:
            yield CoverageGap("not_scanned", f"there is no scan of {format_count(counts.not_scanned, 'image')} yet")
        if counts.failed:
            yield CoverageGap("scan_failed", f"the scan of {format_count(counts.failed, 'image')} failed")
        yield from self._gaps

    def _check_external_scans(self, repository: RepositoryScans, *, needs_findings: bool) -> None:
        scanner = repository.external_scanner
        if needs_findings and repository.has_old_findings:
            self._gaps.append(CoverageGap("stale_feed", f"some findings of ExternalScanner {scanner} are old"))
        if not needs_findings and (repository.scanned or repository.failed):
            self._not_covered.update(repository.scanned, repository.failed)
            self._gaps.append(unlisted_packages_gap(scanner))

    def _check_packages(self) -> None:
        uncovered_ids: list[int] = []
        examples = []  # One package URL for each kind of package.
        for group in queries.package_groups(self._txn, self._repositories):
            examples.append(group.example_url)
            if group.is_unmatched:
                self._gaps.append(NOT_MATCHED)
            elif group.example_matches:
                uncovered_ids += group.uncovered_ids
                self._gaps.append(_group_gap(group))
        self._gaps += feed_gaps(self._txn, examples)

        if uncovered_ids:
            found = queries.contents_with_any(self._txn, uncovered_ids, self._repositories, MAX_COUNTED_ROWS)
            self._not_covered |= self._images.intersection(found)
            self._is_exact &= len(found) < MAX_COUNTED_ROWS


def _group_gap(group: queries.PackageGroup) -> CoverageGap:
    assert group.example_matches
    gap = package_gap(group.example_url, decode_matches(group.example_matches).not_covered)
    if gap.reason == "no_feed":
        names_ecosystem = gap.ecosystem in gap.detail  # It does not if there are no feeds at all.
        return gap if names_ecosystem else replace(gap, detail=f"{gap.detail}, so {gap.ecosystem} is not covered")

    example = group.example_url.partition("?")[0]
    packages = format_count(len(group.uncovered_ids), "package")
    detail = f"{packages} cannot be judged completely, such as {example}: {gap.detail}"
    return CoverageGap(gap.reason, detail, ecosystem_of(group.example_url))

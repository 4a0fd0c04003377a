"""The vulnerability report of an image. It is computed from the state, so every region gives the same one."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import cached_property, partial
from typing import Literal

from msgspec.structs import replace

from consensus.model.names import Digest
from consensus.state.commands.scans import Job, JobKind, JobPriority
from consensus.state.read.scans import matched_feeds
from node.errors import TooLarge
from node.features.security.inspection.model import SEVERITIES, Advisory, Severity
from node.features.security.scanning import queries
from node.features.security.scanning.coverage import (
    NOT_COVERED_REASONS,
    NOT_MATCHED,
    CoverageGap,
    GapReason,
    feed_gaps,
    limit_gaps,
)
from node.features.security.scanning.findings import (
    FindingKey,
    FoundPackage,
    MatchedPackages,
    ScanFinding,
    check_rows,
    decode_matches,
    finding_of,
    key_of,
    merge,
    package_of,
    rank,
    read_matched_packages,
)
from node.features.security.scanning.results import (
    ALWAYS_RETRY,
    NO_SYFT,
    ContentStatus,
    ExternalReport,
    ScanResult,
    StoredResult,
    check_content,
    checked_blobs,
    stored_result,
    verification_job,
)
from node.features.security.scanning.settings import ScanSettings
from node.features.security.scanning.suppression.products import PackageName, parse_package
from node.features.security.scanning.suppression.vulnerability_exceptions import Suppressions
from node.registry.images.graph import ManifestReader
from node.registry.images.manifests import EMPTY_CONFIG, ManifestInfo
from node.schemas.api import Time
from node.schemas.base import Schema
from node.telemetry.logs import timestamp

RETRY_MS = 60_000  # After this long, a pull repeats a scan that failed for a temporary reason.
MAX_NOT_COVERED = 50
MAX_NAMED_PACKAGES = 3  # In one sentence of `not_covered`.


ScanStatus = Literal["completed", "pending", "failed", "not_applicable"]


class ScanReport(Schema, frozen=True):
    """The vulnerabilities of an image, or of all platforms of an index.

    Attributes:
        status: "pending" until the scanner has a result, and "failed" if it could not scan the image. See `reason`.
            "not_applicable" for charts, models and build caches, which no runtime can start.
        in_progress: Whether a scan is queued or running, so that the report may still change.
        advisories: The digest of the advisories against which the packages were matched, or "".
        counts: The number of findings by severity.
        findings: The findings, ranked by known exploitation, severity, available fix and EPSS score.
        suppressed: The findings that an exception or a VEX statement covers.
        gaps: Everything that the report does not cover. The image is clean only if this and `findings` are both empty.
        not_covered: The gaps with the reasons "no_feed" and "unknown_content". Admission policies can refuse these.
        external_scanner: The name of the ExternalScanner that made the report, or "" for the built-in scanner.
        sbom_findings: Further findings in the SBOMs that writers have attached. No policy or total counts them.
        warnings: A sentence if the last external scan failed, and one about each problem of an attached SBOM.
        sboms: The digests of the manifests of the generated SBOMs.
        needs_request: Whether a request would queue a scan, or move one ahead in the queue.
        catalogers: The versions of syft that listed the packages.
    """

    repository: str
    digest: str
    status: ScanStatus
    reason: str
    in_progress: bool
    scanned: Time | None
    advisories: str
    os: str
    packages: int
    counts: dict[Severity, int]
    findings: tuple[ScanFinding, ...]
    suppressed: tuple[ScanFinding, ...]
    not_covered: tuple[str, ...]
    warnings: tuple[str, ...]
    sboms: tuple[str, ...]
    needs_request: bool = False
    catalogers: tuple[str, ...] = ()
    gaps: tuple[CoverageGap, ...] = ()
    external_scanner: str = ""
    sbom_findings: tuple[ScanFinding, ...] = ()

    @property
    def can_have_findings(self) -> bool:
        """Whether any advisories or an external scanner have been consulted."""
        return bool(self.advisories or self.external_scanner or self.findings)


class ReportBuilder:
    """The report on one manifest. The constructor raises TooLarge if the image is too complex.

    With `target`, it uses the exceptions and the scanner of that repository, into which the manifest is being promoted.
    Builders with the same reader can share `matched`, so that they read the packages of each image only once.

    Attributes:
        missing: The jobs that have no result, or that are due for another attempt. `jobs` has all on which it depends.
        packages: The package URLs that the built-in scanner has found.
        packages_by_image: The same URLs for each image of an index, and those that `add_attached_sboms` has added.
        awaits_statements: Whether attestations that may suppress findings have yet to be verified.
        expires_ms: The time at which the first of the exceptions that it uses ends or a failed job is due, or None.
    """

    def __init__(
        self,
        reader: ManifestReader,
        digest: Digest,
        settings: ScanSettings,
        now_ms: int,
        *,
        target: str = "",
        matched: dict[Digest, MatchedPackages] | None = None,
    ) -> None:
        self._reader = reader
        self._matched = {} if matched is None else matched
        self._digest = digest
        self._settings = settings
        self._now_ms = now_ms
        self._scope = target or reader.repository.value

        scanner = settings.scanner_of(self._scope)
        may_read = scanner is not None and settings.may_read(scanner.spec, reader.repository.value)
        self._external_scanner = scanner.name if scanner and may_read else ""

        self.jobs: dict[Job, None] = {}
        self.missing: dict[Job, None] = {}
        self.packages: set[str] = set()
        self.packages_by_image = defaultdict[Digest, set[str]](set)
        self.expires_ms: int | None = None
        self.awaits_statements = False

        self._findings: dict[FindingKey, ScanFinding] = {}
        self._sbom_findings: dict[FindingKey, ScanFinding] = {}
        self._gaps: dict[CoverageGap, set[str]] = {}  # Each with the packages or manifests to which it applies.
        self._scans: list[StoredResult[ScanResult]] = []
        self._external_times_ms: list[int] = []
        self._to_retry: set[Job] = set()
        self._priorities: dict[Job, JobPriority | None] = {}
        self._errors: list[str] = []
        self._warnings: list[str] = []
        self._is_pending = False
        self._is_matching = False
        self._rows = 0

        leaves = reader.leaves(digest)
        self._has_only_known_artifacts = all(leaf.is_known_artifact for leaf in leaves)
        for leaf in leaves:
            if leaf.is_known_artifact:
                self._add_known_artifact(leaf)
            else:
                self._add_leaf(leaf)
        for part in reader.with_descendants(digest):
            self._check_content(part)

        absent = reader.absent_entries(digest)
        if absent:
            self._add_gap("unknown_content", "the index lists content that is not a manifest here", *absent)
        is_empty = not leaves and not absent
        if is_empty or any(leaf.kind == "artifact" and not leaf.is_known_artifact for leaf in leaves):
            self._add_gap("unknown_content", "the artifact is not a container image")

    @cached_property
    def report(self) -> ScanReport:
        """The report. It has the attached SBOMs only if they were added before its first use."""
        counts = Counter(finding.severity for finding in self.findings)
        suppressed = [finding for finding in self._findings.values() if finding.suppressed_by]
        not_covered = sorted({gap.detail for gap in self.gaps if gap.reason in NOT_COVERED_REASONS})
        systems = {scan.result.os for scan in self._scans if scan.result.os}
        times_ms = self._external_times_ms or [scan.time_ms for scan in self._scans]

        return ScanReport(
            repository=self._reader.repository.value,
            digest=str(self._digest),
            status=self.status,
            reason=self.reason,
            in_progress=any(map(self._is_queued, self.jobs)) or self._is_matching,
            needs_request=bool(self.jobs_to_request()),
            catalogers=tuple(sorted({scan.result.engine for scan in self._scans if scan.result.engine})),
            scanned=timestamp(max(times_ms)) if times_ms else None,
            advisories="" if self._external_scanner else matched_feeds(self._reader.txn).digest,
            os=", ".join(sorted(systems)),
            packages=len(self.packages),
            counts={severity: counts[severity] for severity in reversed(SEVERITIES)},
            findings=self.findings,
            suppressed=tuple(sorted(suppressed, key=rank)),
            not_covered=tuple(not_covered[:MAX_NOT_COVERED]),
            gaps=self.gaps,
            external_scanner=self._external_scanner,
            sbom_findings=tuple(sorted(self._sbom_findings.values(), key=rank)),
            warnings=tuple(dict.fromkeys(self._warnings))[:MAX_NOT_COVERED],
            sboms=tuple(scan.result.sbom for scan in self._scans if has_sbom(self._reader, scan.result)),
        )

    def add_attached_sboms(self) -> None:
        """Add what attached SBOMs list. Any writer can attach one, so a verdict must not call this."""
        reader = self._reader.for_attachments
        try:
            for image in self._reader.leaves(self._digest):
                for sbom in reader.attached_sboms(image.digest):
                    self._add_sbom(reader, sbom, image)
        except TooLarge:
            self._warnings.append("the image has too many attachments to read all of its SBOMs")

    @property
    def status(self) -> ScanStatus:
        """The status in the report."""
        if self._errors:
            return "failed"
        if self._is_pending:
            return "pending"
        return "not_applicable" if self._has_only_known_artifacts and not self._gaps else "completed"

    @property
    def reason(self) -> str:
        """Why the scan has failed, or ""."""
        return self._errors[0] if self._errors else ""

    @property
    def lacks_scanner(self) -> bool:
        """Whether the scan failed only because no member has syft. The image then counts as unscanned."""
        return set(self._errors) == {NO_SYFT}

    def jobs_to_request(self) -> list[Job]:
        """Return the jobs that a request would queue or move ahead, including those that wait in the backlog."""
        jobs = []
        for job in self.jobs:
            priority = self._queued_priority(job)
            is_needed = job in self.missing or job in self._to_retry or priority is JobPriority.BACKLOG
            if is_needed and priority is not JobPriority.REQUEST:
                jobs.append(job)
        return jobs

    def _queued_priority(self, job: Job) -> JobPriority | None:
        if job not in self._priorities:
            self._priorities[job] = queries.queued_priority(self._reader.txn, job)
        return self._priorities[job]

    def _is_queued(self, job: Job) -> bool:
        """Another repository's job counts only until there is a result, because it may wait in the backlog."""
        if job in self.missing:
            return queries.is_queued_in_any_repository(self._reader.txn, job)
        return self._queued_priority(job) is not None

    @cached_property
    def findings(self) -> tuple[ScanFinding, ...]:
        """The findings that count, with the most urgent one first."""
        counted = [finding for finding in self._findings.values() if not finding.suppressed_by]
        return tuple(sorted(counted, key=rank))

    @cached_property
    def gaps(self) -> tuple[CoverageGap, ...]:
        """Everything that the report does not cover."""
        gaps = [CoverageGap("scan_failed", f"a scan failed: {error}") for error in self._errors]
        recorded = sorted(self._gaps, key=lambda gap: (gap.detail, gap.ecosystem))
        gaps += [replace(gap, detail=_describe(gap.detail, self._gaps[gap])) for gap in recorded]
        gaps += feed_gaps(self._reader.txn, self.packages)
        return limit_gaps(gaps)

    def _add_gap(self, reason: GapReason, detail: str, *digests: Digest | str) -> None:
        self._record_gap(CoverageGap(reason, detail), [str(digest)[:19] for digest in digests])

    def _record_gap(self, gap: CoverageGap, names: list[str]) -> None:
        self._gaps.setdefault(gap, set()).update(names)

    def _add_known_artifact(self, artifact: ManifestInfo) -> None:
        """A chart, a model or a build cache needs no scan once its config is known not to be that of an image."""
        check = checked_blobs(self._reader, artifact)
        if check.status is ContentStatus.UNCHECKED:
            job = verification_job(self._reader, artifact)
            self.jobs[job] = None
            self.missing[job] = None
            self._is_pending = True
            self._add_gap("not_scanned", "the artifact's config has not been checked yet", artifact.digest)
        elif check.status is ContentStatus.NOT_AS_DECLARED and artifact.is_build_cache:  # Its label prevented a scan.
            self._errors.append(f"manifest {str(artifact.digest)[:19]} is not a build cache, because {check.reason}")
        elif check.status is ContentStatus.NOT_AS_DECLARED:
            self._add_gap("unknown_content", f"the artifact may be an image, because {check.reason}", artifact.digest)

    def _check_content(self, part: ManifestInfo) -> None:
        """A manifest is left out of the scan because of its media types, so the scan fails if those are false."""
        check = check_content(self._reader, part)
        if part.kind == "attachment" and check.status is not ContentStatus.AS_DECLARED:
            self.jobs[verification_job(self._reader, part)] = None

        if check.status is ContentStatus.UNCHECKED:
            self.missing[verification_job(self._reader, part)] = None
            self._is_pending = True
            self._add_gap("not_scanned", "attachments have not been checked yet", part.digest)
        elif check.status is ContentStatus.NOT_AS_DECLARED:
            self._errors.append(f"manifest {str(part.digest)[:19]} does not match its media types: {check.reason}")

    def _add_leaf(self, leaf: ManifestInfo) -> None:
        packages = partial(self._packages_of, leaf)
        suppressions = Suppressions(
            self._reader, leaf.digest, self._settings, self._now_ms, self._scope, packages=packages
        )

        if leaf.kind == "image":
            findings = self._external_findings(leaf) if self._external_scanner else self._built_in_findings(leaf)
            for finding in findings:
                ids = (finding.id, *finding.aliases)
                reason = suppressions.reason(ids, finding.package, finding.package_url, finding.version)
                judged = replace(finding, suppressed_by=reason) if reason else finding
                key = key_of(finding)
                self._findings[key] = merge(self._findings.get(key), judged)

        for job in suppressions.pending:
            self.jobs[job] = None
            self.missing[job] = None
            self.awaits_statements = True
        if suppressions.expires_ms:
            self._expire_at(suppressions.expires_ms)

    def _packages_of(self, image: ManifestInfo) -> list[PackageName]:
        """Return the packages that the built-in scanner has found. External scanners list none."""
        matched = self._matched.get(image.digest)
        return list(map(parse_package, matched.urls)) if matched else []

    def _built_in_findings(self, image: ManifestInfo) -> Iterator[ScanFinding]:
        scan = self._result(image, JobKind.SCAN, ScanResult)
        if scan is None:
            self._is_pending = True
            self._add_gap("not_scanned", "there is no scan yet", image.digest)
            return

        self._scans.append(scan)
        if scan.result.rescan_error:
            self._add_gap("scan_failed", f"the result is old, because a rescan failed: {scan.result.rescan_error}")

        # `oras push` labels any file as a tar layer. No runtime can start a manifest whose config is empty.
        has_empty_config = image.config is not None and image.config.digest == EMPTY_CONFIG
        if scan.result.error and has_empty_config and not _is_temporary_failure(scan.result):
            self._add_gap("unknown_content", "the artifact is not a container image")
        elif scan.result.error:
            self._errors.append(scan.result.error)
        for reason in scan.result.not_covered:
            self._record_gap(CoverageGap("unknown_content", reason), [])
        yield from self._package_findings(image)

    def _external_findings(self, image: ManifestInfo) -> Iterator[ScanFinding]:
        scanner = self._external_scanner
        stored = self._result(image, JobKind.EXTERNAL, ExternalReport, scanner)
        if stored is None:
            self._is_pending = True
            self._add_gap("not_scanned", f"there is no scan by ExternalScanner {scanner} yet", image.digest)
            return

        self._external_times_ms.append(stored.time_ms)
        report = stored.result
        if report.error:
            self._errors.append(f"ExternalScanner {scanner}: {report.error}")
        if report.rescan_error:
            self._warnings.append(f"the findings of ExternalScanner {scanner} are old: {report.rescan_error}")
            self._add_gap("stale_feed", f"the findings of ExternalScanner {scanner} are old")

        for finding in report.findings:
            advisory = Advisory(
                id=finding.id,
                severity=finding.severity,
                score=finding.score,
                fixed_in=finding.fixed_in,
                summary=finding.summary,
                found_ms=finding.found_ms,
                lower_ratings_ms=finding.lower_ratings_ms,
            )
            self._count(1)
            yield finding_of(FoundPackage(finding.package, finding.version), advisory, image)

    def _add_sbom(self, reader: ManifestReader, sbom: ManifestInfo, image: ManifestInfo) -> None:
        job = Job(JobKind.SCAN, reader.repository, sbom.digest)
        self.jobs[job] = None
        scan = stored_result(reader, sbom, JobKind.SCAN, ScanResult)
        if scan is None:
            self.missing[job] = None
            return

        if scan.result.error:
            self._warnings.append(f"the attached SBOM {sbom.digest} cannot be read: {scan.result.error}")
        self._warnings += [f"attached SBOM {sbom.digest}: {reason}" for reason in scan.result.not_covered]

        rows = queries.packages_of(reader.txn, sbom.content)
        overruled = overruled_packages(reader, image.digest, [row.url for row in rows])
        for row in rows:
            self._count(1)
            if row.url in overruled:
                continue

            self.packages_by_image[image.digest].add(row.url)
            self._is_matching |= row.matches is None
            for advisory in decode_matches(row.matches).advisories if row.matches else ():
                self._count(1)
                finding = finding_of(package_of(row.url), advisory, image)
                if key_of(finding) not in self._findings:
                    self._sbom_findings[key_of(finding)] = finding

    def _package_findings(self, image: ManifestInfo) -> list[ScanFinding]:
        if image.digest not in self._matched:
            self._matched[image.digest] = read_matched_packages(self._reader.txn, image)
        matched = self._matched[image.digest]

        self._count(len(matched.urls) + len(matched.findings))
        self.packages.update(matched.urls)
        self.packages_by_image[image.digest].update(matched.urls)
        for gap, package in matched.gaps:
            self._record_gap(gap, [package])

        if matched.has_unmatched:
            self._is_matching = True
            self._is_pending = True
            self._record_gap(NOT_MATCHED, [])
        return matched.findings

    def _result[R](
        self, manifest: ManifestInfo, kind: JobKind, result_type: type[R], scanner: str = ""
    ) -> StoredResult[R] | None:
        """Return the result of a job, and record that the report depends on it."""
        job = Job(kind, self._reader.repository, manifest.digest, scanner)
        self.jobs[job] = None

        stored = stored_result(self._reader, manifest, kind, result_type, scanner)
        if stored is None:
            self.missing[job] = None
        elif _is_temporary_failure(stored.result):
            self._to_retry.add(job)
            retry_ms = stored.time_ms + RETRY_MS
            if self._now_ms >= retry_ms:
                self.missing[job] = None
            else:
                self._expire_at(retry_ms)
        return stored

    def _expire_at(self, time_ms: int) -> None:
        self.expires_ms = min(time_ms, self.expires_ms or time_ms)

    def _count(self, rows: int) -> None:
        self._rows += rows
        check_rows(self._rows)


def _is_temporary_failure(result: object) -> bool:
    if isinstance(result, ExternalReport):
        return bool(result.error)
    return isinstance(result, ScanResult) and result.policy_version == ALWAYS_RETRY


def overruled_packages(reader: ManifestReader, digest: Digest, urls: Collection[str]) -> set[str]:
    """Return the URLs of an attached SBOM that do not count, because each platform's scan has other qualifiers.

    The scan knows a package's owner, vendor, module and source, without which it would get false findings.
    """
    by_platform = []
    with suppress(TooLarge):
        for leaf in reader.leaves(digest):
            scanned = {row.url for row in queries.packages_of(reader.txn, leaf.content)}
            versions = {url.partition("?")[0] for url in scanned}
            by_platform.append({url for url in urls if url.partition("?")[0] in versions} - scanned)
    return set.intersection(*by_platform) if by_platform else set()


def has_sbom(reader: ManifestReader, result: ScanResult) -> bool:
    """Return whether the repository has the SBOM of a scan. Results are shared, but each repository needs a copy."""
    return bool(result.sbom and reader.get(Digest.parse(result.sbom)))


def _describe(reason: str, packages: set[str]) -> str:
    if not packages:
        return reason

    names = ", ".join(sorted(packages)[:MAX_NAMED_PACKAGES])
    if len(packages) > MAX_NAMED_PACKAGES:
        names += f" and {len(packages) - MAX_NAMED_PACKAGES} more"
    return f"{reason} ({names})"

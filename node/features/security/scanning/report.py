"""The vulnerability report of an image. It is computed from the state, so every region gives the same one."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from typing import Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from consensus.model.names import Digest
from consensus.state.commands.scans import Job, JobKind, JobPriority
from consensus.state.read.scans import matched_feeds
from node.errors import TooLarge
from node.features.security.inspection.model import SEVERITIES, Advisory, PackageMatches, Severity
from node.features.security.inspection.packages.package import standard_url
from node.features.security.scanning import queries
from node.features.security.scanning.coverage import (
    NOT_COVERED_REASONS,
    NOT_MATCHED,
    CoverageGap,
    GapReason,
    feed_gaps,
    limit_gaps,
    package_gap,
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
from node.features.security.scanning.suppression.products import normalize_name, parse_package
from node.features.security.scanning.suppression.vulnerability_exceptions import Suppressions
from node.registry.images.graph import ManifestReader
from node.registry.images.manifests import EMPTY_CONFIG, ManifestInfo
from node.schemas.api import Time
from node.schemas.base import Schema
from node.telemetry.logs import timestamp

RETRY_MS = 60_000  # After this long, a pull repeats a scan that failed for a temporary reason.
MAX_REPORT_ROWS = 300_000  # Packages and findings, over all platforms.
MAX_NOT_COVERED = 50
MAX_NAMED_ADVISORIES = 3  # In one event.
MAX_NAMED_PACKAGES = 3  # In one sentence of `not_covered`.


ScanStatus = Literal["completed", "pending", "failed", "not_applicable"]

decode_matches = msgspec.msgpack.Decoder(PackageMatches).decode


class EarlierRating(Schema, frozen=True):
    """A lower severity that a finding had, and the time from which it had it, if that was after the image's push."""

    severity: Severity
    found: Time | None


class ScanFinding(Schema, frozen=True):
    """A vulnerability in one version of a package.

    Attributes:
        id: The CVE id if there is one. `aliases` has the other ids.
        fixed_in: The lowest version that has a fix, or "".
        score: The CVSS base score, from 0 to 10.
        epss: The probability of exploitation within 30 days, if EPSS scores have been imported.
        known_exploited: Whether it is in CISA's catalog of known exploited vulnerabilities.
        found: When it became known for this image, if that was after the image's push.
        suppressed_by: The exception or VEX statement because of which it does not count, or "".
        upgrade_to: The lowest version that fixes all `findings` of the package that have a fix, or "".
    """

    package: str
    version: str
    id: str
    aliases: tuple[str, ...]
    severity: Severity
    fixed_in: str
    score: float | None
    epss: float | None
    known_exploited: bool
    summary: str
    package_url: str
    found: Time | None
    suppressed_by: str = ""
    earlier_ratings: tuple[EarlierRating, ...] = ()
    upgrade_to: str = ""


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


class _Package(NamedTuple):
    name: str
    version: str
    url: str = ""  # External scanners report none.


class _FindingKey(NamedTuple):
    package: str  # The normalized name.
    version: str
    id: str


class ReportBuilder:
    """The report on one manifest. The constructor raises TooLarge if the image is too complex.

    With `target`, it uses the exceptions and the scanner of that repository, into which the manifest is being promoted.

    Attributes:
        missing: The jobs that have no result, or that are due for another attempt. `jobs` has all on which it depends.
        packages: The package URLs that the built-in scanner has found.
        packages_by_image: The same URLs for each image of an index, and those that `add_attached_sboms` has added.
        awaits_statements: Whether attestations that may suppress findings have yet to be verified.
        expires_ms: The time at which the first of the exceptions that it uses ends or a failed job is due, or None.
    """

    def __init__(
        self, reader: ManifestReader, digest: Digest, settings: ScanSettings, now_ms: int, target: str = ""
    ) -> None:
        self._reader = reader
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

        self._findings: dict[_FindingKey, ScanFinding] = {}
        self._sbom_findings: dict[_FindingKey, ScanFinding] = {}
        self._gaps: dict[CoverageGap, set[str]] = {}  # Each with the packages or manifests to which it applies.
        self._scans: list[StoredResult[ScanResult]] = []
        self._external_times_ms: list[int] = []
        self._to_retry: set[Job] = set()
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

    def build(self) -> ScanReport:
        """Return the report."""
        ranked = sorted(self._findings.values(), key=rank)
        findings = tuple(finding for finding in ranked if not finding.suppressed_by)
        counts = Counter(finding.severity for finding in findings)
        gaps = self.gaps()
        not_covered = sorted({gap.detail for gap in gaps if gap.reason in NOT_COVERED_REASONS})
        systems = {scan.result.os for scan in self._scans if scan.result.os}
        times_ms = self._external_times_ms or [scan.time_ms for scan in self._scans]

        return ScanReport(
            repository=self._reader.repository.value,
            digest=str(self._digest),
            status=self._status(),
            reason=self._errors[0] if self._errors else "",
            in_progress=any(map(self._is_queued, self.jobs)) or self._is_matching,
            needs_request=bool(self.jobs_to_request()),
            catalogers=tuple(sorted({scan.result.engine for scan in self._scans if scan.result.engine})),
            scanned=timestamp(max(times_ms)) if times_ms else None,
            advisories="" if self._external_scanner else matched_feeds(self._reader.txn).digest,
            os=", ".join(sorted(systems)),
            packages=len(self.packages),
            counts={severity: counts[severity] for severity in reversed(SEVERITIES)},
            findings=findings,
            suppressed=tuple(finding for finding in ranked if finding.suppressed_by),
            not_covered=tuple(not_covered[:MAX_NOT_COVERED]),
            gaps=gaps,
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
    def lacks_scanner(self) -> bool:
        """Whether the scan failed only because no member has syft. The image then counts as unscanned."""
        return set(self._errors) == {NO_SYFT}

    def jobs_to_request(self) -> list[Job]:
        """Return the jobs that a request would queue or move ahead, including those that wait in the backlog."""
        jobs = []
        for job in self.jobs:
            priority = queries.queued_priority(self._reader.txn, job)
            is_needed = job in self.missing or job in self._to_retry or priority is JobPriority.BACKLOG
            if is_needed and priority is not JobPriority.REQUEST:
                jobs.append(job)
        return jobs

    def _is_queued(self, job: Job) -> bool:
        """Another repository's job counts only until there is a result, because it may wait in the backlog."""
        if job in self.missing:
            return queries.is_queued_in_any_repository(self._reader.txn, job)
        return queries.queued_priority(self._reader.txn, job) is not None

    def gaps(self) -> tuple[CoverageGap, ...]:
        """Return what the report does not cover."""
        gaps = [CoverageGap("scan_failed", f"a scan failed: {error}") for error in self._errors]
        recorded = sorted(self._gaps, key=lambda gap: (gap.detail, gap.ecosystem))
        gaps += [replace(gap, detail=_describe(gap.detail, self._gaps[gap])) for gap in recorded]
        gaps += feed_gaps(self._reader.txn, self.packages)
        return limit_gaps(gaps)

    def _add_gap(self, reason: GapReason, detail: str, *digests: Digest | str) -> None:
        self._record_gap(CoverageGap(reason, detail), [str(digest)[:19] for digest in digests])

    def _record_gap(self, gap: CoverageGap, names: list[str]) -> None:
        self._gaps.setdefault(gap, set()).update(names)

    def _status(self) -> ScanStatus:
        if self._errors:
            return "failed"
        if self._is_pending:
            return "pending"
        return "not_applicable" if self._has_only_known_artifacts and not self._gaps else "completed"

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
        suppressions = Suppressions(self._reader, leaf.digest, self._settings, self._now_ms, self._scope)

        if leaf.kind == "image":
            findings = self._external_findings(leaf) if self._external_scanner else self._built_in_findings(leaf)
            for finding in findings:
                ids = (finding.id, *finding.aliases)
                reason = suppressions.reason(ids, finding.package, finding.package_url, finding.version)
                key = _key_of(finding)
                self._findings[key] = _merge(self._findings.get(key), replace(finding, suppressed_by=reason))

        for job in suppressions.pending:
            self.jobs[job] = None
            self.missing[job] = None
            self.awaits_statements = True
        if suppressions.expires_ms:
            self._expire_at(suppressions.expires_ms)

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
            yield self._finding(_Package(finding.package, finding.version), advisory, image)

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
            self._count()
            if row.url in overruled:
                continue

            self.packages_by_image[image.digest].add(row.url)
            self._is_matching |= row.matches is None
            for advisory in decode_matches(row.matches).advisories if row.matches else ():
                finding = self._finding(_package_of(row.url), advisory, image)
                if _key_of(finding) not in self._findings:
                    self._sbom_findings[_key_of(finding)] = finding

    def _package_findings(self, image: ManifestInfo) -> Iterator[ScanFinding]:
        for row in queries.packages_of(self._reader.txn, image.content):
            self._count()
            self.packages.add(row.url)
            self.packages_by_image[image.digest].add(row.url)

            if row.matches is None:
                self._is_matching = True
                self._gaps[NOT_MATCHED] = set()
                self._is_pending = True
                continue

            matches = decode_matches(row.matches)
            if not matches.advisories and not matches.not_covered:
                continue

            package = _package_of(row.url)
            if matches.not_covered:
                self._record_gap(package_gap(row.url, matches.not_covered), [package.name])
            for advisory in matches.advisories:
                yield self._finding(package, advisory, image)

    def _finding(self, package: _Package, advisory: Advisory, image: ManifestInfo) -> ScanFinding:
        def found(matched_ms: int) -> Time | None:
            return timestamp(matched_ms) if matched_ms > image.pushed_ms else None

        self._count()
        ratings = [EarlierRating(severity, found(time_ms)) for severity, time_ms in advisory.lower_ratings_ms]
        return ScanFinding(
            package=package.name,
            version=package.version,
            package_url=package.url,
            id=advisory.id,
            aliases=advisory.aliases,
            severity=advisory.severity,
            fixed_in=advisory.fixed_in,
            score=advisory.score,
            epss=advisory.epss,
            known_exploited=advisory.known_exploited,
            summary=advisory.summary,
            found=found(advisory.found_ms),
            earlier_ratings=tuple(ratings),
        )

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

    def _count(self) -> None:
        self._rows += 1
        if self._rows > MAX_REPORT_ROWS:
            raise TooLarge(f"the image has more than {MAX_REPORT_ROWS} packages and findings. Split its index.")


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


def rank(finding: ScanFinding) -> tuple[object, ...]:
    """Return a sort key that puts the most urgent finding first."""
    return (
        not finding.known_exploited,
        -SEVERITIES.index(finding.severity),
        not finding.fixed_in,
        -(finding.epss or 0),
        -(finding.score or 0),
        finding.package,
        finding.id,
        finding.version,
    )


def worst_first(advisories: Iterable[Advisory]) -> list[Advisory]:
    """Sort advisories by severity, and then by evidence of exploitation."""

    def urgency(advisory: Advisory) -> tuple[object, ...]:
        return -SEVERITIES.index(advisory.severity), not advisory.known_exploited, -(advisory.epss or 0), advisory.id

    return sorted(advisories, key=urgency)


def describe_advisories(advisories: Iterable[Advisory]) -> str:
    """Return the detail of the event `vulnerability.found`, which names the most urgent ones."""
    ranked = worst_first(advisories)
    named = ", ".join(f"{advisory.id} ({advisory.severity})" for advisory in ranked[:MAX_NAMED_ADVISORIES])
    return f"{named} and more" if len(ranked) > MAX_NAMED_ADVISORIES else named


def _package_of(url: str) -> _Package:
    parsed = parse_package(url)
    return _Package(parsed.name, parsed.version, standard_url(url))


def _key_of(finding: ScanFinding) -> _FindingKey:
    return _FindingKey(normalize_name(finding.package), finding.version, finding.id)


def _merge(old: ScanFinding | None, new: ScanFinding) -> ScanFinding:
    """Combine two reports of one finding, so that it counts if it does on any platform."""
    if old is None:
        return new
    return replace(
        old,
        severity=max(old.severity, new.severity, key=SEVERITIES.index),
        fixed_in=old.fixed_in or new.fixed_in,
        found=min(old.found, new.found) if old.found and new.found else None,
        earlier_ratings=tuple(dict.fromkeys((*old.earlier_ratings, *new.earlier_ratings))),
        suppressed_by=new.suppressed_by if old.suppressed_by else "",
    )


def _describe(reason: str, packages: set[str]) -> str:
    if not packages:
        return reason

    names = ", ".join(sorted(packages)[:MAX_NAMED_PACKAGES])
    if len(packages) > MAX_NAMED_PACKAGES:
        names += f" and {len(packages) - MAX_NAMED_PACKAGES} more"
    return f"{reason} ({names})"

"""The vulnerability report of an image. It is computed from the state, so every region gives the same one."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Literal, TypeVar

import msgspec
from msgspec.structs import replace

from consensus.model.names import Digest
from consensus.state.scans.commands import Job, JobKind
from node.errors import TooLarge
from node.features.security.inspection.model import SEVERITIES, Advisory, PackageMatches, Severity
from node.features.security.scanning.results import (
    ExternalReport,
    ScanResult,
    content_problem,
    stored_result,
    verification_job,
)
from node.features.security.scanning.settings import ScanSettings
from node.features.security.scanning.vulnerability_exceptions import Suppressions, normalize_name, parse_package
from node.registry.images.graph import ManifestReader
from node.registry.images.manifests import ManifestInfo
from node.schemas.api import Time
from node.schemas.base import Schema
from node.telemetry.logs import timestamp

BUILT_IN = "meridian"
ATTACHED_SBOM = "sbom"
MAX_REPORT_ROWS = 300_000  # Packages and findings, over all platforms.
MAX_NOT_COVERED = 50

R = TypeVar("R")
ScanStatus = Literal["completed", "pending", "failed"]

_PACKAGES = "SELECT url, matches FROM image_packages CROSS JOIN packages ON id = package WHERE content = ?"
_IS_QUEUED = "SELECT 1 FROM jobs WHERE digest = ? AND kind = ? AND scanner = ?"


class ScanFinding(Schema, frozen=True):
    """A vulnerability in one version of a package.

    Attributes:
        id: The CVE id if there is one. `aliases` has the other ids.
        fixed_in: The lowest version that has a fix, or "".
        score: The CVSS base score, from 0 to 10.
        epss: The probability of exploitation within 30 days, if EPSS scores have been imported.
        known_exploited: Whether it is in CISA's catalog of known exploited vulnerabilities.
        scanners: "meridian" for the built-in scanner, "sbom" for an attached SBOM, or the names of external scanners.
        found: When it became known for this image, if that was after the image's push.
        suppressed_by: The exception or VEX statement because of which it does not count, or "".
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
    scanners: tuple[str, ...]
    found: Time | None
    suppressed_by: str = ""


class ScanReport(Schema, frozen=True):
    """The vulnerabilities of an image, or of all platforms of an index.

    Attributes:
        status: "pending" until every scanner has a result, and "failed" if one could not scan it. See `reason`.
        in_progress: Whether a scan is queued or running, so that the report may still change.
        advisories: The digest of the advisories against which the packages were matched, or "".
        counts: The number of findings by severity.
        findings: The findings, ranked by known exploitation, severity, available fix and EPSS score.
        suppressed: The findings that an exception or a VEX statement covers.
        not_covered: What could not be judged. The image is clean only if this and `findings` are both empty.
        warnings: A sentence about each external scanner whose last scan failed, and each problem of an attached SBOM.
        sboms: The digests of the manifests of the generated SBOMs.
        needs_request: Whether the report lacks a result for which no scan is queued.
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


class ReportBuilder:
    """The report on one manifest. The constructor raises TooLarge if the image is too complex.

    With `target`, it uses the exceptions and scanners of that repository, into which the manifest is being promoted.

    Attributes:
        missing: The jobs whose results the report lacks. `jobs` has all on which it depends.
        packages: The package URLs. `scanned_packages` omits those that only an attached SBOM lists.
        awaits_statements: Whether attestations that may suppress findings have yet to be verified.
        expires_ms: The time at which the first of the exceptions that it uses ends, or None.
    """

    def __init__(
        self, reader: ManifestReader, digest: Digest, settings: ScanSettings, now_ms: int, target: str = ""
    ) -> None:
        self._reader = reader
        self._digest = digest
        self._settings = settings
        self._now_ms = now_ms
        self._scope = target or reader.repository.value
        self.jobs = dict[Job, None]()
        self.missing = dict[Job, None]()
        self.packages = set[str]()
        self.scanned_packages = set[str]()
        self.expires_ms: int | None = None
        self.awaits_statements = False
        self._findings: dict[tuple[str, str, str], ScanFinding] = {}
        self._not_covered: dict[str, set[str]] = {}  # Each reason, with the packages to which it applies.
        self._results = list[tuple[ScanResult, int]]()
        self._errors = list[str]()
        self._warnings = list[str]()
        self._is_pending = self._is_matching = False
        self._rows = 0
        leaves = reader.leaves(digest)
        for leaf in leaves:
            self._add_leaf(leaf)
        for part in reader.with_descendants(digest):
            self._check_content(part)
        if absent := reader.absent_entries(digest):
            self._not_covered["the index lists content that is not a manifest here"] = {e[:19] for e in absent}
        if not (leaves or absent) or any(each.kind == "artifact" for each in leaves):
            self._not_covered["the artifact is not a container image"] = set()

    def build(self) -> ScanReport:
        """Return the report."""
        ranked = sorted(self._findings.values(), key=rank)
        txn = self._reader.txn
        findings = tuple(each for each in ranked if not each.suppressed_by)
        counts = Counter(each.severity for each in findings)
        status: ScanStatus = "failed" if self._errors else "pending" if self._is_pending else "completed"
        queued = {job for job in self.jobs if txn.query(_IS_QUEUED, job.digest.packed, job.kind.value, job.scanner)}
        return ScanReport(
            repository=self._reader.repository.value,
            digest=str(self._digest),
            status=status,
            reason=self._errors[0] if self._errors else "",
            in_progress=bool(queued) or self._is_matching,
            needs_request=not queued.issuperset(self.missing),
            scanned=timestamp(max(time_ms for _, time_ms in self._results)) if self._results else None,
            advisories=txn.query("SELECT feeds_digest FROM matching")[0][0],
            os=", ".join(sorted({each.os for each, _ in self._results if each.os})),
            packages=len(self.packages),
            counts={each: counts[each] for each in reversed(SEVERITIES)},
            findings=findings,
            suppressed=tuple(each for each in ranked if each.suppressed_by),
            not_covered=tuple(_describe(*each) for each in sorted(self._not_covered.items())[:MAX_NOT_COVERED]),
            warnings=tuple(dict.fromkeys(self._warnings))[:MAX_NOT_COVERED],
            sboms=tuple(each.sbom for each, _ in self._results if has_sbom(self._reader, each)),
        )

    def _check_content(self, part: ManifestInfo) -> None:
        """A manifest is left out of the scan because of its media types, so the scan fails if those are false."""
        problem = content_problem(self._reader, part)
        if part.kind == "attachment" and problem != "":
            self.jobs[verification_job(self._reader, part)] = None

        if problem is None:
            self.missing[verification_job(self._reader, part)] = None
            self._is_pending = True
        elif problem:
            self._errors.append(f"manifest {str(part.digest)[:19]} does not match its media types: {problem}")

    def _add_leaf(self, leaf: ManifestInfo) -> None:
        reader = self._reader
        suppressions = Suppressions(reader, leaf.digest, self._settings, self._now_ms, self._scope)
        found = [*self._image_findings(leaf)] if leaf.kind == "image" else []
        for sbom in reader.attached_sboms(leaf.digest):
            if stored := self._result(sbom, JobKind.SCAN, ScanResult):
                if stored[0].error:  # An attached SBOM can only add findings.
                    self._warnings.append(f"the attached SBOM {sbom.digest} cannot be read: {stored[0].error}")
                self._warnings += (f"attached SBOM {sbom.digest}: {each}" for each in stored[0].not_covered)
                found += self._package_findings(sbom, leaf, ATTACHED_SBOM)
        named = [((normalize_name(each.package), each.version), each) for each in found]
        known_as = {(*package, alias): each.id for package, each in named for alias in each.aliases}
        for package, each in named:
            key = (*package, each.id if each.package_url else known_as.get((*package, each.id), each.id))
            self._findings[key] = _merge(self._findings.get(key), each, suppressions)
        self.jobs |= (pending := dict.fromkeys(suppressions.pending))
        self.missing |= pending
        self.awaits_statements |= bool(pending)
        self.expires_ms = min(filter(None, (self.expires_ms, suppressions.expires_ms)), default=None)

    def _image_findings(self, image: ManifestInfo) -> Iterator[ScanFinding]:
        stored = self._result(image, JobKind.SCAN, ScanResult)
        if stored and not (stored[0].engine or stored[0].error):  # Release 0.10 read this image as an SBOM.
            self.missing[Job(JobKind.SCAN, self._reader.repository, image.digest)] = None
            stored = None
        if stored:
            self._results.append(stored)
            self._errors += filter(None, [stored[0].error])
            self._not_covered |= {each: set() for each in stored[0].not_covered}
            yield from self._package_findings(image, image, BUILT_IN)
        self._is_pending |= not stored
        for name, scanner in self._settings.scanners(self._scope).items():
            if not self._settings.may_read(scanner, self._reader.repository.value):
                continue
            external = self._result(image, JobKind.EXTERNAL, ExternalReport, name)
            self._is_pending |= not external
            if external and external[0].error:
                self._errors.append(f"ExternalScanner {name}: {external[0].error}")
            if external and external[0].rescan_error:
                self._warnings.append(f"the findings of ExternalScanner {name} are old: {external[0].rescan_error}")
            for each in external[0].findings if external else ():
                advisory = Advisory(each.id, (), each.severity, each.score, each.fixed_in, each.summary)
                yield self._finding(
                    (each.package, each.version, ""), replace(advisory, found_ms=each.found_ms), image, name
                )

    def _package_findings(self, of: ManifestInfo, image: ManifestInfo, scanner: str) -> Iterator[ScanFinding]:
        for url, packed in self._reader.txn.query(_PACKAGES, of.content):
            self._count()
            self.packages.add(url)
            if of is image:
                self.scanned_packages.add(url)
            if packed is None:
                self._is_matching, self._is_pending = True, self._is_pending or of is image
            elif (matches := decode_matches(packed)).advisories or matches.not_covered:
                package = parse_package(url)
                if matches.not_covered and of is image:
                    self._not_covered.setdefault(matches.not_covered, set()).add(package.name)
                for each in matches.advisories:
                    yield self._finding((package.name, package.version, url), each, image, scanner)

    def _finding(self, package: tuple[str, str, str], of: Advisory, image: ManifestInfo, scanner: str) -> ScanFinding:
        self._count()
        return ScanFinding(
            *(package[0], package[1], of.id, of.aliases, of.severity, of.fixed_in, of.score, of.epss),
            known_exploited=of.known_exploited,
            summary=of.summary,
            package_url=package[2],
            scanners=(scanner,),
            found=timestamp(of.found_ms) if of.found_ms > image.pushed_ms else None,
        )

    def _result(self, of: ManifestInfo, kind: JobKind, type_: type[R], scanner: str = "") -> tuple[R, int] | None:
        job = Job(kind, self._reader.repository, of.digest, scanner)
        self.jobs[job] = None
        if (stored := stored_result(self._reader, of, kind, type_, scanner)) is None:
            self.missing[job] = None
        return stored

    def _count(self) -> None:
        self._rows += 1
        if self._rows > MAX_REPORT_ROWS:
            raise TooLarge(f"the image has more than {MAX_REPORT_ROWS} packages and findings. Split its index.")


def has_sbom(reader: ManifestReader, result: ScanResult) -> bool:
    """Return whether the repository has the SBOM of a scan. Results are shared, but each repository needs a copy."""
    return bool(result.sbom and reader.get(Digest.parse(result.sbom)))


def rank(finding: ScanFinding) -> tuple[object, ...]:
    """Return a sort key that puts the most urgent finding first."""
    urgency = (not finding.known_exploited, -SEVERITIES.index(finding.severity), not finding.fixed_in)
    return *urgency, -(finding.epss or 0), -(finding.score or 0), finding.package, finding.id, finding.version


decode_matches = msgspec.msgpack.Decoder(PackageMatches).decode


def _merge(old: ScanFinding | None, new: ScanFinding, suppressions: Suppressions) -> ScanFinding:
    """Combine two reports of one finding, so that it counts if it does on any platform or for any scanner."""
    if old and not new.package_url:  # An external scanner gives neither of these, and VEX statements need them.
        new = replace(new, package_url=old.package_url, aliases=(old.id, *old.aliases))
    reason = suppressions.reason((new.id, *new.aliases), new.package, new.package_url)
    if old is None:
        return replace(new, suppressed_by=reason) if reason else new
    return replace(
        old,
        severity=max(old.severity, new.severity, key=SEVERITIES.index),
        fixed_in=old.fixed_in or new.fixed_in,
        scanners=tuple(dict.fromkeys((*old.scanners, *new.scanners))),
        found=old.found and new.found and min(old.found, new.found),
        suppressed_by=old.suppressed_by and reason,
    )


def _describe(reason: str, packages: set[str]) -> str:
    names = ", ".join(sorted(packages)[:3]) + (f" and {len(packages) - 3} more" if len(packages) > 3 else "")
    return f"{reason} ({names})" if packages else reason

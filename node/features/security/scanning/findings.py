"""The findings of an image: the advisories that match its packages, and their order."""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from consensus.state.read.view import ReadTxn
from node.errors import TooLarge
from node.features.security.inspection.model import SEVERITIES, Advisory, PackageMatches, Severity
from node.features.security.inspection.packages.package import standard_url
from node.features.security.scanning import queries
from node.features.security.scanning.coverage import CoverageGap, package_gap
from node.features.security.scanning.suppression.products import normalize_name, parse_package
from node.registry.images.manifests import ManifestInfo
from node.schemas.api import Time
from node.schemas.base import Schema
from node.telemetry.logs import timestamp

MAX_REPORT_ROWS = 300_000  # Packages and findings, over all platforms.
MAX_NAMED_ADVISORIES = 3  # In one event.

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


class FoundPackage(NamedTuple):
    """A package as a finding names it. External scanners report no URL."""

    name: str
    version: str
    url: str = ""


class FindingKey(NamedTuple):
    """The values that are equal in two reports of one finding. `package` is the normalized name."""

    package: str
    version: str
    id: str


class MatchedPackages(NamedTuple):
    """The package URLs of one image, and their findings before any suppression.

    Attributes:
        gaps: Each gap with the name of a package to which it applies.
        has_unmatched: Whether any package has yet to be matched against the advisories.
    """

    urls: list[str]
    findings: list[ScanFinding]
    gaps: list[tuple[CoverageGap, str]]
    has_unmatched: bool


def read_matched_packages(txn: ReadTxn, image: ManifestInfo) -> MatchedPackages:
    """Return the packages that the built-in scanner has found in an image. Raises TooLarge."""
    rows = queries.packages_of(txn, image.content)
    findings: list[ScanFinding] = []
    gaps = []
    for row in rows:
        if row.matches is None:
            continue
        matches = decode_matches(row.matches)
        if matches.not_covered:
            gaps.append((package_gap(row.url, matches.not_covered), package_of(row.url).name))
        if matches.advisories:
            package = package_of(row.url)
            findings += [finding_of(package, advisory, image) for advisory in matches.advisories]
            check_rows(len(rows) + len(findings))

    has_unmatched = any(row.matches is None for row in rows)
    return MatchedPackages([row.url for row in rows], findings, gaps, has_unmatched)


def check_rows(rows: int) -> None:
    """Raise TooLarge if a report cannot have this many packages and findings."""
    if rows > MAX_REPORT_ROWS:
        raise TooLarge(f"the image has more than {MAX_REPORT_ROWS} packages and findings. Split its index.")


@lru_cache(maxsize=8192)
def package_of(url: str) -> FoundPackage:
    """Return the package with one of the URLs that scans store."""
    parsed = parse_package(url)
    return FoundPackage(parsed.name, parsed.version, standard_url(url))


def finding_of(package: FoundPackage, advisory: Advisory, image: ManifestInfo) -> ScanFinding:
    """Return the finding for an advisory that matches a package of an image."""

    def found(matched_ms: int) -> Time | None:
        return timestamp(matched_ms) if matched_ms > image.pushed_ms else None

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


def key_of(finding: ScanFinding) -> FindingKey:
    """Return the key under which a report merges a finding."""
    return FindingKey(normalize_name(finding.package), finding.version, finding.id)


def merge(old: ScanFinding | None, new: ScanFinding) -> ScanFinding:
    """Combine two reports of one finding, so that it counts if it does on any platform."""
    if old is None or old == new:
        return new
    return replace(
        old,
        severity=max(old.severity, new.severity, key=SEVERITIES.index),
        fixed_in=old.fixed_in or new.fixed_in,
        found=min(old.found, new.found) if old.found and new.found else None,
        earlier_ratings=tuple(dict.fromkeys((*old.earlier_ratings, *new.earlier_ratings))),
        suppressed_by=new.suppressed_by if old.suppressed_by else "",
    )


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

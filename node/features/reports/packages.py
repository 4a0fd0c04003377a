"""The list of the packages in an image."""

from __future__ import annotations

from collections import Counter, defaultdict
from functools import partial
from typing import Annotated
from urllib.parse import unquote

from msgspec import Meta
from msgspec.structs import replace

from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import Action
from node.errors import NotFound, TooLarge
from node.features.reports.platforms import PlatformName, images_by_platform, require_platform
from node.features.reports.verdicts import ScanState, scan_state
from node.features.security.inspection.model import Severity
from node.features.security.scanning.api import ImageSelector
from node.features.security.scanning.coverage import CoverageGap, unlisted_packages_gap
from node.features.security.scanning.report import ReportBuilder, ScanReport
from node.features.security.scanning.settings import ScanSettings
from node.features.security.scanning.suppression.products import normalize_name, parse_package
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.registry.images.graph import ManifestReader
from node.schemas.api import Limit, NumberCursor
from node.schemas.base import Schema


class ImagePackagesQuery(ImageSelector, frozen=True):
    """A request for a page of an image's packages."""

    platform: PlatformName = ""
    text: Annotated[str, Meta(max_length=300, description="A part of `TYPE/NAME@VERSION`. Case is ignored.")] = ""
    after: NumberCursor = ""
    limit: Limit = 100


class ImagePackage(Schema, frozen=True):
    """One version of a package.

    Attributes:
        package_url: Its package URL, without qualifiers.
        platforms: The platforms of an index that have it.
        only_in_sbom: Whether only an attached SBOM lists it, which any writer can add.
        findings: The number of its known findings by severity, without suppressed ones.
    """

    name: str
    version: str
    type: str
    package_url: str
    platforms: tuple[str, ...]
    only_in_sbom: bool
    findings: dict[Severity, int]


class PackagePage(Schema, frozen=True):
    """A page of packages, sorted by package URL.

    Attributes:
        platforms: All platforms of an index, including those that the request did not select.
        scan: Unless this is "complete", packages or findings may be missing. `gaps` has the reasons.
        total: The number of matching packages on all pages.
    """

    digest: str
    platforms: tuple[str, ...]
    scan: ScanState
    gaps: tuple[CoverageGap, ...]
    total: int
    items: tuple[ImagePackage, ...]
    next: str | None


@operation("GET", "/packages/{repository}", Action.PULL, NotFound, TooLarge)
async def list_packages(services: Services, query: ImagePackagesQuery) -> PackagePage:
    """List the packages that scans have found in an image, or in the platforms of an index. This requests no scan."""
    return await read_in_background(services, partial(_read_packages, query))


def _read_packages(query: ImagePackagesQuery, txn: ReadTxn) -> PackagePage:
    repository, digest = query.resolve(txn)
    reader = ManifestReader(txn, repository)
    images = images_by_platform(reader, digest)
    selected = images[require_platform(images, query.platform)].digest if images and query.platform else digest
    builder = ReportBuilder(reader, selected, ScanSettings(txn), clock.cluster_ms())
    builder.add_attached_sboms()
    report = builder.report
    listed = _without_qualifiers(set().union(*builder.packages_by_image.values()))

    text = _searchable(query.text)
    urls = sorted(url for url in listed if text in _searchable(unquote(url)))
    start = int(query.after or 0)
    stop = start + query.limit

    scanned = _without_qualifiers(builder.packages)
    by_platform = {name: _without_qualifiers(builder.packages_by_image[image.digest]) for name, image in images.items()}
    findings = _count_findings(report)
    items = []
    for url in urls[start:stop]:
        package = parse_package(url)
        item = ImagePackage(
            name=package.name,
            version=package.version,
            type=package.type,
            package_url=url,
            platforms=tuple(name for name, contained in by_platform.items() if url in contained),
            only_in_sbom=url not in scanned,
            findings=dict(findings[normalize_name(package.name), package.version]),
        )
        items.append(item)

    if report.external_scanner:
        report = replace(report, gaps=(*report.gaps, unlisted_packages_gap(report.external_scanner)))
    return PackagePage(
        digest=str(digest),
        platforms=tuple(images),
        scan=scan_state(report),
        gaps=report.gaps,
        total=len(urls),
        items=tuple(items),
        next=str(stop) if stop < len(urls) else None,
    )


def _count_findings(report: ScanReport) -> defaultdict[tuple[str, str], Counter[Severity]]:
    counts = defaultdict[tuple[str, str], Counter[Severity]](Counter)
    for finding in (*report.findings, *report.sbom_findings):
        counts[normalize_name(finding.package), finding.version][finding.severity] += 1
    return counts


def _without_qualifiers(urls: set[str]) -> set[str]:
    return {url.partition("?")[0] for url in urls}


def _searchable(text: str) -> str:
    """Maven names are written as `group:artifact`, and their package URLs have `group/artifact`."""
    return normalize_name(text.removeprefix("pkg:")).replace(":", "/")

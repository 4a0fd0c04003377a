"""The events that report findings: those of a new scan, and those that an update of the advisories has added."""

from collections import Counter
from collections.abc import Mapping
from functools import partial

from consensus.model.names import Digest, RepositoryName
from consensus.state.commands.scans import Notice, RecordNotices
from consensus.state.read.scans import has_results
from consensus.state.read.view import ReadTxn
from node.features.security.advisories import queries
from node.features.security.inspection.model import Advisory
from node.features.security.scanning.coverage import CoverageGap, feed_gaps, package_gap
from node.features.security.scanning.findings import describe_advisories
from node.features.security.scanning.report import overruled_packages
from node.features.security.scanning.settings import ScanSettings
from node.management.controllers import Controller, ControllerContext
from node.metadata.watch import ANY_WRITE, writes_while
from node.registry.images.graph import ManifestReader

MAX_IMAGES = 10_000  # Per update.


def found_notices(added: Mapping[str, list[Advisory]], txn: ReadTxn) -> list[Notice]:
    """Return an event for each image that has one of the packages, each of which is given with its new advisories."""
    settings = ScanSettings(txn)
    notices = []
    for image in queries.images_with_packages(txn, list(added), MAX_IMAGES):
        if settings.scanner_of(image.repository.value):  # The advisories do not decide its report.
            continue

        urls = image.package_urls
        if image.has_sbom:
            overruled = overruled_packages(ManifestReader(txn, image.repository), image.digest, urls)
            urls = [url for url in urls if url not in overruled]
        if not urls:
            continue

        by_id: dict[str, Advisory] = {}
        for url in urls:
            by_id |= {advisory.id: advisory for advisory in added[url]}

        detail = describe_advisories(by_id.values())
        notices.append(Notice("vulnerability.found", detail, image.repository, image.digest))
    return notices


def _summary(digest: Digest, txn: ReadTxn) -> str | None:
    """Describe the findings of a manifest. Return None until its packages are matched, and "" if it was deleted."""
    if not queries.has_content(txn, digest):
        return ""
    packages = queries.matches_of(txn, digest)
    if packages is None:
        return None

    counts: Counter[str] = Counter()
    for package in packages.values():
        counts.update(advisory.severity for advisory in package.advisories)
    others = counts.total() - counts["critical"] - counts["high"]
    not_covered = sum(1 for package in packages.values() if package.not_covered)
    summary = (
        f"{len(packages)} packages; {counts['critical']} critical, {counts['high']} high, "
        f"{others} other findings; {not_covered} packages not covered"
    )

    gaps = [package_gap(url, matches.not_covered) for url, matches in packages.items() if matches.not_covered]
    gaps += [CoverageGap("unknown_content", sentence) for sentence in queries.unread_content(txn, digest)]
    gaps += feed_gaps(txn, packages)
    reasons = sorted({gap.reason for gap in gaps})
    return f"{summary}; gaps: {', '.join(reasons)}" if reasons else summary


async def report_scans(context: ControllerContext) -> None:
    """Follow each event `scan.cataloged` with `scan.completed`, once the image's packages have been matched."""
    # Reading events saves a cursor through the log, which a cluster without scans does not need.
    await context.until(has_results, writes_while(has_results))
    async for batch in context.events("scan.cataloged"):
        for event in batch.events:
            digest = Digest.parse(event.digest)
            changes = context.watch(ANY_WRITE)
            while (detail := await context.read_local(partial(_summary, digest))) is None:
                await changes.wait()
            if detail:
                notice = Notice("scan.completed", detail, RepositoryName(event.repository), digest, event.resource)
                await context.propose_or_raise(RecordNotices((notice,)))


CONTROLLER = Controller("scan-summaries", report_scans)

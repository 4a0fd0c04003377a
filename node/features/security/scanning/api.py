"""The operations that request a scan and return its report."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta
from msgspec.structs import replace

from consensus.model.names import Digest, RepositoryName, parse_reference
from consensus.state.commands.scans import JobPriority
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import Action
from node.errors import Conflict, ManifestUnknown, NotFound, TooLarge
from node.features.security.scanning.assignment import Assignments, assign, plan_jobs
from node.features.security.scanning.report import ReportBuilder, ScanReport
from node.features.security.scanning.settings import ScanSettings
from node.features.security.scanning.upgrades import with_upgrades
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.registry.images.graph import ManifestReader
from node.schemas.api import ApiRequest, Repository


class ImageSelector(ApiRequest, frozen=True):
    """A request about one image or index."""

    repository: Repository
    reference: Annotated[str, Meta(max_length=255, description="A tag or a digest.")]

    def resolve(self, txn: ReadTxn) -> tuple[RepositoryName, Digest]:
        """Return the repository and the digest, or raise NotFound."""
        repository = RepositoryName.parse(self.repository)
        reference = parse_reference(self.reference)
        view = txn.resolve(repository, reference)
        if view is None:
            raise NotFound(str(ManifestUnknown(repository, reference)))
        return repository, view.digest


class ScanRequest(ImageSelector, frozen=True):
    """A request for a scan. With `rescan`, the image is scanned even if it has a result."""

    rescan: bool = False


@operation("GET", "/scans/{repository}", Action.PULL, NotFound, Conflict, TooLarge)
async def get_scan(services: Services, query: ImageSelector) -> ScanReport:
    """Get the vulnerability report of an image, or of all platforms of an index."""

    def read(txn: ReadTxn) -> ScanReport:
        report = _builder(query, txn).report
        return replace(report, findings=with_upgrades(report.findings))

    return await read_in_background(services, read)


@operation("POST", "/scans/{repository}", Action.PUSH, NotFound, Conflict, TooLarge)
async def request_scan(services: Services, request: ScanRequest) -> ScanReport:
    """Queue the scans that an image lacks ahead of all others, and return its report so far."""

    def plan(txn: ReadTxn) -> tuple[Digest, Assignments]:
        builder = _builder(request, txn)
        jobs = list(builder.jobs) if request.rescan else builder.jobs_to_request()
        _, digest = request.resolve(txn)
        return digest, plan_jobs(txn, jobs, JobPriority.REQUEST)

    digest, jobs = await read_in_background(services, plan)
    await assign(services.proposer, jobs, JobPriority.REQUEST)
    return await get_scan.handler(services, ImageSelector(repository=request.repository, reference=str(digest)))


def _builder(query: ImageSelector, txn: ReadTxn) -> ReportBuilder:
    repository, digest = query.resolve(txn)
    builder = ReportBuilder(ManifestReader(txn, repository), digest, ScanSettings(txn), clock.cluster_ms())
    builder.add_attached_sboms()
    return builder

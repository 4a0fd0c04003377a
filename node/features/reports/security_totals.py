"""The totals of the Security page. They add up the verdicts that the list of tags shows."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from functools import partial

from consensus.model.names import RepositoryName
from consensus.model.project_limits import ADVISORY_REPOSITORY
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import Action
from node.features.content.catalog.queries import FoundRepository
from node.features.content.catalog.search import visible_repositories
from node.features.reports import queries
from node.features.reports.verdicts import ImageVerdict, summarize_images
from node.features.security.admission.kinds import admission_policies
from node.features.security.inspection.model import SEVERITIES, Severity
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.schemas.api import ApiRequest
from node.schemas.base import Schema

MAX_SECONDS = 3.0
MAX_IMAGES = 5000
MAX_LISTED = 20


class BlockedImage(Schema, frozen=True):
    """An image whose pull is refused. `tag` is one of its tags, or ""."""

    repository: str
    tag: str
    digest: str
    reason: str


class SecurityTotals(Schema, frozen=True):
    """Totals over the images that the caller may pull. An index counts as one image.

    Attributes:
        images: The number of images that were checked.
        blocked: The number of those whose pull is refused, even if only until a scan has finished.
        findings: The sum of their findings by severity, without suppressed ones.
        blocked_images: Up to 20 of the blocked images.
        is_complete: False if there were too many images to check, so that the numbers are lower bounds.
    """

    images: int
    blocked: int
    findings: dict[Severity, int]
    blocked_images: tuple[BlockedImage, ...]
    is_complete: bool


@operation("GET", "/security-totals", Action.PULL, delegated=Action.PULL)
async def get_security_totals(services: Services, request: ApiRequest) -> SecurityTotals:
    """Count the blocked images and the findings in the repositories that the caller may pull, for up to 3 seconds."""
    return await read_in_background(services, partial(_add_up, services))


def _add_up(services: Services, txn: ReadTxn) -> SecurityTotals:
    deadline = clock.monotonic() + MAX_SECONDS
    policies = admission_policies(txn)
    repositories = visible_repositories(txn, services.caller)
    repositories.sort(key=lambda repository: not policies.of(repository.name))  # Only a policy can block an image.

    images = 0
    findings = Counter[Severity]()
    blocked = []
    is_complete = True
    for repository, tag, verdict in image_verdicts(services, txn, repositories):
        if images == MAX_IMAGES or clock.monotonic() > deadline:
            is_complete = False
            break

        images += 1
        findings.update(verdict.findings)
        if not verdict.is_admitted:
            blocked.append(BlockedImage(repository, tag, verdict.digest, verdict.reason))

    return SecurityTotals(
        images=images,
        blocked=len(blocked),
        findings={severity: findings[severity] for severity in reversed(SEVERITIES)},
        blocked_images=tuple(blocked[:MAX_LISTED]),
        is_complete=is_complete,
    )


def image_verdicts(
    services: Services, txn: ReadTxn, repositories: Iterable[FoundRepository]
) -> Iterator[tuple[str, str, ImageVerdict]]:
    """Yield the repository, a tag and the verdict of up to MAX_IMAGES + 1 images of each repository, newest first."""
    for repository in repositories:
        if repository.name == ADVISORY_REPOSITORY:
            continue
        images = queries.top_level_images(txn, repository.id, MAX_IMAGES + 1)
        verdicts = summarize_images(txn, services, RepositoryName(repository.name), (digest for _, digest in images))
        for (tag, _), verdict in zip(images, verdicts, strict=True):
            yield repository.name, tag, verdict

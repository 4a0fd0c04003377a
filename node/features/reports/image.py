"""The report on one image. It combines the image's description, its placement and its verdict."""

from __future__ import annotations

from typing import NamedTuple

import msgspec
from msgspec.structs import asdict

from consensus.model import globs
from consensus.model.names import Digest, RepositoryName
from consensus.model.policy import DURABILITY_KIND, DurabilityRule
from consensus.model.projects import NO_PROJECT, project_of
from consensus.state.read.resources import Section, list_section
from consensus.state.read.view import ReadTxn
from node.access import Action
from node.cluster.settings import current_settings
from node.errors import NotFound, TooLarge
from node.features.content.catalog.images import ImageSummary, describe_image
from node.features.placement.replication.api import explain_replication_policy
from node.features.placement.replication.schemas import PolicyExplanation, RegionPlacement
from node.features.reports import queries
from node.features.reports.verdicts import ImageVerdict, read_verdicts
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.registry.images.queries import parent_indexes
from node.schemas.images import ImageQuery
from replication.placement.rules import copies_of

MAX_INDEXES = 20


class ImageReport(PolicyExplanation, frozen=True, kw_only=True):
    """An image with its locations and its verdict. Its blobs include those of its attachments.

    Attributes:
        image: The manifest with up to 20 of its tags. `updated` and `updated_by` describe its first push.
        indexes: The digests of up to 20 indexes that contain the image.
        pushed_in: The region that received the push, or null if the event has been trimmed.
        reasons: Why each region stores the image or does not, as phrases for people.
        notes: Sentences that explain what is left out.
    """

    image: ImageSummary
    indexes: tuple[str, ...]
    pushed_in: str | None
    reasons: dict[str, list[str]]
    security: ImageVerdict
    notes: tuple[str, ...]


class RequiredCopies(NamedTuple):
    """The number of regions that store each blob of a repository, and the rule or setting that requires it."""

    regions: int
    source: str


@operation("GET", "/image-reports/{repository}", Action.PULL, NotFound, TooLarge)
async def get_image_report(services: Services, query: ImageQuery) -> ImageReport:
    """Get what an image is, who pushed it, which regions store it and why, and its verdict.

    This works for a blocked image too. It requests no scan, and does not count as a pull.
    """
    repository, _ = query.parse()
    placement = await explain_replication_policy.handler(services, query)
    details = await describe_image.handler(services, ImageQuery(query.repository, placement.digest))
    digest = Digest.parse(placement.digest)

    def read(txn: ReadTxn) -> ImageReport:
        verdicts = read_verdicts(txn, services, repository, [digest])
        if digest not in verdicts:
            raise NotFound(f"{repository}@{digest} has just been deleted")

        indexes = parent_indexes(txn, txn.repository_id(repository), digest, MAX_INDEXES)
        pushed_in = queries.push_region(txn, repository, digest)
        copies = _required_copies(txn, repository, current_settings(txn).default_copies)
        reasons = {
            region.region: storage_reasons(region, placement.size_bytes, pushed_in, copies)
            for region in placement.regions
        }
        return ImageReport(
            **asdict(placement),
            image=details.summary,
            indexes=tuple(map(str, indexes)),
            pushed_in=pushed_in,
            reasons=reasons,
            security=verdicts[digest],
            notes=details.notes,
        )

    return await read_in_background(services, read)


def _required_copies(txn: ReadTxn, repository: RepositoryName, default_copies: int) -> RequiredCopies:
    copies = copies_of(txn.policy().policy, repository.value, default_copies)
    for project in (project_of(repository.value), NO_PROJECT):
        for stored in list_section(txn, Section(DURABILITY_KIND, project)):
            rule = msgspec.json.decode(stored.spec, type=DurabilityRule)
            if rule.copies == copies and globs.matches(rule.repositories, repository.value):
                return RequiredCopies(copies, f"{DURABILITY_KIND} {stored.name}")
    return RequiredCopies(copies, "default_copies")


def storage_reasons(
    region: RegionPlacement, size_bytes: int, pushed_in: str | None, copies: RequiredCopies
) -> list[str]:
    """Return why a region stores an image whose blobs have `size_bytes`, or why it does not.

    The log records pushes and copies for durability, but no cached copies. Images share blobs, so a copy counts as
    recorded if most of its bytes are.
    """
    if region.role == "denied":
        return [f"barred by ResidencyRule {name}" for name in region.rules]

    reasons = []
    if region.region == pushed_in and region.recorded_bytes:
        reasons.append("pushed here")
    elif region.recorded_bytes > size_bytes / 2:
        reasons.append(_recorded_reason(copies, is_push_known=pushed_in is not None))
    reasons += [f"ReplicationRule {name}" for name in region.rules]
    if reasons or region.state in ("unreachable", "absent"):
        return reasons

    if region.state == "complete":
        return ["cached by a pull or an earlier transfer"]
    if region.missing_bytes < size_bytes / 2:
        return ["cached by a pull, or shared with other images"]
    return ["not required; a pull fetches it"]


def _recorded_reason(copies: RequiredCopies, *, is_push_known: bool) -> str:
    reason = f"{copies.source} keeps {copies.regions} copies" if copies.regions > 1 else "an earlier copy"
    return reason if is_push_known else f"the push, or {reason}"

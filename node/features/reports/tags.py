"""The list of a repository's tags with their verdicts, findings, signatures and pulls."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta
from msgspec.structs import asdict

from consensus.model.names import Digest, RepositoryName
from consensus.state.read import catalog
from consensus.state.read.view import ReadTxn
from node.access import Action
from node.errors import NotFound
from node.features.content.catalog.api import TagSummary, require_repository, tag_summary
from node.features.reports.pulls import collect_pull_counts
from node.features.reports.verdicts import (
    MAX_IMAGES,
    ImageVerdict,
    ScanState,
    SignatureState,
    VerdictState,
    read_verdicts,
)
from node.features.security.inspection.model import Severity
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.schemas.api import ApiRequest, NameCursor, Page, Repository, Time


class TagDetailsQuery(ApiRequest, frozen=True):
    """A request for a page of a repository's tags with their details."""

    repository: Repository
    after: NameCursor = ""
    limit: Annotated[int, Meta(ge=1, le=MAX_IMAGES, description="The maximum number of items in the page.")] = 100


class TagDetails(TagSummary, frozen=True, kw_only=True):
    """A tag, with the fields of `ImageVerdict` and `ManifestPulls` for its image.

    Attributes:
        missing_members: The members whose recent pulls are not included, because they did not respond.
    """

    verdict: VerdictState
    reason: str
    admitted_until: Time | None
    scan: ScanState
    findings: dict[Severity, int]
    signature: SignatureState
    suppressed: int = 0
    stale_advisories: tuple[str, ...] = ()
    pulls: int | None
    last_pull: Time | None
    missing_members: tuple[str, ...]
    blocked_digest: str | None = None


@operation("GET", "/tag-details/{repository}", Action.PULL, NotFound)
async def list_tag_details(services: Services, query: TagDetailsQuery) -> Page[TagDetails]:
    """List the tags of a repository by name, with their verdicts, findings, signatures and pulls.

    A page ends early once its verdicts have taken half a second.
    """
    repository = RepositoryName.parse(query.repository)

    def read(txn: ReadTxn) -> tuple[list[catalog.ListedTag], dict[Digest, ImageVerdict]]:
        rows = catalog.tags(txn, require_repository(txn, query.repository), query.after, query.limit + 1)
        digests = [Digest.from_bytes(row.digest) for row in rows[: query.limit]]
        return rows, read_verdicts(txn, services, repository, digests)

    rows, verdicts = await read_in_background(services, read)
    counts = await collect_pull_counts(services, repository, list(verdicts))

    items = []
    for row in rows[: query.limit]:
        verdict = verdicts.get(Digest.from_bytes(row.digest))
        if verdict is None:
            break
        fields = asdict(tag_summary(row)) | asdict(verdict) | asdict(counts.images[verdict.digest])
        items.append(TagDetails(**fields, missing_members=counts.missing_members))
    return Page(items=tuple(items), next=items[-1].name if len(items) < len(rows) else None)

"""The operations that request a scan, return its report, and find the images that have a package or vulnerability."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from functools import partial
from itertools import chain, islice
from typing import Annotated, Literal, NamedTuple

import msgspec
from msgspec import Meta

from consensus.model.names import Digest, RepositoryName, parse_reference
from consensus.state.scans.commands import JobPriority
from consensus.state.view import ReadTxn
from consensus.system import clock
from node.access import Action, Caller
from node.errors import Conflict, InvalidRequest, ManifestUnknown, NotFound, TooLarge
from node.features.content.catalog.search import visible_repositories
from node.features.security.inspection.model import Severity
from node.features.security.scanning import queries
from node.features.security.scanning.assignment import Assignments, assign, plan_jobs
from node.features.security.scanning.queries import ManifestPlace, PackageRow
from node.features.security.scanning.report import ReportBuilder, ScanReport, decode_matches
from node.features.security.scanning.results import ExternalReport
from node.features.security.scanning.settings import ScanSettings
from node.features.security.scanning.vulnerability_exceptions import normalize_name, parse_package
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.registry.images.graph import ManifestReader
from node.schemas.api import ApiRequest, Limit, NumberCursor, Page, Repository
from node.schemas.base import Schema

MAX_LISTED = 10  # Tags or matches per image.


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
    """A request for a scan. With `rescan`, the layers are read again and external scanners are asked again."""

    rescan: bool = False


class ContentQuery(ApiRequest, frozen=True):
    """A request for the images that meet all of the given conditions. At least one is required."""

    vulnerability: Annotated[str, Meta(max_length=200, description="An id or alias, such as CVE-2021-44228.")] = ""
    package: Annotated[str, Meta(max_length=300, description="A package's name, or NAME@VERSION.")] = ""
    severity: Annotated[Literal[Severity, ""], Meta(description="The severity of a finding.")] = ""
    after: NumberCursor = ""
    limit: Limit = 100


class ContentMatch(Schema, frozen=True):
    """A package that a search has found. The last three fields are empty in a search for a package alone."""

    package: str
    version: str
    id: str = ""
    severity: str = ""
    fixed_in: str = ""


class MatchingImage(Schema, frozen=True):
    """An image with up to 10 of its matches, and up to 10 tags of it or of the indexes that contain it."""

    repository: str
    digest: str
    tags: tuple[str, ...]
    matches: tuple[ContentMatch, ...]


@operation("GET", "/scans/{repository}", Action.PULL, NotFound, Conflict, TooLarge)
async def get_scan(services: Services, query: ImageSelector) -> ScanReport:
    """Get the vulnerability report of an image, or of all platforms of an index."""
    return await read_in_background(services, lambda txn: _builder(query, txn).build())


@operation("POST", "/scans/{repository}", Action.PUSH, NotFound, Conflict, TooLarge)
async def request_scan(services: Services, request: ScanRequest) -> ScanReport:
    """Queue the scans that an image lacks ahead of all others, and return its report so far."""

    def plan(txn: ReadTxn) -> tuple[Digest, Assignments]:
        builder = _builder(request, txn)
        jobs = list(builder.jobs) if request.rescan else builder.jobs_to_request()
        _, digest = request.resolve(txn)
        return digest, plan_jobs(txn, jobs, JobPriority.REQUEST, services.cluster.this_member.member)

    digest, jobs = await read_in_background(services, plan)
    await assign(services.proposer, jobs, JobPriority.REQUEST)
    return await get_scan.handler(services, ImageSelector(repository=request.repository, reference=str(digest)))


@operation("GET", "/search/contents", Action.PULL, Conflict, delegated=Action.PULL)
async def search_contents(services: Services, query: ContentQuery) -> Page[MatchingImage]:
    """Find the scanned images that contain a package or a vulnerability, whether or not an exception covers it."""
    if not (query.vulnerability or query.package or query.severity):
        raise InvalidRequest("vulnerability, package or severity is required")
    return await read_in_background(services, partial(_search, services.caller, query))


def _builder(query: ImageSelector, txn: ReadTxn) -> ReportBuilder:
    repository, digest = query.resolve(txn)
    return ReportBuilder(ManifestReader(txn, repository), digest, ScanSettings(txn), clock.cluster_ms())


class _Conditions(NamedTuple):
    """The normalized conditions of a `ContentQuery`. An empty one matches everything."""

    name: str
    version: str
    vulnerability: str
    severity: str

    @classmethod
    def parse(cls, query: ContentQuery) -> _Conditions:
        package = query.package.strip()
        name, _, version = package.replace("==", "@").rpartition("@")
        if not name:  # There is no version. A leading @ belongs to an npm scope.
            name = package
            version = ""
        return cls(normalize_name(name), version, query.vulnerability.strip().upper(), query.severity)

    @property
    def needs_finding(self) -> bool:
        return bool(self.vulnerability or self.severity)

    def accepts_package(self, name: str, version: str) -> bool:
        full_name = normalize_name(name)
        without_maven_group = full_name.rpartition(":")[2]
        return self.name in ("", full_name, without_maven_group) and self.version in ("", version)

    def accepts_finding(self, ids: tuple[str, ...], severity: str) -> bool:
        has_id = not self.vulnerability or self.vulnerability in map(str.upper, ids)
        return has_id and self.severity in ("", severity)


def _search(caller: Caller, query: ContentQuery, txn: ReadTxn) -> Page[MatchingImage]:
    searched = None  # A search of hidden images would reveal by its duration whether they match.
    if not caller.allows(Action.PULL):
        searched = [repository.id for repository in visible_repositories(txn, caller)]

    by_content: dict[int, list[ContentMatch]] = defaultdict(list)
    for content, matches in _matches(_Conditions.parse(query), txn, searched):
        room = MAX_LISTED - len(by_content[content])
        by_content[content] += matches[:room]

    by_image: dict[ManifestPlace, list[ContentMatch]] = defaultdict(list)
    for content, matches in by_content.items():
        for place in queries.places_of(txn, content):
            if caller.allows(Action.PULL, place.repository):
                image = _described_image(txn, RepositoryName(place.repository), Digest.from_bytes(place.packed_digest))
                by_image[ManifestPlace(place.repository, image.packed)] += matches

    start = int(query.after or 0)
    end = start + query.limit
    images = tuple(_matching_image(txn, place, by_image[place]) for place in sorted(by_image)[start:end])
    return Page(items=images, next=str(end) if len(by_image) > end else None)


def _matching_image(txn: ReadTxn, place: ManifestPlace, matches: list[ContentMatch]) -> MatchingImage:
    digest = Digest.from_bytes(place.packed_digest)
    related = txn.related_manifests(RepositoryName(place.repository), digest, MAX_LISTED)
    tags = chain.from_iterable(manifest.tags for manifest in related)
    return MatchingImage(
        repository=place.repository,
        digest=str(digest),
        tags=tuple(islice(tags, MAX_LISTED)),
        matches=tuple(dict.fromkeys(matches))[:MAX_LISTED],
    )


def _described_image(txn: ReadTxn, repository: RepositoryName, digest: Digest) -> Digest:
    """Return the image to which an SBOM is attached by its subject or its tag, or else the digest itself."""
    manifest = ManifestReader(txn, repository).get(digest)
    if manifest is None or manifest.kind != "attachment":
        return digest
    if manifest.subject:
        return manifest.subject

    tag = queries.first_tag(txn, repository, manifest.content)
    named = re.match(r"sha256-([0-9a-f]{64})", tag)
    return Digest.parse(f"sha256:{named[1]}") if named else digest


def _matches(
    conditions: _Conditions, txn: ReadTxn, repositories: list[int] | None
) -> Iterator[tuple[int, list[ContentMatch]]]:
    """Yield the ids of contents with their matches. SQLite first narrows the rows by searching their encoded form."""
    # These parts are the same in every spelling of the name and of the id.
    longest_word = max(re.split("[^a-z0-9]", conditions.name), key=len)
    longest_number = max(re.findall("[0-9]+", conditions.vulnerability), key=len, default="")

    for package in queries.search_packages(txn, longest_word, longest_number, conditions.severity, repositories):
        if matches := _package_matches(conditions, package):
            for content in queries.contents_with_package(txn, package.id):
                yield content, matches

    if conditions.needs_finding:
        for result in queries.search_external_results(txn, longest_number or conditions.severity, repositories):
            report = msgspec.msgpack.decode(result.body, type=ExternalReport)
            if matches := _external_matches(conditions, report):
                yield result.content, matches


def _package_matches(conditions: _Conditions, row: PackageRow) -> list[ContentMatch]:
    package = parse_package(row.url)
    if not conditions.accepts_package(package.name, package.version):
        return []
    if not conditions.needs_finding:
        return [ContentMatch(package.name, package.version)]

    advisories = decode_matches(row.matches).advisories if row.matches else ()
    return [
        ContentMatch(package.name, package.version, advisory.id, advisory.severity, advisory.fixed_in)
        for advisory in advisories
        if conditions.accepts_finding((advisory.id, *advisory.aliases), advisory.severity)
    ]


def _external_matches(conditions: _Conditions, report: ExternalReport) -> list[ContentMatch]:
    return [
        ContentMatch(finding.package, finding.version, finding.id, finding.severity, finding.fixed_in)
        for finding in report.findings
        if conditions.accepts_package(finding.package, finding.version)
        and conditions.accepts_finding((finding.id,), finding.severity)
    ]

"""The operations that request a scan, return its report, and find the images that have a package or vulnerability."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from functools import partial
from itertools import islice
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from consensus.model.names import Digest, RepositoryName, parse_reference
from consensus.state.scans.commands import JobPriority
from consensus.state.view import ReadTxn
from consensus.system import clock
from node.access import Action, Caller
from node.errors import Conflict, InvalidRequest, ManifestUnknown, NotFound, TooLarge
from node.features.security.inspection.model import Severity
from node.features.security.scanning.assignment import Assignments, assign, plan_jobs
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

_PACKAGES = (
    "SELECT id, url, matches FROM packages WHERE instr(lower(url), ?1) AND (?2 = x'' OR instr(matches, ?2))"
    " AND (?3 = x'' OR instr(matches, ?3))"
)
_EXTERNAL = "SELECT content, scanner, body FROM job_results WHERE kind = 'external' AND instr(body, ?)"
_PLACES = (
    "SELECT r.name, c.digest FROM manifests m CROSS JOIN repositories r ON r.id = m.repository"
    " CROSS JOIN contents c ON c.id = m.content WHERE m.content = ?"
)


class ImageSelector(ApiRequest, frozen=True):
    """A request about one image or index."""

    repository: Repository
    reference: Annotated[str, Meta(max_length=255, description="A tag or a digest.")]

    def resolve(self, txn: ReadTxn) -> tuple[RepositoryName, Digest]:
        """Return the repository and the digest, or raise NotFound."""
        repository = RepositoryName.parse(self.repository)
        reference = parse_reference(self.reference)
        if (view := txn.resolve(repository, reference)) is None:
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
        jobs = [*(builder.jobs if request.rescan else builder.missing)]
        return request.resolve(txn)[1], plan_jobs(txn, jobs, JobPriority.REQUEST, services.cluster.this_member.member)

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


def _search(caller: Caller, query: ContentQuery, txn: ReadTxn) -> Page[MatchingImage]:
    by_content = defaultdict[int, list[ContentMatch]](list)
    images = dict[tuple[str, bytes], list[ContentMatch]]()
    for content, matches in _matches(query, txn):
        if matches:
            by_content[content] += matches[: MAX_LISTED - len(by_content[content])]
    for content, matches in by_content.items():
        for name, packed in txn.query(_PLACES, content):
            if caller.allows(Action.PULL, name):
                image = _described_image(txn, RepositoryName(name), Digest.from_bytes(packed))
                images.setdefault((name, image.packed), []).extend(matches)
    start = int(query.after or 0)
    items = []
    for name, packed in sorted(images)[start : start + query.limit]:
        repository = RepositoryName(name)
        digest = Digest.from_bytes(packed)
        tags = (tag for each in txn.related_manifests(repository, digest, MAX_LISTED) for tag in each.tags)
        listed = tuple(dict.fromkeys(images[name, packed]))[:MAX_LISTED]
        items.append(MatchingImage(name, str(digest), tuple(islice(tags, MAX_LISTED)), listed))
    return Page(items=tuple(items), next=str(start + query.limit) if len(images) > start + query.limit else None)


def _described_image(txn: ReadTxn, repository: RepositoryName, digest: Digest) -> Digest:
    """Return the image to which an SBOM is attached by its subject or its tag, or else the digest itself."""
    manifest = ManifestReader(txn, repository).get(digest)
    if manifest is None or manifest.kind != "attachment":
        return digest
    query = "SELECT name FROM tags INDEXED BY tags_by_content WHERE repository = ? AND content = ? LIMIT 1"
    tags = txn.query(query, txn.repository_id(repository), manifest.content)
    tagged = re.match(r"sha256-([0-9a-f]{64})", tags[0][0]) if tags else None
    return manifest.subject or (Digest.parse(f"sha256:{tagged[1]}") if tagged else digest)


def _matches(query: ContentQuery, txn: ReadTxn) -> Iterator[tuple[int, list[ContentMatch]]]:
    """Yield the ids of contents with their matches. SQLite first narrows the rows by searching their encoded form."""
    wanted_id = query.vulnerability.strip().upper()
    severity = query.severity.encode()
    name, _, version = query.package.strip().replace("==", "@").rpartition("@")
    name, version = (normalize_name(name), version) if name else (normalize_name(query.package.strip()), "")
    digits = max(re.findall("[0-9]+", wanted_id), key=len, default="").encode()  # They do not depend on case.

    def is_package(package: str, package_version: str) -> bool:
        package = normalize_name(package)
        return name in ("", package, package.rpartition(":")[2]) and version in ("", package_version)

    def is_finding(ids: tuple[str, ...], found_severity: str) -> bool:
        return wanted_id in ("", *map(str.upper, ids)) and query.severity in ("", found_severity)

    for package_id, url, packed in txn.query(_PACKAGES, max(re.split("[^a-z0-9]", name), key=len), digits, severity):
        if is_package(*(package := parse_package(url)[1:])):
            found = [ContentMatch(*package)]
            if wanted_id or severity:
                advisories = decode_matches(packed).advisories if packed else ()
                advisories = tuple(each for each in advisories if is_finding((each.id, *each.aliases), each.severity))
                found = [ContentMatch(*package, each.id, each.severity, each.fixed_in) for each in advisories]
            for (content,) in (
                txn.query("SELECT content FROM image_packages WHERE package = ?", package_id) if found else ()
            ):
                yield content, found
    for content, _, body in txn.query(_EXTERNAL, digits or severity) if wanted_id or severity else ():
        yield (
            content,
            [
                ContentMatch(each.package, each.version, each.id, each.severity, each.fixed_in)
                for each in msgspec.msgpack.decode(body, type=ExternalReport).findings
                if is_package(each.package, each.version) and is_finding((each.id,), each.severity)
            ],
        )

"""The operation that finds the images that have a package or a vulnerability."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from functools import cache, partial
from itertools import chain, islice
from typing import Annotated, Literal, NamedTuple
from weakref import WeakKeyDictionary

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from consensus.model.names import Digest, RepositoryName
from consensus.state.read.view import ReadTxn
from node.access import Action, Caller
from node.cluster.this_member import ThisMember
from node.errors import Conflict, InvalidRequest, Problem
from node.features.content.catalog.search import visible_repositories
from node.features.security.inspection.model import Severity
from node.features.security.scanning.coverage import CoverageGap, feed_times, limit_gaps
from node.features.security.scanning.findings import decode_matches
from node.features.security.scanning.queries import PackageRow
from node.features.security.scanning.report import overruled_packages
from node.features.security.scanning.results import ExternalReport
from node.features.security.scanning.search import queries
from node.features.security.scanning.search.coverage import ImageCounts, SearchCoverage
from node.features.security.scanning.search.ids import check_id
from node.features.security.scanning.search.packages import PackageFilter
from node.features.security.scanning.search.queries import ManifestPlace
from node.features.security.scanning.search.scan_states import ScanStates
from node.features.security.scanning.settings import ScanSettings
from node.features.security.scanning.suppression.products import parse_package, source_package
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.registry.images.graph import ManifestReader
from node.schemas.api import ApiRequest, Limit, NumberCursor
from node.schemas.base import Schema

MAX_LISTED = 10  # Tags or matches per image, and similar names.
MAX_GLOB_CANDIDATES = 50_000  # Package versions whose URLs have the longest word of a glob.
MAX_GLOB_MATCHES = 2000  # Package versions.

_SCAN_STATES = WeakKeyDictionary[ThisMember, ScanStates]()  # Only the thread of `read_in_background` uses the values.


class ContentQuery(ApiRequest, frozen=True):
    """A request for the images that meet all of the given conditions. At least one is required."""

    vulnerability: Annotated[str, Meta(max_length=200, description="An id or alias, such as CVE-2021-44228.")] = ""
    package: Annotated[
        str,
        Meta(max_length=300, description="A name or a glob, alone or with @VERSION or a range such as >=2.0,<2.15."),
    ] = ""
    severity: Annotated[Literal[Severity, ""], Meta(description="The severity of a finding.")] = ""
    after: NumberCursor = ""
    limit: Limit = 100


class ContentMatch(Schema, frozen=True):
    """A package that a search has found.

    `id`, `severity` and `fixed_in` are empty in a search for a package alone. `is_uncertain` means that the version
    could not be compared with the one in the search.
    """

    package: str
    version: str
    id: str = ""
    severity: str = ""
    fixed_in: str = ""
    is_uncertain: bool = False


class MatchingImage(Schema, frozen=True):
    """An image with up to 10 of its matches, and up to 10 tags of it or of the indexes that contain it.

    `has_more_matches` means that some of its matches were left out.
    """

    repository: str
    digest: str
    tags: tuple[str, ...]
    matches: tuple[ContentMatch, ...]
    has_more_matches: bool = False


class ContentResults(Schema, frozen=True):
    """One page of a search. Pass `next` as the parameter `after` to get the next page. It is null on the last page.

    Attributes:
        gaps: What the search does not cover. No image is affected only if this and `items` are both empty.
        images: The numbers of images that the caller may pull, and of those with gaps.
        similar_packages: Up to 10 other packages in those images whose names contain the one in the search.
            Those with another version than it asks for are given as NAME@VERSION.
    """

    items: tuple[MatchingImage, ...]
    next: str | None
    gaps: tuple[CoverageGap, ...]
    images: ImageCounts
    similar_packages: tuple[str, ...] = ()


class _Package(NamedTuple):
    """The matches of a package, or with the URL "" those of the external scanner named `scanner`."""

    url: str
    matches: list[ContentMatch]
    scanner: str = ""


@operation("GET", "/search/contents", Action.PULL, Conflict, delegated=Action.PULL)
async def search_contents(services: Services, query: ContentQuery) -> ContentResults:
    """Find the scanned images that contain a package or a vulnerability, whether or not an exception covers it."""
    vulnerability = query.vulnerability.strip()
    if not (vulnerability or query.package.strip() or query.severity):
        raise InvalidRequest("vulnerability, package or severity is required")

    states = _SCAN_STATES.setdefault(services.this_member, ScanStates())
    results = await read_in_background(services, partial(_search, services.caller, query, states))
    if vulnerability and not results.items and not query.after:
        parts = await services.read(lambda txn: feed_times(txn).parts)
        id_gaps = await check_id(services, vulnerability, parts)
        return replace(results, gaps=(*id_gaps, *results.gaps))
    return results


def _search(caller: Caller, query: ContentQuery, states: ScanStates, txn: ReadTxn) -> ContentResults:
    searched = None  # A search of hidden images would reveal by its duration whether they match.
    if not caller.allows(Action.PULL):
        searched = [repository.id for repository in visible_repositories(txn, caller)]

    matcher = _Matcher(query)
    by_content: dict[int, list[_Package]] = defaultdict(list)
    for content, package in matcher.find(txn, searched):
        by_content[content].append(package)

    scanner_of = cache(ScanSettings(txn).scanner_of)
    by_image: dict[ManifestPlace, list[ContentMatch]] = defaultdict(list)
    for content, packages in by_content.items():
        for place in queries.places_of(txn, content):
            if caller.allows(Action.PULL, place.repository):
                scanner = scanner_of(place.repository) if matcher.needs_finding else None
                image, matches = _matches_of_image(txn, place, packages, scanner.name if scanner else "")
                if matches:
                    by_image[image] += matches

    start = int(query.after or 0)
    end = start + query.limit
    coverage = SearchCoverage(txn, searched, states.read(txn, searched), needs_findings=matcher.needs_finding)
    return ContentResults(
        items=tuple(_matching_image(txn, place, by_image[place]) for place in sorted(by_image)[start:end]),
        next=str(end) if len(by_image) > end else None,
        gaps=limit_gaps(chain(coverage.gaps(), matcher.gaps)),
        images=coverage.counts(),
        similar_packages=tuple(sorted(matcher.similar_names, key=lambda name: (len(name), name))[:MAX_LISTED]),
    )


def _matches_of_image(
    txn: ReadTxn, place: ManifestPlace, packages: list[_Package], scanner: str
) -> tuple[ManifestPlace, list[ContentMatch]]:
    """Return the image that a manifest is or describes, and the first matches that its report would not leave out.

    Repositories share results, so only those of `scanner` count, which is "" for the built-in one.
    """
    repository = RepositoryName(place.repository)
    digest = Digest.from_bytes(place.packed_digest)
    image = _described_image(txn, repository, digest)
    expected_scanner = scanner if image == digest else ""  # The built-in scanner reads all SBOMs.
    packages = [package for package in packages if package.scanner == expected_scanner]
    urls = [package.url for package in packages]
    overruled = overruled_packages(ManifestReader(txn, repository), image, urls) if image != digest else set()

    kept: list[ContentMatch] = []
    for match in chain.from_iterable(package.matches for package in packages if package.url not in overruled):
        if len(kept) > MAX_LISTED:  # One match beyond the limit shows that there are more.
            break
        if match not in kept:
            kept.append(match)
    return ManifestPlace(place.repository, image.packed), kept


def _matching_image(txn: ReadTxn, place: ManifestPlace, matches: list[ContentMatch]) -> MatchingImage:
    digest = Digest.from_bytes(place.packed_digest)
    related = txn.related_manifests(RepositoryName(place.repository), digest, MAX_LISTED)
    tags = chain.from_iterable(manifest.tags for manifest in related)
    distinct = tuple(dict.fromkeys(matches))
    return MatchingImage(
        repository=place.repository,
        digest=str(digest),
        tags=tuple(islice(tags, MAX_LISTED)),
        matches=distinct[:MAX_LISTED],
        has_more_matches=len(distinct) > MAX_LISTED,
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


class _Matcher:
    """The conditions of a search. An empty one accepts everything.

    Attributes:
        similar_names, gaps: What `find` has seen besides the matches.
    """

    def __init__(self, query: ContentQuery) -> None:
        self._package = PackageFilter.parse(query.package)
        self._vulnerability = query.vulnerability.strip().upper()
        self._severity = query.severity
        self.needs_finding = bool(self._vulnerability or self._severity)
        self.similar_names: set[str] = set()
        self.gaps: list[CoverageGap] = []

    def find(self, txn: ReadTxn, repositories: list[int] | None) -> Iterator[tuple[int, _Package]]:
        """Yield the ids of contents with their matches. SQLite first narrows the rows by their encoded form."""
        # This part is the same in every spelling of the id.
        longest_number = max(re.findall("[0-9]+", self._vulnerability), key=len, default="")
        rows = queries.search_packages(txn, self._package.longest_word, longest_number, self._severity, repositories)
        self._check_glob(len(rows), MAX_GLOB_CANDIDATES)

        matches_by_package = {}
        for row in rows:
            if matches := self._package_matches(row):
                matches_by_package[row.id] = _Package(row.url, matches)
                self._check_glob(len(matches_by_package), MAX_GLOB_MATCHES)

        for package_id, package in matches_by_package.items():
            for content in queries.contents_with_package(txn, package_id):
                yield content, package

        if self.needs_finding:
            for result in queries.search_external_results(txn, longest_number or self._severity, repositories):
                report = msgspec.msgpack.decode(result.body, type=ExternalReport)
                if matches := self._external_matches(report):
                    yield result.content, _Package("", matches, result.scanner)

    def _check_glob(self, count: int, limit: int) -> None:
        if self._package.is_glob and count > limit:
            raise InvalidRequest(Problem("the glob matches too many packages. Give more of the name.", "package"))

    def _package_matches(self, row: PackageRow) -> list[ContentMatch]:
        package = parse_package(row.url)
        source = None if "owner=" in row.url else source_package(row.url)
        named = next((known for known in (package, source) if known and self._package.accepts_name(known.name)), None)
        if named is None:
            if self._package.is_part_of(package.name):
                self.similar_names.add(package.name)
            return []

        matches = [ContentMatch(package.name, package.version)]
        if self.needs_finding:
            advisories = decode_matches(row.matches).advisories if row.matches else ()
            matches = [
                ContentMatch(package.name, package.version, advisory.id, advisory.severity, advisory.fixed_in)
                for advisory in advisories
                if self._accepts_finding((advisory.id, *advisory.aliases), advisory.severity)
            ]

        epoch = re.search("[?&]epoch=([0-9]+)", row.url)
        version = f"{epoch[1]}:{named.version}" if epoch else named.version
        accepted = self._filter_by_version(matches, package.type, version)
        if matches and not accepted:
            self.similar_names.add(f"{named.name}@{version}")
        return accepted

    def _external_matches(self, report: ExternalReport) -> list[ContentMatch]:
        """An external scanner does not report the types of packages, so their versions have no scheme."""
        matches = []
        for finding in report.findings:
            if self._package.accepts_name(finding.package) and self._accepts_finding((finding.id,), finding.severity):
                match = ContentMatch(finding.package, finding.version, finding.id, finding.severity, finding.fixed_in)
                matches += self._filter_by_version([match], "", finding.version)
        return matches

    def _accepts_finding(self, ids: tuple[str, ...], severity: str) -> bool:
        has_id = not self._vulnerability or self._vulnerability in map(str.upper, ids)
        return has_id and self._severity in ("", severity)

    def _filter_by_version(self, matches: list[ContentMatch], package_type: str, version: str) -> list[ContentMatch]:
        """Filter the matches of one package. Those whose version cannot be compared are kept and marked."""
        is_accepted = bool(matches) and self._package.accepts_version(package_type, version)
        if is_accepted is not None:
            return matches if is_accepted else []

        detail = f"the version {version!r} of {matches[0].package} cannot be compared, so it is listed as a match"
        self.gaps.append(CoverageGap("unknown_content", detail))
        return [replace(match, is_uncertain=True) for match in matches]

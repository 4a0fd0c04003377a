"""The matching of package URLs against the index."""

import re
import sqlite3
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from msgspec.msgpack import encode
from msgspec.structs import replace
from packageurl import PackageURL

from consensus.system import clock
from node.features.security.inspection.advisories import queries
from node.features.security.inspection.advisories.parts import (
    CVE,
    ECOSYSTEMS,
    FeedRecord,
    OsvEcosystem,
    Rating,
)
from node.features.security.inspection.advisories.ranges import RangeMatch, evaluate, parse_version
from node.features.security.inspection.model import SEVERITIES, Advisory, MatchRequest, PackageMatches

MAX_RESULT_BYTES = 800_000  # For one package.
MAX_CALL_BYTES = 16_000_000
MAX_CALL_SECONDS = 20.0
MAX_ALIASES = 10


class _NameAndVersion(NamedTuple):
    name: str
    version: str


class _Lookup(NamedTuple):
    """A package's ecosystem with its release, its version scheme, and the names that advisories use for it."""

    ecosystem: str
    scheme: str
    names: list[_NameAndVersion]


class _Hit(NamedTuple):
    """A record that affects the package."""

    record: FeedRecord
    rating: Rating
    fixed_in: str


@dataclass(eq=False)
class _Group:
    """The ids and records of one vulnerability."""

    ids: set[str]
    hits: list[_Hit]


def match_packages(request: MatchRequest, stream: object = None) -> list[PackageMatches]:
    """Return the advisories of each package, in the order of the request.

    The result ends early if it grows too large or takes too long, but it has at least one package.
    """
    results = []
    size_bytes = 0
    deadline = clock.monotonic() + MAX_CALL_SECONDS
    uri = Path(request.path).absolute().as_uri()
    with closing(sqlite3.connect(f"{uri}?mode=ro&immutable=1", uri=True)) as db:
        for purl in request.packages:
            matches = _match_url(db, purl)
            results.append(matches)

            size_bytes += len(encode(matches))
            if size_bytes > MAX_CALL_BYTES or clock.monotonic() > deadline:
                break
    return results


def _match_url(db: sqlite3.Connection, purl: str) -> PackageMatches:
    try:
        lookup = _identify(PackageURL.from_string(purl))
        return _fit(_match(db, lookup))
    except LookupError as error:
        return PackageMatches(not_covered=str(error)[:200])
    except (AttributeError, TypeError, ValueError, RecursionError):
        return PackageMatches(not_covered="the package URL is malformed")


def _identify(purl: Any) -> _Lookup:
    """Return how advisories name a package. Raise LookupError if its type or distribution is not supported."""
    candidates = [name for name, ecosystem in ECOSYSTEMS.items() if ecosystem.purl_type == purl.type]
    if not candidates:
        raise LookupError(f"packages of type {purl.type} are not supported")

    distro, _, release = purl.qualifiers.get("distro", "").lower().partition("-")
    label = next((name for name in candidates if ECOSYSTEMS[name].distro in ("", distro)), "")
    ecosystem = ECOSYSTEMS.get(label)
    if ecosystem is None or (ecosystem.release_parts and not release):
        described = purl.qualifiers.get("distro", "of the package")
        raise LookupError(f"the distribution {described} is unknown or not supported")

    if not ecosystem.distro:
        return _Lookup(label, ecosystem.scheme, [_library_name(purl, label)])
    if ecosystem.release_parts:
        label += ":" + ".".join(release.split(".")[: ecosystem.release_parts])
    return _Lookup(label, ecosystem.scheme, _os_package_names(purl, ecosystem))


def _library_name(purl: Any, ecosystem: str) -> _NameAndVersion:
    path = [purl.namespace, purl.name]
    if ecosystem == "Go":
        path.append(purl.subpath)  # syft splits long module paths.
    separator = ":" if ecosystem == "Maven" else "/"
    return _NameAndVersion(separator.join(filter(None, path)), purl.version or "")


def _os_package_names(purl: Any, ecosystem: OsvEcosystem) -> list[_NameAndVersion]:
    """Return the binary package, its source package or both, depending on which the distribution's advisories name."""
    binary = _NameAndVersion(purl.name, purl.version or "")

    upstream = purl.qualifiers.get("upstream", purl.name)[:512]
    upstream = re.sub(r"-([^-]+-[^-]+)\.src\.rpm$", r"@\1", upstream)  # bash-5.1-6.src.rpm becomes bash@5.1-6.
    source_name, _, source_version = upstream.partition("@")
    source = _NameAndVersion(source_name, source_version or binary.version)

    has_epoch = binary.version and "epoch" in purl.qualifiers
    names = []
    for kind in ecosystem.names:
        package = binary if kind == "binary" else source
        if has_epoch and ":" not in package.version:
            package = package._replace(version=f"{purl.qualifiers['epoch']}:{package.version}")
        if package not in names:
            names.append(package)
    return names


def _match(db: sqlite3.Connection, lookup: _Lookup) -> PackageMatches:
    reasons = []
    if not queries.is_covered(db, lookup.ecosystem):
        reasons.append(f"no advisories for {lookup.ecosystem} have been imported")

    hits = []
    for name, version in lookup.names:
        if parse_version(lookup.scheme, version) is None:
            reasons.append(f"the version {version} cannot be parsed" if version else "the package has no version")

        for entry in queries.entries(db, lookup.ecosystem, name):
            try:
                match = evaluate(entry.package, lookup.scheme, version)
            except Exception:  # An error in one record must not hide the others.
                match = RangeMatch(is_affected=None)

            if match.is_affected:
                hits.append(_Hit(entry.record(), entry.package.rating, match.fixed_in))
            elif match.is_affected is None:
                reasons.append(f"advisory {entry.record().id} has no versions that can be evaluated")

    advisories = [_merge(db, group, lookup.scheme) for group in _group(hits)]
    advisories.sort(key=lambda advisory: advisory.id)
    return PackageMatches(tuple(advisories), not_covered=reasons[0][:200] if reasons else "")


def _group(hits: list[_Hit]) -> list[_Group]:
    """Group the hits by vulnerability. Records that share an id, even indirectly, are in one group."""
    group_by_id: dict[str, _Group] = {}
    for hit in hits:
        for ids in _vulnerabilities_of(hit.record):
            overlapping = dict.fromkeys(group_by_id[name] for name in ids if name in group_by_id)
            merged = _Group(ids, [hit])
            for group in overlapping:
                merged.ids |= group.ids
                merged.hits += group.hits
            group_by_id |= dict.fromkeys(merged.ids, merged)
    return list(dict.fromkeys(group_by_id.values()))


def _vulnerabilities_of(record: FeedRecord) -> list[set[str]]:
    """Return the ids of each vulnerability in a record. Only a distribution's advisory can have several."""
    if record.covers:
        return [{cve} for cve in record.covers]
    return [{record.id, *record.aliases}]


def _merge(db: sqlite3.Connection, group: _Group, scheme: str) -> Advisory:
    """Merge the records of one vulnerability. The fix is the lowest version that satisfies all of them."""
    records = [hit.record for hit in group.hits]
    records.sort(key=lambda record: (len(record.covers) > 1, record.id))  # Records about several CVEs come last.
    cves = sorted(filter(CVE.match, group.ids))
    primary, *aliases = dict.fromkeys(cves + _ids_other_than_cves(records))

    rank, score = max(hit.rating for hit in group.hits)
    if SEVERITIES[rank] == "unknown":  # The records of other packages may rate the same CVE.
        for cve in cves:
            rank, score = max([(rank, score), *queries.ratings(db, cve)])

    fixes = sorted(hit.fixed_in for hit in group.hits if parse_version(scheme, hit.fixed_in) is not None)
    exploits = list(queries.exploits(db, cves))
    return Advisory(
        id=primary,
        aliases=tuple(aliases[:MAX_ALIASES]),
        severity=SEVERITIES[rank],
        score=score if score >= 0 else None,
        fixed_in=max(fixes, key=lambda fix: parse_version(scheme, fix), default=""),
        summary=next((record.summary for record in records if record.summary), ""),
        epss=max((exploit.epss for exploit in exploits if exploit.epss is not None), default=None),
        known_exploited=any(exploit.epss is None for exploit in exploits),
    )


def _ids_other_than_cves(records: list[FeedRecord]) -> list[str]:
    own_ids = [record.id for record in records]
    aliases = sorted(alias for record in records for alias in record.aliases)
    return [name for name in own_ids + aliases if not CVE.match(name)]


def _fit(result: PackageMatches) -> PackageMatches:
    """Drop summaries, then aliases, and then the least severe advisories, until the result is small enough."""
    for emptied_field in ({"summary": ""}, {"aliases": ()}):
        if len(encode(result)) >= MAX_RESULT_BYTES:
            shortened = tuple(replace(advisory, **emptied_field) for advisory in result.advisories)
            result = replace(result, advisories=shortened)

    while len(encode(result)) >= MAX_RESULT_BYTES:
        ranked = sorted(
            result.advisories, key=lambda advisory: (advisory.known_exploited, SEVERITIES.index(advisory.severity))
        )
        dropped_count = len(ranked) // 10 + 1
        kept = sorted(ranked[dropped_count:], key=lambda advisory: advisory.id)
        result = PackageMatches(tuple(kept), "only the most severe of its vulnerabilities are listed")
    return result

"""The matching of package URLs against the index."""

from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from msgspec.msgpack import encode
from msgspec.structs import replace
from packageurl import PackageURL

from consensus.system import clock, sqlite
from node.features.security.inspection.advisories import alpine, queries, ratings
from node.features.security.inspection.advisories.hits import Hit, cves_fixed_in, find_hits
from node.features.security.inspection.advisories.lookup import Lookup, identify, identify_owner
from node.features.security.inspection.advisories.parts import COMMUNITY, CVE, FeedRecord, OsvEcosystem, Rating
from node.features.security.inspection.advisories.ranges import parse_version
from node.features.security.inspection.model import SEVERITIES, Advisory, MatchRequest, PackageMatches

MAX_RESULT_BYTES = 800_000  # For one package.
MAX_CALL_BYTES = 16_000_000
MAX_CALL_SECONDS = 20.0
MAX_ALIASES = 10


@dataclass(eq=False)
class _Group:
    """The ids and records of one vulnerability."""

    ids: set[str]
    hits: list[Hit]


def match_packages(request: MatchRequest, stream: object = None) -> list[PackageMatches]:
    """Return the advisories of each package, in the order of the request.

    The result ends early if it grows too large or takes too long, but it has at least one package.
    """
    results = []
    size_bytes = 0
    deadline = clock.monotonic() + MAX_CALL_SECONDS
    with closing(sqlite.connect(Path(request.path), "ro&immutable=1")) as db:
        for purl in request.packages:
            matches = _match_url(db, purl)
            results.append(matches)

            size_bytes += len(encode(matches))
            if size_bytes > MAX_CALL_BYTES or clock.monotonic() > deadline:
                break
    return results


def _match_url(db: sqlite.Connection, purl: str) -> PackageMatches:
    try:
        parsed = PackageURL.from_string(purl)
        owner = identify_owner(parsed)
        if owner and _is_left_to_owner(db, parsed.type, owner):
            return PackageMatches()
        return _fit(_match(db, identify(parsed), owner))
    except LookupError as error:
        return PackageMatches(not_covered=str(error)[:200])
    except AttributeError, TypeError, ValueError, RecursionError:
        return PackageMatches(not_covered="the package URL is malformed")


def _match(db: sqlite.Connection, lookup: Lookup, owner: Lookup | None) -> PackageMatches:
    scheme = lookup.ecosystem.scheme
    hits, doubts = find_hits(db, lookup)
    # Go's main modules, parts of npm packages and jars often have no version. It matters only if advisories name them.
    needs_version = lookup.label not in {"Go", "npm", "Maven"} or bool(hits or doubts)

    reasons = [_gap_in_feeds(db, lookup.label), _gap_in_community(db, lookup)]
    for _, version, _ in lookup.names:
        if parse_version(scheme, version) is None and (version or needs_version):
            reasons.append(f"the version {version} cannot be parsed" if version else "the package has no version")

    groups = _group(hits)
    if owner and groups:
        left_to_owner = cves_fixed_in(db, owner)
        groups = [group for group in groups if not _has_only_cves_of(group, left_to_owner)]

    advisories = [_merge(db, group, lookup.ecosystem) for group in groups]
    advisories.sort(key=lambda advisory: advisory.id)
    reason = next(filter(None, [*reasons, *doubts, lookup.foreign_origin]), "")
    return PackageMatches(tuple(advisories), not_covered=reason[:200])


def _is_left_to_owner(db: sqlite.Connection, purl_type: str, owner: Lookup) -> bool:
    """Distributions file the flaws of a Go module or a crate under its own package, and not under each program."""
    is_linked_statically = purl_type in {"golang", "cargo"}
    return owner.ecosystem.lists_unfixed and not is_linked_statically and not _gap_in_feeds(db, owner.label)


def _gap_in_feeds(db: sqlite.Connection, ecosystem: str) -> str:
    if not queries.is_covered(db, ecosystem):
        return f"no advisories for {ecosystem} have been imported"
    if queries.has_ended(db, ecosystem):
        return f"the feeds have only old advisories for {ecosystem}, which seems to be past its end of life"
    return ""


def _gap_in_community(db: sqlite.Connection, lookup: Lookup) -> str:
    """An installed Alpine package does not name its repository, so this infers it from the advisories."""
    if lookup.ecosystem.distro != "alpine" or not lookup.names:
        return ""

    source = lookup.names[0].name
    community = lookup.label + COMMUNITY
    if queries.is_covered(db, community):
        is_in_main = queries.has_entries(db, lookup.label, source)
        is_in_community = queries.has_entries(db, community, source) or (
            not is_in_main and queries.is_in_alpine_community(db, source)
        )
        return _gap_in_feeds(db, community) if is_in_community else ""

    if source in alpine.COMMON_MAIN_PACKAGES or queries.has_entries(db, lookup.label, source):
        return ""
    return _gap_in_feeds(db, community)


def _has_only_cves_of(group: _Group, cves: set[str]) -> bool:
    own = set(filter(CVE.match, group.ids))
    return bool(own) and own <= cves


def _group(hits: list[Hit]) -> list[_Group]:
    """Group the hits by vulnerability. Records that share an id, even indirectly, are in one group."""
    group_by_id: dict[str, _Group] = {}
    for hit in hits:
        overlapping = dict.fromkeys(group_by_id[name] for name in sorted(hit.ids) if name in group_by_id)
        merged = _Group(set(hit.ids), [hit])
        for group in overlapping:
            merged.ids |= group.ids
            merged.hits += group.hits
        group_by_id |= dict.fromkeys(merged.ids, merged)
    return list(dict.fromkeys(group_by_id.values()))


def _merge(db: sqlite.Connection, group: _Group, ecosystem: OsvEcosystem) -> Advisory:
    """Merge the records of one vulnerability."""
    records = [hit.record for hit in group.hits]
    records.sort(key=lambda record: (len(record.covers) > 1, record.id))  # Records about several CVEs come last.
    cves = sorted(filter(CVE.match, group.ids))
    primary, *aliases = dict.fromkeys(cves + _ids_other_than_cves(records, ecosystem))

    rank, score = _rate(db, group.hits, cves)
    exploits = list(queries.exploits(db, cves))
    return Advisory(
        id=primary,
        aliases=tuple(aliases[:MAX_ALIASES]),
        severity=SEVERITIES[rank],
        score=score if score >= 0 else None,
        fixed_in=_fix(group.hits, ecosystem),
        summary=next((record.summary for record in records if record.summary), ""),
        epss=max((exploit.epss for exploit in exploits if exploit.epss is not None), default=None),
        known_exploited=any(exploit.epss is None for exploit in exploits),
    )


def _fix(hits: list[Hit], ecosystem: OsvEcosystem) -> str:
    """Return the lowest version that has the fixes of all records. A package is fixed once all its components are."""
    fixes = sorted(hit.fixed_in for hit in hits if parse_version(ecosystem.scheme, hit.fixed_in) is not None)
    if ecosystem.is_per_component and len(fixes) < len(hits):
        return ""
    return max(fixes, key=lambda fix: parse_version(ecosystem.scheme, fix), default="")


def _rate(db: sqlite.Connection, hits: list[Hit], cves: list[str]) -> Rating:
    """Prefer the distribution's rating of the CVE, then that of its advisory for several CVEs, and then any other."""
    by_distro = [hit for hit in hits if hit.package.is_rated_by_distro]
    of_this_cve = [hit for hit in by_distro if hit.package.covers or len(hit.record.covers) <= 1]
    of_own_record = [hit for hit in of_this_cve if hit.record.is_about_one_cve]
    if by_distro:
        rank, _ = max(hit.package.rating for hit in of_own_record or of_this_cve or by_distro)
        return ratings.with_capped_score(rank, (hit.package.rating[1] for hit in hits))

    rating = max(hit.package.rating for hit in hits)
    if rating[0] == ratings.UNKNOWN:  # The records of other packages may rate the same CVE.
        for cve in cves:
            rating = max([rating, *queries.ratings(db, cve)])
    return rating


def _ids_other_than_cves(records: list[FeedRecord], ecosystem: OsvEcosystem) -> list[str]:
    """The id of an apk package's record names one build or release, so an alias, such as a GHSA id, comes first."""
    own_ids = [record.id for record in records]
    aliases = sorted(alias for record in records for alias in record.aliases)
    ids = aliases + own_ids if ecosystem.purl_type == "apk" else own_ids + aliases
    return [name for name in ids if not CVE.match(name)]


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

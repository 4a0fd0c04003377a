"""The matching of package URLs against the index (https://ossf.github.io/osv-schema/#evaluation).

Versions are compared only with `<` and `==`, because `<=` compares Alpine versions as text in univers.
"""

import re
import sqlite3
from contextlib import closing, suppress
from functools import lru_cache
from itertools import groupby
from pathlib import Path
from typing import Any

from msgspec.msgpack import decode, encode
from msgspec.structs import replace
from packageurl import PackageURL
from univers import versions

from consensus.system import clock
from node.features.security.inspection.advisories.parts import (
    CVE,
    ECOSYSTEMS,
    AffectedPackage,
    FeedRecord,
    RangeEvents,
    index_key,
)
from node.features.security.inspection.model import SEVERITIES, Advisory, MatchRequest, PackageMatches

MAX_RESULT_BYTES = 800_000  # For one package.
MAX_CALL_BYTES = 16_000_000
MAX_CALL_SECONDS = 20.0

# These substitutions bring versions into a form that univers orders correctly.
_SUBSTITUTIONS = {
    "Semver": {r"\+.*": ""},
    "Pypi": {r"\+.*": ""},  # A local build, such as 2.6.0+cu124, has the vulnerabilities of its release.
    "Golang": {r"^go|[+ ].*": "", r"^(1\.\d+)(beta|rc)(\d+)$": r"\1.0-\2.\3"},
    "Gentoo": {r"_(cvs|svn|git|hg)": "_p0_p"},  # Alpine's snapshots sort between a release and its first patch.
}
_START = ("introduced", "0")
_NO_LIMIT = ("limit", "*")
_ENTRIES = "SELECT r.body, a.body FROM affected a JOIN records r ON number = record WHERE ecosystem = ? AND name = ?"
_Hit = tuple[FeedRecord, AffectedPackage, str]  # The last item is the fixed version.


def match_packages(request: MatchRequest, stream: object = None) -> list[PackageMatches]:
    """Return the advisories of each package, in the order of the request.

    The result ends early if it grows too large or takes too long, but it has at least one package.
    """
    results = list[PackageMatches]()
    size_bytes = 0
    deadline = clock.monotonic() + MAX_CALL_SECONDS
    with closing(sqlite3.connect(f"{Path(request.path).absolute().as_uri()}?mode=ro&immutable=1", uri=True)) as db:
        for purl in request.packages:
            results.append(_match_url(db, purl))
            if (size_bytes := size_bytes + len(encode(results[-1]))) > MAX_CALL_BYTES or clock.monotonic() > deadline:
                break
    return results


def _match_url(db: sqlite3.Connection, purl: str) -> PackageMatches:
    try:
        return _fit(_match(db, *_identify(PackageURL.from_string(purl))))
    except LookupError as error:
        return PackageMatches(not_covered=str(error)[:200])
    except (AttributeError, TypeError, ValueError, RecursionError):
        return PackageMatches(not_covered="the package URL is malformed")


def _identify(purl: Any) -> tuple[str, str, tuple[tuple[str, str], ...]]:
    """Return the package's ecosystem, its version scheme, and the names and versions that advisories use for it."""
    qualifiers = purl.qualifiers
    version = purl.version or ""
    distro, _, release = qualifiers.get("distro", "").lower().partition("-")
    if not (candidates := [name for name, each in ECOSYSTEMS.items() if each.purl_type == purl.type]):
        raise LookupError(f"packages of type {purl.type} are not supported")
    label = next((name for name in candidates if ECOSYSTEMS[name].distro in ("", distro)), "")
    if not label or ((ecosystem := ECOSYSTEMS[label]).release_parts and not release):
        raise LookupError(f"the distribution {qualifiers.get('distro', 'of the package')} is unknown or not supported")
    if not ecosystem.distro:
        path = (purl.namespace, purl.name, purl.subpath if label == "Go" else "")  # syft splits long module paths.
        return label, ecosystem.scheme, (((":" if label == "Maven" else "/").join(filter(None, path)), version),)
    label += ":" + ".".join(release.split(".")[: ecosystem.release_parts]) if ecosystem.release_parts else ""
    upstream = re.sub(r"-([^-]+-[^-]+)\.src\.rpm$", r"@\1", qualifiers.get("upstream", purl.name)[:512])
    source, _, source_version = upstream.partition("@")
    known = {"binary": (purl.name, version), "source": (source, source_version or version)}
    epoch = f"{qualifiers['epoch']}:" if version and "epoch" in qualifiers else ""
    names = ((name, text if ":" in text else epoch + text) for name, text in (known[each] for each in ecosystem.names))
    return label, ecosystem.scheme, tuple(dict.fromkeys(names))


def _match(db: sqlite3.Connection, ecosystem: str, scheme: str, names: tuple[tuple[str, str], ...]) -> PackageMatches:
    hits: list[_Hit] = []
    covered = db.execute("SELECT 1 FROM ecosystems WHERE name = ?", (ecosystem,)).fetchone()
    reasons = [] if covered else [f"no advisories for {ecosystem} have been imported"]
    for name, version in names:
        if _parse(scheme, version) is None:
            reasons.append(f"the version {version} cannot be parsed" if version else "the package has no version")
        for record, body in db.execute(_ENTRIES, index_key(ecosystem, name)):
            entry = decode(body, type=AffectedPackage)
            affected = None
            fix = ""
            with suppress(Exception):  # An error in one record must not hide the others.
                affected, fix = _evaluate(entry, scheme, version)
            if affected:
                hits.append((decode(record, type=FeedRecord), entry, fix))
            elif affected is None:
                reasons.append(f"advisory {decode(record, type=FeedRecord).id} has no versions that can be evaluated")
    advisories = sorted((_merge(db, ids, group, scheme) for ids, group in _group(hits)), key=lambda each: each.id)
    return PackageMatches(tuple(advisories), reasons[0][:200] if reasons else "")


@lru_cache(maxsize=100_000)
def _parse(scheme: str, text: str) -> Any:
    """Return a value that can be compared with others of the scheme, or None if the version is invalid."""
    if len(text) <= 256 and re.search("[0-9]", text):  # Some schemes would accept words such as UNKNOWN.
        for pattern, replacement in _SUBSTITUTIONS.get(scheme, {}).items():
            text = re.sub(pattern, replacement, text)
        with suppress(Exception):  # The parsers have no common type of error.
            return getattr(versions, f"{scheme}Version")(text)
    return None


def _evaluate(entry: AffectedPackage, scheme: str, text: str) -> tuple[bool | None, str]:
    """Return whether the version is affected, or None if that is unknown, and the version that fixes it or ""."""
    unknown = not entry.ranges
    for kind, events in entry.ranges:
        affected, fix = _evaluate_range(events, "Semver" if kind == "SEMVER" and scheme != "Golang" else scheme, text)
        if affected:
            return True, fix
        unknown |= affected is None
    if unknown and entry.versions and (version := _parse(scheme, text)) is not None:
        return any(version == _parse(scheme, each) for each in entry.versions), ""
    return text in entry.versions or text.removeprefix("v") in entry.versions or (None if unknown else False), ""


def _evaluate_range(events: RangeEvents, scheme: str, text: str) -> tuple[bool | None, str]:
    if (version := _parse(scheme, text)) is None or (steps := _sort_events(events, scheme)) is None:
        return events == (_START,) or None, ""
    limits = [at for at, kinds in steps if "limit" in kinds]
    if limits and _NO_LIMIT not in events and not version < limits[-1]:
        return False, ""
    affected = _START in events
    for position, (at, kinds) in enumerate(steps):
        if version < at:
            fixes = (each["fixed"] for _, each in steps[position:] if "fixed" in each and "introduced" not in each)
            return affected, next(fixes, "")
        # An interval that starts where another ends, or an empty one, changes nothing.
        if ("introduced" in kinds) != ("fixed" in kinds or ("last_affected" in kinds and at < version)):
            affected = "introduced" in kinds
    return affected, ""


@lru_cache(maxsize=50_000)
def _sort_events(events: RangeEvents, scheme: str) -> list[tuple[Any, dict[str, str]]] | None:
    """Return the distinct finite versions in order, each with its events, or None if the range is invalid."""
    parsed = [(_parse(scheme, each[1]), each) for each in events if each not in (_START, _NO_LIMIT)]
    if any(at is None for at, _ in parsed) or "introduced" not in dict(events):
        return None
    groups = groupby(sorted(parsed, key=lambda pair: pair[0]), lambda pair: pair[0])
    return [(at, dict(event for _, event in group)) for at, group in groups]


def _group(hits: list[_Hit]) -> list[tuple[set[str], list[_Hit]]]:
    """Return each vulnerability's ids and records. Records that share an id, even indirectly, are in one group."""
    groups: dict[str, tuple[set[str], list[_Hit]]] = {}
    for hit in hits:
        for ids in [{cve} for cve in hit[0].covers] or [{hit[0].id, *hit[0].aliases}]:
            joined = [(ids, [hit]), *{id(groups[each]): groups[each] for each in ids if each in groups}.values()]
            group = {each for other, _ in joined for each in other}, [each for _, other in joined for each in other]
            groups |= dict.fromkeys(group[0], group)
    return [*{id(group): group for group in groups.values()}.values()]


def _merge(db: sqlite3.Connection, ids: set[str], hits: list[_Hit], scheme: str) -> Advisory:
    """Merge the records of one vulnerability. The fix is the lowest version that satisfies all of them."""
    records = sorted((record for record, _, _ in hits), key=lambda record: (len(record.covers) > 1, record.id))
    others = [record.id for record in records] + sorted(each for record in records for each in record.aliases)
    cves = sorted(filter(CVE.match, ids))
    primary, *aliases = dict.fromkeys(cves + [each for each in others if not CVE.match(each)])
    rank, score = max(entry.rating for _, entry, _ in hits)
    for cve in () if rank else cves:
        rank, score = max([(rank, score), *db.execute("SELECT rank, score FROM ratings WHERE cve = ?", (cve,))])
    exploits = [epss for cve in cves for (epss,) in db.execute("SELECT epss FROM exploits WHERE cve = ?", (cve,))]
    fixes = sorted(fix for _, _, fix in hits if _parse(scheme, fix) is not None)
    fix = max(fixes, key=lambda each: _parse(scheme, each), default="")
    summary = next((record.summary for record in records if record.summary), "")
    advisory = Advisory(primary, tuple(aliases[:10]), SEVERITIES[rank], score if score >= 0 else None, fix, summary)
    return replace(advisory, epss=max({*exploits} - {None}, default=None), known_exploited=None in exploits)


def _fit(result: PackageMatches) -> PackageMatches:
    """Drop summaries, then aliases, and then the least severe advisories, until the result is small enough."""
    for change in ({"summary": ""}, {"aliases": ()}):
        if len(encode(result)) >= MAX_RESULT_BYTES:
            result = replace(result, advisories=tuple(replace(each, **change) for each in result.advisories))
    while len(encode(result)) >= MAX_RESULT_BYTES:
        ranked = sorted(result.advisories, key=lambda each: (each.known_exploited, SEVERITIES.index(each.severity)))
        kept = sorted(ranked[len(ranked) // 10 + 1 :], key=lambda each: each.id)
        result = PackageMatches(tuple(kept), "only the most severe of its vulnerabilities are listed")
    return result

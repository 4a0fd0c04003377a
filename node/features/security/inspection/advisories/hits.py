"""The selection of the records that affect a package. docs/reference/scanner-coverage.md has the main rules."""

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from consensus.system.sqlite import Connection
from node.features.security.inspection.advisories import queries, streams
from node.features.security.inspection.advisories.lookup import Lookup, NameAndVersion
from node.features.security.inspection.advisories.parts import AffectedPackage, FeedRecord
from node.features.security.inspection.advisories.ranges import RangeMatch, evaluate, parse_version

_BUG_FIX_OR_ENHANCEMENT = re.compile(r"(AL|RH|RL|RX)[BE]A-")
_MINOR_RELEASE = re.compile(r"[.+]el(\d+)[_.](\d+)")  # In a release such as 6.el9_2 or 1.module+el9.2.0+1+abc.


class Hit(NamedTuple):
    """A record that affects the package. `ids` name one of the record's vulnerabilities."""

    ids: frozenset[str]
    record: FeedRecord
    package: AffectedPackage
    fixed_in: str


@dataclass
class _Comparison:
    """An entry of a record, compared with the installed version. `doubt` is the reason if the result is unknown."""

    entry: queries.IndexEntry
    installed: NameAndVersion
    match: RangeMatch
    doubt: str = ""

    @cached_property
    def record(self) -> FeedRecord:
        return self.entry.record()

    @property
    def cves(self) -> tuple[str, ...]:
        return self.entry.package.covers or self.record.covers

    @property
    def is_fixed(self) -> bool:
        return self.match.is_affected is False and bool(self.entry.package.last_fix)


def find_hits(db: Connection, lookup: Lookup) -> tuple[list[Hit], list[str]]:
    """Return the vulnerabilities of a package, and the reasons for which there may be others."""
    comparisons = _compare_all(db, lookup, lookup.labels)
    if all(comparison.match.is_affected is False for comparison in comparisons) and not _minor_release(lookup):
        return [], []

    hits = [hit for hit in _hits(comparisons, lookup) if hit.ids.isdisjoint(lookup.absent_cves)]
    if lookup.ecosystem.lists_unfixed:
        hits = _without_overruled(hits, comparisons)
    if minor := _minor_release(lookup):
        hits = _with_extended_support(db, lookup, minor, hits, comparisons)

    doubts = [
        comparison.doubt or f"advisory {comparison.record.id} has no versions that can be evaluated"
        for comparison in comparisons
        if comparison.match.is_affected is None
    ]
    return hits, doubts


def cves_fixed_in(db: Connection, owner: Lookup) -> set[str]:
    """Return the CVEs for which a system package has a fix. Its own version decides whether they are findings."""
    installed = streams.parse_build("", owner.module)
    cves: set[str] = set()
    for name in {installed_name.name for installed_name in owner.names}:
        for entry in _entries(db, owner, owner.labels, name):
            record = entry.record()
            fix = streams.parse_fix(entry.package.last_fix, record.summary)
            if fix.version and streams.is_same_stream(installed, fix, ()):
                cves.update(entry.package.covers or record.covers)
    return cves


def _entries(db: Connection, lookup: Lookup, labels: list[str], name: str) -> Iterator[queries.IndexEntry]:
    """Yield the entries for a name, without those of other architectures."""
    for label in labels:
        for entry in queries.entries(db, label, name):
            if not lookup.architecture or entry.package.architecture in ("", lookup.architecture):
                yield entry


def _compare_all(db: Connection, lookup: Lookup, labels: list[str]) -> list[_Comparison]:
    comparisons: list[_Comparison] = []
    for installed in lookup.names:
        found = [_compare(entry, installed, lookup) for entry in _entries(db, lookup, labels, installed.name)]
        if lookup.ecosystem.purl_type == "rpm":
            named = {comparison.record.id for comparison in comparisons}  # The binary package's entry is more exact.
            found = [comparison for comparison in _in_stream(found, lookup) if comparison.record.id not in named]
        comparisons += found

    lists_several_builds = lookup.ecosystem.distro and not lookup.ecosystem.is_per_component
    if lists_several_builds and any(comparison.match.is_affected for comparison in comparisons):
        return _without_other_builds(comparisons, lookup)
    return comparisons


def _compare(entry: queries.IndexEntry, installed: NameAndVersion, lookup: Lookup) -> _Comparison:
    version = installed.version
    doubt = ""
    if lookup.has_placeholder_version and version not in entry.package.versions:
        doubt = f"the version {version} names no release"
        version = ""  # Only an advisory for all versions still applies.
    elif installed.is_source and lookup.ecosystem.purl_type == "rpm" and entry.package.last_fix:
        epoch, colon, _ = entry.package.last_fix.rpartition(":")  # RPM does not record the epoch of the source.
        version = epoch + colon + version.rpartition(":")[2]

    try:
        match = evaluate(entry.package, lookup.ecosystem.scheme, version)
    except Exception:  # An error in one record must not hide the others.
        match = RangeMatch(is_affected=None)
    return _Comparison(entry, installed._replace(version=version), match, doubt)


def _in_stream(comparisons: list[_Comparison], lookup: Lookup) -> list[_Comparison]:
    """Leave out the fixes for other module streams, and the errata that are not about security."""
    fixes = [streams.parse_fix(found.entry.package.last_fix, found.record.summary) for found in comparisons]
    kept = []
    for comparison, fix in zip(comparisons, fixes, strict=True):
        if _BUG_FIX_OR_ENHANCEMENT.match(comparison.record.id) and not comparison.cves:
            continue

        installed = streams.parse_build(comparison.installed.version, lookup.module)
        applies = streams.is_same_stream(installed, fix, fixes)
        if applies:
            kept.append(comparison)
        elif applies is None and comparison.match.is_affected is not False:
            doubt = "the module stream of the package or of one of its advisories is unknown"
            kept.append(_Comparison(comparison.entry, comparison.installed, RangeMatch(is_affected=None), doubt))
    return kept


def _without_other_builds(comparisons: list[_Comparison], lookup: Lookup) -> list[_Comparison]:
    """Leave out a record's other entries for a package once one of its fixes is installed.

    AlmaLinux lists a build for each architecture. Ubuntu lists a release as unfixed beside its fix in Ubuntu Pro.
    """
    scheme = lookup.ecosystem.scheme
    fixed = set()
    exactly_fixed = set()
    for comparison in comparisons:
        if comparison.is_fixed:
            key = (comparison.entry.encoded_record, comparison.installed)
            fixed.add(key)
            fix = parse_version(scheme, comparison.entry.package.last_fix)
            if fix == parse_version(scheme, comparison.installed.version):
                exactly_fixed.add(key)

    kept = []
    for comparison in comparisons:
        package = comparison.entry.package
        is_open_since_start = package.ranges == (("ECOSYSTEM", (("introduced", "0"),)),)
        settled = fixed if is_open_since_start else exactly_fixed
        if not comparison.match.is_affected or (comparison.entry.encoded_record, comparison.installed) not in settled:
            kept.append(comparison)
    return kept


def _hits(comparisons: Iterable[_Comparison], lookup: Lookup) -> list[Hit]:
    """Return a hit for each vulnerability. Only a distribution's advisory can have several."""
    hits = []
    for comparison in comparisons:
        if comparison.match.is_affected:
            record = comparison.record
            vulnerabilities = [{cve} for cve in comparison.cves] or [{record.id, *record.aliases}]
            if lookup.ecosystem.is_per_component and len(vulnerabilities) == 1:
                vulnerabilities[0].update(record.aliases)  # The record of another component may lack the CVE.
            fixed_in = comparison.match.fixed_in
            hits += [Hit(frozenset(ids), record, comparison.entry.package, fixed_in) for ids in vulnerabilities]
    return hits


def _without_overruled(hits: list[Hit], comparisons: list[_Comparison]) -> list[Hit]:
    """Let the distribution's record of one CVE overrule an announcement, such as a DSA, that also lists the CVE."""
    if all(hit.record.is_about_one_cve for hit in hits):
        return hits

    unaffected: set[str] = set()
    affected: set[str] = set()
    for comparison in comparisons:
        if comparison.record.is_about_one_cve:
            verdict = unaffected if comparison.match.is_affected is False else affected
            verdict.update(comparison.cves)
    cleared = unaffected - affected
    return [hit for hit in hits if not hit.ids & cleared]


def _minor_release(lookup: Lookup) -> str:
    """Return the minor release of Red Hat for which the package was built, such as 9.2, or ""."""
    if lookup.ecosystem.distro != "rhel" or not lookup.names:
        return ""
    tag = _MINOR_RELEASE.search(lookup.names[0].version)
    return f"{tag[1]}.{tag[2]}" if tag else ""


def _with_extended_support(
    db: Connection, lookup: Lookup, minor: str, hits: list[Hit], main_stream: list[_Comparison]
) -> list[Hit]:
    """Apply Red Hat's fixes for one minor release (EUS, AUS and so on), whose versions are below the main ones."""
    extended = _compare_all(db, lookup, [f"Red Hat:{minor}"])
    fixed = {cve for comparison in extended if comparison.is_fixed for cve in comparison.cves}
    if lookup.release == minor:
        in_main_stream = {cve for comparison in main_stream for cve in comparison.cves}
        hits = hits + [hit for hit in _hits(extended, lookup) if not hit.ids & in_main_stream]
    return [hit for hit in hits if not hit.ids & fixed]

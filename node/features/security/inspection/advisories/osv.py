"""The reduction of an OSV record (https://ossf.github.io/osv-schema/) to the fields that matching needs."""

import re
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Any

from msgspec.structs import replace

from node.features.security.inspection.advisories import ratings
from node.features.security.inspection.advisories.parts import (
    CVE,
    ECOSYSTEMS,
    ID,
    NO_SCORE,
    AffectedPackage,
    FeedRecord,
    RangeEvents,
    apk_architecture,
    index_key,
)
from node.features.security.inspection.model import SEVERITIES

MAX_SUMMARY_CHARACTERS = 160

_REJECTED = ("** REJECT **", "Rejected reason:")  # How the description of a rejected CVE starts.
_ARCHITECTURE = re.compile(r"[?&]arch=([^&#]*)")  # In a package URL.


def parse_record(record: dict[str, Any]) -> FeedRecord:
    """Convert a decoded record, leaving out the packages of unsupported ecosystems.

    Raises:
        AttributeError, LookupError, TypeError, ValueError: the record is malformed.
    """
    modified = parse_time(record["modified"])
    if is_withdrawn(record):
        return FeedRecord(record["id"], modified)

    entries = [entry for entry in record.get("affected") or () if _is_supported(entry)]
    linked_rank = ratings.linked_rank(record) if record["id"].startswith("RH") else ratings.UNKNOWN
    packages = [package for entry in entries for package in _parse_entry(entry, record, linked_rank)]
    affected = tuple(dict.fromkeys(packages))  # Red Hat repeats a package for each of its repositories.

    aliases = _matching(ID, record.get("aliases") or ())
    upstream = _matching(ID, record.get("upstream") or ())
    related = _matching(ID, record.get("related") or ())
    covers: tuple[str, ...] = ()
    if any(ECOSYSTEMS[_ecosystem_of(entry)].distro for entry in entries):
        covers = _matching(CVE, (record["id"], *aliases, *upstream)) or _matching(CVE, related)
    if any(ECOSYSTEMS[_ecosystem_of(entry)].is_per_component for entry in entries):
        aliases = _matching(ID, (*aliases, *upstream))

    return FeedRecord(record["id"], modified, aliases, covers, _summary_of(record), affected)


def parse_time(text: str) -> float:
    """Return the Unix time in seconds of a timestamp, which is in UTC unless it names a zone."""
    time = datetime.fromisoformat(text)
    return time.replace(tzinfo=time.tzinfo or UTC).timestamp()


def is_withdrawn(record: dict[str, Any]) -> bool:
    """Return whether a record was withdrawn, or describes a rejected CVE."""
    texts = (record.get("summary") or "", record.get("details") or "")
    return bool(record.get("withdrawn")) or any(text.startswith(_REJECTED) for text in texts)


def _is_supported(entry: dict[str, Any]) -> bool:
    if _ecosystem_of(entry) != "Red Hat":
        return _ecosystem_of(entry) in ECOSYSTEMS
    label, _ = index_key(entry["package"]["ecosystem"], "")
    return bool(re.fullmatch(r"Red Hat:[0-9.]+", label))  # Products such as OpenShift have their own builds.


def _ecosystem_of(entry: dict[str, Any]) -> str:
    """Return the ecosystem without its release, such as Debian for Debian:12."""
    ecosystem: str = entry.get("package", {}).get("ecosystem", "")
    return ecosystem.partition(":")[0]


def _matching(pattern: re.Pattern[str], ids: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted({name for name in ids if pattern.match(name)}))


def _summary_of(record: dict[str, Any]) -> str:
    text = record.get("summary") or record.get("details") or ""
    one_line = " ".join(text[:1000].split())
    summary = "".join(filter(str.isprintable, one_line))
    if len(summary) > MAX_SUMMARY_CHARACTERS:
        return summary[: MAX_SUMMARY_CHARACTERS - 3] + "..."
    return summary


def _parse_entry(entry: dict[str, Any], record: dict[str, Any], linked_rank: int) -> list[AffectedPackage]:
    ecosystem, name = index_key(entry["package"]["ecosystem"], entry["package"]["name"])
    ranges = tuple(
        (version_range["type"], _events_of(version_range))
        for version_range in entry.get("ranges") or ()
        if version_range["type"] in ("ECOSYSTEM", "SEMVER")
    )

    versions = entry.get("versions") or ()
    if ranges and ecosystem.startswith(("Debian", "Ubuntu")):
        versions = ()  # They also list every version in their ranges, which makes up most of their exports.
    if not isinstance(versions, list | tuple):
        raise TypeError("versions must be a list")

    rank, score = ratings.cvss_rating(entry, record)
    named_rank = ratings.named_rank(entry, record) or linked_rank
    is_rated_by_distro = bool(named_rank and ECOSYSTEMS[_ecosystem_of(entry)].distro)
    if record["id"].startswith("MAL-"):  # Malware.
        rank = SEVERITIES.index("critical")
        score = NO_SCORE
    elif is_rated_by_distro or rank == ratings.UNKNOWN:
        rank = named_rank

    package = AffectedPackage(ecosystem, name, (rank, score), ranges, tuple(versions), is_rated_by_distro)
    architecture = _ARCHITECTURE.search(entry["package"].get("purl") or "")
    if architecture and ECOSYSTEMS[_ecosystem_of(entry)].is_per_component:
        package = replace(package, architecture=apk_architecture(architecture[1]))
    return _split_by_priority(package, entry) or [package]


def _split_by_priority(package: AffectedPackage, entry: dict[str, Any]) -> list[AffectedPackage]:
    """Return a copy for each priority in an Ubuntu notice, which lists the CVEs of each release with their own."""
    details = entry.get("database_specific") or {}
    cves_by_rank: dict[int, list[str]] = {}
    for cve in (details.get("cves_map") or {}).get("cves") or ():
        if CVE.match(cve["id"]):
            cves_by_rank.setdefault(ratings.named_rank(cve, {}), []).append(cve["id"])

    copies = []
    for rank, cves in cves_by_rank.items():
        rated = replace(package, rating=(rank, package.rating[1]), is_rated_by_distro=True) if rank else package
        copies.append(replace(rated, covers=tuple(cves)))
    return copies


def _events_of(version_range: dict[str, Any]) -> RangeEvents:
    events = []
    for event in version_range["events"]:
        events.extend(event.items())
    return tuple(events)

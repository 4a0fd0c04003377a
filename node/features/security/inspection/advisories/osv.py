"""The reduction of an OSV record (https://ossf.github.io/osv-schema/) to the fields that matching needs."""

import re
from collections.abc import Iterable
from datetime import UTC, datetime
from functools import lru_cache
from typing import Any

import cvss

from node.features.security.inspection.advisories.parts import (
    CVE,
    ECOSYSTEMS,
    ID,
    NO_SCORE,
    AffectedPackage,
    FeedRecord,
    RangeEvents,
    Rating,
    index_key,
)
from node.features.security.inspection.model import SEVERITIES, Severity

MAX_SUMMARY_CHARACTERS = 160

_CVSS = {"CVSS_V4": cvss.CVSS4, "CVSS_V3": cvss.CVSS3, "CVSS_V2": cvss.CVSS2}  # In order of preference.
_SEVERITY_WORDS: dict[str, Severity] = {
    "unimportant": "low",
    "negligible": "low",
    "low": "low",
    "medium": "medium",
    "moderate": "medium",
    "high": "high",
    "important": "high",
    "critical": "critical",
}


def parse_record(record: dict[str, Any]) -> FeedRecord:
    """Convert a decoded record, leaving out the packages of unsupported ecosystems.

    Raises:
        AttributeError, LookupError, TypeError, ValueError: the record is malformed.
    """
    time = datetime.fromisoformat(record["modified"])
    modified = time.replace(tzinfo=time.tzinfo or UTC).timestamp()
    if record.get("withdrawn"):
        return FeedRecord(record["id"], modified)

    entries = [entry for entry in record.get("affected") or () if _ecosystem_of(entry) in ECOSYSTEMS]
    affected = tuple(_parse_entry(entry, record) for entry in entries)

    aliases = _matching(ID, record.get("aliases") or ())
    upstream = _matching(ID, record.get("upstream") or ())
    related = _matching(ID, record.get("related") or ())
    covers: tuple[str, ...] = ()
    if any(ECOSYSTEMS[_ecosystem_of(entry)].distro for entry in entries):
        covers = _matching(CVE, (record["id"], *aliases, *upstream)) or _matching(CVE, related)

    return FeedRecord(record["id"], modified, aliases, covers, _summary_of(record), affected)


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


def _parse_entry(entry: dict[str, Any], record: dict[str, Any]) -> AffectedPackage:
    ecosystem, name = index_key(entry["package"]["ecosystem"], entry["package"]["name"])
    ranges = tuple(
        (version_range["type"], _events_of(version_range))
        for version_range in entry.get("ranges") or ()
        if version_range["type"] in ("ECOSYSTEM", "SEMVER")
    )

    versions = entry.get("versions") or ()
    if ranges and ecosystem.startswith(("Debian", "Ubuntu")):
        versions = ()  # They also list every version in their ranges, which makes up most of their exports.
    return AffectedPackage(ecosystem, name, _rate(entry, record), ranges, versions)


def _events_of(version_range: dict[str, Any]) -> RangeEvents:
    events = []
    for event in version_range["events"]:
        events.extend(event.items())
    return tuple(events)


def _rate(entry: dict[str, Any], record: dict[str, Any]) -> Rating:
    """Rate an entry by its CVSS vector, or else by a word such as "moderate". Malware is always critical."""
    if record["id"].startswith("MAL-"):
        return SEVERITIES.index("critical"), NO_SCORE

    scores = {}
    for owner in (record, entry):  # The entry's own scores take precedence.
        for severity in owner.get("severity") or ():
            scores[severity.get("type")] = severity.get("score")

    for kind in _CVSS:
        score = _base_score(kind, str(scores[kind])) if kind in scores else NO_SCORE
        if score >= 0:
            return SEVERITIES.index(_severity_of_score(kind, score)), score

    for word in (scores.get("Ubuntu"), *_severity_words(entry, record)):
        normalized = str(word).lower().rstrip("*")
        if normalized in _SEVERITY_WORDS:
            return SEVERITIES.index(_SEVERITY_WORDS[normalized]), NO_SCORE
    return SEVERITIES.index("unknown"), NO_SCORE


def _severity_words(entry: dict[str, Any], record: dict[str, Any]) -> list[object]:
    """Return the values of all fields in which a database may name the severity, the most specific first."""
    words: list[object] = []
    for details in (entry.get("ecosystem_specific"), entry.get("database_specific"), record.get("database_specific")):
        if details:
            words += [details.get(field) for field in ("severity", "ubuntu_priority", "urgency")]
    words += re.findall(r"^(\w+): ", record.get("summary") or "")  # Such as "Important: openssl security update".
    return words


def _severity_of_score(kind: str, score: float) -> Severity:
    if score >= 9 and kind != "CVSS_V2":  # Version 2 has no critical rating.
        return "critical"
    if score >= 7:
        return "high"
    if score >= 4:
        return "medium"
    return "low"


@lru_cache(maxsize=16_384)
def _base_score(kind: str, vector: str) -> float:
    try:
        return float(_CVSS[kind](vector).base_score)
    except cvss.CVSSError:
        return NO_SCORE

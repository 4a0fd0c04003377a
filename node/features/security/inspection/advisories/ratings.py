"""The severity of a vulnerability. A distribution's own rating comes before a CVSS score, as in Trivy."""

import re
from collections.abc import Iterable
from functools import lru_cache
from typing import Any

import cvss

from node.features.security.inspection.advisories.parts import NO_SCORE, AffectedPackage, Rating
from node.features.security.inspection.model import SEVERITIES, Severity

UNKNOWN = SEVERITIES.index("unknown")

_CVSS = {"CVSS_V4": cvss.CVSS4, "CVSS_V3": cvss.CVSS3, "CVSS_V2": cvss.CVSS2}  # In order of preference.
_HIGHEST_SCORES: dict[Severity, float] = {"low": 3.9, "medium": 6.9, "high": 8.9, "critical": 10}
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
_RED_HAT_RATING = re.compile(r"/security/updates/classification/?#(\w+)$")


def cvss_rating(entry: dict[str, Any], record: dict[str, Any]) -> Rating:
    """Rate an entry of an OSV record by its CVSS vector."""
    vectors = _scores_by_type(record) | _scores_by_type(entry)
    for kind in _CVSS:
        score = _base_score(kind, str(vectors[kind])) if kind in vectors else NO_SCORE
        if score >= 0:
            highest = SEVERITIES.index("high" if kind == "CVSS_V2" else "critical")  # Version 2 has no critical rating.
            return min(_rank_of_score(score), highest), score
    return UNKNOWN, NO_SCORE


def named_rank(entry: dict[str, Any], record: dict[str, Any]) -> int:
    """Return the position in SEVERITIES of a word such as "moderate" in an entry or, failing that, in its record."""
    words = [_scores_by_type(entry).get("Ubuntu")]
    for details in (entry.get("ecosystem_specific"), entry.get("database_specific")):
        words += _words_in(details)

    words.append(_scores_by_type(record).get("Ubuntu"))
    words += _words_in(record.get("database_specific"))
    words += re.findall(r"^(\w+): ", record.get("summary") or "")  # Such as "Important: openssl security update".

    for word in words:
        normalized = str(word).lower().rstrip("*")
        if normalized in _SEVERITY_WORDS:
            return SEVERITIES.index(_SEVERITY_WORDS[normalized])
    return UNKNOWN


def linked_rank(record: dict[str, Any]) -> int:
    """Return the rating of a Red Hat advisory, which is only in its link to the definition of that rating."""
    for reference in record.get("references") or ():
        link = _RED_HAT_RATING.search(reference.get("url", ""))
        if link and link[1].lower() in _SEVERITY_WORDS:
            return SEVERITIES.index(_SEVERITY_WORDS[link[1].lower()])
    return UNKNOWN


def general_rating(package: AffectedPackage) -> Rating:
    """Return the rating that may stand in for other packages. A distribution's rating is about its own build."""
    _, score = package.rating
    if package.is_rated_by_distro and score >= 0:
        return _rank_of_score(score), score
    return package.rating


def with_capped_score(rank: int, scores: Iterable[float]) -> Rating:
    """Return a distribution's rating with the highest of the scores, lowered into the range of that severity."""
    return rank, min(max(scores), _HIGHEST_SCORES.get(SEVERITIES[rank], 10))


def _scores_by_type(owner: dict[str, Any]) -> dict[str, object]:
    return {severity.get("type"): severity.get("score") for severity in owner.get("severity") or ()}


def _words_in(details: dict[str, Any] | None) -> list[object]:
    return [details.get(field) for field in ("severity", "ubuntu_priority", "urgency")] if details else []


def _rank_of_score(score: float) -> int:
    return min(SEVERITIES.index(severity) for severity, highest in _HIGHEST_SCORES.items() if score <= highest)


@lru_cache(maxsize=16_384)
def _base_score(kind: str, vector: str) -> float:
    try:
        return float(_CVSS[kind](vector).base_score)
    except cvss.CVSSError:
        return NO_SCORE

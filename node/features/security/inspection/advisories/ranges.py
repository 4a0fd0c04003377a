"""The evaluation of a version against an advisory's ranges (https://ossf.github.io/osv-schema/#evaluation).

Versions are compared only with `<` and `==`, because `<=` compares Alpine versions as text in univers.
"""

import re
from functools import lru_cache
from itertools import groupby
from typing import Any, NamedTuple

from univers import versions

from node.features.security.inspection.advisories.parts import AffectedPackage, RangeEvents

# These substitutions bring versions into a form that univers orders correctly.
_SUBSTITUTIONS = {
    "Semver": {r"\+.*": ""},
    "Pypi": {r"\+.*": ""},  # A local build, such as 2.6.0+cu124, has the vulnerabilities of its release.
    "Golang": {r"^go|[+ ].*": "", r"^(1\.\d+)(beta|rc)(\d+)$": r"\1.0-\2.\3"},
    "Gentoo": {r"_(cvs|svn|git|hg)": "_p0_p"},  # Alpine's snapshots sort between a release and its first patch.
}
_START = ("introduced", "0")
_NO_LIMIT = ("limit", "*")


class RangeMatch(NamedTuple):
    """Whether a version is affected, or None if that is unknown, and the version that fixes it or ""."""

    is_affected: bool | None
    fixed_in: str = ""


class _Event(NamedTuple):
    kind: str
    text: str
    version: Any


class _Boundary(NamedTuple):
    version: Any
    events: dict[str, str]  # The text of the version, by the kind of each event at it.


@lru_cache(maxsize=100_000)
def parse_version(scheme: str, text: str) -> Any:
    """Return a value that can be compared with others of the scheme, or None if the version is invalid."""
    if len(text) > 256 or not re.search("[0-9]", text):  # Some schemes would accept words such as UNKNOWN.
        return None

    for pattern, replacement in _SUBSTITUTIONS.get(scheme, {}).items():
        text = re.sub(pattern, replacement, text)
    try:
        return getattr(versions, f"{scheme}Version")(text)
    except Exception:  # The parsers have no common type of error.
        return None


def evaluate(package: AffectedPackage, scheme: str, text: str) -> RangeMatch:
    """Evaluate a version against a package's ranges, and then against its list of versions.

    Comparing unusual versions can raise any exception.
    """
    are_ranges_conclusive = bool(package.ranges)
    for kind, events in package.ranges:
        range_scheme = "Semver" if kind == "SEMVER" and scheme != "Golang" else scheme
        match = _evaluate_range(events, range_scheme, text)
        if match.is_affected:
            return match
        if match.is_affected is None:
            are_ranges_conclusive = False

    if not are_ranges_conclusive and package.versions:
        version = parse_version(scheme, text)
        if version is not None:
            return RangeMatch(any(version == parse_version(scheme, listed) for listed in package.versions))

    if text in package.versions or text.removeprefix("v") in package.versions:
        return RangeMatch(is_affected=True)
    return RangeMatch(is_affected=False if are_ranges_conclusive else None)


def _evaluate_range(events: RangeEvents, scheme: str, text: str) -> RangeMatch:
    version = parse_version(scheme, text)
    boundaries = None if version is None else _boundaries(events, scheme)
    if boundaries is None:
        affects_all_versions = events == (_START,)
        return RangeMatch(is_affected=True if affects_all_versions else None)

    limits = [boundary.version for boundary in boundaries if "limit" in boundary.events]
    if limits and _NO_LIMIT not in events and not version < limits[-1]:
        return RangeMatch(is_affected=False)

    is_affected = _START in events
    for position, boundary in enumerate(boundaries):
        if version < boundary.version:
            return RangeMatch(is_affected, _first_fix(boundaries[position:]))

        starts = "introduced" in boundary.events
        ends = "fixed" in boundary.events or ("last_affected" in boundary.events and boundary.version < version)
        if starts != ends:  # An interval that starts where another ends, or an empty one, changes nothing.
            is_affected = starts
    return RangeMatch(is_affected)


def _first_fix(boundaries: list[_Boundary]) -> str:
    for boundary in boundaries:
        if "fixed" in boundary.events and "introduced" not in boundary.events:
            return boundary.events["fixed"]
    return ""


@lru_cache(maxsize=50_000)
def _boundaries(events: RangeEvents, scheme: str) -> list[_Boundary] | None:
    """Return the distinct finite versions in order, each with its events, or None if the range is invalid."""
    finite = [event for event in events if event not in (_START, _NO_LIMIT)]
    parsed = [_Event(kind, text, parse_version(scheme, text)) for kind, text in finite]
    if any(event.version is None for event in parsed) or "introduced" not in dict(events):
        return None

    parsed.sort(key=lambda event: event.version)
    boundaries = []
    for version, group in groupby(parsed, key=lambda event: event.version):
        boundaries.append(_Boundary(version, {event.kind: event.text for event in group}))
    return boundaries

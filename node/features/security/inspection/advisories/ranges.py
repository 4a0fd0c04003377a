"""The evaluation of a version against an advisory's ranges (https://ossf.github.io/osv-schema/#evaluation).

Versions are compared only with `<` and `==`, because `<=` compares Alpine versions as text in univers.
"""

import re
from functools import lru_cache
from itertools import groupby
from typing import Any, NamedTuple

from node.features.security.inspection.advisories.parts import AffectedPackage, RangeEvents

# These substitutions bring versions into a form that univers orders correctly.
_SUBSTITUTIONS = {
    "Semver": {r"\+.*": ""},
    "Pypi": {r"\+.*": ""},  # A local build, such as 2.6.0+cu124, has the vulnerabilities of its release.
    "Golang": {r"^go|[+ ].*": "", r"^(1\.\d+)(beta|rc)(\d+)$": r"\1.0-\2.\3"},
    "Gentoo": {
        r"_(cvs|svn|git|hg)": "_p0_p",  # Alpine's snapshots sort between a release and its first patch.
        r"(?<=\d)p(?=\d)": "p_p",  # Older packages have versions such as 1.9.5p2-r1 and 10.2.22.r0.
        r"(?<=\d)\.?r(?=\d+$)": "-r",
    },
    "Maven": {r"(?i)(?<![a-z])release(?![a-z])": "final"},
    "Composer": {r"^[vV]": ""},
}
# Unlike SemVer, Maven sorts 2.4.3-p1 after 2.4.3, as PHP does.
_MAVEN_SCHEMES = ("Maven", "Composer")
_LEGACY_WORDS = {"pre": "c", "preview": "c", "-": "final-", "rc": "c", "dev": "@"}
_START = ("introduced", "0")
_NO_LIMIT = ("limit", "*")


class RangeMatch(NamedTuple):
    """Whether a version is affected, or None if that is unknown, and the version that fixes it or ""."""

    is_affected: bool | None
    fixed_in: str = ""


class _PythonVersion(NamedTuple):
    """A version on PyPI. Those from before PEP 440 sort below all others, as in OSV, and `value` is then their key."""

    is_pep_440: bool
    value: Any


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
    from univers import maven, versions  # The CLI imports this module, and does not install univers.

    if len(text) > 256 or not re.search("[0-9]", text):  # Some schemes would accept words such as UNKNOWN.
        return None

    for pattern, replacement in _SUBSTITUTIONS.get(scheme, {}).items():
        text = re.sub(pattern, replacement, text)
    try:
        if scheme == "Pypi":
            return _parse_python_version(text)
        if scheme in _MAVEN_SCHEMES:
            return maven.Version(text)  # type: ignore[no-untyped-call]
        return getattr(versions, f"{scheme}Version")(text)
    except Exception:  # The parsers have no common type of error.
        return None


def _parse_python_version(text: str) -> _PythonVersion | None:
    from univers import versions

    try:
        return _PythonVersion(True, versions.PypiVersion(text))
    except ValueError:
        is_pattern = re.search(r"\.x$|[*<>=,$ ]", text)
        return None if is_pattern else _PythonVersion(False, _legacy_key(text))


def _legacy_key(text: str) -> tuple[str, ...]:
    """Return the sort key that setuptools used before PEP 440. A star makes a word sort below all numbers."""
    key: list[str] = []
    for token in [*re.findall(r"[0-9]+|[a-z]+|-|[^0-9a-z.-]+", text.lower()), "final"]:
        if token.isdigit():
            key.append(token.zfill(8))
            continue

        word = _LEGACY_WORDS.get(token, token)
        while word < "final" and key[-1:] == ["*final-"]:
            key.pop()
        while key[-1:] == ["0" * 8]:
            key.pop()
        key.append(f"*{word}")
    return tuple(key)


def is_order_doubtful(first: str, second: str) -> bool:
    """Return whether a Python version sorts below another only because it is from before PEP 440, as 2.0p1 and 1.0."""
    lower, higher = sorted((first, second), key=lambda text: parse_version("Pypi", text))
    is_mixed = parse_version("Pypi", lower).is_pep_440 != parse_version("Pypi", higher).is_pep_440
    return is_mixed and _legacy_key(lower) >= _legacy_key(higher)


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

    bounds = (bound for boundary in boundaries for bound in boundary.events.values())
    if scheme == "Pypi" and any(is_order_doubtful(text, bound) for bound in bounds):
        return RangeMatch(is_affected=None)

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

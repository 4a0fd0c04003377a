"""The package in a search: a name or a glob, and optionally a version or a range, such as `log4j*>=2.0,<2.15`."""

from __future__ import annotations

import re
from fnmatch import fnmatchcase
from typing import NamedTuple

from consensus.model.globs import CLASS_ADVICE, TEXT_CLASS, has_wildcard, without_classes
from node.errors import InvalidRequest, Problem
from node.features.security.inspection.advisories.parts import ECOSYSTEMS
from node.features.security.inspection.advisories.ranges import is_order_doubtful, parse_version
from node.features.security.scanning.suppression.products import normalize_name

MAX_WILDCARDS = 6
MAX_COMPARISONS = 6

_SCHEMES = {ecosystem.purl_type: ecosystem.scheme for ecosystem in ECOSYSTEMS.values()}
_OS_TYPES = {ecosystem.purl_type for ecosystem in ECOSYSTEMS.values() if ecosystem.distro}
_NAME = re.compile(rf"@?(?:[\w.:/+*?~ -]|{TEXT_CLASS})+")  # A leading @ belongs to an npm scope.
_COMPARISON = re.compile(r"\s*(<=|>=|==|!=|<|>|=|)\s*(\w[\w.:+~^!-]*)\s*")
_REPACKED = re.compile(r"[+~.](dfsg|ds|repack)[\d.]*$")  # Debian's suffix for a release from which it removed files.
# The results of `compare_versions` that each operator accepts.
_ACCEPTED_ORDERS = {"<": {-1}, "<=": {-1, 0}, "==": {0}, "!=": {-1, 1}, ">=": {0, 1}, ">": {1}}
_EXAMPLES = "Write it like log4j-core, log4j*, django@3.2, django<3.2.20 or log4j-core>=2.0,<2.15."


class _Comparison(NamedTuple):
    operator: str
    version: str


class PackageFilter(NamedTuple):
    """A normalized name or glob, and the comparisons that a version must all satisfy. The default accepts anything."""

    name: str = ""
    comparisons: tuple[_Comparison, ...] = ()

    @classmethod
    def parse(cls, text: str) -> PackageFilter:
        """Parse a user's text, or raise InvalidRequest."""
        text = text.strip()
        if not text:
            return cls()

        if text.lower().startswith("pkg:"):
            raise _invalid("give the package's name, and not its URL")

        match = _NAME.match(text)
        if match is None:
            raise _invalid("the package has no valid name")
        name = match[0].strip()
        if re.search(r" v?\d+\.[\d.]+\S*$", name):
            raise _invalid("put @ between the name and the version")
        if name.endswith("~"):
            raise _invalid("the operators are <, <=, ==, !=, >= and >")

        simplified = without_classes(name)
        if simplified.count("*") + simplified.count("?") > MAX_WILDCARDS:
            raise _invalid(f"a name can have at most {MAX_WILDCARDS} wildcards")
        if has_wildcard(name) and not re.search("[A-Za-z0-9]{2}", simplified):
            raise _invalid("a name with wildcards needs two letters or digits in a row")

        versions = text[match.end() :]
        if versions.startswith("["):
            raise _invalid(CLASS_ADVICE)
        return cls(normalize_name(name), _parse_comparisons(versions) if versions else ())

    @property
    def is_glob(self) -> bool:
        """Whether the name has wildcards."""
        return has_wildcard(self.name)

    @property
    def longest_word(self) -> str:
        """A text that is in the lowercase URL of every package with an accepted name."""
        return max(re.split("[^a-z0-9]", without_classes(self.name)), key=len)

    def accepts_name(self, name: str) -> bool:
        """Return whether the name matches, with or without its Maven group. A `*` also matches slashes."""
        full_name = normalize_name(name)
        without_maven_group = full_name.rpartition(":")[2]
        pattern = self.name.replace("[!", "[!/")  # A character class never matches a slash.
        return not pattern or fnmatchcase(full_name, pattern) or fnmatchcase(without_maven_group, pattern)

    def is_part_of(self, name: str) -> bool:
        """Return whether the name contains the one that is searched for, apart from wildcards at its ends."""
        return bool(self.name) and self.name.strip("*") in normalize_name(name)

    def accepts_version(self, package_type: str, version: str) -> bool | None:
        """Compare a version in the scheme of a type of package URL. Return None if that cannot decide it."""
        results = [_satisfies(package_type, version, comparison) for comparison in self.comparisons]
        if False in results:
            return False
        return None if None in results else True


def _invalid(reason: str) -> InvalidRequest:
    return InvalidRequest(Problem(f"{reason}. {_EXAMPLES}", "package"))


def _parse_comparisons(text: str) -> tuple[_Comparison, ...]:
    clauses = text.removeprefix("@").split(",")
    if len(clauses) > MAX_COMPARISONS:
        raise _invalid(f"a range can have at most {MAX_COMPARISONS} comparisons")

    comparisons = []
    for clause in clauses:
        match = _COMPARISON.fullmatch(clause)
        if match is None or (len(clauses) > 1 and not match[1]):
            raise _invalid(f"{clause[:60]!r} is not a version, or a comparison with one")

        operator = "==" if match[1] in ("", "=") else match[1]
        is_word = operator != "==" and not re.search("[0-9]", match[2])
        if is_word or match[2].lower().endswith(".x"):
            raise _invalid(f"{match[2][:60]!r} is not a version")
        comparisons.append(_Comparison(operator, match[2]))
    return tuple(comparisons)


def _satisfies(package_type: str, version: str, comparison: _Comparison) -> bool | None:
    if package_type in _OS_TYPES:
        version = _as_precise_as(version, comparison.version)

    order = compare_versions(package_type, version, comparison.version)
    if order is not None:
        return order in _ACCEPTED_ORDERS[comparison.operator]

    is_known = re.search("[0-9]", version) is not None
    if is_known and comparison.operator in ("==", "!="):  # The texts differ, which needs no scheme.
        return comparison.operator == "!="
    return None


def _as_precise_as(version: str, bound: str) -> str:
    """Remove the epoch and the distribution's revision unless the bound has them, so that 1:9.2-2 is below 9.8."""
    if ":" not in bound:
        version = version.split(":", 1)[-1]
    if "-" not in bound:
        version = version.rsplit("-", 1)[0]
        if not _REPACKED.search(bound):
            version = _REPACKED.sub("", version)
    return version


def compare_versions(package_type: str, version: str, bound: str) -> int | None:
    """Return -1, 0 or 1 if the version is below, at or above the bound, or None if they cannot be compared."""
    if version == bound:
        return 0
    scheme = _SCHEMES.get(package_type)
    if scheme is None:
        return None

    left = parse_version(scheme, version)
    right = parse_version(scheme, bound)
    if left is None or right is None:
        return None
    if scheme == "Pypi" and is_order_doubtful(version, bound):
        return None
    try:
        return int(right < left) - int(left < right)
    except Exception:  # Comparing unusual versions can raise any exception.
        return None

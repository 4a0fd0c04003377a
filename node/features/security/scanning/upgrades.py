"""The grouping of findings by the upgrade that fixes them."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import cmp_to_key, partial
from typing import NamedTuple

from msgspec.structs import replace

from node.features.security.scanning.findings import ScanFinding
from node.features.security.scanning.search.packages import compare_versions
from node.features.security.scanning.suppression.products import parse_package

_Key = tuple[str, str, bool]  # A package, its version, and whether the findings have a fix.


class Upgrade(NamedTuple):
    """Findings in one version of a package. `target` is the highest of their fixed versions, or "" without a fix."""

    package: str
    version: str
    target: str
    findings: list[ScanFinding]

    @property
    def title(self) -> str:
        """The upgrade in words."""
        if self.target:
            return f"Upgrade {self.package} from {self.version} to {self.target}"
        return f"No fix is known for {self.package} {self.version}"


def with_upgrades(findings: Sequence[ScanFinding]) -> tuple[ScanFinding, ...]:
    """Return the findings with `upgrade_to`. This compares versions, which only the server can do."""
    targets = {}
    for key, group in _groups(findings).items():
        compare = partial(_compare, parse_package(group[0].package_url).type)
        targets[key] = max((finding.fixed_in for finding in group), key=cmp_to_key(compare))
    return tuple(replace(finding, upgrade_to=targets[_key(finding)]) for finding in findings)


def group_by_upgrade(findings: Iterable[ScanFinding]) -> list[Upgrade]:
    """Group the ranked findings of a report. The groups are in the order of their first findings."""
    return [
        Upgrade(package, version, group[0].upgrade_to or group[0].fixed_in, group)
        for (package, version, _), group in _groups(findings).items()
    ]


def _groups(findings: Iterable[ScanFinding]) -> dict[_Key, list[ScanFinding]]:
    groups = defaultdict[_Key, list[ScanFinding]](list)
    for finding in findings:
        groups[_key(finding)].append(finding)
    return groups


def _key(finding: ScanFinding) -> _Key:
    return finding.package, finding.version, bool(finding.fixed_in)


def _compare(package_type: str, left: str, right: str) -> int:
    """Compare two versions in their scheme, or else by their numbers. An external scanner reports no scheme."""
    order = compare_versions(package_type, left, right)
    if order is not None:
        return order
    return 1 if _numbers(left) > _numbers(right) else -1


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall("[0-9]{1,18}", version)]

"""The grouping of findings by the upgrade that fixes them."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable
from functools import cmp_to_key, partial
from typing import NamedTuple

from node.features.security.scanning.report import ScanFinding
from node.features.security.scanning.search.packages import compare_versions
from node.features.security.scanning.suppression.products import parse_package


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


def group_by_upgrade(findings: Iterable[ScanFinding]) -> list[Upgrade]:
    """Group ranked findings. The groups are in the order of their first findings."""
    groups = defaultdict[tuple[str, str, bool], list[ScanFinding]](list)
    for finding in findings:
        groups[finding.package, finding.version, bool(finding.fixed_in)].append(finding)

    upgrades = []
    for (package, version, _), group in groups.items():
        compare = partial(_compare, parse_package(group[0].package_url).type)
        target = max((finding.fixed_in for finding in group), key=cmp_to_key(compare))
        upgrades.append(Upgrade(package, version, target, group))
    return upgrades


def _compare(package_type: str, left: str, right: str) -> int:
    """Compare two versions in their scheme, or else by their numbers. An external scanner reports no scheme."""
    order = compare_versions(package_type, left, right)
    if order is not None:
        return order
    return 1 if _numbers(left) > _numbers(right) else -1


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall("[0-9]{1,18}", version)]

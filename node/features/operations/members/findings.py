"""The type of what `meridian doctor` reports."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal, get_args

import msgspec

Severity = Literal["error", "warning", "hint"]


class Finding(msgspec.Struct, frozen=True):
    """A problem and its remedy. An error needs action now, a warning is a risk, and a hint is advice."""

    severity: Severity
    check: str
    problem: str
    fix: str

    def __str__(self) -> str:
        return f"{self.severity}: {self.check}: {self.problem}\n  {self.fix}"


def by_severity(findings: Iterable[Finding]) -> list[Finding]:
    """Return the errors, then the warnings and then the hints, without duplicates."""
    order = get_args(Severity)
    return sorted(dict.fromkeys(findings), key=lambda finding: order.index(finding.severity))

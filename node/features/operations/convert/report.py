"""The report of a conversion for the operator."""

from __future__ import annotations

from dataclasses import dataclass, field

OLD_RELEASE = "1.0.0rc1"
KEPT_SUFFIX = ".rc1"  # Of the copy of the old configuration file.
GUIDE = "docs/how-to/convert-from-rc1.md"


class ConversionRefused(Exception):
    """The data or the configuration cannot be converted. The message gives the remedy."""


@dataclass(frozen=True, slots=True)
class Report:
    """The findings about a state.

    Attributes:
        problems: The resources that cannot be converted, each with its remedy. The converted state lacks them.
        notes: The changes of names and of behavior.
    """

    problems: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

"""Sizes and durations as people write and read them, in flags, resource documents and the configuration."""

from __future__ import annotations

import re
from decimal import Decimal

_UNITS = ("B", "KiB", "MiB", "GiB", "TiB")
_MILLISECONDS = {"ms": 1, "s": 1000, "m": 60_000, "h": 3_600_000, "d": 86_400_000, "w": 604_800_000}
_SIZE_PREFIXES = "KMGTP"

# The units in which documents show a value, with their factors, in ascending order.
DURATION_FACTORS = {"s": 1, "m": 60, "h": 3600, "d": 86_400}
SIZE_FACTORS = {"B": 1, "KiB": 2**10, "MB": 10**6, "MiB": 2**20, "GB": 10**9, "GiB": 2**30, "TB": 10**12, "TiB": 2**40}

# JSON schemas publish these patterns, so they must also be valid in ECMAScript.
_NUMBER = r"[0-9]{1,20}(?:\.[0-9]{1,20})?"
_DURATION_PART = f"({_NUMBER}) ?(ms|s|m|h|d|w)"
DURATION_PATTERN = f"^(?:{_DURATION_PART} ?){{1,6}}$"
SIZE_PATTERN = f"^({_NUMBER}) ?(?:([k{_SIZE_PREFIXES}])(B|iB?)|B)?$"


def parse_duration(text: str) -> float:
    """Parse a duration such as `250ms`, `90s`, `1h30m`, `7d` or `2w` into seconds. A bare number means seconds.

    Raises:
        ValueError: the text is not a duration. The message is meant for the user.
    """
    if re.fullmatch(_NUMBER, text):
        return float(text)
    if not re.fullmatch(DURATION_PATTERN, text):
        raise ValueError(f"{text[:50]!r} is not a duration such as 250ms, 90s, 1h30m or 7d")

    parts = re.findall(_DURATION_PART, text)
    milliseconds = sum(Decimal(number) * _MILLISECONDS[unit] for number, unit in parts)
    return float(milliseconds / 1000)


def parse_size(text: str) -> int:
    """Parse a size such as `512KiB`, `1.5GiB` or `10GB` into bytes. A bare number means bytes.

    `GB` is 1000**3 bytes. `GiB` is 1024**3 bytes, and so is `Gi`, as in Kubernetes. The result is rounded down.

    Raises:
        ValueError: the text is not a size. The message is meant for the user.
    """
    match = re.fullmatch(SIZE_PATTERN, text)
    if match is None:
        raise ValueError(f"{text[:50]!r} is not a size such as 512KiB, 10GiB or 10GB")

    number, prefix, suffix = match.groups()
    size = Decimal(number)
    if prefix:
        base = 1000 if suffix == "B" else 1024
        size *= base ** (_SIZE_PREFIXES.index(prefix.upper()) + 1)
    if 0 < size < 1:  # Rounding would give 0, which often means "no limit".
        raise ValueError(f"{text!r} is less than one byte")
    return int(size)


def exact_duration(seconds: float) -> str:
    """Format a duration without rounding, such as `30d` or `0.5s`. This is the inverse of `parse_duration`."""
    return _in_largest_unit(seconds, DURATION_FACTORS)


def exact_size(count: float) -> str:
    """Format a byte count without rounding, such as `10GiB` or `1500B`. This is the inverse of `parse_size`."""
    return _in_largest_unit(count, SIZE_FACTORS)


def _in_largest_unit(value: float, factors: dict[str, int]) -> str:
    for symbol, factor in reversed(factors.items()):
        if value and value % factor == 0:
            return f"{int(value) // factor}{symbol}"

    number = Decimal(str(value)).normalize()
    smallest_unit = next(iter(factors))
    return f"{number:f}{smallest_unit}"


def format_size(count: float) -> str:
    """Format a byte count with a suitable binary unit."""
    for unit in _UNITS:
        if count < 1024 or unit == _UNITS[-1]:
            return f"{count:.0f} {unit}" if unit == "B" else f"{count:.1f} {unit}"
        count /= 1024
    raise AssertionError


def format_duration(seconds: float | None) -> str:
    """Format a duration with a suitable unit, or return "-" for None."""
    if seconds is None:
        return "-"
    if seconds < 60:
        return f"{seconds:.1f} s"

    if seconds < 3600:
        text = f"{seconds / 60:.1f} min"
    else:
        text = f"{seconds / 3600:.1f} h" if seconds < 2 * 86400 else f"{seconds / 86400:.1f} d"
    return text.replace(".0 ", " ")


def format_count(count: int, noun: str, plural: str = "") -> str:
    """Format a number of things, such as "1 tag" or "1,200 tags"."""
    return f"{count:,} {noun if count == 1 else plural or noun + 's'}"

"""The formats in which the CLI and the console show sizes and durations."""

from __future__ import annotations

_UNITS = ("B", "KiB", "MiB", "GiB", "TiB")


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
        return f"{seconds / 60:.1f} min"
    return f"{seconds / 3600:.1f} h" if seconds < 2 * 86400 else f"{seconds / 86400:.1f} d"


def format_count(count: int, noun: str, plural: str = "") -> str:
    """Format a number of things, such as "1 tag" or "1,200 tags"."""
    return f"{count:,} {noun if count == 1 else plural or noun + 's'}"

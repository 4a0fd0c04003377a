"""The syntax of durations and sizes."""

import pytest

from node.units import parse_duration, parse_size

DURATIONS = {"0": 0, "1.5": 1.5, "250ms": 0.25, "90s": 90, "1h30m": 5400, "1h 30m": 5400, "1.1h": 3960, "1w": 604_800}
SIZES = {"0": 0, "7B": 7, "1kB": 1000, "1.5KiB": 1536, "10GB": 10**10, "10 GiB": 10 * 2**30, "1Mi": 2**20}


@pytest.mark.parametrize(("text", "seconds"), DURATIONS.items())
def test_duration(text: str, seconds: float) -> None:
    assert parse_duration(text) == seconds


@pytest.mark.parametrize("text", ["", "s", "-1s", "1h30", "5M", "1y", "nan", "inf", "1s\n", "9" * 400, "1GiB"])
def test_invalid_duration(text: str) -> None:
    with pytest.raises(ValueError, match="is not a duration such as"):
        parse_duration(text)


@pytest.mark.parametrize(("text", "size_bytes"), SIZES.items())
def test_size(text: str, size_bytes: int) -> None:
    assert parse_size(text) == size_bytes


@pytest.mark.parametrize("text", ["", "GiB", "-1", "10G", "10Gb", "5m", "1B\n", "0.5"])
def test_invalid_size(text: str) -> None:
    with pytest.raises(ValueError, match=r"is not a size such as|less than one byte"):
        parse_size(text)

"""Tests of the value types and argument parsers that commands share."""

import click
import pytest

from node.client.options import Duration, Size, parse_time


def test_duration_takes_units_or_a_bare_number() -> None:
    assert [Duration()(text) for text in ("0", "1.5", "250ms", "1h30m")] == [0, 1.5, 0.25, 5400]
    assert [Duration(unit="ms")(text) for text in ("40", "0.3", "40ms", "1s")] == [40, 0.3, 40, 1000]
    assert repr(Duration(whole=True)("1.5m")) == "90"


@pytest.mark.parametrize("text", ["", "-1", "nan", "soon", "0", "61m", "1.5s"])
def test_duration_rejects_malformed_fractional_and_out_of_range_values(text: str) -> None:
    with pytest.raises(click.BadParameter):
        Duration("1s", "1h", whole=True)(text)


def test_size_takes_units_or_a_bare_number() -> None:
    assert [Size()(text) for text in ("7", "2KiB", "1GB")] == [7, 2048, 10**9]
    with pytest.raises(click.BadParameter, match="at least 1MB"):
        Size("1MB")("1000")


def test_bare_number_is_not_a_time() -> None:
    with pytest.raises(click.BadParameter):
        parse_time(None, None, "20260131")

"""Tests the checks on stale reads, which a partitioned region serves."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from chaos.checkers.operations import Operation
from chaos.checkers.suite import check_history
from tests.support.histories import get, page, put

pytestmark = pytest.mark.e2e

WRITES = [put(1, 0, 1, 1), put(2, 2, 3, 2), put(3, 4, 5, 3)]


def stale_get(number: int, start: float, value: int | None, index: int, **fields: object) -> Operation:
    return get(number, start, start + 0.5, value, **({"stale": 100, "index": index} | fields))


@pytest.mark.parametrize(
    "reads",
    [
        [stale_get(10, 10, 1, 5), stale_get(11, 11, 1, 5), stale_get(12, 12, 2, 6)],
        [stale_get(10, 10, 2, 6), stale_get(11, 10.2, 1, 5)],  # The reads are concurrent.
        [stale_get(10, 10, 2, 6), stale_get(11, 11, 1, 5, region="us")],  # The reads go to different nodes.
        [stale_get(10, 10, None, 4), page(11, 11, 12, "", stale=100, index=4)],
        [stale_get(10, 10, 3, 9, stale=4)],
    ],
)
def test_valid_stale_reads_are_accepted(reads: list[Operation]) -> None:
    assert check_history([*WRITES, *reads]) == []


@pytest.mark.parametrize(
    ("anomaly", "reads"),
    [
        ("non-monotonic-read", [stale_get(10, 10, 2, 6), stale_get(11, 11, 1, 5)]),
        ("non-monotonic-read", [page(10, 10, 11, "a", stale=100, index=6), stale_get(11, 12, 1, 5)]),
        ("inconsistent-prefix", [stale_get(10, 10, 1, 5), stale_get(11, 10, 2, 5, region="us")]),
        ("inconsistent-prefix", [stale_get(10, 10, 2, 5), stale_get(11, 10, 1, 6, region="us")]),
        (
            "inconsistent-prefix",
            [stale_get(10, 10, None, 5), stale_get(11, 11, 1, 6), stale_get(12, 12, None, 7), stale_get(13, 13, 1, 8)],
        ),
        ("stale-read", [stale_get(10, 10, 2, 6, stale=4)]),
    ],
)
def test_invalid_stale_reads_report_expected_anomaly(anomaly: str, reads: list[Operation]) -> None:
    assert anomaly in {finding.anomaly for finding in check_history([*WRITES, *reads])}


@pytest.mark.parametrize("read", [stale_get(2, 2, 1, 5), page(2, 2, 2.5, "a", stale=100, index=5)], ids=["tag", "list"])
def test_stale_read_may_be_ahead_only_until_the_write_is_acknowledged(read: Operation) -> None:
    missing, much_later = get(3, 3, 3.5, None), get(3, 20, 21, None)
    for end in (4, None):
        assert not check_history([put(1, 1, end, 1), read, missing])
        assert check_history([put(1, 1, end, 1), replace(read, stale=None, index=None), missing])
        assert check_history([put(1, 1, end, 1), read, much_later])
        assert check_history([put(1, 2.6, end, 1), read])
    assert check_history([put(1, 1, 2.9, 1), read, missing])

"""Tests for the way that `bench.transfers.limits` evaluates and formats its measurements."""

from bench.transfers.limits import LimitResult, format_section, rates_per_window

FAST, SLOW = [0.2] * 20, [0.2] * 18 + [4.0] * 2


def test_rate_is_computed_for_every_sliding_window() -> None:
    samples = [(second / 4, 1000 * max(0, second - 40)) for second in range(100)]
    rates = rates_per_window(samples)
    assert rates[0] == 0
    assert max(rates) == 4000
    assert len(rates) == 60


def test_goal_requires_no_overshoot_and_little_added_latency() -> None:
    assert LimitResult(1000, [900.0, 1049.0], FAST, [0.25] * 20).goal_met
    assert not LimitResult(1000, [900.0, 1051.0], FAST, FAST).goal_met
    assert not LimitResult(1000, [1000.0], FAST, SLOW).goal_met
    assert not LimitResult(0, [1000.0], FAST, SLOW).goal_met
    assert not LimitResult(1000, [1000.0], FAST, [0.31] * 20).goal_met


def test_section_has_one_row_per_limit() -> None:
    page = format_section([LimitResult(2_500_000, [2.5e6], FAST, SLOW), LimitResult(0, [2e7], FAST, FAST)])
    assert "| 20 | 20.0 | 20.0 | **1.000** | 200 | 200 | 200 | 4000 | **+0** | **+3800** | **no** |" in page
    assert "| none | 160.0 | 160.0 |  | 200 | 200 | 200 | 200 | **+0** | **+0** | yes |" in page

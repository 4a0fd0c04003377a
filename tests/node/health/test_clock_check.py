"""Tests for the check of the clock."""

from __future__ import annotations

import pytest

from consensus.system import clock
from node.health.clock_check import ClockCheck


@pytest.mark.parametrize(
    ("skew_seconds", "state", "cause"),
    [
        (2, "ok", ""),
        (120, "warning", "120 s ahead of"),
        (-600, "failed", "600 s behind"),
        (8640000, "failed", "100 d"),
    ],
)
def test_clock_is_compared_with_the_majority(skew_seconds: int, state: str, cause: str) -> None:
    outcome = ClockCheck(lambda: clock.wall_ms() - 1000 * skew_seconds).outcome()
    assert outcome.state == state
    assert cause in outcome.cause


def test_standalone_node_warns_of_a_jump_until_it_is_undone(monkeypatch: pytest.MonkeyPatch) -> None:
    check = ClockCheck(lambda: None)
    real_ms = clock.wall_ms
    with monkeypatch.context() as jumped:
        jumped.setattr(clock, "wall_ms", lambda: real_ms() - 7_200_000)
        assert "jumped back by 2 h" in check.outcome().cause
    assert check.outcome().state == "ok"

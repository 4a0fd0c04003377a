"""A late event loop shortens the hold, so that a client gets its response before it gives up."""

import pytest

from consensus.system import hold
from tests.support.virtual_time import on_virtual_time


@pytest.mark.parametrize(("delay_seconds", "expected_seconds"), [(0.5, 20.0), (1.0, 15.0), (4.0, 10.0)])
@on_virtual_time
async def test_hold_leaves_time_for_the_response(delay_seconds, expected_seconds, monkeypatch):
    monkeypatch.setattr(hold._LoopDelay, "seconds", 0.0)
    hold.start_hold()

    hold.record_loop_delay(delay_seconds)
    assert hold.remaining_hold() == expected_seconds

    for _ in range(60):
        hold.record_loop_delay(0.0)
    assert hold.remaining_hold() == pytest.approx(20.0, abs=0.01)

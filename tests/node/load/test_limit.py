"""The limit on uploads, and the backlogs that hold them."""

import asyncio
from contextlib import ExitStack

import pytest

from consensus.system import backlog
from consensus.system.backlog import Backlog
from node.load import limit
from node.load.limit import UploadLimit
from tests.support.virtual_time import on_virtual_time

LATE = 10 * limit.MAX_DELAY_SECONDS


def after_steps(uploads, start, steps, delay_seconds, *, gateways=2, is_reached=True):
    for step in range(steps):
        uploads.adjust(start + step * 2 * limit.STEP_SECONDS, delay_seconds, gateways, is_reached=is_reached)
    return uploads.value


@pytest.mark.parametrize(
    ("delay_seconds", "gateways", "is_reached", "expected"),
    [(0.0, 2, True, 1024), (0.0, 2, False, 6), (LATE, 2, False, 6), (LATE, 1, True, 2), (LATE, 16, True, 16)],
)
def test_limit_follows_the_delay_while_it_is_reached(delay_seconds, gateways, is_reached, expected):
    assert after_steps(UploadLimit(), 0, 50, delay_seconds, gateways=gateways, is_reached=is_reached) == expected


def test_many_reports_at_once_are_one_step():
    uploads = UploadLimit()
    for _ in range(100):
        uploads.adjust(0, 0.0, 2, is_reached=True)
    assert uploads.value == 7


def test_next_burst_does_not_meet_the_limit_of_an_earlier_one():
    uploads = UploadLimit()
    assert after_steps(uploads, 0, 50, 0.0) == 1024
    assert after_steps(uploads, 60, 1, 0.0, is_reached=False) == 6


@on_virtual_time
async def test_backlog_is_full_when_it_holds_more_than_was_recently_done():
    copies = Backlog()
    with ExitStack() as open_items:
        for _ in range(backlog.MIN_ITEMS):
            open_items.enter_context(copies.item())
        assert not copies.is_full()
        open_items.enter_context(copies.item())
        assert copies.is_full()

        for _ in range(backlog.MIN_ITEMS + 1):
            with copies.item():
                pass
        assert not copies.is_full()
        await asyncio.sleep(backlog.DRAIN_SECONDS + 0.1)
        assert copies.is_full()
        await asyncio.sleep(backlog.MAX_COUNTED_SECONDS)
        assert not copies.is_full()

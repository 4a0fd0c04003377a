"""A gateway repeats its requests for copies less often while many of them are waiting."""

import asyncio
from unittest.mock import Mock

import pytest

from node.registry.durability import targets
from node.registry.durability.waiting_push import WaitingPush
from node.registry.policy import PushWait


@pytest.mark.parametrize(("waiting", "seconds"), [(0, 1.0), (8, 1.0), (16, 2.0), (200, 3.5)])
async def test_requests_for_copies_wait_longer_under_a_backlog(monkeypatch, waiting, seconds) -> None:
    responded = asyncio.Event()
    monkeypatch.setattr(targets, "request_copies", lambda *_: responded.wait())
    push_targets = targets.PushTargets(Mock())
    polls = [asyncio.create_task(push_targets.poll(Mock(), Mock())) for _ in range(waiting)]
    await asyncio.sleep(0)

    wait = Mock(PushWait, is_required=False, deadline_seconds=15)
    push = WaitingPush(Mock(), push_targets, Mock(), wait, {})
    assert push._poll_seconds == seconds

    responded.set()
    await asyncio.gather(*polls)
    assert push_targets.poll_seconds == 1.0

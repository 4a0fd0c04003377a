"""The controller of an unused feature makes no queries between fallback timers, even while images are pushed."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from consensus.state.read.view import ReadTxn
from node.features.loaded import CONTROLLERS
from node.metadata import watch
from node.metadata.watch import FALLBACK_SECONDS, Subscription
from tests.support.gateway.controllers import MEMBER_SETTINGS, controller_context, in_background
from tests.support.management import managed_node

SHORT_SECONDS = 0.005

# The controllers that have work in every cluster, without any configuration.
ALWAYS_IN_USE = {
    "anomalies": "examines the audit files of all members",
    "blob-safety": "copies every pushed blob",
    "blob-report": "counts the copies of every pushed blob",
    "certificate-renewal": "checks the member's certificate files",
    "hash-comparison": "compares the log with those of the other members",
    "quotas": "reports how close projects are to the built-in limits, which every cluster has",
    "write-intents": "ends the intent that every push opens",
}


@pytest.fixture
def fast_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make every timer that is shorter than the fallback timer fire almost at once, and the others never."""
    sleep = asyncio.sleep
    wait = Subscription.wait

    def scaled(seconds: float) -> float:
        return min(seconds, SHORT_SECONDS) if seconds < FALLBACK_SECONDS else 3600

    monkeypatch.setattr(watch, "FALLBACK_SECONDS", 3600)
    monkeypatch.setattr(asyncio, "sleep", lambda seconds, result=None: sleep(scaled(seconds), result))
    monkeypatch.setattr(Subscription, "wait", lambda self, seconds=3600: wait(self, scaled(seconds)))


async def let_timers_fire() -> None:
    for _ in range(40):
        await asyncio.sleep(SHORT_SECONDS)


@pytest.mark.usefixtures("fast_timers")
@pytest.mark.parametrize("cluster", [{}, MEMBER_SETTINGS], ids=["standalone", "member"])
async def test_unused_features_make_no_queries(data_dir: Path, cluster: dict[str, Any]) -> None:
    assert ALWAYS_IN_USE.keys() <= {controller.name for controller in CONTROLLERS}
    queries = Counter[str]()
    async with managed_node(data_dir, cluster=cluster) as api, AsyncExitStack() as stack:

        async def read(name: str, query: Callable[[ReadTxn], Any]) -> Any:
            queries[name] += 1
            return await api.services.read(query)

        async def queries_during_push(tag: str) -> dict[str, int]:
            queries.clear()
            await api.node.push_image("team/app", tag)
            await let_timers_fire()
            return dict(queries)

        for controller in CONTROLLERS:
            if controller.name not in ALWAYS_IN_USE:
                context = replace(controller_context(api, controller.name), read_local=partial(read, controller.name))
                context.store_guard.is_bound.set()
                await stack.enter_async_context(in_background(controller.run(context)))

        assert await queries_during_push("start")
        # The first rounds take longer on a busy machine. A controller that polls makes queries during every push.
        for attempt in range(10):
            if not await queries_during_push(f"v{attempt}"):
                break
        assert not queries

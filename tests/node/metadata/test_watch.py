"""A subscription is woken by its own topics, also by changes between two waits, and at a limited rate."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from consensus.errors import LogUnavailable
from consensus.proposer import Proposer
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.management.events import EventsOfType
from node.metadata.progress import Progress
from node.metadata.watch import ANY_WRITE, StateWatch, Topic
from tests.support.gateway.controllers import in_background, watching
from tests.support.registries import standalone_replica
from tests.support.waiting import until


@dataclass
class Node:
    watch: StateWatch
    proposer: Proposer

    async def write(self, kind: str, name: str = "a", spec: bytes | None = b"{}") -> None:
        await self.proposer.propose(WriteResources((ResourceWrite(kind, name, spec),)))


class FailingServer:
    async def next_progress(self, seen: Progress | None, *, resources_only: bool = False) -> Progress:
        raise LogUnavailable("no response")


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    monkeypatch.setattr("node.metadata.watch.FALLBACK_SECONDS", 3600)
    async with standalone_replica(tmp_path) as (replica, _), watching(replica, tmp_path / "state") as watch:
        yield Node(watch, Proposer(replica, "test"))


@pytest.mark.parametrize("topic", ["Toy", EventsOfType("*.deleted")], ids=["kind", "events"])
async def test_only_a_change_to_the_topic_wakes(node: Node, topic: Topic) -> None:
    await node.write("Toy")
    changes = node.watch.subscribe(topic)
    async with in_background(changes.wait()) as waiting, in_background(node.watch.subscribe("Other").wait()) as other:
        await node.write("Other")
        await until(other.done)
        assert not changes.has_changed.is_set()
        assert not waiting.done()

        await node.write("Toy", spec=None)
        await until(waiting.done)


async def test_process_that_waits_only_for_resources_is_not_woken_by_other_writes(node, monkeypatch):
    monkeypatch.setattr("node.metadata.service.seconds_to_tick", lambda _: 3600)
    await node.write("Toy")
    server = node.watch._source
    calls = AsyncMock(wraps=server.next_progress)
    monkeypatch.setattr(server, "next_progress", calls)

    async with in_background(node.watch.subscribe("Toy").wait()) as for_toy:
        await until(lambda: calls.call_count == 2)
        for number in range(20):
            await server.register(f"proposer-{number}")
        assert calls.call_count == 2

        async with in_background(node.watch.subscribe(ANY_WRITE).wait()) as for_any_write:
            await server.register("another")
            await until(for_any_write.done)
        assert not for_toy.done()
        await node.write("Toy", spec=None)
        await until(for_toy.done)


async def test_change_while_the_subscriber_is_busy_ends_its_next_wait(node: Node) -> None:
    changes = node.watch.subscribe("Toy")
    async with in_background(node.watch.subscribe("Other").wait()):  # This keeps the watch following the server.
        await asyncio.gather(node.watch.subscribe("Toy").wait(), node.write("Toy"))
        async with in_background(changes.wait()) as waiting:
            await until(waiting.done)


async def test_burst_of_writes_is_coalesced_and_the_last_one_is_seen(node: Node) -> None:
    node.watch.calm_interval_seconds = 0.2
    changes = node.watch.subscribe(ANY_WRITE)
    rounds: list[object] = []

    async def follow() -> None:
        async for _ in changes:
            rounds.append(changes.seen)
            await asyncio.sleep(0.01)  # More writes arrive during the work.

    started_at = clock.monotonic()
    async with in_background(follow()):
        for number in range(100):
            await node.write("Toy", str(number))
        await until(lambda: rounds[-1] == node.watch.versions([ANY_WRITE]))
    assert len(rounds) <= 3 + (clock.monotonic() - started_at) / node.watch.interval_seconds


async def test_timers_and_explicit_wake_ups_end_a_wait(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    node.watch.calm_interval_seconds = 3600
    changes = node.watch.subscribe("Toy")
    await changes.wait(0.001)

    changes.wake()
    await changes.wait()

    monkeypatch.setattr("node.metadata.watch.FALLBACK_SECONDS", 0.001)
    await changes.wait()


async def test_failing_topic_raises_only_in_its_own_task(node: Node) -> None:
    def fail_after_change(txn: ReadTxn) -> None:
        if txn.kind_mod_index("Toy"):
            raise LookupError

    waits = [node.watch.subscribe(fail_after_change).wait(), node.watch.subscribe("Toy").wait()]
    failed, woken, _ = await asyncio.gather(*waits, node.write("Toy"), return_exceptions=True)
    assert isinstance(failed, LookupError)
    assert woken is None


async def test_change_that_a_failed_server_did_not_report_wakes(node: Node, tmp_path: Path) -> None:
    watch = StateWatch(FailingServer(), tmp_path / "state", 0.002)
    async with aclosing(watch), in_background(watch.subscribe("Toy").wait()) as waiting:
        await node.write("Toy")
        await until(waiting.done)


async def test_watch_stops_following_when_no_task_waits(node: Node) -> None:
    assert node.watch._follower is None
    await asyncio.gather(node.watch.subscribe("Toy").wait(), node.write("Toy"))
    await until(lambda: node.watch._follower and node.watch._follower.done())

"""Controllers run only on the leader, restart after errors, and continue from the cursor that is saved in the log."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, cast

import pytest

from consensus.errors import LogUnavailable
from consensus.model.resource_index import StoredResource
from consensus.state.commands.events import SaveCursor, TrimEvents
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.events import controller_cursor
from node.management import controllers
from node.management.controllers import Controller, ControllerContext, run_controllers
from node.metadata import jobs, watch
from node.metadata.progress import LeaderStatus
from node.metadata.rpc import MetadataClient
from node.metadata.watch import StateWatch
from tests.support.gateway.controllers import (
    LEADING,
    MEMBER_SETTINGS,
    WATCH_INTERVAL_SECONDS,
    FakeMetadata,
    controller_context,
    in_background,
)
from tests.support.management import ManagedNode, document, managed_node
from tests.support.sleeps import replace_sleep
from tests.support.toy_kinds import HOOK, NEXT_VERSION, TOY, Hook, raise_to_next_version
from tests.support.waiting import until


@dataclass
class Job:
    """A controller that records when it starts and stops, and the resource names in the events that it handles."""

    calls: list[str] = field(default_factory=list)
    seen: list[str] = field(default_factory=list)
    fail_once_at: str = ""

    async def __call__(self, context: ControllerContext) -> None:
        self.calls.append("start")
        try:
            async for batch in context.events("resource.applied", limit=2):
                for event in batch.events:
                    self.seen.append(event.resource.removeprefix("Toy/"))
                    if self.seen[-1] == self.fail_once_at:
                        self.fail_once_at = ""
                        raise RuntimeError("a bug")
        finally:
            self.calls.append("stop")


@pytest.fixture
async def api(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ManagedNode]:
    monkeypatch.setattr(watch, "FALLBACK_SECONDS", 3600)
    monkeypatch.setattr(jobs, "MIN_RESTART_SECONDS", 0.002)
    async with managed_node(data_dir, kinds=[TOY, HOOK], cluster=MEMBER_SETTINGS) as api:
        yield api


def context_of(api: ManagedNode, metadata: FakeMetadata) -> ControllerContext:
    return replace(controller_context(api), metadata=cast(MetadataClient, metadata))


@asynccontextmanager
async def running(api: ManagedNode, *to_run: Controller, **status: Any) -> AsyncIterator[FakeMetadata]:
    metadata = FakeMetadata(replace(LEADING, **status))
    state_watch = StateWatch(metadata, api.services.config.data / "state", WATCH_INTERVAL_SECONDS)
    context = replace(context_of(api, metadata), state_watch=state_watch)
    async with aclosing(state_watch), in_background(run_controllers(to_run, context)):
        yield metadata


async def create(api: ManagedNode, names: str) -> None:
    await api.apply(*(document("Toy", name) for name in names))


def saved_cursor(api: ManagedNode) -> int | None:
    return api.services.state.read_blocking(lambda txn: controller_cursor(txn, "job"))


@pytest.mark.parametrize("status", [{"leader": "us-1"}, {"leader": None}, {"caught_up": False}], ids=str)
async def test_controller_starts_only_on_a_leader_that_has_caught_up(api: ManagedNode, status: dict[str, Any]) -> None:
    job = Job()
    async with running(api, Controller("job", job), **status) as metadata:
        await metadata.wait_for_polls()
        assert job.calls == []
        metadata.current = LEADING
        await until(lambda: job.calls)
        await metadata.wait_for_polls()
        assert (job.calls, metadata.syncs) == (["start"], 1)
    assert job.calls == ["start", "stop"]


async def test_standalone_node_runs_controllers_without_a_leader(data_dir: Path) -> None:
    job = Job()
    async with managed_node(data_dir) as api, running(api, Controller("job", job), leader=None):
        await until(lambda: job.calls)


@pytest.mark.parametrize("status", [replace(LEADING, leader="us-1"), replace(LEADING, caught_up=False), None])
async def test_controller_is_cancelled_when_leadership_is_lost(api: ManagedNode, status: LeaderStatus | None) -> None:
    job = Job()
    async with running(api, Controller("job", job)) as metadata:
        await until(lambda: job.calls)
        metadata.current = status
        await metadata.wait_for_polls()
        assert job.calls == ["start", "stop"]
        metadata.current = LEADING
        await until(lambda: job.calls == ["start", "stop", "start"])


async def test_controller_that_returns_runs_again_only_in_a_new_term(api: ManagedNode) -> None:
    names: list[tuple[str, tuple[str, ...]]] = []

    async def run_once(context: ControllerContext) -> None:
        names.append((context.name, tuple(controller.name for controller in context.controllers)))

    async with running(api, Controller("once", run_once), Controller("job", Job())) as metadata:
        await metadata.wait_for_polls()
        assert names == [("once", ("once", "job"))]
        metadata.current = replace(LEADING, term=3)
        await until(lambda: len(names) == 2)


async def test_failed_controller_repeats_its_batch_and_does_not_disturb_others(
    api: ManagedNode, caplog: pytest.LogCaptureFixture
) -> None:
    await create(api, "abcde")
    job, other = Job(fail_once_at="d"), Job()
    async with running(api, Controller("job", job), Controller("other", other)):
        await until(lambda: "e" in job.seen and "e" in other.seen)
        assert ("".join(job.seen), job.calls) == ("abcdcde", ["start", "stop", "start"])
        assert ("".join(other.seen), other.calls) == ("abcde", ["start"])
    failures = [vars(record) for record in caplog.records if record.message == "controller_failed"]
    assert [(each["controller"], each["reason"]) for each in failures] == [("job", "RuntimeError('a bug')")]


async def test_restart_delay_doubles_up_to_a_limit(api: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    delays: list[float] = []

    async def skip_delay(seconds: float) -> None:
        delays.append(seconds)
        await asyncio.sleep(0.001)

    async def fail(_: ControllerContext) -> None:
        raise LogUnavailable("no quorum")

    monkeypatch.setattr(jobs, "MIN_RESTART_SECONDS", 10)
    replace_sleep(monkeypatch, jobs, skip_delay)
    async with running(api, Controller("job", fail)):
        await until(lambda: len(delays) >= 5)
    assert delays[:5] == [10, 20, 40, 60, 60]


async def test_next_leader_continues_from_the_saved_cursor(api: ManagedNode) -> None:
    first, second = Job(), Job()
    await create(api, "a")
    async with running(api, Controller("job", first)):
        await create(api, "b")
        await until(lambda: saved_cursor(api) == 2)
    await create(api, "cd")
    async with running(api, Controller("job", second)):
        await until(lambda: saved_cursor(api) == 4)
    assert (first.seen, second.seen) == (["a", "b"], ["c", "d"])


async def test_cursor_passes_events_of_other_types_and_an_idle_controller_writes_nothing(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(controllers, "IDLE_SAVE_SECONDS", 0)
    monkeypatch.setattr(watch, "FALLBACK_SECONDS", 0.002)
    job = Job()
    async with running(api, Controller("job", job)) as metadata:
        await api.node.push_image("team/app", "v1")
        await until(lambda: saved_cursor(api) == 2)
        applied = api.services.state.applied()
        await metadata.wait_for_polls()
        assert (job.seen, api.services.state.applied()) == ([], applied)


async def test_cursor_keeps_up_with_many_events_of_other_types(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(controllers, "IDLE_SAVE_SECONDS", 0)
    await create(api, "ab")
    async with running(api, Controller("job", Job())):
        await until(lambda: saved_cursor(api) == 2)
        await api.node.push_image("team/app", "v1")
        await until(lambda: saved_cursor(api) == 4)


async def test_controller_skips_events_that_have_been_trimmed(api: ManagedNode) -> None:
    await create(api, "abcd")
    for command in (SaveCursor("job", 1), TrimEvents(3, 0)):
        await api.services.proposer.propose(command)
    job = Job()
    async with running(api, Controller("job", job)):
        await until(lambda: saved_cursor(api) == 4)
        assert (job.seen, job.calls) == (["d"], ["start"])


async def test_controller_waits_for_its_cluster_version(api: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    job = Job()
    async with running(api, Controller("job", job, since=NEXT_VERSION)) as metadata:
        await metadata.wait_for_polls()
        assert job.calls == []
        await raise_to_next_version(api.services.proposer, monkeypatch)
        await until(lambda: job.calls)


async def test_controller_is_the_actor_of_its_commands(api: ManagedNode) -> None:
    async def write(context: ControllerContext) -> None:
        await context.propose_or_raise(WriteResources((ResourceWrite("Toy", "a", b"{}"),)))

    async with running(api, Controller("job", write)):
        await until(lambda: api.items("/events"))
    assert [event["actor"] for event in await api.items("/events")] == ["system:job"]


async def test_periodic_work_waits_for_acknowledged_writes_each_time(api: ManagedNode) -> None:
    metadata = FakeMetadata()
    rounds = context_of(api, metadata).every(0)
    for count in (1, 2):
        await anext(rounds)
        assert metadata.syncs == count


async def test_controller_reads_resources_with_their_secrets(api: ManagedNode) -> None:
    await api.apply(document("Hook", "a", {"url": "x", "token": "secret"}), document("Hook", "b", {"url": "y"}))
    assert await context_of(api, FakeMetadata()).resources(HOOK) == {"a": Hook("x", "secret"), "b": Hook("y")}
    assert api.services.state.read_blocking(lambda txn: HOOK.get(txn, "a")) == Hook("x")


async def test_controller_with_its_own_cursor_learns_what_it_missed_and_saves_nothing(api: ManagedNode) -> None:
    await create(api, "abcde")
    await api.services.proposer.propose(TrimEvents(3, 0))
    batches = controller_context(api, "job").events(cursor=1, limit=1)

    first = await anext(batches)
    second = await anext(batches)
    assert ([*first.missed], first.events[0].resource) == ([2, 3], "Toy/d")
    assert ([*second.missed], second.events[0].resource) == ([], "Toy/e")
    assert saved_cursor(api) is None


async def test_for_each_keeps_one_call_per_resource(api: ManagedNode) -> None:
    calls: dict[str, list[str]] = {"changed": [], "failing": [], "steady": []}

    async def run(stored: StoredResource) -> None:
        calls[stored.name].append("start")
        try:
            if stored.name == "failing":
                raise LogUnavailable("no quorum")
            await asyncio.Future()
        finally:
            await asyncio.sleep(0.01)
            calls[stored.name].append("stop")

    async with in_background(controller_context(api).for_each(HOOK, run)):
        await api.apply(*(document("Hook", name, {"url": "x"}) for name in calls))
        await until(lambda: calls["failing"].count("start") > 1)

        await api.apply(document("Hook", "changed", {"url": "y"}))
        await until(lambda: calls["changed"] == ["start", "stop", "start"])

        (await api.client.delete("/resources/Hook/changed")).raise_for_status()
        await until(lambda: calls["changed"] == ["start", "stop"] * 2)
        assert calls["steady"] == ["start"]

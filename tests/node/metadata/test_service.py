"""The metadata service: the caught-up flag, waits for stability, quorum loss and command metrics."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest
from prometheus_client import REGISTRY

from consensus.db import files
from consensus.errors import LogBusy, LogPartitioned, LogUnavailable
from consensus.log.port import LogStatus
from consensus.log.standalone import StandaloneLog
from consensus.replica import Replica
from consensus.state.commands.base import Actor
from consensus.state.commands.codec import COMMAND_TYPES, command_name
from consensus.state.machine import StateMachine
from consensus.system import clock
from node.metadata import service as module
from node.metadata.service import MetadataService
from tests.support.consensus.commands import record
from tests.support.waiting import until


class ControllableLog(StandaloneLog):
    """A log that can simulate a missing leader or a lost quorum, and counts read-index requests."""

    leaderless = False
    quorum = True
    read_index_calls = 0

    async def read_index(self) -> int:
        self.read_index_calls += 1
        if self.leaderless:
            raise LogUnavailable("no leader is known")
        return await super().read_index()

    @property
    def status(self) -> LogStatus:
        status = replace(super().status, quorum=self.quorum)
        return replace(status, leader=None, is_leader=False) if self.leaderless else status


@asynccontextmanager
async def open_replica(directory: Path) -> AsyncIterator[tuple[ControllableLog, Replica]]:
    log, state = ControllableLog.open(directory / "wal"), StateMachine.open(directory / "state", "c" * 32)
    try:
        async with Replica.open(log, state) as replica:
            yield log, replica
    finally:
        await log.close()
        state.close()


async def test_ready_is_reported_once_when_first_caught_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "CHECK_SECONDS", 0.01)
    async with open_replica(tmp_path) as (log, replica):
        log.leaderless = True
        service = MetadataService(replica)
        reports: list[bool] = []
        reported = asyncio.Event()

        def report() -> None:
            reports.append(service.caught_up)
            reported.set()

        async with service.track_caught_up(report):
            await until(lambda: log.read_index_calls >= 3)
            assert (reports, service.caught_up) == ([], False)
            log.leaderless = False
            await reported.wait()
            before = log.read_index_calls
            await until(lambda: log.read_index_calls >= before + 2)
        assert reports == [True]


async def test_caught_up_flag_expires_without_confirmation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "CAUGHT_UP_TTL_SECONDS", 0.05)
    monkeypatch.setattr(module, "CHECK_SECONDS", 0.01)
    async with open_replica(tmp_path) as (log, replica):
        service = MetadataService(replica)
        reported = asyncio.Event()
        async with service.track_caught_up(reported.set):
            await reported.wait()
            log.leaderless = True
            await until(lambda: not service.caught_up)
            log.leaderless = False
            await until(lambda: service.caught_up)


async def test_size_of_the_state_is_published(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as (_, replica), MetadataService(replica).track_caught_up(lambda: None):
        database = files.current(tmp_path / "state")
        assert database
        await until(lambda: REGISTRY.get_sample_value("meridian_state_bytes") == database.stat().st_size)


async def test_sync_fails_at_its_deadline(tmp_path: Path) -> None:
    class Stuck(Replica):
        async def sync(self) -> int:
            return await asyncio.get_running_loop().create_future()  # type: ignore[no-any-return]

    log, state = StandaloneLog.open(tmp_path / "wal"), StateMachine.open(tmp_path / "state", "c" * 32)
    try:
        async with Stuck.open(log, state) as replica:
            with pytest.raises(LogUnavailable, match=r"could not confirm within 0\.01 s"):
                await MetadataService(replica, sync_seconds=0.01).sync()
    finally:
        await log.close()
        state.close()


class FakeStableIndex:
    """A fake stable-index tracker whose stable index the test sets."""

    def __init__(self) -> None:
        self.stable = 0
        self.heartbeat_age_seconds = float("inf")
        self.awaited_indexes: list[int] = []
        self.advanced = asyncio.Event()
        self.read_indexes: list[tuple[float, int]] = []

    async def stable_at(self, index: int) -> None:
        self.awaited_indexes.append(index)
        while self.stable < index:
            await self.advanced.wait()

    def on_read_index(self, requested_at: float, index: int) -> None:
        self.read_indexes.append((requested_at, index))


async def test_lease_that_the_heartbeats_renew_replaces_every_check_but_the_first(tmp_path):
    async with open_replica(tmp_path) as (_, replica):
        tracker = FakeStableIndex()
        service = MetadataService(replica, tracker)
        read_indexes = []
        for tracker.heartbeat_age_seconds in (0.5, 0.5, 0.9, 2.0, float("inf")):
            assert await service._check() == ""
            read_indexes.append(len(tracker.read_indexes))
        assert read_indexes == [1, 1, 1, 2, 3]


async def test_retry_of_a_slow_proposal_adds_no_entry(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as (_, replica):
        tracker = FakeStableIndex()
        service = MetadataService(replica, tracker)
        proposer = await service.register("a")
        first = asyncio.create_task(service.propose(proposer, 1, 0, record(1)))
        await until(lambda: bool(tracker.awaited_indexes))
        first.cancel()
        await asyncio.wait([first])

        index = replica.applied
        retry = asyncio.create_task(service.propose(proposer, 1, 0, record(1)))
        await asyncio.sleep(0)
        tracker.stable = index + 1
        tracker.advanced.set()
        assert (await retry).index == replica.applied == index


async def test_proposals_count_as_in_flight_until_they_are_stable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("consensus.system.overload.INITIAL_CONCURRENCY", 1)
    monkeypatch.setattr("consensus.fairness.queue.MAX_WAIT_SECONDS", 0.01)
    actor = Actor("someone", share="project:team", cheap_only=True)
    async with open_replica(tmp_path) as (_, replica):
        tracker = FakeStableIndex()
        service = MetadataService(replica, tracker)
        proposer = await service.register("a")
        first = asyncio.create_task(service.propose(proposer, 1, 0, record(1), actor))
        await until(lambda: bool(tracker.awaited_indexes))
        with pytest.raises(LogBusy):
            await service.propose(proposer, 2, 0, record(2), actor)

        tracker.stable = replica.applied
        tracker.advanced.set()
        await first


async def test_propose_returns_once_its_result_is_stable(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as (_, replica):
        tracker = FakeStableIndex()
        service = MetadataService(replica, tracker)
        proposer = await service.register("a")
        proposing = asyncio.create_task(service.propose(proposer, 1, 0, record(1)))
        await until(lambda: bool(tracker.awaited_indexes))
        await asyncio.sleep(0.05)
        assert tracker.awaited_indexes == [replica.applied]
        assert not proposing.done()
        tracker.stable = replica.applied
        tracker.advanced.set()
        outcome = await proposing
        again = await service.propose(proposer, 1, 0, record(1))
        assert again == outcome
        assert tracker.awaited_indexes == [outcome.index, outcome.index], "a retry must wait for the original index"


async def test_read_index_is_reported_with_its_request_time(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as (_, replica):
        tracker = FakeStableIndex()
        started_at = clock.boottime()
        index = await MetadataService(replica, tracker).sync()
        ((requested_at, reported_index),) = tracker.read_indexes
        assert reported_index == index
        assert started_at <= requested_at <= clock.boottime()


async def test_quorum_loss_fails_waiting_and_new_calls(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as (log, replica):
        tracker = FakeStableIndex()
        service = MetadataService(replica, tracker)
        proposer = await service.register("a")
        async with service.track_caught_up(lambda: None):
            proposing = asyncio.create_task(service.propose(proposer, 1, 0, record(1)))
            await until(lambda: bool(tracker.awaited_indexes))
            log.quorum = False
            with pytest.raises(LogPartitioned):
                await proposing
            with pytest.raises(LogPartitioned):
                await service.register("b")
            log.quorum = True
            await service.register("c")


async def test_concurrent_syncs_share_one_read_index(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as (log, replica):
        service = MetadataService(replica)
        await asyncio.gather(*(service.sync() for _ in range(100)))
        assert log.read_index_calls == 1


async def test_commands_are_counted_by_name_and_status(tmp_path: Path) -> None:
    def count() -> float:
        labels = {"command": "record_blobs", "status": "done"}
        return REGISTRY.get_sample_value("meridian_commands_total", labels) or 0.0

    async with open_replica(tmp_path) as (_, replica):
        service, before = MetadataService(replica), count()
        await service.propose(await service.register("a"), 1, 0, record(1))
        assert count() == before + 1


def test_command_label_values_are_fixed() -> None:
    """Dashboards and alerts use these values, so renaming a command class must not change them."""
    assert command_name(record(1)) == "record_blobs"  # The label is the tag of the command's type.
    assert {kind.__struct_config__.tag for kind in COMMAND_TYPES} == {
        "register_proposer",
        "record_blobs",
        "mount_blob",
        "stage_content",
        "put_manifest",
        "put_copied_manifest",
        "put_staged_manifest",
        "delete_tag",
        "delete_manifest",
        "delete_image",
        "delete_blob",
        "move_tags",
        "block_image",
        "remove_images",
        "restore_images",
        "purge_images",
        "record_pulls",
        "promote_images",
        "add_lease_holder",
        "remove_lease_holder",
        "write_resources",
        "mark_blobs",
        "sweep_blobs",
        "drop_blob_locations",
        "expire_manifests",
        "trim_events",
        "save_cursor",
        "record_deliveries",
        "move_webhook_cursor",
        "record_replicated",
        "raise_cluster_version",
        "check_state",
        "open_intent",
        "record_first_blob",
        "rename_repository",
        "delete_repository",
        "restore_repository",
        "describe_repository",
        "end_intents",
        "record_pending_blobs",
        "record_copies",
        "assign_jobs",
        "finish_job",
        "record_matches",
        "record_notices",
        "record_usage",
        "trim_usage",
        "record_drill",
    }

"""A store serves one log, even if two clusters have the same configured id."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from consensus.log.port import Entry
from consensus.model.members import Member, Membership
from consensus.model.names import StoreId
from consensus.state.machine import StateMachine
from node.cluster import store_owner
from node.cluster.store_owner import FOREIGN, StoreGuard, StoreOwner
from node.config.schema import ClusterConfig, Config, NodeConfig
from node.maintenance import process as maintenance
from node.management.controllers import Controller, create_context
from node.metadata.process import open_replica
from node.runtime.identity import ADOPT_STORE_FILE, IdentityError
from node.storage.base import StoreRecord
from node.storage.filesystem import FilesystemStore
from tests.support.gateway.controllers import in_background
from tests.support.waiting import until

CLUSTER_ID = "c" * 32


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FilesystemStore]:
    monkeypatch.setattr(store_owner, "INSPECT_SECONDS", 0.01)
    with closing(FilesystemStore.at(tmp_path / "blobs", store_id=StoreId("a" * 32), min_free_bytes=0)) as blobs:
        yield blobs


def restored_cluster(directory: Path, *names: str) -> Config:
    """Create the state of a cluster that has the configured id, and return its first member's configuration."""
    members = tuple(Member(name, f"id of {name}", voter=True) for name in names)
    directory.mkdir()
    with closing(StateMachine.open(directory / "state", CLUSTER_ID)) as state:
        state.apply([Entry(2, Membership(CLUSTER_ID, 1, members).encode(), is_membership=True)])
    cluster = ClusterConfig(id=CLUSTER_ID, members=(f"{names[0]}=localhost:1",))
    return Config(node=NodeConfig(name=names[0], data_dir=str(directory)), cluster=cluster)


def timer_only_watch() -> Mock:
    """Return a watch for a state that no metadata server changes."""
    return Mock(subscribe=lambda *_: Mock(wait=asyncio.sleep), until_state_exists=AsyncMock())


async def test_configured_id_does_not_open_the_store_of_another_cluster(store: FilesystemStore, tmp_path: Path) -> None:
    owner = StoreOwner(CLUSTER_ID, frozenset({"id of first"}))
    await store.write_record(StoreRecord.OWNER, msgspec.json.encode(owner))
    for name, refusal in (("first", ""), ("second", FOREIGN)):
        guard = StoreGuard(restored_cluster(tmp_path / name, name), store)
        await guard.inspect()
        assert guard.refusal() == refusal


def test_node_that_two_clusters_have_added_does_not_make_them_one() -> None:
    first = StoreOwner("first", frozenset({"a", "both"}))
    second = StoreOwner("second", frozenset({"b", "both"}))
    recovered = StoreOwner("recovered", first.member_ids | {"c"}, original_id="first")

    assert first.shares_history_with(recovered)
    assert not second.shares_history_with(first)
    assert not second.shares_history_with(recovered)


async def test_only_one_cluster_keeps_a_new_store(
    store: FilesystemStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_owner, "TAKEOVER_CHECK_SECONDS", 0.01)
    config = restored_cluster(tmp_path / "second", "second")
    first = StoreGuard(restored_cluster(tmp_path / "first", "first"), store)
    second = StoreGuard(config, store)
    gateway = StoreGuard(config, store)
    for guard in (first, second, gateway):
        await guard.inspect()
        assert not guard.refusal()

    async with asyncio.TaskGroup() as group:
        watching = group.create_task(gateway.watch())
        first_holds = group.create_task(first.hold(timer_only_watch()))
        await first.is_bound.wait()
        await second.hold(timer_only_watch())
        second.report()
        assert not second.is_bound.is_set()
        await until(lambda: gateway.refusal() == FOREIGN)
        assert not first.refusal()

        (config.data / ADOPT_STORE_FILE).touch()
        await second.wait(timer_only_watch(), second.report)
        second_holds = group.create_task(second.hold(timer_only_watch()))
        await first_holds
        assert first.refusal() == FOREIGN
        await until(lambda: not gateway.refusal())
        watching.cancel()
        second_holds.cancel()


async def test_standalone_node_does_not_replace_a_lost_log(tmp_path: Path) -> None:
    config = Config(node=NodeConfig(data_dir=str(tmp_path)))
    spec = Mock(config=config, runtime=str(tmp_path), open_commit_counter=lambda: None)

    async def start() -> None:
        async with open_replica(spec):
            pass

    await start()
    for name in ("wal", "state"):
        shutil.rmtree(tmp_path / name)
    for _ in range(2):
        with pytest.raises(IdentityError, match="log-created"):
            await start()
    (tmp_path / "log-created").unlink()
    await start()


async def test_jobs_stop_when_another_cluster_takes_the_store(
    store: FilesystemStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_owner, "TAKEOVER_CHECK_SECONDS", 0.01)
    config = restored_cluster(tmp_path / "first", "first")
    context = create_context(
        config,
        read_local=Mock(),
        metadata=Mock(),
        state_watch=timer_only_watch(),
        cluster=Mock(),
        blobs=store,
        uploads=Mock(),
        kinds=Mock(),
        is_clock_in_sync=Mock(),
        started_ms=0,
    )
    guard = context.store_guard
    cancelled = asyncio.Event()

    async def job(_: object) -> None:
        await guard.is_bound.wait()
        owner = StoreOwner(CLUSTER_ID, frozenset({"id of second"}))
        try:
            await store.write_record(StoreRecord.OWNER, msgspec.json.encode(owner))
            await asyncio.Future()
        finally:
            cancelled.set()

    async with in_background(maintenance._run_while_owned([Controller("job", job, on_every_member=True)], context)):
        await cancelled.wait()
    assert guard.refusal() == FOREIGN

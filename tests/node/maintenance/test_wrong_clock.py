"""A clock that jumps deletes nothing, and stored times stop having an effect when it is corrected."""

import asyncio
import os
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from consensus.state.commands.blobs import DeleteBlob
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.gc_queries import START, is_marked
from consensus.system import clock
from node.auth import signing_keys
from node.config.schema import Config, NodeConfig
from node.features.identity.access import signing
from node.features.operations.backup import schedule
from node.features.placement.gc.controller import _expire_manifests, _mark, _sweep_marked
from node.features.placement.gc.queries import unreferenced_links
from node.maintenance import clock_skew, upload_purge
from node.management.member_health import read_activity
from node.metadata import drains
from node.storage.upload_session import discard
from tests.support.access import advance_wall_clock, secured_node
from tests.support.gateway.controllers import controller_context
from tests.support.management import ManagedNode, document, managed_node
from tests.support.registries import APP
from tests.support.storage.garbage import store_with_log
from tests.support.waiting import until

DAY_SECONDS = 86400


@contextmanager
def wrong_clock(days: int) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        advance_wall_clock(patch, days * DAY_SECONDS)
        yield


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[ManagedNode]:
    async with managed_node(tmp_path) as node:
        yield node


async def test_standalone_node_distrusts_its_clock_after_a_jump(monkeypatch: pytest.MonkeyPatch) -> None:
    check = clock_skew.ClockSkewCheck(None, list)
    for days in (100, -100):
        with wrong_clock(days):
            assert not await check.is_in_sync()
        assert await check.is_in_sync()
    monkeypatch.setattr(clock, "SETTLE_SECONDS", 0.05)
    with wrong_clock(100):
        await until(check.is_in_sync)


async def test_backup_is_due_and_overdue_after_a_run_under_a_fast_clock(api: ManagedNode) -> None:
    await api.apply(document("BackupSchedule", "daily", {"destination": "/backups", "passphrase": "a"}))
    version = (await api.get("/resources/BackupSchedule/daily"))["version"]
    with wrong_clock(100):
        ran_ms = clock.wall_ms()
        status = {"name": "daily", "backup": "id", "last_success_ms": ran_ms, "next_run_ms": ran_ms + 86_400_000}
        status["version"] = version
        write = ResourceWrite(schedule.BACKUP_STATUSES.name, "daily", msgspec.json.encode(status))
        await api.services.proposer.propose(WriteResources((write,)))
        assert status.items() <= (await api.get("/backup-schedules"))["schedules"][0].items()
    (corrected,) = (await api.get("/backup-schedules"))["schedules"]
    assert corrected["next_run_ms"] == corrected["last_success_ms"] == 0


async def test_slow_clock_does_not_shorten_the_rollback_window(api: ManagedNode) -> None:
    digest = await api.node.push_image("team/app", "v1")
    with wrong_clock(-100):
        for reference in ("v1", digest):
            (await api.node.client.delete(f"/v2/team/app/manifests/{reference}")).raise_for_status()

    async def problem() -> str:
        await _expire_manifests(controller_context(api))
        plan = await api.post("/rollbacks", repositories="team/app", tags="v1", dry_run=True)
        return str(plan["changes"][0]["problem"])

    assert not await problem()
    with wrong_clock(15):
        assert "cannot be restored" in await problem()


async def test_token_and_signing_key_from_a_fast_clock_do_not_outlive_it(data_dir: Path) -> None:
    async with secured_node(data_dir) as node:
        await node.admin.node.push_image("app", "v1")
        robot = await node.robot("ci", "reader")
        with wrong_clock(100):
            await node.admin.post("/auth/signing-keys", revoke=True)
            token = await node.bearer(robot, "repository:app:pull")
            assert await node.pull("app", token) == 200
        assert await node.pull("app", token) == 401
        (key,) = (await node.services.read(signing_keys.read_keys)).values()
        assert not await signing._is_usable(controller_context(node.admin), key)


def test_timed_drain_from_a_fast_clock_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    with wrong_clock(100):
        since_ms = clock.wall_ms()
    stored = {"eu": drains.Drain("id", since_ms), "us": drains.Drain("id", since_ms, since_ms + 1000)}
    monkeypatch.setattr(drains, "get_membership", lambda _: Mock(cluster_id="id"))
    assert [*drains.active_drains(Mock(compiled=lambda *_: stored))] == ["eu"]


def test_upload_from_a_fast_clock_counts_as_idle(tmp_path: Path) -> None:
    upload = tmp_path / "upload"
    upload.mkdir()
    (upload / "data").touch()
    os.utime(upload / "data", (0, time.time() + 100 * DAY_SECONDS))
    assert read_activity(tmp_path, None)[0] == 0
    assert discard(upload, touched_before=time.time() - DAY_SECONDS)


async def test_uploads_do_not_expire_right_after_a_jump(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upload_purge, "MAX_PURGE_INTERVAL_SECONDS", 0.01)
    uploads = Mock(count=AsyncMock(return_value=Counter()), remove_expired=AsyncMock(return_value=0))
    task = asyncio.create_task(upload_purge.run_upload_purge(uploads, Config(node=NodeConfig(data_dir=str(tmp_path)))))
    try:
        await until(lambda: uploads.remove_expired.called)
        with wrong_clock(100):
            uploads.reset_mock()
            await until(lambda: uploads.count.call_count > 10)
            assert not uploads.remove_expired.called
    finally:
        task.cancel()
        await asyncio.wait([task])


async def test_mark_from_a_fast_clock_starts_its_grace_period_again(api: ManagedNode) -> None:
    await api.node.push_blob("team/app", b"unreferenced")
    context = controller_context(api)
    index = await context.read_local(lambda txn: txn.applied)
    with wrong_clock(100):
        await _mark(context, index)
    await _mark(context, index)

    for days, remaining in ((0, 1), (2, 0)):
        with wrong_clock(days):
            await _sweep_marked(context, DAY_SECONDS)
        links, _ = await context.read_local(lambda txn: unreferenced_links(txn, START, 10))
        assert len(links) == remaining


async def test_jump_does_not_shorten_the_grace_periods(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.features.placement.gc.controller.round_seconds", lambda _: 0.01)
    async with store_with_log(tmp_path) as node, node.collecting(3600) as rounds:
        marked, unlinked = await node.push(b"marked", b"unlinked")
        await node.log.propose(DeleteBlob(APP, unlinked))
        await until(lambda: node.views.read_blocking(lambda txn: is_marked(txn, APP, marked)))
        advance_wall_clock(monkeypatch, DAY_SECONDS)
        rounds_before = rounds()
        await until(lambda: rounds() > rounds_before + 2)
        assert node.has(marked)
        assert node.store.contains(unlinked)

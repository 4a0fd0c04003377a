"""Garbage collection keeps the blobs that the log does not know, however old they are."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from consensus.model.names import Digest
from consensus.state.commands.blobs import DeleteBlob
from consensus.state.commands.images import PurgeImages
from consensus.system import clock
from node.cluster.settings import ClusterSettings
from node.cluster.store_listing import StoreListing
from node.features.placement.gc.collector import PURGE_CURSOR_FILE
from node.features.placement.gc.erasure import BlobEraser
from node.features.placement.gc.unknown import UnknownContentScan
from node.metadata.consistency import StandaloneConsistency
from node.storage.protection import protect_blobs, protected_before_ms, update_checkpoint
from tests.support.registries import APP, make_registry
from tests.support.storage.garbage import store_with_log
from tests.support.storage.suite import push
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

YEAR_MS = 365 * 86_400_000


async def test_old_blob_that_was_never_recorded_is_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with store_with_log(tmp_path) as node:
        unknown = await push(node.stores(), b"from another log")
        (deleted,) = await node.push(b"deleted")
        await node.log.propose(DeleteBlob(APP, deleted))
        later_ms = clock.wall_ms() + YEAR_MS
        monkeypatch.setattr(clock, "wall_ms", lambda: later_ms)
        async with node.collecting(0.05) as rounds:
            await until(lambda: rounds() > 2 and not node.store.contains(deleted))
        assert node.store.contains(unknown)


async def test_protection_after_a_restore_does_not_expire(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with store_with_log(tmp_path) as node:
        (digest,) = await node.push(b"pushed again in the lost part of the log")
        await node.log.propose(DeleteBlob(APP, digest))
        restored_ms = clock.wall_ms() + 1000
        await protect_blobs(node.store, restored_ms)
        monkeypatch.setattr(clock, "wall_ms", lambda: restored_ms + YEAR_MS)
        async with node.collecting(0.05) as rounds:
            await until(lambda: rounds() > 2)
        assert node.store.contains(digest)


async def test_file_time_from_a_fast_clock_is_reset(tmp_path: Path) -> None:
    async with store_with_log(tmp_path) as node:
        (digest,) = await node.push(b"content")
        (file,) = tmp_path.glob(f"blobs/*/*/{digest.hex}")  # noqa: ASYNC240
        future = (clock.wall_ms() + YEAR_MS) / 1000
        os.utime(file, (future, future))
        node.store.older_than([digest], 0.0)
        assert file.stat().st_mtime < clock.wall_ms() / 1000 + 1


async def test_erasure_keeps_a_file_that_a_push_has_just_confirmed(tmp_path: Path) -> None:
    async with store_with_log(tmp_path) as node:
        confirmed, unused = await node.push(b"confirmed", b"unused")

        async def push_that_is_not_recorded_yet() -> list[Digest]:
            assert node.store.confirm(confirmed, len(b"confirmed"))
            return [confirmed, unused]

        assert await node.store.erase([confirmed, unused], push_that_is_not_recorded_yet, {}) == {unused}
        assert [digest async for digest in node.store.digests()] == [confirmed]


async def test_rollback_of_the_log_under_a_slow_clock_protects_every_blob(tmp_path: Path) -> None:
    async with store_with_log(tmp_path) as node:
        (digest,) = await node.push(b"pushed again in the lost part of the log")
        await node.log.propose(DeleteBlob(APP, digest))
        await node.store.write_gc_checkpoint("1000")
        await update_checkpoint(node.store, node.views.applied(), started_ms=clock.wall_ms() - YEAR_MS)
        async with node.collecting(0.05) as rounds:
            await until(lambda: rounds() > 10)
        assert node.store.contains(digest)


@pytest.mark.parametrize(("purge_error_ms", "rejoin_error_ms"), [(0, 0), (0, -YEAR_MS), (YEAR_MS, 0)])
async def test_old_purge_is_not_repeated_after_a_rejoin(
    tmp_path: Path, purge_error_ms: int, rejoin_error_ms: int
) -> None:
    async with store_with_log(tmp_path) as node:
        (digest,) = await node.push(b"pushed again in the halted member's history")
        purged_ms = clock.wall_ms() + purge_error_ms
        with pytest.MonkeyPatch.context() as wrong_clock:
            wrong_clock.setattr(clock, "wall_ms", lambda: purged_ms)
            await node.log.propose(PurgeImages(APP, steps=(), blobs=(digest,)))
        halted_ms = clock.wall_ms() + 1000
        previous = tmp_path / "previous" / "time"
        previous.mkdir(parents=True)
        (previous / "alarm").touch()
        os.utime(previous / "alarm", (0, halted_ms / 1000))
        os.utime(previous, (0, (halted_ms + rejoin_error_ms) / 1000))
        async with node.collecting(0):
            await until((tmp_path / "state" / PURGE_CURSOR_FILE).exists)
        assert node.store.contains(digest)


async def test_blob_that_is_pushed_before_a_rollback_is_noticed_is_collected(tmp_path: Path) -> None:
    async with store_with_log(tmp_path) as node:
        started_ms = clock.wall_ms() - 1000
        (digest,) = await node.push(b"pushed after the start")
        await node.log.propose(DeleteBlob(APP, digest))
        await node.store.write_gc_checkpoint("1000")
        await update_checkpoint(node.store, node.views.applied(), started_ms)
        async with node.collecting(0.05):
            await until(lambda: not node.store.contains(digest))


async def test_unreadable_directory_is_reported_and_keeps_the_protection(tmp_path: Path) -> None:
    async with store_with_log(tmp_path) as node:
        await node.push(b"content")
        for applied in (1000, 1):  # The log goes back, as after a restore.
            await update_checkpoint(node.store, applied, clock.wall_ms())
        directory = node.store.directory / "sha256" / "00"
        directory.rmdir()
        directory.touch()

        intents = make_registry(node.replica, node.views).intents.lookup
        eraser = BlobEraser(tmp_path, node.store, node.log, StandaloneConsistency(node.views).read, intents)
        scan = UnknownContentScan(eraser, ClusterSettings(gc_grace_seconds=60), delete=True)
        await scan.run(StoreListing(node.store))
        assert str(directory) in scan.problem
        assert await protected_before_ms(node.store, tmp_path)

"""A change of the grace period also applies to the round of garbage collection that is in progress."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from consensus.state.commands.blobs import DeleteBlob
from node.features.placement.gc.collector import GarbageCollector
from tests.support.gateway.policy import write_grace_period
from tests.support.registries import APP
from tests.support.storage.garbage import store_with_log

GRACE_SECONDS = 0.01


@pytest.mark.parametrize(("new_seconds", "is_kept"), [(0, True), (86400, True), (GRACE_SECONDS, False)])
async def test_round_stops_deleting_when_the_grace_period_changes(
    tmp_path: Path, new_seconds: float, is_kept: bool
) -> None:
    async with store_with_log(tmp_path) as node:
        (digest,) = await node.push(b"deleted by mistake")
        await node.log.propose(DeleteBlob(APP, digest))
        await asyncio.sleep(2 * GRACE_SECONDS)

        async def change_during_clock_check() -> bool:
            await node.log.propose(write_grace_period(new_seconds))
            return True

        await node.log.propose(write_grace_period(GRACE_SECONDS))
        context = node._controller_context(change_during_clock_check)
        await GarbageCollector(context)._run_round(GRACE_SECONDS)
        assert node.store.contains(digest) == is_kept

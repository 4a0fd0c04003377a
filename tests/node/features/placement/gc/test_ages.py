"""Rounds that are much shorter than a bucket's age margin do not ask the bucket about the same blobs again."""

from __future__ import annotations

import pytest

from consensus.state.commands.blobs import DeleteBlob
from consensus.system import clock
from node.features.placement.gc.collector import GarbageCollector
from tests.support.gateway.policy import write_grace_period
from tests.support.registries import APP
from tests.support.storage.garbage import always, store_with_log

GRACE_SECONDS = 0.01


@pytest.mark.parametrize(("margin_seconds", "expected_checks"), [(3600.0, [1, 1, 1, 2]), (0.0, [1, 2, 3, 4])])
async def test_recent_blob_is_checked_again_after_a_tenth_of_the_margin(
    tmp_path, monkeypatch, margin_seconds, expected_checks
) -> None:
    async with store_with_log(tmp_path) as node:
        (digest,) = await node.push(b"recent")
        await node.log.propose(DeleteBlob(APP, digest))
        await node.log.propose(write_grace_period(GRACE_SECONDS))

        checked = []
        skipped_seconds = 0.0
        monotonic = clock.monotonic
        monkeypatch.setattr(node.store, "age_margin_seconds", margin_seconds)
        monkeypatch.setattr(node.store, "older_than", lambda digests, _: checked.extend(digests) or [])
        with monkeypatch.context() as patch:
            patch.setattr(clock, "monotonic", lambda: monotonic() + skipped_seconds)
            collector = GarbageCollector(node._controller_context(always))

        checks = []
        for skipped_seconds in (0, 0, 300, 361):  # noqa: B007
            await collector._remove([digest], keep_seconds=GRACE_SECONDS, before=0.0, protected_ms=0)
            checks.append(checked.count(digest))
        assert checks == expected_checks

"""A blob that waits for its turn in the replicator, as its clients see it."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from consensus.system import hold
from node.telemetry.waits import WaitReason, waiters
from replication.fetch import fetcher
from replication.fetch.transfer import Transfer
from tests.support.gateway.cluster import InProcessCluster, two_regions
from tests.support.gateway.replication import blob_url
from tests.support.waiting import until

pytestmark = pytest.mark.e2e


async def test_a_queued_blob_gets_its_head_after_the_hold_and_leaves_with_its_client(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[str] = []
    may_fetch = asyncio.Event()
    run = Transfer.run

    async def run_when_allowed(transfer: Transfer, *arguments: Any) -> None:
        started.append(str(transfer.blob_request.digest))
        await may_fetch.wait()
        await run(transfer, *arguments)

    monkeypatch.setattr(fetcher, "MAX_TRANSFERS", 1)
    monkeypatch.setattr(Transfer, "run", run_when_allowed)
    async with two_regions(cluster) as (eu, us):
        digests = {}
        for content in (b"first", b"abandoned", b"patient"):
            await eu.push(content)
            digests[content] = await us.record_blob(content, eu.store_id)
        first = asyncio.create_task(us.client.get(blob_url(digests[b"first"])))
        await until(lambda: started)

        abandoned = asyncio.create_task(us.client.get(blob_url(digests[b"abandoned"])))
        await until(lambda: waiters[WaitReason.COLD_BLOB] == 1)
        abandoned.cancel()
        await until(lambda: not waiters[WaitReason.COLD_BLOB])

        monkeypatch.setattr(hold, "HOLD_SECONDS", 0.05)
        async with us.client.stream("GET", blob_url(digests[b"patient"])) as response:
            assert (response.status_code, response.headers["content-length"]) == (200, "7")
            await until(lambda: waiters[WaitReason.COLD_BLOB] == 1)
            assert started == [digests[b"first"]]
            may_fetch.set()
            assert await response.aread() == b"patient"
        assert (await first).content == b"first"

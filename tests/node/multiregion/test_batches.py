"""Tests of the batches in which members fetch small blobs from each other."""

from __future__ import annotations

import asyncio
from typing import Any, cast

import pytest

from consensus.model.names import Digest, RepositoryName
from consensus.model.policy import ReplicationPolicy, ResidencyRule
from consensus.state.commands.blobs import DeleteBlob
from node.api.peer import app
from node.api.peer import batches as peer_batches
from node.cluster.keeping import keep
from node.storage.downloads import discard_partial_copies
from replication.copies.messages import KeepRequest
from replication.fetch import batches
from replication.peers.client import PeerClient
from replication.peers.messages import NO_REASON, BatchedBlob
from replication.placement.scan import build_blob_request
from tests.support.gateway.cluster import REPOSITORY, InProcessCluster, two_regions
from tests.support.gateway.replication import set_policy
from tests.support.http_server import on_uvloop
from tests.support.waiting import until

pytestmark = pytest.mark.e2e


@pytest.mark.parametrize("serves_batches", [True, False], ids=["batch", "failed batch"])
@on_uvloop
async def test_second_copies_arrive_in_one_batch_or_else_one_by_one(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch, serves_batches: bool
) -> None:
    if not serves_batches:
        monkeypatch.setattr(app, "BLOB_BATCH_PATH", "/elsewhere")
    async with two_regions(cluster) as (eu, us):
        sizes = {}
        for content in (b"small blob %d" % number for number in range(12)):
            await eu.push(content)
            sizes[await us.record_blob(content, eu.store_id)] = len(content)
        us.prefer_sources(eu.store_id)

        await keep.handler(us.services, KeepRequest(tuple(sizes.items()), "background"))
        for digest in sizes:
            await us.wait_for_blob(digest)

        def blob_routes() -> list[str]:
            return [record.route for record in eu.peer_recorder.finished if record.route.startswith("peer_blob")]

        expected = ["peer_blob_batch"] if serves_batches else ["peer_blob"] * len(sizes)
        await until(lambda: len(blob_routes()) >= len(expected))
        assert blob_routes() == expected


@on_uvloop
async def test_source_omits_blobs_that_are_denied_missing_or_of_another_size(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us):
        denied = await eu.push(b"denied", "secret/app")
        missing = await eu.push(b"missing")
        allowed = await eu.push(b"allowed")
        await eu.blobs.delete(Digest.parse(missing))
        await set_policy(
            [eu], ReplicationPolicy(residency=(ResidencyRule(repositories=("secret/*",), denied_regions=("us",)),))
        )

        blobs = [BatchedBlob(denied, 6), BatchedBlob(missing, 7), BatchedBlob(allowed, 8), BatchedBlob(allowed, 7)]
        chunks = cast(PeerClient, us.fetcher._source).stream_batch(eu.store_id, blobs)
        assert b"".join([chunk async for chunk in chunks]) == b"\0\0\0\1allowed"


@pytest.mark.parametrize("state", ["queued", "unsent", "in flight"])
@on_uvloop
async def test_purged_blob_is_not_copied_from_a_member_that_has_yet_to_erase_it(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch, state: str
) -> None:
    async with two_regions(cluster) as (eu, us):
        sizes = {}
        for content in (b"purged", b"kept"):
            await eu.push(content)
            sizes[await us.record_blob(content, eu.store_id)] = len(content)
        us.prefer_sources(eu.store_id)
        purged, kept = map(Digest.parse, sizes)

        is_requested, may_respond = asyncio.Event(), asyncio.Event()
        read_blob = peer_batches._read_blob

        async def read_later(*arguments: Any) -> bytes | None:
            is_requested.set()
            await may_respond.wait()
            return await read_blob(*arguments)

        with monkeypatch.context() as delays:
            delays.setattr(peer_batches, "_read_blob", read_later)
            if state == "queued":
                delays.setattr(batches, "MAX_BATCHES", 0)
            if state == "unsent":
                delays.setattr(us.fetcher._batches, "send_all", lambda: None)
            await keep.handler(us.services, KeepRequest(tuple(sizes.items()), "background"))
            await until(lambda: us.fetcher._copy_queue or us.fetcher._batches._unsent or is_requested.is_set())

            await us.proposer.propose(DeleteBlob(RepositoryName(REPOSITORY), purged))
            discard_partial_copies(us.services.this_member.state_dir.parent, {purged})  # The last step of a purge.

        may_respond.set()
        us.fetcher.start_background()
        await us.wait_for_blob(str(kept))
        await until(lambda: not us.fetcher.status.transfers and not us.fetcher._batches._tasks)
        assert not us.blobs.contains(purged)


@on_uvloop
async def test_prefetch_of_a_purged_blob_stores_nothing(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us):
        await eu.push(b"purged")
        digest = Digest.parse(await us.record_blob(b"purged", eu.store_id))
        request = us.state_reader.read_blocking(
            lambda txn: build_blob_request(txn, digest, len(b"purged"), us.store_id, reason=NO_REASON)
        )
        await us.proposer.propose(DeleteBlob(RepositoryName(REPOSITORY), digest))

        us.fetcher.enqueue([request])
        assert us.fetcher.status.transfers == 1
        await us.wait_for_downloads()
        assert not us.blobs.contains(digest)

"""A late fetch must not bring a purged blob back from a member that has yet to erase it."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from consensus.model.names import Digest, RepositoryName
from consensus.state.commands.blobs import DeleteBlob
from consensus.state.commands.images import PurgeImages
from node.features.placement.gc.erasure import BlobEraser
from node.storage import filesystem
from node.storage.purge_markers import mark_purged, was_purged
from replication.fetch.sources import BlobRequest
from replication.stores import StoreFull
from tests.support.content import typed_digest
from tests.support.gateway.cluster import REPOSITORY, InProcessCluster, first_region, two_regions
from tests.support.gateway.replication import blob_url, management_client, store_copies, until_peers_known
from tests.support.http_server import on_uvloop
from tests.support.waiting import until

SECRET = b"a secret"
DIGEST = typed_digest(SECRET)
APP = RepositoryName(REPOSITORY)


@on_uvloop
async def test_pull_that_stalls_before_its_download_exists_stores_nothing(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with two_regions(cluster) as (eu, us):
        await eu.push(SECRET)
        await us.record_blob(SECRET, eu.store_id)
        open_download = us.fetcher._downloads.open_download

        async def open_after_purge(*arguments: Any, **options: Any) -> Any:
            await us.proposer.propose(PurgeImages(APP, steps=(), blobs=(DIGEST,)))
            await BlobEraser.of(us.management).purge([DIGEST])
            return await open_download(*arguments, **options)

        monkeypatch.setattr(us.fetcher._downloads, "open_download", open_after_purge)
        response = await us.client.get(blob_url(str(DIGEST)))
        await us.wait_for_downloads()
        assert not us.blobs.contains(DIGEST)
        assert response.content == SECRET  # The pull began before the purge, so the gateway passes the blob through.
        assert (await us.client.get(blob_url(str(DIGEST)))).status_code == 404


@on_uvloop
async def test_durable_copy_waits_until_a_deleted_blob_is_recorded_again(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with two_regions(cluster) as (eu, us):
        await eu.push(SECRET)
        await us.record_blob(SECRET, eu.store_id)
        await us.proposer.propose(DeleteBlob(APP, DIGEST))
        blob_requests = us.services.this_member.blob_requests

        async def record_after_lookup(digests: list[Digest]) -> dict[Digest, BlobRequest]:
            requests = await blob_requests(digests)
            if not requests:
                await us.record_blob(SECRET, eu.store_id)
            return requests

        monkeypatch.setattr(us.services.this_member, "blob_requests", record_after_lookup)
        reply = await store_copies(us, {DIGEST: len(SECRET)}, wait_seconds=20)
        assert (reply.stored, reply.reason) == ((str(DIGEST),), "")


@on_uvloop
async def test_purge_stops_a_late_prefetch_of_a_push_that_never_reached_the_log(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(filesystem, "ERASE_DELAY_SECONDS", 0)
    async with two_regions(cluster) as (eu, us):
        await until_peers_known(eu, us)
        eu.blobs.path(DIGEST).write_bytes(SECRET)
        us_has_erased = asyncio.Event()
        purge = BlobEraser.purge

        async def purge_with_late_prefetch(eraser: BlobEraser, digests: list[Digest]) -> int:
            if eraser.blobs.store_id == eu.store_id and eu.blobs.contains(DIGEST):
                await us_has_erased.wait()
                us.fetcher.enqueue([BlobRequest(DIGEST, len(SECRET), (eu.store_id,))])
                await until(lambda: not us.fetcher.status.transfers)
            erased = await purge(eraser, digests)
            us_has_erased.set()
            return erased

        monkeypatch.setattr(BlobEraser, "purge", purge_with_late_prefetch)
        async with management_client(eu) as client:
            response = await client.post("/api/v1/purges", json={"digest": str(DIGEST)})
        assert response.raise_for_status().json()["pending"] == []
        assert (eu.blobs.contains(DIGEST), us.blobs.contains(DIGEST)) == (False, False)


@on_uvloop
async def test_member_that_has_erased_a_blob_fetches_it_only_after_a_new_push(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us):
        await until_peers_known(eu, us)
        eu.blobs.path(DIGEST).write_bytes(SECRET)
        request = BlobRequest(DIGEST, len(SECRET), (eu.store_id,))
        await BlobEraser.of(us.management).purge([DIGEST])
        us.fetcher.enqueue([request])
        await until(lambda: not us.fetcher.status.transfers)
        assert not us.blobs.contains(DIGEST)

        await us.record_blob(SECRET, eu.store_id)
        us.fetcher.enqueue([request])
        await us.wait_for_blob(str(DIGEST))


@on_uvloop
async def test_purge_frees_a_disk_that_is_too_full_for_its_markers(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(filesystem, "ERASE_DELAY_SECONDS", 0)
    async with first_region(cluster) as eu:
        eu.blobs.path(DIGEST).write_bytes(SECRET)

        def mark_if_there_is_room(data_dir: Path, digests: list[Digest]) -> None:
            if eu.blobs.contains(DIGEST):
                raise StoreFull("the disk is full")
            mark_purged(data_dir, digests)

        monkeypatch.setattr("node.features.placement.gc.erasure.mark_purged", mark_if_there_is_room)
        assert await BlobEraser.of(eu.management).purge([DIGEST]) == 1
        assert was_purged(eu.config.data, DIGEST)

"""Tests that an upload is deleted when a residency rule refuses its record."""

from __future__ import annotations

import pytest

from chaos.harness.images import digest_of
from consensus.model.names import Digest, RepositoryName
from consensus.state.commands.blobs import DeleteBlob
from node.features.placement.gc.erasure import BlobEraser
from node.features.placement.gc.refused import RefusedUploads
from node.registry.intents import writer
from tests.support.consensus.images import resource
from tests.support.gateway.cluster import REPOSITORY, InProcessCluster, set_roles, two_regions
from tests.support.http_server import on_uvloop

pytestmark = pytest.mark.e2e


@on_uvloop
async def test_refused_upload_leaves_every_store(cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "BATCH_SECONDS", 3600.0)
    monkeypatch.setattr("node.storage.base.ERASE_DELAY_SECONDS", 0.0)
    refused = Digest.parse(digest_of(b"refused"))
    shared = Digest.parse(digest_of(b"shared"))
    async with two_regions(cluster) as (eu, us):
        await us.push(b"refused")  # Each node has its own log, so this stands for a copy that is in no repository.
        await us.proposer.propose(DeleteBlob(RepositoryName(REPOSITORY), refused))
        await eu.push(b"shared", "other/app")
        await set_roles([eu, us])
        for content in (b"opens the intent", b"refused", b"shared"):
            await eu.push(content)

        holder = eu.registry.intents.holder
        await eu.proposer.propose(resource("ResidencyRule", repositories=["team/**"], allowed_regions=["us"]))
        pending = await holder.find(list(holder.records.intents()))
        assert {record.pending.blob.digest for record in pending} == {refused, shared}
        await holder.commit(pending)

        stores = [node.blobs for node in (eu, us)]
        assert [store.contains(refused) for store in stores] == [True, True]
        assert await RefusedUploads(holder.records, BlobEraser.of(eu.management), eu.services.cluster).run_round()
        assert [store.contains(refused) for store in stores] == [False, False]
        assert stores[0].contains(shared)

"""HEAD and mount do not claim a blob that no reachable member can deliver, and background copies are confirmed."""

from __future__ import annotations

import asyncio

import pytest

from consensus.model.names import Digest
from node.features.placement.copies.copier import KeepRequest, keep_blobs
from node.registry.remote import reachability
from replication.peers.client import PeerClient
from replication.peers.directory import PeerIdentity
from tests.support.gateway.cluster import InProcessCluster, two_regions
from tests.support.http_server import on_uvloop
from tests.support.waiting import until


@on_uvloop
async def test_blob_of_unreachable_member_must_be_uploaded_again(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reachability, "REACHABLE_SECONDS", 0.0)
    async with two_regions(cluster) as (eu, us):
        digest = await eu.push(b"layer")
        await us.record_blob(b"layer", eu.store_id)
        url, mount = f"/v2/team/app/blobs/{digest}", f"/v2/team/other/blobs/uploads/?mount={digest}&from=team/app"
        assert [(await us.client.head(url)).status_code, (await us.client.post(mount)).status_code] == [200, 201]
        await eu.stop_peer_api()
        assert [(await us.client.head(url)).status_code, (await us.client.post(mount)).status_code] == [404, 202]
        await us.push(b"layer")
        assert (await us.client.head(url)).status_code == 200
        assert us.store_id in us.state_reader.read_local(lambda txn: txn.blob_locations(Digest.parse(digest)))


@on_uvloop
async def test_silent_member_delays_only_the_first_check(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests = []

    async def never_respond(member: str) -> PeerIdentity:
        requests.append(member)
        return await asyncio.Future()

    async with two_regions(cluster) as (eu, us):
        peers = us.services.cluster._peers
        assert isinstance(peers, PeerClient)
        await peers.store_of("eu")
        monkeypatch.setattr(peers, "identity", never_respond)
        for name, seconds in {"IDENTITY_SECONDS": 0.05, "REACHABLE_SECONDS": 0.01, "SILENT_SECONDS": 600}.items():
            monkeypatch.setattr(reachability, name, seconds)
        check = reachability.StoreReachability(peers).any_reachable
        assert not any([*await asyncio.gather(check([eu.store_id]), check([eu.store_id])), await check([eu.store_id])])
        assert requests == ["eu"]


@on_uvloop
async def test_copy_is_confirmed_only_after_it_has_been_fetched(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us):
        digest = await eu.push(b"layer")
        await us.record_blob(b"layer", eu.store_id)
        await until(lambda: us.fetcher._source.rtt_seconds(eu.store_id) < float("inf"))
        request = KeepRequest(((digest, 5),), fetch=True)
        assert (await keep_blobs.handler(us.services, request)).stored == ()
        await us.wait_for_blob(digest)
        assert (await keep_blobs.handler(us.services, request)).stored == (digest,)

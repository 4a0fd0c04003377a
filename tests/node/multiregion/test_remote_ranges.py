"""Tests of pulling several ranges of a blob that is stored on another node."""

from __future__ import annotations

import socket
import struct

import pytest

from tests.support.content import MIB, noise
from tests.support.gateway.byte_ranges import check_parts, range_header, range_sets
from tests.support.gateway.cluster import InProcessCluster, two_regions
from tests.support.gateway.fake_peer import RangeRequest, fake_peer
from tests.support.gateway.replication import blob_url
from tests.support.http_server import on_uvloop
from tests.support.waiting import until

pytestmark = [pytest.mark.e2e, pytest.mark.usefixtures("fetch_whole_pieces")]


@on_uvloop
async def test_ranges_of_remote_blob_are_served_and_the_blob_is_cached(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us):
        for ranges in range_sets(2 * MIB):
            content = noise(2 * MIB, f"cold {ranges}")
            digest = await eu.push(content)
            await us.record_blob(content, eu.store_id)
            check_parts(await us.client.get(blob_url(digest), headers=range_header(ranges)), content, ranges)
            assert await us.wait_for_blob(digest)


@on_uvloop
async def test_ranges_are_passed_through_without_fetching_a_part_for_each(cluster: InProcessCluster) -> None:
    content = noise(8 * MIB, "passed ranges")
    async with (
        fake_peer(cluster, "ap", lambda request: request.send_all(content)) as ap,
        two_regions(cluster) as (_, us),
    ):
        digest = await us.record_blob(content, ap.store)
        us.blobs._min_free_bytes = 2**62
        spread = [range(start, start + 1) for start in range(0, len(content), 200_000)]
        check_parts(await us.client.get(blob_url(digest), headers=range_header(spread)), content, spread)
        assert len(ap.offsets) == 2
        for ranges in range_sets(2 * MIB):
            check_parts(await us.client.get(blob_url(digest), headers=range_header(ranges)), content, ranges)
        assert not await us.has_blob(digest)


@on_uvloop
async def test_disconnect_ends_the_wait_for_a_later_range(cluster: InProcessCluster) -> None:
    content = noise(2 * MIB, "later range")

    async def pause_halfway(request: RangeRequest) -> None:
        await request.send_partial(content, max(MIB, request.offset))
        await request.resume.wait()
        await request.send_rest(content)

    async with fake_peer(cluster, "ap", pause_halfway) as ap, two_regions(cluster) as (_, us):
        digest = await us.record_blob(content, ap.store)
        async with us.client.stream("GET", blob_url(digest), headers={"range": "bytes=0-9,-10"}) as response:
            assert response.status_code == 206
            chunks, received = response.aiter_raw(), b""
            while not received.endswith(content[:10]):
                received += await anext(chunks)
            # Reset the connection. An orderly close looks like a half-close, after which a response is still sent.
            connection = response.extensions["network_stream"].get_extra_info("socket")
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        await until(lambda: us.recorder.finished and not us.fetcher.status.subscriptions)
        assert us.recorder.finished[-1].status == 499
        ap.resume.set()
        assert await us.wait_for_blob(digest)

"""The peer API's chunk lists and scattered ranges, as `PeerDeltaSource` requests them."""

from __future__ import annotations

import pytest

from consensus.model.names import Digest
from consensus.model.policy import ReplicationPolicy, ResidencyRule
from node.api.peer import chunk_lists
from replication.fetch import chunks
from replication.peers.delta_source import PeerDeltaSource
from replication.peers.directory import PeerError
from replication.peers.messages import NO_REASON
from tests.support.content import MIB, noise
from tests.support.gateway.cluster import InProcessCluster, two_regions
from tests.support.gateway.replication import set_policy
from tests.support.http_server import on_uvloop

pytestmark = pytest.mark.e2e

CONTENT = noise(3 * MIB)
WHOLE = [range(len(CONTENT))]


@on_uvloop
async def test_source_sends_lists_and_ranges_within_its_limits(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with two_regions(cluster) as (eu, us):
        digest = Digest.parse(await eu.push(CONTENT))
        denied = Digest.parse(await eu.push(b"denied", "secret/app"))
        missing = Digest.parse(await eu.push(b"missing"))
        await eu.blobs.delete(missing)
        residency = ResidencyRule(repositories=("secret/*",), denied_regions=("us",))
        await set_policy([eu], ReplicationPolicy(residency=(residency,)))
        source = PeerDeltaSource(us.fetcher._source)

        for ranges in ([range(5, 2 * MIB)], [range(start, start + 999) for start in range(0, 3_000_000, 8000)]):
            async with source.stream_ranges(eu.store_id, digest, ranges, NO_REASON) as read:
                for span in ranges:
                    assert b"".join([block async for block in read(span)]) == CONTENT[span.start : span.stop]

        refused = [
            ("status 403", denied, [range(6)], 4096, MIB),
            ("status 404", missing, WHOLE, 4096, MIB),
            ("status 400", digest, WHOLE, 1, MIB),
            ("status 400", digest, WHOLE * 2, 4096, MIB),
            ("status 400", digest, [range(-1, 5)], 4096, MIB),
            ("status 400", digest, [range(4 * MIB)], 4096, MIB),
            ("larger than 100 bytes", digest, WHOLE, 4096, 100),
        ]
        for message, *arguments in refused:
            with pytest.raises(PeerError, match=message):
                await source.chunk_list(eu.store_id, *arguments)

        for _ in range(chunk_lists.MAX_LISTS + 1):  # Each one gives its place back.
            assert chunks.listed_bytes(await source.chunk_list(eu.store_id, digest, WHOLE, 4096, MIB)) == len(CONTENT)
        monkeypatch.setattr(chunk_lists, "MAX_LISTS", 0)
        with pytest.raises(PeerError, match="status 503"):
            await source.chunk_list(eu.store_id, digest, WHOLE, 4096, MIB)

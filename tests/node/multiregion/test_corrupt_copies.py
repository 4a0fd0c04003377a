"""A pull finds a corrupt copy, the client gets good bytes from another store, and the copy is replaced."""

from __future__ import annotations

import httpx
import pytest

from consensus.model.names import Digest
from node.registry.integrity import verifier
from node.schemas.scrub import read_scrub_report, scrub_file
from replication.stores import StoreFailed
from tests.support.content import MIB, noise
from tests.support.gateway.cluster import ClusterNode, InProcessCluster, two_regions
from tests.support.gateway.replication import blob_url
from tests.support.http_server import on_uvloop
from tests.support.storage.file_stores import flip_bit
from tests.support.waiting import until


async def damaged_copy(eu: ClusterNode, us: ClusterNode, content: bytes, *, is_cached: bool = False) -> str:
    """Store the blob in both regions, flip a bit of the copy in `us`, and return the digest."""
    digest = await eu.push(content)
    await us.record_blob(content, eu.store_id)
    if is_cached:
        await us.client.get(blob_url(digest))
        await us.wait_for_blob(digest)
    else:
        await us.push(content)
    flip_bit(us.blobs.path(Digest.parse(digest)), 5)
    return digest


async def until_repaired(node: ClusterNode, digest: str, content: bytes) -> None:
    await until(
        lambda: digest in {blob.digest for blob in read_scrub_report(scrub_file(node.directory / "state")).corrupt}
    )
    await node.wait_for_blob(digest)
    assert node.blobs.path(Digest.parse(digest)).read_bytes() == content


@on_uvloop
async def test_pull_of_a_corrupt_copy_never_succeeds_with_wrong_bytes(
    cluster: InProcessCluster, subtests: pytest.Subtests, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with two_regions(cluster) as (eu, us):
        for is_cached in (False, True):
            with subtests.test("a small blob comes from another store at once", is_cached=is_cached):
                content = noise(1000, f"small {is_cached}")
                digest = await damaged_copy(eu, us, content, is_cached=is_cached)
                assert (await us.client.get(blob_url(digest))).content == content
                await until_repaired(us, digest, content)

        monkeypatch.setattr(verifier, "SMALL_BLOB_BYTES", 10)
        with subtests.test("so does a larger one, if its check ends in time"):
            monkeypatch.setattr(verifier, "HEAD_START_SECONDS", 60.0)
            content = noise(1000, "medium")
            digest = await damaged_copy(eu, us, content)
            assert (await us.client.get(blob_url(digest))).content == content

        with subtests.test("a large blob is cut short, and the retry gets good bytes"):
            monkeypatch.setattr(verifier, "HEAD_START_BYTES", 10)
            content = noise(MIB + 1, "large")
            digest = await damaged_copy(eu, us, content)
            with pytest.raises((httpx.TransportError, httpx.HTTPStatusError)):
                (await us.client.get(blob_url(digest))).raise_for_status()
            assert (await us.client.get(blob_url(digest))).content == content
            await until_repaired(us, digest, content)

        with subtests.test("a range has the blob checked in the background"):
            content = noise(1000, "range")
            digest = await damaged_copy(eu, us, content)
            await us.client.get(blob_url(digest), headers={"range": "bytes=100-199"})
            await until_repaired(us, digest, content)

        with subtests.test("a copy that cannot be quarantined is passed over"):
            content = noise(10, "read-only")
            digest = await damaged_copy(eu, us, content)

            def refuse(*_: object) -> bool:
                raise StoreFailed("the file system is read-only")

            monkeypatch.setattr(us.blobs, "quarantine", refuse)
            assert [(await us.client.get(blob_url(digest))).content for _ in range(2)] == [content, content]

"""Tests that the largest manifests of each shape are committed with all of their references."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path

import pytest

from chaos.harness.images import IMAGE_INDEX, digest_of
from consensus.model.names import Digest, RepositoryName
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from node.registry import manifest_push
from node.registry.reachable import ReachableBlobs
from tests.support.consensus.large_manifests import (
    CONFIG,
    IMAGE,
    INDEX,
    REFERRER,
    SHA256,
    SUBJECT,
    WITH_URL,
    numbered,
    numbered_digests,
)
from tests.support.gateway.node import STORE_ID, InProcessNode, error_code, in_process_node, index

pytestmark = pytest.mark.e2e

REPOSITORY = RepositoryName("a")


@pytest.fixture(autouse=True)
def recorded_blobs_have_files(monkeypatch: pytest.MonkeyPatch) -> None:
    """These tests record thousands of blobs without writing them."""

    async def is_file_here(*_: object) -> bool:
        return True

    monkeypatch.setattr(ReachableBlobs, "_is_file_here", is_file_here)


async def record_blobs(node: InProcessNode, digests: Sequence[Digest]) -> None:
    blobs = [BlobDescriptor(digest, 1) for digest in digests]
    commands = (RecordBlobs(REPOSITORY, STORE_ID, tuple(blobs[at : at + 3000])) for at in range(0, len(blobs), 3000))
    await asyncio.gather(*map(node.proposer.propose, commands))


def image_of(count: int, template: bytes = SHA256) -> bytes:
    return IMAGE + b'"layers":[' + b",".join(template % number for number in range(count)) + b"]}"


def referenced_blobs(node: InProcessNode, content: bytes) -> set[Digest]:
    rows = node.state_reader.read_blocking(
        lambda txn: txn.image_blobs(REPOSITORY, Digest.parse(digest_of(content)), 1 << 30).blobs
    )
    return {digest for digest, _ in rows}


@pytest.mark.slow
async def test_image_with_most_layers_keeps_all_of_them(node: InProcessNode) -> None:
    content, count = numbered(IMAGE + b'"layers":[', SHA256, b"]}")
    blobs = (CONFIG, *numbered_digests(range(count)))
    await record_blobs(node, blobs)
    assert (await node.push_manifest("a", "v1", content)).status_code == 201
    assert (await node.client.get("/v2/a/manifests/v1")).content == content
    assert referenced_blobs(node, content) == {*blobs}
    assert (await node.client.delete(f"/v2/a/blobs/{blobs[-1]}")).status_code == 405


async def test_last_of_many_layers_is_checked(node: InProcessNode) -> None:
    *layers, last = numbered_digests(range(2500))
    await record_blobs(node, (CONFIG, *layers))
    missing = await node.push_manifest("a", "v1", image_of(2500))
    assert (error_code(missing), missing.json()["errors"][0]["detail"]) == (
        "MANIFEST_BLOB_UNKNOWN",
        {"digest": str(last)},
    )
    await node.proposer.propose(RecordBlobs(REPOSITORY, STORE_ID, (BlobDescriptor(last, 2),)))
    assert "its actual size is 2" in (await node.push_manifest("a", "v1", image_of(2500))).text


async def test_optional_blobs_are_kept_if_they_exist(node: InProcessNode) -> None:
    opaque, count = numbered(b"", b"sha256:%064x", b"")
    present = numbered_digests([0, 999, 1000, 2499, count - 1])
    await record_blobs(node, (CONFIG, *present))
    assert (await node.push_manifest("a", "opaque", opaque, media_type="text/plain")).status_code == 201
    assert referenced_blobs(node, opaque) == {*present}
    assert (await node.push_manifest("a", "urls", image_of(2500, WITH_URL))).status_code == 201
    assert referenced_blobs(node, image_of(2500, WITH_URL)) == {CONFIG, *present[:-1]}


@pytest.mark.slow
async def test_index_with_most_children_keeps_the_last_one(data_dir: Path) -> None:
    async with in_process_node(data_dir, registry={"sparse_indexes": True}) as node:
        assert (await node.push_manifest("a", "child", b"x", media_type="text/plain")).status_code == 201
        last = b',{"digest":"%s","size":1}]}' % digest_of(b"x").encode()
        content, _ = numbered(INDEX + b'"manifests":[', SHA256, last)
        assert (await node.push_manifest("a", "v1", content, media_type=IMAGE_INDEX)).status_code == 201
        assert (await node.client.delete(f"/v2/a/manifests/{digest_of(b'x')}")).status_code == 405


async def test_children_are_checked_in_every_batch(node: InProcessNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(manifest_push, "_LOOKUP_BATCH", 2)
    children = [await node.push_image("a", "*", seed) for seed in "1234"]
    incomplete = await node.push_manifest("a", "v1", index(*children, str(SUBJECT)), media_type=IMAGE_INDEX)
    assert error_code(incomplete) == "MANIFEST_BLOB_UNKNOWN"
    assert (await node.push_manifest("a", "v1", index(*children), media_type=IMAGE_INDEX)).status_code == 201
    assert len(referenced_blobs(node, index(*children))) == 5


@pytest.mark.slow
async def test_referrer_with_most_annotations_is_listed_with_all_of_them(node: InProcessNode) -> None:
    content, count = numbered(REFERRER + b'"annotations":{', b'"%05x":""', b"}}")
    await record_blobs(node, [CONFIG])
    assert (await node.push_manifest("a", "v1", content)).status_code == 201
    (listed,) = (await node.client.get(f"/v2/a/referrers/{SUBJECT}")).json()["manifests"]
    assert len(listed["annotations"]) == count

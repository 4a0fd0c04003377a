"""The work of finding the blobs of a durable push is limited per push, whatever the shape of the index."""

from __future__ import annotations

from functools import partial

import pytest

from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, build_index, descriptor_of, digest_of
from consensus.errors import InvalidManifest
from consensus.model.manifest import ManifestFacts
from consensus.model.names import Digest, RepositoryName
from consensus.state.read.view import ReadTxn
from node.registry.durability import gate
from tests.support.content import typed_digest
from tests.support.gateway.node import InProcessNode
from tests.support.replication.platforms import entry, image_of, media_type_of


async def push(node: InProcessNode, manifests: list[bytes]) -> None:
    for manifest in manifests:
        response = await node.push_manifest("a", digest_of(manifest), manifest, media_type=media_type_of(manifest))
        response.raise_for_status()


def indexes_of(children: list[bytes], count: int) -> list[bytes]:
    return [build_index(list(map(entry, children)), annotations={"copy": str(number)}) for number in range(count)]


def referenced_blobs(children: list[bytes], txn: ReadTxn) -> set[Digest]:
    digests = tuple(map(typed_digest, children))
    facts = ManifestFacts(
        media_type=IMAGE_INDEX, artifact_type=None, subject=None, blobs=(), manifests=digests, annotations=()
    )
    return set(gate._referenced_blobs(RepositoryName("a"), facts, {}, txn))


@pytest.fixture
async def images(node: InProcessNode) -> list[bytes]:
    """Twenty images that share their only blob."""
    await node.push_blob("a", b"config")
    manifests = [image_of(b"config", annotations={"copy": str(number)}) for number in range(20)]
    await push(node, manifests)
    return manifests


async def test_manifests_that_children_share_are_read_once(node: InProcessNode, images: list[bytes]) -> None:
    (shared,) = indexes_of(images, 1)
    children = indexes_of([shared], 20)
    await push(node, [shared, *children])

    def count_instructions(roots: list[bytes], txn: ReadTxn) -> int:
        instructions: list[None] = []
        txn._connection.set_progress_handler(lambda: bool(instructions.append(None)), 1)
        try:
            assert referenced_blobs(roots, txn) == {typed_digest(b"config")}
        finally:
            txn._connection.set_progress_handler(None, 1)
        return len(instructions)

    for_one = node.state_reader.read_blocking(partial(count_instructions, children[:1]))
    for_all = node.state_reader.read_blocking(partial(count_instructions, children))
    assert for_all < 3 * for_one


@pytest.mark.parametrize("limit", ["MAX_IMAGE_BLOBS", "MAX_REFERENCES"])
async def test_children_share_the_limits(
    node: InProcessNode, images: list[bytes], monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(gate, limit, 10)
    assert node.state_reader.read_blocking(partial(referenced_blobs, images[:10]))
    with pytest.raises(InvalidManifest):
        node.state_reader.read_blocking(partial(referenced_blobs, images[:11]))


async def test_referrers_of_children_are_included(node: InProcessNode, images: list[bytes]) -> None:
    await node.push_blob("a", b"signature")
    await push(node, [image_of(b"signature", subject=descriptor_of(images[0], IMAGE_MANIFEST))])
    found = node.state_reader.read_blocking(partial(referenced_blobs, images))
    assert found == {typed_digest(b"config"), typed_digest(b"signature")}

"""Tests that no request can make a tag unpullable by taking away something that its index contains."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, build_index, digest_of
from consensus.model.manifest import DOCKER_MANIFEST
from tests.support.gateway.node import (
    InProcessNode,
    descriptor_for_digest,
    error_code,
    image,
    in_process_node,
    index,
    remember,
)


async def push_index(node: InProcessNode, tag: str, *children: str) -> str:
    content = index(*children)
    response = await node.push_manifest("a", tag or digest_of(content), content, media_type=IMAGE_INDEX)
    assert response.status_code == 201, response.text
    return digest_of(content)


async def test_descendant_of_tagged_index_cannot_be_deleted(data_dir: Path) -> None:
    async with in_process_node(data_dir) as node:
        child = await node.push_image("a", "own")
        inner = await push_index(node, "", child)
        await push_index(node, "v1", inner)
        for digest in (child, inner):
            refused = await node.client.delete(f"/v2/a/manifests/{digest}")
            assert (refused.status_code, error_code(refused)) == (405, "DENIED")
            (error,) = refused.json()["errors"]
            assert (error["detail"]["tags"], "v1" in error["message"]) == (["v1"], True)
        assert (await node.client.head("/v2/a/manifests/own")).status_code == 200
        await node.push_image("b", "v1")  # Tags protect only the manifests of their own repository.
        for path in (f"b/manifests/{child}", "a/manifests/own", "a/manifests/v1", f"a/manifests/{child}"):
            assert (await node.client.delete(f"/v2/{path}")).status_code == 202


async def test_index_that_lost_a_descendant_cannot_be_tagged(data_dir: Path) -> None:
    async with in_process_node(data_dir) as node:
        child = await node.push_image("a", "*")
        inner = await push_index(node, "", child)
        await push_index(node, "", inner)
        assert (await node.client.delete(f"/v2/a/manifests/{child}")).status_code == 202
        for content in (index(child), index(inner)):
            refused = await node.push_manifest("a", "v1", content, media_type=IMAGE_INDEX)
            assert (refused.status_code, error_code(refused)) == (400, "MANIFEST_BLOB_UNKNOWN")
            assert refused.json()["errors"][0]["detail"] == {"digest": child}


def without_media_type(content: bytes) -> bytes:
    return json.dumps({key: value for key, value in json.loads(content).items() if key != "mediaType"}).encode()


@pytest.mark.parametrize("media_type", ["application/vnd.x.y", DOCKER_MANIFEST])
@pytest.mark.parametrize("is_child", [True, False])
async def test_media_type_that_a_tag_relies_on_cannot_change(
    node: InProcessNode, media_type: str, is_child: bool
) -> None:
    await node.push_blob("a", b"{}")
    content = without_media_type(image())
    assert (await node.push_manifest("a", digest_of(content) if is_child else "v1", content)).status_code == 201
    if is_child:
        await push_index(node, "v1", digest_of(content))
    refused = await node.push_manifest("a", digest_of(content), content, media_type=media_type)
    assert (refused.status_code, "v1" in refused.json()["errors"][0]["message"]) == (409, True)


@pytest.mark.parametrize("content_type", ["", "application/json", "application/x-www-form-urlencoded"])
async def test_generic_content_type_does_not_make_an_image_opaque(node: InProcessNode, content_type: str) -> None:
    await node.push_blob("a", b"{}")
    child = without_media_type(image())
    remember(child)
    for tag, content, media_type in (
        ("c", child, IMAGE_MANIFEST),
        ("v1", without_media_type(index(child)), IMAGE_INDEX),
    ):
        assert (await node.push_manifest("a", tag, content, media_type=content_type)).status_code == 201
        assert (await node.client.head(f"/v2/a/manifests/{tag}")).headers["content-type"] == media_type


async def test_opaque_manifest_keeps_the_manifests_that_it_names(node: InProcessNode) -> None:
    child = await node.push_image("a", "*")
    inner = without_media_type(index(child))
    assert (await node.push_manifest("a", digest_of(inner), inner, media_type="application/vnd.x.y")).status_code == 201
    await push_index(node, "v1", digest_of(inner))
    assert (await node.client.delete(f"/v2/a/manifests/{child}")).status_code == 405


async def test_child_that_any_entry_declares_as_a_manifest_cannot_be_a_blob(node: InProcessNode) -> None:
    digest = await node.push_blob("a", image())
    content = build_index([descriptor_for_digest(digest, each) for each in (IMAGE_MANIFEST, "application/x.foo")])
    refused = await node.push_manifest("a", "v1", content, media_type=IMAGE_INDEX)
    assert (refused.status_code, error_code(refused)) == (400, "MANIFEST_BLOB_UNKNOWN")

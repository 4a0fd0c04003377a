"""Tests for the OCI referrers API."""

from __future__ import annotations

import asyncio
import tracemalloc
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, descriptor_of, digest_of
from consensus.model.names import RepositoryName
from node.api.oci import pagination
from node.http.request import Message
from node.registry.manifest_push import ManifestPush
from tests.support.gateway.node import InProcessNode, error_code, image, in_process_node, index
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

SUBJECT = b"subject manifest"
PATH = f"/v2/a/referrers/{digest_of(SUBJECT)}"
SBOM, SIGNATURE = "application/spdx+json", "application/vnd.example.signature"


async def attach(node: InProcessNode, number: int, artifact_type: str, **fields: Any) -> str:
    """Push a manifest that refers to SUBJECT, and return its digest."""
    await node.push_blob("a", b"{}")
    content = image(subject=descriptor_of(SUBJECT, IMAGE_MANIFEST), artifactType=artifact_type, number=number, **fields)
    assert (await node.push_manifest("a", digest_of(content), content)).status_code == 201
    return digest_of(content)


async def pages(node: InProcessNode, path: str) -> list[list[dict[str, Any]]]:
    """Follow the `Link` headers from `path`, and return the descriptors on each page."""
    result = []
    response = await node.client.get(path)
    while True:
        assert response.status_code == 200
        assert response.headers["content-type"] == IMAGE_INDEX
        body = response.json()
        assert (body["schemaVersion"], body["mediaType"]) == (2, IMAGE_INDEX)
        result.append(body["manifests"])
        if "link" not in response.headers:
            return result
        response = await node.client.get(response.links["next"]["url"])


@pytest.mark.parametrize("digest", [digest_of(SUBJECT), "sha256:" + "0" * 64, digest_of(SUBJECT, "sha512")])
async def test_subject_without_referrers_returns_empty_index(node: InProcessNode, digest: str) -> None:
    assert await pages(node, f"/v2/nowhere/referrers/{digest}") == [[]]
    await node.push_image("a", "v1")
    assert await pages(node, f"/v2/a/referrers/{digest}") == [[]]
    assert (await node.client.head(f"/v2/a/referrers/{digest}")).status_code == 200


async def test_invalid_subject_digest_returns_400(node: InProcessNode) -> None:
    for digest in ("latest", "sha256:x", "md5:" + "0" * 32):
        response = await node.client.get(f"/v2/a/referrers/{digest}")
        assert (response.status_code, error_code(response)) == (400, "DIGEST_INVALID")


async def test_descriptors_include_artifact_type_and_annotations(node: InProcessNode) -> None:
    annotations = {"org.example": "<é>"}
    attached = await attach(node, 1, SBOM, annotations=annotations)
    size = int((await node.client.head(f"/v2/a/manifests/{attached}")).headers["content-length"])
    assert await pages(node, PATH) == [
        [
            {
                "mediaType": IMAGE_MANIFEST,
                "digest": attached,
                "size": size,
                "artifactType": SBOM,
                "annotations": annotations,
            }
        ]
    ]
    content = index(subject=descriptor_of(SUBJECT, IMAGE_MANIFEST))
    await node.push_manifest("a", digest_of(content), content, media_type=IMAGE_INDEX)
    plain = {"mediaType": IMAGE_INDEX, "digest": digest_of(content), "size": len(content)}
    assert plain in (await pages(node, PATH))[0]


async def test_artifact_type_filter_selects_matching_referrers(node: InProcessNode) -> None:
    sboms = {await attach(node, number, SBOM) for number in range(3)}
    signature = await attach(node, 9, SIGNATURE)
    for encoded in ("application/spdx%2Bjson", "application/spdx+json"):
        response = await node.client.get(f"{PATH}?artifactType={encoded}")
        assert {entry["digest"] for entry in response.json()["manifests"]} == sboms
        assert response.headers["oci-filters-applied"] == "artifactType"
    assert [entry["digest"] for entry in (await pages(node, f"{PATH}?artifactType={SIGNATURE}"))[0]] == [signature]
    assert await pages(node, f"{PATH}?artifactType=application/x") == [[]]
    unfiltered = await node.client.get(f"{PATH}?artifactType=")
    assert len(unfiltered.json()["manifests"]) == 4
    assert "oci-filters-applied" not in unfiltered.headers


@pytest.mark.parametrize(("size", "lengths"), [(1, [1] * 5), (2, [2, 2, 1]), (5, [5]), (9, [5])])
async def test_pagination_works_with_and_without_filter(node: InProcessNode, size: int, lengths: list[int]) -> None:
    sboms = {await attach(node, number, SBOM) for number in range(5)}
    signatures = {await attach(node, number, SIGNATURE) for number in range(5)}
    filtered = await pages(node, f"{PATH}?n={size}&artifactType={SBOM}")
    assert [len(page) for page in filtered] == lengths
    assert {entry["digest"] for page in filtered for entry in page} == sboms
    everything = await pages(node, f"{PATH}?n={size}")
    assert {entry["digest"] for page in everything for entry in page} == sboms | signatures


async def test_page_is_limited_to_4_mib(node: InProcessNode) -> None:
    annotations = {"a": "x" * 45_000}
    attached = {await attach(node, number, SBOM, annotations=annotations) for number in range(96)}
    found = await pages(node, PATH)
    assert [len(page) for page in found] == [92, 4]
    assert {entry["digest"] for page in found for entry in page} == attached
    assert 4 * 1024 * 1024 - 45_000 < len((await node.client.get(PATH)).content) <= 4 * 1024 * 1024


async def test_list_is_not_cut_at_the_batch_size(data_dir: Path) -> None:
    async with in_process_node(data_dir, limits={"page_size": 3}) as node:
        attached = []
        for number in range(8):
            attached.append(await attach(node, number, SBOM))
            for limit in ("", *range(1, 9)):
                found = [[entry["digest"] for entry in page] for page in await pages(node, f"{PATH}?n={limit}")]
                step = int(limit or len(attached))
                assert found == [sorted(attached)[start : start + step] for start in range(0, len(attached), step)]


async def test_more_than_a_thousand_referrers_are_one_page(node: InProcessNode) -> None:
    contents = [index(subject=descriptor_of(SUBJECT, IMAGE_MANIFEST), number=number) for number in range(1001)]
    for start in range(0, len(contents), 100):
        pushes = (ManifestPush(content, IMAGE_INDEX, None, ()) for content in contents[start : start + 100])
        await asyncio.gather(*(node.registry.push_manifest(RepositoryName("a"), push) for push in pushes))
    (page,) = await pages(node, PATH)
    assert [entry["digest"] for entry in page] == sorted(map(digest_of, contents))


async def test_many_annotations_are_listed_in_little_memory(node: InProcessNode) -> None:
    annotations = {f"{number:x}": "" for number in range(60_000)} | {'"é': "\n"}
    await attach(node, 1, SBOM, annotations=annotations)
    tracemalloc.start()
    try:
        response = await node.client.get(PATH)
        assert tracemalloc.get_traced_memory()[1] < 6_000_000  # Decoding all of them at once takes 10 MB.
    finally:
        tracemalloc.stop()
    assert response.json()["manifests"][0]["annotations"] == annotations


async def test_unread_long_pages_are_limited(node: InProcessNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pagination, "MAX_CLIENT_UNSENT_BYTES", 200_000)
    monkeypatch.setattr(pagination, "MAX_UNSENT_BYTES", 400_000)
    await attach(node, 1, SBOM, annotations={"a": "x" * 200_000})
    await attach(node, 2, SIGNATURE)
    disconnected, tasks = asyncio.Event(), []

    async def status_without_reading(address: str, query: bytes = b"") -> int:
        messages = []

        async def send(message: Message) -> None:
            messages.append(message)
            if message.get("more_body"):
                await disconnected.wait()
                raise ConnectionResetError

        scope = {"type": "http", "method": "GET", "path": PATH, "query_string": query, "headers": []}
        tasks.append(asyncio.create_task(node.app({**scope, "client": (address, 1)}, asyncio.Future, send)))
        await until(lambda: messages)
        return int(messages[0]["status"])

    statuses = [await status_without_reading(f"10.0.0.{host}") for host in (1, 1, 2, 3)]
    assert statuses == [200, 429, 200, 429]
    assert await status_without_reading("10.0.0.1", f"artifactType={SIGNATURE}".encode()) == 200
    disconnected.set()
    await asyncio.gather(*tasks)
    assert await status_without_reading("10.0.0.1") == 200


async def test_page_size_zero_returns_empty_index(node: InProcessNode) -> None:
    await attach(node, 1, SBOM)
    assert await pages(node, f"{PATH}?n=0") == [[]]


async def test_last_parameter_must_be_digest(node: InProcessNode) -> None:
    response = await node.client.get(f"{PATH}?last=latest")
    assert (response.status_code, error_code(response)) == (400, "DIGEST_INVALID")


async def test_deleted_referrer_is_not_listed(node: InProcessNode) -> None:
    attached = await attach(node, 1, SBOM)
    await node.client.delete(f"/v2/a/manifests/{attached}")
    assert await pages(node, PATH) == [[]]

"""Tests for pulling and deleting blobs through the OCI API."""

from __future__ import annotations

import logging
import os
from pathlib import Path

import pytest

from chaos.harness.images import digest_of
from consensus.model.names import Digest
from node.api.oci.blob_streams import CHUNK_BYTES
from tests.support.gateway.node import InProcessNode, error_code, image, in_process_node

UNKNOWN = "sha256:" + "0" * 64
CONTENT = bytes(range(256)) * 4


@pytest.mark.parametrize("algorithm", ["sha256", "sha512"])
@pytest.mark.parametrize("content", [b"", b"{}", CONTENT, b"x" * (2 * CHUNK_BYTES + 1)], ids=len)
async def test_pushed_blob_is_returned_unchanged(node: InProcessNode, content: bytes, algorithm: str) -> None:
    digest = await node.push_blob("team/app", content, algorithm=algorithm)
    response = await node.client.get(f"/v2/team/app/blobs/{digest}")
    assert (response.status_code, response.content) == (200, content)
    assert response.headers["content-length"] == str(len(content))
    assert response.headers["content-type"] == "application/octet-stream"
    assert response.headers["docker-content-digest"] == digest
    assert response.headers["etag"] == f'"{digest}"'
    assert response.headers["accept-ranges"] == "bytes"
    assert response.headers["location"] == f"/v2/team/app/blobs/{digest}"  # Ollama downloads from this URL.
    assert "immutable" in response.headers["cache-control"]
    head = await node.client.head(f"/v2/team/app/blobs/{digest}")
    assert (head.status_code, head.content) == (200, b"")
    assert {**head.headers, "x-request-id": ""} == {**response.headers, "x-request-id": ""}
    assert node.recorder.finished[-2].bytes_out == len(content)


async def test_unknown_blob_returns_404(node: InProcessNode) -> None:
    digest = await node.push_blob("a", b"only in a")
    for path in (f"/v2/a/blobs/{UNKNOWN}", f"/v2/b/blobs/{digest}"):
        for method in ("GET", "DELETE"):
            response = await node.client.request(method, path)
            assert (response.status_code, error_code(response)) == (404, "BLOB_UNKNOWN")
        assert (await node.client.head(path)).status_code == 404


@pytest.mark.parametrize("digest", ["x", "sha256:x", "md5:" + "0" * 32, "sha256:" + "A" * 64, "sha256:%2e%2e"])
async def test_invalid_digest_returns_400(node: InProcessNode, digest: str) -> None:
    for method in ("GET", "DELETE"):
        response = await node.client.request(method, f"/v2/a/blobs/{digest}")
        assert (response.status_code, error_code(response)) == (400, "DIGEST_INVALID")


async def test_range_request_returns_partial_content(node: InProcessNode, subtests: pytest.Subtests) -> None:
    cases = [("bytes=0-0", 0, 1), ("bytes=5-9", 5, 10), ("bytes=1000-", 1000, 1024), ("bytes=-24", 1000, 1024)] + [
        ("bytes=1000-5000", 1000, 1024),
        ("bytes=-5000", 0, 1024),
        ("bytes=2000-3000,5-9", 5, 10),
    ]
    digest = await node.push_blob("a", CONTENT)

    for header, first, stop in cases:
        with subtests.test(repr(header)):
            response = await node.client.get(f"/v2/a/blobs/{digest}", headers={"range": header})
            assert (response.status_code, response.content) == (206, CONTENT[first:stop])
            assert response.headers["content-range"] == f"bytes {first}-{stop - 1}/1024"
            assert response.headers["content-length"] == str(stop - first)
            assert response.headers["etag"] == f'"{digest}"'


async def test_unsupported_range_is_ignored(node: InProcessNode, subtests: pytest.Subtests) -> None:
    headers = [
        "bytes=0-,1-",
        "bytes=" + "0-," * 9000 + "0-",
        "bytes=" + "0-0," * 100,
        "lines=1-2",
        "bytes=x",
        "bytes=\u0663-\u0664",
    ]
    digest = await node.push_blob("a", CONTENT)

    for header in headers:
        with subtests.test(repr(header)):
            response = await node.client.get(f"/v2/a/blobs/{digest}", headers={b"range": header.encode()})
            assert (response.status_code, response.content) == (200, CONTENT)


@pytest.mark.parametrize("header", ["bytes=1024-", "bytes=5-4", "bytes=-0", "bytes=1024-1030,2000-"])
async def test_unsatisfiable_range_returns_416(node: InProcessNode, header: str) -> None:
    digest = await node.push_blob("a", CONTENT)
    response = await node.client.get(f"/v2/a/blobs/{digest}", headers={"range": header})
    assert (response.status_code, error_code(response)) == (416, "SIZE_INVALID")
    assert response.headers["content-range"] == "bytes */1024"


async def test_head_ignores_range_header(node: InProcessNode) -> None:
    digest = await node.push_blob("a", CONTENT)
    head = await node.client.head(f"/v2/a/blobs/{digest}", headers={"range": "bytes=5000-"})
    assert (head.status_code, head.headers["content-length"]) == (200, "1024")


async def test_range_applies_only_if_if_range_matches(node: InProcessNode) -> None:
    digest = await node.push_blob("a", CONTENT)
    for condition, status in [(f'"{digest}"', 206), (f'"{UNKNOWN}"', 200), ("Tue, 15 Nov 1994 12:45:26 GMT", 200)]:
        for ranges in ("bytes=0-9", "bytes=0-9,20-29"):
            headers = {"range": ranges, "if-range": condition}
            assert (await node.client.get(f"/v2/a/blobs/{digest}", headers=headers)).status_code == status


async def test_matching_if_none_match_returns_304(node: InProcessNode) -> None:
    digest = await node.push_blob("a", CONTENT)
    for method in ("GET", "HEAD"):
        headers = {"if-none-match": f'"{digest}"', "range": "bytes=0-9"}
        fresh = await node.client.request(method, f"/v2/a/blobs/{digest}", headers=headers)
        assert (fresh.status_code, fresh.content) == (304, b"")


async def test_lost_blob_data_returns_404_for_head_and_503_for_get(
    node: InProcessNode, caplog: pytest.LogCaptureFixture
) -> None:
    digest = await node.push_blob("a", CONTENT)
    await node.blobs.delete(Digest.parse(digest))
    # The 404 makes a pushing client upload the blob again.
    assert (await node.client.head(f"/v2/a/blobs/{digest}")).status_code == 404
    response = await node.client.get(f"/v2/a/blobs/{digest}")
    assert (response.status_code, error_code(response)) == (503, "UNAVAILABLE")
    assert response.json()["errors"][0]["detail"] == {"digest": digest}
    assert 1 <= int(response.headers["retry-after"]) <= 5
    assert [record.levelno for record in caplog.records] == [logging.ERROR]


async def test_truncated_blob_file_is_not_served(node: InProcessNode, caplog: pytest.LogCaptureFixture) -> None:
    digest = await node.push_blob("a", CONTENT)
    hexadecimal = digest.partition(":")[2]
    os.truncate(node.blobs.directory / "sha256" / hexadecimal[:2] / hexadecimal, 5)
    for headers in ({}, {"range": "bytes=0-9"}, {"range": f"bytes={len(CONTENT) - 1}-"}):
        response = await node.client.get(f"/v2/a/blobs/{digest}", headers=headers)
        assert (response.status_code, error_code(response)) == (503, "UNAVAILABLE")
    assert "blob_size_mismatch" in caplog.text
    assert (await node.client.head(f"/v2/a/blobs/{digest}")).status_code == 404
    await node.push_blob("a", CONTENT)
    assert (await node.client.get(f"/v2/a/blobs/{digest}")).content == CONTENT


async def test_delete_removes_blob_from_one_repository_only(node: InProcessNode) -> None:
    digest = await node.push_blob("a", CONTENT)
    await node.push_blob("b", CONTENT)
    deleted = await node.client.delete(f"/v2/a/blobs/{digest}")
    assert (deleted.status_code, deleted.content) == (202, b"")
    assert (await node.client.head(f"/v2/a/blobs/{digest}")).status_code == 404
    assert (await node.client.delete(f"/v2/a/blobs/{digest}")).status_code == 404
    assert (await node.client.get(f"/v2/b/blobs/{digest}")).content == CONTENT
    await node.push_blob("a", CONTENT)
    assert (await node.client.get(f"/v2/a/blobs/{digest}")).content == CONTENT


async def test_referenced_blob_cannot_be_deleted(node: InProcessNode) -> None:
    manifest = await node.push_image("a", "v1", seed="used")
    layer = digest_of(b"layer used")
    rejected = await node.client.delete(f"/v2/a/blobs/{layer}")
    assert (rejected.status_code, error_code(rejected)) == (405, "DENIED")
    assert rejected.json()["errors"][0]["detail"] == {"manifests": [manifest]}
    await node.client.delete(f"/v2/a/manifests/{manifest}")
    assert (await node.client.delete(f"/v2/a/blobs/{layer}")).status_code == 202
    gone = await node.push_manifest("a", "v1", image(layer))
    assert (gone.status_code, error_code(gone)) == (400, "MANIFEST_BLOB_UNKNOWN")


async def test_blob_deletion_can_be_disabled(data_dir: Path) -> None:
    async with in_process_node(data_dir, registry={"delete_blobs": False}) as node:
        for digest in (await node.push_blob("a", CONTENT), UNKNOWN):
            response = await node.client.delete(f"/v2/a/blobs/{digest}")
            assert (response.status_code, error_code(response)) == (405, "UNSUPPORTED")
            assert response.headers["allow"] == "GET, HEAD"

"""Unusual requests that distribution accepts, and that Meridian accepts too. tests/differential found them."""

from __future__ import annotations

import json
from typing import Any

import pytest

from chaos.harness.images import IMAGE_MANIFEST, digest_of
from tests.support.content import single_chunk
from tests.support.gateway.node import InProcessNode, error_code, image, raw_connection, serving

pytestmark = pytest.mark.e2e


@pytest.mark.parametrize(
    ("path", "location"),
    [
        ("//v2/", "/v2"),
        ("/v2/_catalog/", "/v2/_catalog"),
        ("/%762/%5fcatalog", "/v2/_catalog"),
        ("/v2//a//b/tags/list/?n=1&last=%2F", "/v2/a/b/tags/list?n=1&last=%2F"),
        ("/v2/a/manifests/sha256:00/", "/v2/a/manifests/sha256:00"),
        ("/v2/a/manifests/%0d%0a%3f/", "/v2/a/manifests/%0D%0A%3F"),
        ("//example.com/v2/", None),
        ("/v2//A/tags/list", None),
        ("/v2//a%2fb/tags/list", None),
    ],
)
async def test_path_is_redirected_to_canonical_form(node: InProcessNode, path: str, location: str | None) -> None:
    response = await node.client.put(f"http://registry{path}")
    assert (response.status_code == 307, response.headers.get("location")) == (bool(location), location)


@pytest.mark.parametrize("content_range", ["0-", "bytes=0-", "bytes */5", "bytes */*"])
@pytest.mark.parametrize("is_chunked", [False, True])
async def test_chunk_without_last_offset_is_accepted(node: InProcessNode, content_range: str, is_chunked: bool) -> None:
    url, body = await node.start_upload("a"), single_chunk(b"hello") if is_chunked else b"hello"
    response = await node.client.patch(url, content=body, headers={"content-range": content_range})
    assert (response.status_code, response.headers["range"]) == (202, "0-4")


async def test_chunk_without_last_offset_must_be_in_order(node: InProcessNode) -> None:
    response = await node.client.patch(await node.start_upload("a"), content=b"hello", headers={"content-range": "1-"})
    assert response.status_code == 416


async def test_digest_with_empty_chunked_body_starts_upload(node: InProcessNode) -> None:
    response = await node.client.post(f"/v2/a/blobs/uploads/?digest={digest_of(b'hello')}", content=single_chunk(b""))
    assert response.status_code == 202


async def test_mount_uses_first_of_repeated_parameters(node: InProcessNode) -> None:
    digest = await node.push_blob("a", b"hello")
    assert (await node.client.post(f"/v2/b/blobs/uploads/?mount={digest}&from=c&from=a")).status_code == 202
    assert (await node.client.post(f"/v2/b/blobs/uploads/?mount={digest}&mount=x&from=a&from=c")).status_code == 201


async def test_empty_if_range_is_ignored(node: InProcessNode) -> None:
    url = f"/v2/a/blobs/{await node.push_blob('a', b'hello')}"
    assert (await node.client.get(url, headers={"range": "bytes=1-2", "if-range": ""})).content == b"el"


async def test_range_of_empty_blob_is_ignored(node: InProcessNode) -> None:
    response = await node.client.get(f"/v2/a/blobs/{await node.push_blob('a', b'')}", headers={"range": "bytes=0-"})
    assert (response.status_code, response.content) == (200, b"")


async def test_transfer_encoding_may_end_with_space(node: InProcessNode) -> None:
    head = f"POST /v2/a/blobs/uploads/?digest={digest_of(b'hello')} HTTP/1.1\r\nHost: here\r\n"
    async with serving(node) as port, raw_connection(port) as (reader, writer):
        writer.write(f"{head}Transfer-Encoding: chunked \r\n\r\n5\r\nhello\r\n0\r\n\r\n".encode())
        assert (await reader.readline()).startswith(b"HTTP/1.1 201")


@pytest.mark.parametrize(
    ("urls", "fields", "query", "error"),
    [
        (["https://example.invalid/config"], {}, "", None),
        ([None, "https://example.invalid/config"], {}, "", None),
        (["https://example.invalid/config"], {"blobs": [1], "Blobs": "x"}, "", None),
        (["https://example.invalid/config"], {}, "?tag=", None),
        ([None], {}, "", "MANIFEST_BLOB_UNKNOWN"),
    ],
)
async def test_manifest_whose_config_is_elsewhere(
    node: InProcessNode, urls: list[str | None], fields: dict[str, Any], query: str, error: str | None
) -> None:
    document = json.loads(image(**fields))
    document["config"]["urls"] = urls
    headers = {"content-type": IMAGE_MANIFEST}
    response = await node.client.put(f"/v2/a/manifests/v1{query}", json=document, headers=headers)
    assert (None if response.status_code == 201 else error_code(response)) == error

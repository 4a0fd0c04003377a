"""Tests what the history recorder stores for each outcome of a request."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random

import pytest

from chaos.harness import images
from chaos.harness.images import Descriptor
from chaos.harness.ports import free_addresses
from chaos.histories.recorder import HistoryClient, HistoryRecorder, RequestNotSent

pytestmark = pytest.mark.e2e

DIGEST = images.digest_of(b"one")
IMAGE = images.image_manifest([Descriptor(DIGEST, 3)], Random(1))


@asynccontextmanager
async def _serving(response: bytes) -> AsyncIterator[tuple[HistoryClient, HistoryRecorder]]:
    """Yield a client and its recorder. The server sends `response`, which may be empty, and closes the connection."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(response)
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    host, port = server.sockets[0].getsockname()
    recorder = HistoryRecorder()
    async with server, HistoryClient("c1", {"eu": f"{host}:{port}"}, recorder) as client:
        yield client, recorder


def _http(status: int, body: bytes = b"", *headers: str) -> bytes:
    lines = [f"HTTP/1.1 {status} any", f"content-length: {len(body)}", "connection: close", *headers]
    return "\r\n".join([*lines, "", ""]).encode() + body


async def test_refused_connection_records_no_operation() -> None:
    recorder = HistoryRecorder()
    async with HistoryClient("c1", {"eu": free_addresses(1)[0]}, recorder) as client:
        with pytest.raises(RequestNotSent):
            await client.get("eu", "app", "a")
    assert (recorder.operations, recorder.refused_connections) == ([], 1)


async def test_broken_connection_is_recorded_as_indeterminate() -> None:
    async with _serving(b"") as (client, recorder):
        operation = await client.put("eu", "app", "a", IMAGE, if_match=DIGEST)
    assert recorder.operations == [operation]
    assert operation.is_indeterminate
    assert (operation.end, operation.value, operation.if_match, operation.blob_digests) == (
        None,
        IMAGE.digest,
        DIGEST,
        (DIGEST,),
    )


@pytest.mark.parametrize("status", [500, 503])
async def test_server_error_is_recorded_as_indeterminate(status: int) -> None:
    async with _serving(_http(status)) as (client, _):
        operation = await client.delete("eu", "app", "a")
    assert operation.is_indeterminate
    assert operation.status == status
    assert operation.until == float("inf")


async def test_manifest_read_records_digests_staleness_and_index() -> None:
    headers = (f"docker-content-digest: {DIGEST}", "meridian-stale: 12", "meridian-index: 7")
    content_type = f"content-type: {IMAGE.media_type}"
    async with _serving(_http(200, IMAGE.content, content_type, *headers)) as (client, _):
        operation = await client.get("eu", "app", "a")
    assert (operation.response_digest, operation.header_digest, operation.blob_digests) == (
        IMAGE.digest,
        DIGEST,
        (DIGEST,),
    )
    assert (operation.stale, operation.index) == (12, 7)
    assert operation.since == operation.start - 12


async def test_conflict_records_current_digest() -> None:
    async with _serving(_http(412, b"", f'etag: "{DIGEST}"')) as (client, _):
        operation = await client.put("eu", "app", "a", IMAGE, if_absent=True)
    assert operation.is_conflict
    assert operation.response_digest == DIGEST


async def test_tag_listing_records_names_and_pagination() -> None:
    link = '</v2/app/tags/list?n=2&last=b>; rel="next"'
    async with _serving(_http(200, b'{"name": "app", "tags": ["a", "b"]}', f"link: {link}")) as (client, _):
        operation = await client.list("eu", "app", after="", limit=2)
    assert (operation.names, operation.has_more) == (("a", "b"), True)

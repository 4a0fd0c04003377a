"""Tests of the OCI API over real sockets, with large bodies, several ranges, disconnecting clients and slow clients."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import os
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from unittest.mock import AsyncMock, patch

import httpx
import pytest

from chaos.harness.client import NO_TLS
from chaos.harness.images import digest_of
from node.api.oci.ranges import MAX_RANGES
from node.http.server import HttpServer
from node.pki.tls import tls_context
from node.storage.reader import FileReader
from replication.stores import StoreUnavailable
from tests.support.certificates import make_certificate
from tests.support.content import MIB, noise
from tests.support.gateway.byte_ranges import check_parts, range_header, range_sets
from tests.support.gateway.node import InProcessNode, error_code, raw_connection, serving
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

LARGE_BYTES = 48 * MIB
CONTENT = noise(3 * MIB, "ranges")


async def wait_for_records(node: InProcessNode, count: int) -> None:
    """Wait until `count` requests have finished."""
    await until(lambda: len(node.recorder.finished) >= count)


async def large_body(size_bytes: int = LARGE_BYTES) -> AsyncIterator[bytes]:
    for number in range(size_bytes // MIB):
        yield bytes([number % 251]) * MIB


async def large_digest() -> str:
    hasher = hashlib.sha256()
    async for chunk in large_body():
        hasher.update(chunk)
    return f"sha256:{hasher.hexdigest()}"


async def test_large_blob_is_streamed_in_and_out(node: InProcessNode) -> None:
    digest = await large_digest()
    async with (
        serving(node) as port,
        httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}", timeout=60, verify=NO_TLS) as client,
    ):
        location = (await client.post("/v2/a/blobs/uploads/")).headers["location"]
        patched = await client.patch(location, content=large_body())
        assert (patched.status_code, patched.headers["range"]) == (202, f"0-{LARGE_BYTES - 1}")
        assert (await client.put(f"{location}?digest={digest}")).status_code == 201
        hasher, received = hashlib.sha256(), 0
        async with client.stream("GET", f"/v2/a/blobs/{digest}") as response:
            assert response.headers["content-length"] == str(LARGE_BYTES)
            async for chunk in response.aiter_bytes():
                hasher.update(chunk)
                received += len(chunk)
        assert (received, f"sha256:{hasher.hexdigest()}") == (LARGE_BYTES, digest)
        part = await client.get(f"/v2/a/blobs/{digest}", headers={"range": f"bytes={MIB - 1}-{MIB}"})
        assert (part.status_code, part.content) == (206, b"\0\1")
    assert node.recorder.finished[1].bytes_in == LARGE_BYTES


@pytest.mark.parametrize("framing", ["Content-Length: 9000000", "Transfer-Encoding: chunked"])
async def test_interrupted_upload_resumes_from_received_offset(
    node: InProcessNode, framing: str, caplog: pytest.LogCaptureFixture
) -> None:
    location = await node.start_upload("a")
    whole = b"".join([chunk async for chunk in large_body(4 * MIB)])
    body = whole if "Length" in framing else b"%x\r\n%b\r\n" % (len(whole), whole)
    uploads = node.directory / "uploads"
    async with serving(node) as port:
        async with raw_connection(port) as (_, writer):
            writer.write(f"PATCH {location} HTTP/1.1\r\nHost: here\r\n{framing}\r\n\r\n".encode() + body)
            await until(lambda: sum(data.stat().st_size for data in uploads.glob("*/data")) >= MIB)
        await wait_for_records(node, 2)
    assert node.recorder.finished[-1].status == 499
    offset = int((await node.client.get(location)).headers["range"].removeprefix("0-")) + 1
    assert MIB <= offset <= len(whole)
    rest = whole[offset:] + b"end"
    span = {"content-range": f"{offset}-{offset + len(rest) - 1}"}
    put = await node.client.put(f"{location}?digest={digest_of(whole + b'end')}", content=rest, headers=span)
    assert put.status_code == 201
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING] == []


async def test_interrupted_monolithic_upload_leaves_no_session(node: InProcessNode) -> None:
    async with serving(node) as port:
        async with raw_connection(port) as (_, writer):
            head = (
                f"POST /v2/a/blobs/uploads/?digest={digest_of(b'')} HTTP/1.1\r\nHost: here\r\nContent-Length: 9\r\n\r\n"
            )
            writer.write(head.encode() + b"x")
            await writer.drain()
        await wait_for_records(node, 1)
    assert node.recorder.finished[-1].status == 499
    assert node.open_upload_count() == 0


async def test_blob_is_read_no_faster_than_client_receives_it(
    node: InProcessNode, caplog: pytest.LogCaptureFixture
) -> None:
    location, digest = await node.start_upload("a"), await large_digest()
    await node.client.patch(location, content=large_body())
    await node.client.put(f"{location}?digest={digest}")
    async with serving(node) as port:
        async with raw_connection(port) as (reader, writer):
            writer.write(f"GET /v2/a/blobs/{digest} HTTP/1.1\r\nHost: here\r\n\r\n".encode())
            await reader.readuntil(b"\r\n\r\n")
        await wait_for_records(node, 4)
    record = node.recorder.finished[-1]
    # The server read only as much of the file as fits in the socket buffers.
    assert (record.status, record.bytes_out < LARGE_BYTES // 2) == (499, True)
    assert [entry.getMessage() for entry in caplog.records if entry.levelno >= logging.WARNING] == []


async def test_early_error_reaches_client_that_sends_whole_body_first(node: InProcessNode) -> None:
    async with (
        serving(node) as port,
        httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}", timeout=60, verify=NO_TLS) as client,
    ):
        for path in ("/v2/a/manifests/v1", "/v2/a/blobs/uploads/forged", "/v2/A/manifests/v1"):
            response = await client.put(path, content=b"x" * (5 * MIB))
            assert response.status_code in (400, 413)
            error_code(response)
        assert (await client.get("/v2/")).status_code == 200


async def test_rejected_short_body_keeps_connection_open(node: InProcessNode) -> None:
    async with serving(node) as port, raw_connection(port) as (reader, writer):
        for _ in range(3):
            writer.write(b"PUT /v2/a/manifests/.bad HTTP/1.1\r\nHost: here\r\nContent-Length: 9\r\n\r\nnot taken")
            head = await reader.readuntil(b"\r\n\r\n")
            assert head.startswith(b"HTTP/1.1 400 ")
            length = int(head.lower().partition(b"content-length: ")[2].split()[0])
            assert b"MANIFEST_INVALID" in await reader.readexactly(length)


async def test_expect_continue_is_granted_only_to_valid_requests(node: InProcessNode) -> None:
    location = await node.start_upload("a")
    async with serving(node) as port:
        for path, expected in (("/v2/a/blobs/uploads/forged", b"404"), (location, b"100")):
            async with raw_connection(port) as (reader, writer):
                head = f"PATCH {path} HTTP/1.1\r\nHost: here\r\nContent-Length: 3\r\nExpect: 100-continue\r\n\r\n"
                writer.write(head.encode())
                assert (await reader.readuntil(b"\r\n")).split()[1] == expected
                if expected == b"100":
                    writer.write(b"abc")
                    await reader.readuntil(b"\r\n")
                    assert (await reader.readuntil(b"\r\n")).split()[1] == b"202"


@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_each_range_is_one_part(node: InProcessNode, tmp_path: Path, scheme: str) -> None:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    make_certificate(tmp_path / "certificate", tmp_path / "key")
    tls.load_cert_chain(tmp_path / "certificate", tmp_path / "key")
    server = HttpServer(
        node.app, node.config.limits, fast_path=node.app.fast_path, tls=tls if scheme == "https" else None
    )
    listener, digest = socket.create_server(("127.0.0.1", 0)), await node.push_blob("a", CONTENT)
    url = f"{scheme}://127.0.0.1:{listener.getsockname()[1]}/v2/a/blobs/{digest}"
    most = [range(start, start + 100) for start in range(0, len(CONTENT), len(CONTENT) // MAX_RANGES)]
    await server.start(listener)
    try:
        async with httpx.AsyncClient(verify=False, trust_env=False, timeout=60) as client:
            with patch.object(os, "sendfile", wraps=os.sendfile) as sendfile:
                for ranges in (*range_sets(len(CONTENT)), most):
                    check_parts(await client.get(url, headers=range_header(ranges)), CONTENT, ranges)
    finally:
        await server.drain(5)
    assert sendfile.called == (scheme == "http")


async def test_medium_blobs_use_the_fast_path_over_tls(
    node: InProcessNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_certificate(tmp_path / "certificate", tmp_path / "key")
    tls, application = tls_context(tmp_path / "certificate", tmp_path / "key"), AsyncMock(wraps=node.app.__call__)
    server = HttpServer(application, node.config.limits, fast_path=node.app.fast_path, tls=tls)
    content, listener = noise(150_000, 1), socket.create_server(("127.0.0.1", 0))
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 200_000)  # Linux doubles it.
    path = f"/v2/a/blobs/{await node.push_blob('a', content)}"
    await server.start(listener)
    monkeypatch.setattr("node.http.writer.TLS_PIECE_BYTES", 50_000)
    try:
        url = f"https://127.0.0.1:{listener.getsockname()[1]}{path}"
        for start in (0, 9):
            async with httpx.AsyncClient(verify=False, trust_env=False, timeout=60) as client:
                assert (await client.get(url, headers={"range": f"bytes={start}-"})).content == content[start:]
    finally:
        await server.drain(5)
    application.assert_not_called()


async def test_blob_request_ends_as_soon_as_its_last_byte_is_written(node: InProcessNode) -> None:
    """Otherwise the client's next request may be queued behind it, and so miss the fast path, as would all others."""
    digest, real_sendfile, finished = await node.push_blob("a", noise(70_000, 1)), os.sendfile, list[int]()

    def sendfile(*arguments: int) -> int:
        before = len(node.recorder.finished)
        asyncio.get_running_loop().call_soon(lambda: finished.append(len(node.recorder.finished) - before))
        return real_sendfile(*arguments)

    async with serving(node) as port, httpx.AsyncClient(verify=NO_TLS, trust_env=False, timeout=60) as client:
        with patch.object(os, "sendfile", sendfile):
            await client.get(f"http://127.0.0.1:{port}/v2/a/blobs/{digest}", headers={"if-none-match": '"other"'})
    assert finished[-1] == 1


async def test_open_suffix_and_unsatisfiable_ranges_can_be_mixed(node: InProcessNode) -> None:
    content = b"\r\n--\r\n6789"
    digest = await node.push_blob("a", content)
    response = await node.client.get(f"/v2/a/blobs/{digest}", headers={"range": "bytes=-2, 10-, 0-3, 9-, -0, 7-99"})
    check_parts(response, content, [range(8, 10), range(4), range(9, 10), range(7, 10)])
    assert (response.headers["docker-content-digest"], response.headers["etag"]) == (digest, f'"{digest}"')
    assert node.recorder.finished[-1].bytes_out == len(response.content)


def open_files() -> list[str]:
    names = []
    for link in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):
            names.append(link.readlink().name)
    return names


async def test_disconnect_midway_closes_the_file(node: InProcessNode, caplog: pytest.LogCaptureFixture) -> None:
    digest = await node.push_blob("a", bytes(24 * MIB))
    header = range_header([range(start, start + 50_000) for start in range(0, 24 * MIB, 65536)])["range"]
    async with serving(node) as port:
        async with raw_connection(port) as (reader, writer):
            writer.write(f"GET /v2/a/blobs/{digest} HTTP/1.1\r\nHost: here\r\nRange: {header}\r\n\r\n".encode())
            assert (await reader.readuntil(b"Content-Range: bytes 65536-")).startswith(b"HTTP/1.1 206 ")
            assert digest.removeprefix("sha256:") in open_files()
        await until(lambda: len(node.recorder.finished) == 2)
    assert node.recorder.finished[-1].status == 499
    await until(lambda: digest.removeprefix("sha256:") not in open_files())  # The check of the copy runs to its end.
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING] == []


async def test_store_outage_at_the_first_read_is_a_503_without_a_traceback(
    node: InProcessNode, caplog: pytest.LogCaptureFixture
) -> None:
    digest = await node.push_blob("a", noise(4 * MIB))
    with (
        patch.object(FileReader, "is_cached", return_value=False),
        patch.object(FileReader, "read", side_effect=StoreUnavailable("no response")),
    ):
        async with serving(node) as port, httpx.AsyncClient(verify=NO_TLS) as client:
            response = await client.get(f"http://127.0.0.1:{port}/v2/a/blobs/{digest}")

    assert (response.status_code, error_code(response)) == (503, "UNAVAILABLE")
    assert node.recorder.finished[-1].status == 503
    assert sorted(caplog.messages) == ["blob_unreadable", "response_aborted"]  # The first is from the copy's check.
    assert not any(record.exc_info for record in caplog.records)

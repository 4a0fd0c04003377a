"""Tests for the pull fast path, whose responses must be identical to those of the ASGI application."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from unittest.mock import patch

import httpx
import pytest

from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST
from consensus.model.names import Digest
from consensus.model.policy import ReplicationPolicy, ResidencyRule
from consensus.system import entropy
from node.access import ALL_REPOSITORIES, Action, Caller
from node.http.request import Receive, Scope, Send
from node.http.server import HttpServer
from tests.support.content import noise
from tests.support.gateway.node import InProcessNode, in_process_node
from tests.support.gateway.policy import replace_policy
from tests.support.gateway.traces import RecordedSpan, recorded_spans
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

TAG = "/v2/a/manifests/v1"
TAGS = "/v2/a/tags/list"
TRACE = "00-" + "1" * 32 + "-" + "2" * 16 + "-01"


@dataclass
class FastPathServer:
    """A node behind an HTTP server with the fast path enabled. It counts the requests that reach the application."""

    node: InProcessNode
    client: httpx.AsyncClient
    app_requests: int = 0

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        self.app_requests += 1
        await self.node.app(scope, receive, send)

    async def compare_with_app(self, path: str, *headers: tuple[str, str], method: str = "GET") -> int:
        """Assert that the server and the bare application respond and record identically, and return the status."""
        sent = [("x-request-id", "one"), ("host", "registry"), *headers]
        expected = await self.node.client.request(method, path, headers=sent)
        actual = await self.client.request(method, path, headers=sent)
        assert actual.headers.pop("date")
        assert (actual.status_code, actual.headers) == (expected.status_code, expected.headers)
        assert actual.content == expected.content
        records = self.node.recorder
        # The client may receive the last bytes before the request is recorded.
        await until(lambda: len(records.finished) >= records.started)
        assert replace(records.finished[-1], seconds=0) == replace(records.finished[-2], seconds=0)
        return actual.status_code

    async def send_raw(self, raw_request: str) -> bytes:
        reader, writer = await asyncio.open_connection("127.0.0.1", self.client.base_url.port)
        writer.write(raw_request.encode())
        writer.write_eof()
        responses = await reader.read()
        writer.close()
        return responses


@asynccontextmanager
async def serving(node: InProcessNode) -> AsyncIterator[FastPathServer]:
    await node.push_image("a", "v1")
    listener = socket.create_server(("127.0.0.1", 0))
    url = f"http://127.0.0.1:{listener.getsockname()[1]}"
    served = FastPathServer(node, httpx.AsyncClient(base_url=url, trust_env=False, verify=False, timeout=60))
    server = HttpServer(served, node.config.limits, fast_path=node.app.fast_path)
    await server.start(listener)
    try:
        async with served.client:
            assert await served.compare_with_app(TAG) == 200
            yield served
    finally:
        await server.drain(5)


@pytest.fixture
async def served(node: InProcessNode) -> AsyncIterator[FastPathServer]:
    async with serving(node) as served:
        yield served


async def test_manifest_pulls_bypass_application(served: FastPathServer) -> None:
    digest = (await served.client.head(TAG)).headers["docker-content-digest"]
    for path in (TAG, f"{TAG}?ns=registry", f"/v2/a/manifests/{digest}"):
        for method in ("GET", "HEAD"):
            sent = ("accept", IMAGE_MANIFEST), ("accept", IMAGE_INDEX), ("traceparent", TRACE)
            assert await served.compare_with_app(path, *sent, method=method) == 200
            assert await served.compare_with_app(path, ("accept", IMAGE_INDEX), method=method) == 200
            assert await served.compare_with_app(path, ("authorization", "Bearer any"), method=method) == 200
    assert served.app_requests == 0


async def test_sampled_pull_bypasses_application(served: FastPathServer) -> None:
    records = served.node.recorder.finished
    records.clear()
    with recorded_spans():
        await served.client.get(TAG, headers={"traceparent": TRACE})
    await until(lambda: records)
    assert records[0].span
    assert (RecordedSpan.of(records[0].span).parent_id, served.app_requests) == ("2" * 16, 0)


@pytest.mark.parametrize("size_bytes", [0, 4000, 200_000, 3_000_000])
async def test_blob_and_range_responses_match_application(served: FastPathServer, size_bytes: int) -> None:
    path = f"/v2/a/blobs/{await served.node.push_blob('a', noise(size_bytes, 1))}"
    assert await served.compare_with_app(path) == 200
    for ranges in ("bytes=1-3", "bytes=-70000", "bytes=100-", "bytes=9999999-", "bytes=0-1,", "lines=1-2"):
        await served.compare_with_app(path, ("range", ranges))
    with patch.object(entropy, "token_bytes", bytes):  # The boundary of a multipart response is random.
        assert await served.compare_with_app(path, ("range", "bytes=0-1,3-4")) == (206 if size_bytes else 200)
    assert await served.compare_with_app(path, ("range", "bytes=1-3"), ("if-range", '"other"')) == 200
    assert await served.compare_with_app(path.replace("/a/", "/b/")) == 404


async def test_unusual_requests_fall_back_to_application(served: FastPathServer) -> None:
    assert await served.compare_with_app(TAG, ("if-none-match", "*")) == 304
    assert await served.compare_with_app(TAG, ("if-match", '"other"')) == 412
    assert await served.compare_with_app(TAG, ("meridian-consistency", "any")) == 400
    assert await served.compare_with_app(TAG, method="POST") == 405
    assert await served.compare_with_app("/v2/a/blobs/v1") == 400
    for head in (f"GET {TAG} HTTP/1.1", f"GET {TAG}?a#b HTTP/1.1\r\nhost: here"):
        assert (await served.send_raw(f"{head}\r\n\r\n")).startswith(b"HTTP/1.1 400 ")


async def test_queries_that_the_application_refuses_are_refused(served: FastPathServer) -> None:
    for path in (TAG, TAGS):
        for query in ("ns=a&ns=b", "ns=%ff", "a&" * 200):
            assert await served.compare_with_app(f"{path}?{query}") >= 400
    for query in ("n=-1", "n=1&n=2", "last=%ff", f"last={'a' * 513}"):
        assert await served.compare_with_app(f"{TAGS}?{query}") == 400


async def test_tag_lists_bypass_application_unless_they_are_streamed(data_dir: Path) -> None:
    async with in_process_node(data_dir, limits={"page_size": 3}) as node, serving(node) as served:
        for tag in ("v2", "v3"):
            await node.push_image("a", tag)
        for query in ("", "n=", "n=0", "n=1", "n=3", "n=4", "last=v1", "n=1&last=v1", "last=z", "last=%C3%A9+"):
            assert await served.compare_with_app(f"{TAGS}?{query}") == 200
        await node.push_image("a", "v4")
        assert await served.compare_with_app(f"{TAGS}?n=3") == 200
        assert served.app_requests == 0

        assert (await served.client.get(TAGS)).json()["tags"] == ["v1", "v2", "v3", "v4"]
        assert served.app_requests == 1
        await node.client.delete(TAG)
        assert (await served.client.get(TAGS)).json()["tags"] == ["v2", "v3", "v4"]
        assert served.app_requests == 1
        assert await served.compare_with_app("/v2/absent/tags/list") == 404


async def test_next_pull_sees_every_change(served: FastPathServer) -> None:
    node = served.node
    moved = await node.push_image("a", "v1", "other")
    assert (await served.client.head(TAG)).headers["docker-content-digest"] == moved
    assert served.app_requests == 0
    await node.client.delete(TAG)
    assert await served.compare_with_app(TAG) == 404
    path = f"/v2/a/blobs/{await node.push_blob('a', b'denied')}"
    assert await served.compare_with_app(path) == 200
    policy = ReplicationPolicy(
        residency=(ResidencyRule(repositories=("a",), denied_regions=(node.config.node.region,)),)
    )
    await node.proposer.propose(replace_policy(node.state_reader, policy))
    assert await served.compare_with_app(path) == 403


async def test_file_with_wrong_size_is_not_sent(served: FastPathServer) -> None:
    digest = await served.node.push_blob("a", b"to be truncated")
    os.truncate(served.node.blobs.path(Digest.parse(digest)), 3)
    assert await served.compare_with_app(f"/v2/a/blobs/{digest}") >= 400


async def test_every_pull_is_authorized(data_dir: Path) -> None:
    class SwitchableCaller(Caller):
        is_open = True

        def allows(self, action: Action, repositories: str = ALL_REPOSITORIES) -> bool:
            return self.is_open

    caller, http = SwitchableCaller(), {"external_url": "http://registry"}  # The challenge contains this URL.
    async with in_process_node(data_dir, caller=caller, http=http) as node, serving(node) as served:
        caller.is_open = False
        assert await served.compare_with_app(TAG) == 401


async def test_internal_error_is_logged_and_not_reported_as_client_error(
    data_dir: Path, caplog: pytest.LogCaptureFixture
) -> None:
    class RaisingCaller(Caller):
        def allows(self, action: Action, repositories: str = ALL_REPOSITORIES) -> bool:
            return {"a": True}[repositories]

    async with in_process_node(data_dir, caller=RaisingCaller()) as node, serving(node) as served:
        with pytest.raises(httpx.TransportError):
            await served.client.get("/v2/b/manifests/v1")
    assert caplog.messages.count("application_failed") == 1


async def test_pipelined_requests_stay_ordered_and_only_first_uses_fast_path(served: FastPathServer) -> None:
    raw_request = "".join(
        f"{method} {TAG} HTTP/1.1\r\nhost: here\r\n\r\n" for method in ("GET", "GET", "DELETE", "GET")
    )
    responses = (await served.send_raw(raw_request)).split(b"HTTP/1.1 ")[1:]
    assert [int(each[:3]) for each in responses] == [200, 200, 202, 404]
    assert served.app_requests == 3

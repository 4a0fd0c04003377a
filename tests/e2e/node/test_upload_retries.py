"""Tests for upload requests that are sent again to another gateway process of a node that stores its blobs in S3."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import httpx
import pytest

from bench.harness.s3_server import SeaweedServer
from chaos.harness.images import digest_of
from chaos.harness.node import NodeProcess
from consensus.system import entropy
from tests.support.gateway.uploads import next_url, resend, unfinished_request
from tests.support.nodes import running_node
from tests.support.storage.buckets import PART_BYTES, node_settings, settings
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]  # The timeout allows for a busy machine.


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory, s3_server: SeaweedServer) -> Iterator[NodeProcess]:
    bucket = node_settings(settings(s3_server, f"{entropy.token_bytes(8).hex()}/"))
    with running_node(tmp_path_factory.mktemp("node"), gateways=2, settings=bucket) as node:
        yield node


def finish(client: httpx.Client, url: httpx.URL, blob: bytes) -> None:
    assert client.put(url, params={"digest": digest_of(blob)}).status_code == 201
    assert client.get(f"/v2/a/blobs/{digest_of(blob)}").content == blob


def gateway_with(node: NodeProcess, target: str) -> int:
    """Return the pid of the gateway that has this file or socket open, or 0."""
    for pid in node.pids_of("gateway"):
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(FileNotFoundError):
                if str(descriptor.readlink()) == target:
                    return pid
    return 0


def gateway_of(node: NodeProcess, response: httpx.Response) -> int:
    """Return the pid of the gateway that sent the response."""
    client_port = response.extensions["network_stream"].get_extra_info("client_addr")[1]
    ports = (f"{response.url.port:04X}", f"{client_port:04X}")
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
    return max(
        (gateway_with(node, f"socket:[{row[9]}]") for row in rows if (row[1][-4:], row[2][-4:]) == ports), default=0
    )


@pytest.mark.parametrize("copies", [1, 2])
def test_digest_decides_whether_equal_requests_of_several_parts_are_a_retry(node: NodeProcess, copies: int) -> None:
    chunk = os.urandom(2 * PART_BYTES + 77)
    with node.client() as client:
        url = next_url(client.post("/v2/a/blobs/uploads/"))
        for _ in range(2):
            next_url(client.patch(url, content=chunk))
        finish(client, url, chunk * copies)
    assert not [*(node.data_dir / "uploads").iterdir()]


@pytest.mark.parametrize("is_killed", [False, True], ids=["stalled", "killed"])
def test_another_gateway_accepts_the_retry_of_an_unfinished_request(node: NodeProcess, is_killed: bool) -> None:
    first, second = os.urandom(100), os.urandom(3 * PART_BYTES)
    with node.client() as client:
        response = client.patch(next_url(client.post("/v2/a/blobs/uploads/")), content=first)
    url, data = next_url(response), node.data_dir / "uploads" / response.headers["docker-upload-uuid"] / "data"
    with unfinished_request("PATCH", url, second), node.client() as client:
        eventually(lambda: data.stat().st_size > PART_BYTES)
        holder = gateway_with(node, str(data.resolve()))
        assert holder

        def has_reached_another_gateway() -> bool:
            if gateway_of(node, client.get("/v2/")) not in (0, holder):
                return True
            client.get("/v2/", headers={"connection": "close"})
            return False

        eventually(has_reached_another_gateway)
        if is_killed:
            os.kill(holder, signal.SIGKILL)
        finish(client, next_url(resend(client, url, second)), first + second)

"""Attacks on a whole node that no other test covers.

docs/contributing/internals/dos-protection.md lists the main attacks.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections import Counter
from functools import partial
from pathlib import Path

import httpx
import pytest

from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, descriptor_of, digest_of
from node.access import ALL_REPOSITORIES, Action, Caller
from node.api.oci import context, manifests
from node.http.server import HttpServer
from tests.support.gateway.node import (
    InProcessNode,
    descriptor_for_digest,
    error_code,
    image,
    in_process_node,
    index,
    raw_connection,
    serving,
)
from tests.support.waiting import TIMEOUT_SECONDS, until

pytestmark = pytest.mark.e2e

SECRET = b"only in a"
FOREIGN = "application/vnd.oci.image.layer.nondistributable.v1.tar"


class Outsider(Caller):
    """An anonymous caller that has no access to repositories under `secret/`."""

    def allows(self, action: Action, repositories: str = ALL_REPOSITORIES) -> bool:
        return repositories != ALL_REPOSITORIES and not repositories.startswith("secret/")

    def authorize_registry(self, action: Action) -> None:
        """Everyone may request the catalog."""


# Isolation between repositories


async def test_repository_exposes_no_content_of_another(node: InProcessNode) -> None:
    blob, manifest = await node.push_blob("a", SECRET), await node.push_image("a", "v1")
    await node.push_image("a", "signature", subject=descriptor_for_digest(manifest, IMAGE_MANIFEST))
    await node.push_blob("b", b"its own")
    for method in ("GET", "HEAD", "DELETE"):
        for path in (f"blobs/{blob}", f"manifests/{manifest}", "manifests/v1"):
            assert (await node.client.request(method, f"/v2/b/{path}")).status_code == 404, (method, path)
    assert (await node.client.get("/v2/b/tags/list")).json()["tags"] == []
    assert (await node.client.get(f"/v2/b/referrers/{manifest}")).json()["manifests"] == []
    assert (await node.client.get(f"/v2/a/referrers/{manifest}")).json()["manifests"]


async def test_knowing_digest_does_not_grant_access_to_blob(node: InProcessNode) -> None:
    """A client must upload the content itself, even if the store already has it."""
    blob = await node.push_blob("a", SECRET)
    location = await node.start_upload("b")
    started = await node.client.post(f"/v2/b/blobs/uploads/?digest={blob}")
    assert started.status_code == 202
    for path in (location, started.headers["location"]):
        rejected = await node.client.put(f"{path}?digest={blob}", content=b"")
        assert (rejected.status_code, error_code(rejected)) == (400, "DIGEST_INVALID")
    assert (await node.client.get(f"/v2/b/blobs/{blob}")).status_code == 404


async def test_denied_repository_is_indistinguishable_from_missing_one(data_dir: Path) -> None:
    async with in_process_node(data_dir) as node:
        await node.push_image("secret/there", "v1")
        for name in ("a", "secret/too", "z"):
            await node.push_image(name, "v1")
    async with in_process_node(data_dir, caller=Outsider()) as node:
        for method, path in (
            ("GET", "tags/list"),
            ("GET", "manifests/v1"),
            ("PUT", "manifests/v1"),
            ("DELETE", "manifests/v1"),
            ("GET", f"blobs/{digest_of(b'{}')}"),
            ("POST", "blobs/uploads/"),
        ):
            existing, missing = [
                await node.client.request(method, f"/v2/secret/{name}/{path}") for name in ("there", "gone")
            ]
            assert existing.status_code == missing.status_code == 401
            assert existing.text.replace("there", "gone") == missing.text
            assert existing.headers.keys() == missing.headers.keys()
        after = [(await node.client.get(f"/v2/_catalog?last=secret/{name}")).json() for name in ("there", "therf")]
        assert after == [{"repositories": ["z"]}] * 2
        first = await node.client.get("/v2/_catalog?n=1")
        assert (first.json(), first.links["next"]["url"]) == ({"repositories": ["a"]}, "/v2/_catalog?n=1&last=a")
        last = await node.client.get(first.links["next"]["url"])
        assert (last.json(), last.links) == ({"repositories": ["z"]}, {})


# Manifests


@pytest.mark.parametrize("sparse", [False, True])
async def test_manifest_with_wrong_descriptor_size_is_rejected(data_dir: Path, sparse: bool) -> None:
    """Clients reject a layer whose size differs from its descriptor, so the image could be listed but not pulled."""
    async with in_process_node(data_dir, registry={"sparse_indexes": sparse}) as node:
        layer = await node.push_blob("a", b"layer")
        child = await node.push_image("a", "*")
        for wrong_size in (0, 4, 6, 2**62):
            for content, media_type in (
                (image(layers=[descriptor_for_digest(layer) | {"size": wrong_size}]), IMAGE_MANIFEST),
                (image(config=descriptor_for_digest(layer) | {"size": wrong_size}), IMAGE_MANIFEST),
                (index(manifests=[descriptor_for_digest(child, IMAGE_MANIFEST) | {"size": wrong_size}]), IMAGE_INDEX),
            ):
                rejected = await node.push_manifest("a", "v1", content, media_type=media_type)
                assert (rejected.status_code, error_code(rejected)) == (400, "MANIFEST_INVALID")
                assert f"declares {wrong_size} bytes" in rejected.json()["errors"][0]["message"]
        assert (await node.client.get("/v2/a/manifests/v1")).status_code == 404


async def test_index_cannot_reference_itself(node: InProcessNode) -> None:
    own_digest = digest_of(b"the index itself")
    for reference, expected in ((own_digest, "DIGEST_INVALID"), ("v1", "MANIFEST_BLOB_UNKNOWN")):
        rejected = await node.push_manifest("a", reference, index(own_digest), media_type=IMAGE_INDEX)
        assert (rejected.status_code, error_code(rejected)) == (400, expected)


async def test_urls_in_manifest_are_never_requested(node: InProcessNode) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/layer"
        layer = descriptor_of(b"elsewhere", FOREIGN) | {"urls": [url]}
        await node.push_blob("a", b"{}")
        assert (await node.push_manifest("a", "v1", image(layers=[layer]))).status_code == 201
        assert (await node.client.get("/v2/a/manifests/v1")).status_code == 200
        assert (await node.client.get(f"/v2/a/blobs/{layer['digest']}")).status_code == 404
        with pytest.raises(BlockingIOError):
            listener.accept()


# Slow clients and many concurrent clients


async def test_unfinished_manifest_times_out_and_releases_buffer(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(context, "MAX_BUFFERED_BYTES", 4000)
    monkeypatch.setattr(manifests, "MANIFEST_TIMEOUT_SECONDS", 0.5)
    async with (
        in_process_node(data_dir, limits={"body_stall_seconds": 600}) as node,
        serving(node) as port,
        raw_connection(port) as (reader, writer),
        asyncio.timeout(TIMEOUT_SECONDS),
    ):
        head = b"PUT /v2/a/manifests/v1 HTTP/1.1\r\nHost: here\r\nContent-Type: a/b\r\nContent-Length: 3900\r\n\r\n"
        writer.write(head + b"x" * 3000)
        assert (await reader.readuntil(b"\r\n")).split()[1] == b"408"
        monkeypatch.setattr(manifests, "MANIFEST_TIMEOUT_SECONDS", TIMEOUT_SECONDS)
        assert (await node.push_manifest("a", "v1", b"x" * 3900, media_type="a/b")).status_code == 201


async def test_stalled_upload_is_unlocked_and_keeps_received_bytes(data_dir: Path) -> None:
    async with in_process_node(data_dir, limits={"body_stall_seconds": 600}) as node:
        location = await node.start_upload("a")
        listener = socket.create_server(("127.0.0.1", 0))
        server = HttpServer(node.app, node.config.limits)
        await server.start(listener)
        try:
            async with raw_connection(listener.getsockname()[1]) as (reader, writer):
                writer.write(f"PATCH {location} HTTP/1.1\r\nHost: here\r\nContent-Length: 9\r\n\r\nabc".encode())
                # Let the application take the three bytes, then check the timeouts as if the stall limit had passed.
                await until(lambda: any(cycle.buffered_bytes == 0 for cycle in server.cycles))
                (connection,) = server.connections
                connection.check_timeouts(asyncio.get_running_loop().time() + 601, 600)
                assert (await reader.readuntil(b"\r\n")).split()[1] == b"408"
                await reader.read()
        finally:
            await server.drain(TIMEOUT_SECONDS)
        send_rest = partial(node.client.put, f"{location}?digest={digest_of(b'abcdef')}", content=b"def")
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while (put := await send_rest()).status_code == 409:  # The upload may still be locked for a moment.
                assert int(put.headers["retry-after"]) > 0
        assert put.status_code == 201


@pytest.mark.usefixtures("short_hold")
@pytest.mark.parametrize(("limits", "max_open"), [({"uploads": 7}, 7), ({"uploads_per_client": 5}, 5)])
async def test_concurrent_upload_starts_respect_limits(data_dir: Path, limits: dict[str, int], max_open: int) -> None:
    async with in_process_node(data_dir, limits=limits) as node:
        post = partial(node.client.post, "/v2/a/blobs/uploads/")
        statuses = Counter(response.status_code for response in await asyncio.gather(*(post() for _ in range(100))))
        assert statuses == {202: max_open, 429: 100 - max_open}
        assert node.open_upload_count() == max_open


@pytest.mark.usefixtures("short_hold")
async def test_per_client_upload_limit_does_not_affect_other_clients(data_dir: Path) -> None:
    async with in_process_node(data_dir, limits={"uploads_per_client": 2}) as node:
        locations = [await node.start_upload("a") for _ in range(2)]
        digest_query = f"?digest={digest_of(b'')}"
        for query in ("", digest_query, f"?mount={digest_of(b'gone')}&from=b"):
            rejected = await node.client.post(f"/v2/a/blobs/uploads/{query}")
            assert (rejected.status_code, error_code(rejected)) == (429, "TOOMANYREQUESTS")
        for host, status in (("127.0.0.2", 202), ("2001:db8::1", 202), ("2001:db8::2", 202), ("2001:db8::3", 429)):
            transport = httpx.ASGITransport(node.app, client=(host, 1))
            async with httpx.AsyncClient(transport=transport, base_url="http://registry") as other:
                assert (await other.post("/v2/a/blobs/uploads/")).status_code == status
        assert (await node.client.put(f"{locations[0]}{digest_query}")).status_code == 201


async def test_open_uploads_hold_no_file_descriptors(node: InProcessNode) -> None:
    await node.start_upload("a")
    before = len(os.listdir("/proc/self/fd"))
    for _ in range(200):
        await node.start_upload("a")
    assert len(os.listdir("/proc/self/fd")) <= before

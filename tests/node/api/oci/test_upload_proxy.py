"""Tests for upload requests that reach a node other than the upload's owner, the node that started it."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from unittest.mock import AsyncMock

import httpx
import msgspec
import pytest

from chaos.harness.client import upload_path
from chaos.harness.images import digest_of
from consensus.system.entropy import new_uuid
from node.api.oci import upload_proxy
from node.http.request import Receive, Scope, Send
from node.registry import upload_retries, uploads
from node.telemetry.records import RequestRecord
from replication.peers.client import WARM_CONNECTIONS
from tests.support.content import MIB, noise
from tests.support.gateway.cluster import REPOSITORY, ClusterNode, InProcessCluster, peak_memory, two_regions
from tests.support.gateway.fake_peer import NODE_ID, fake_peer
from tests.support.gateway.node import error_code
from tests.support.gateway.uploads import unfinished_request
from tests.support.http_server import RawHttpClient, on_uvloop
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

UPLOADS = f"/v2/{REPOSITORY}/blobs/uploads/"


async def in_chunks(*chunks: bytes) -> AsyncIterator[bytes]:
    for chunk in chunks:
        yield chunk


async def start_upload(node: ClusterNode) -> str:
    """Start an upload and return the path of its URL, which can be sent to any node."""
    return upload_path((await node.client.post(UPLOADS)).raise_for_status())


def proxied_requests(owner: ClusterNode) -> list[RequestRecord]:
    """Return the finished upload requests of the owner's peer API, without the peers' background requests."""
    return [record for record in owner.peer_recorder.finished if record.route == "upload"]


@on_uvloop
@pytest.mark.parametrize("size", [10, 300 * 1024, 3 * MIB])
async def test_chunked_upload_completes_through_another_node(cluster: InProcessCluster, size: int) -> None:
    content = bytes(range(251)) * (size // 251 + 1)
    half = len(content) // 2
    async with two_regions(cluster) as (eu, us):
        location = await start_upload(eu)
        response = await us.client.patch(location, content=in_chunks(content[:5], content[5:half]))
        assert (response.status_code, response.headers["range"]) == (202, f"0-{half - 1}")
        assert response.headers["location"] == f"http://127.0.0.1:{us.port}{location}-{half}"
        location = upload_path(response)
        response = await eu.client.get(location)
        assert response.headers["range"] == f"0-{half - 1}"
        response = await us.client.get(location)
        assert (response.status_code, response.headers["range"]) == (204, f"0-{half - 1}")
        headers = {"content-range": f"{half}-{len(content) - 2}"}
        response = await us.client.patch(upload_path(response), content=content[half:-1], headers=headers)
        assert response.status_code == 202, response.text
        digest = digest_of(content)
        response = await us.client.put(upload_path(response), params={"digest": digest}, content=content[-1:])
        assert response.status_code == 201, response.text
        assert response.headers["location"] == f"/v2/{REPOSITORY}/blobs/{digest}"
        assert response.headers["docker-content-digest"] == digest
        assert (await eu.client.get(f"/v2/{REPOSITORY}/blobs/{digest}")).content == content
        assert await eu.has_blob(digest)
        assert not list((us.directory / "uploads").iterdir())
        # A retry succeeds, in case the first response was lost.
        assert (await us.client.put(location, params={"digest": digest})).status_code == 201


@on_uvloop
async def test_upload_can_be_cancelled_through_another_node(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us):
        location = await start_upload(eu)
        assert (await us.client.delete(location)).status_code == 204
        gone = await us.client.delete(location)
        assert (gone.status_code, error_code(gone)) == (404, "BLOB_UPLOAD_UNKNOWN")


@on_uvloop
async def test_owner_errors_are_relayed_unchanged(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us):
        location = await start_upload(eu)
        headers = {"content-range": "5-9"}
        response = await us.client.patch(location, content=b"later", headers=headers)
        assert (response.status_code, error_code(response)) == (416, "BLOB_UPLOAD_INVALID")
        assert response.headers["location"] == f"http://127.0.0.1:{us.port}{location}"
        assert response.headers["range"] == "0-0"
        response = await us.client.put(location, params={"digest": digest_of(b"other")}, content=b"this")
        assert (response.status_code, error_code(response)) == (400, "DIGEST_INVALID")
        other_repository = location.replace(REPOSITORY, "team/other")
        response = await us.client.patch(other_repository, content=b"x")
        assert (response.status_code, error_code(response)) == (404, "BLOB_UPLOAD_UNKNOWN")
        assert len({record.request_id for record in proxied_requests(eu)}) == 3
        assert proxied_requests(eu)[-1].request_id == response.headers["x-request-id"]


@on_uvloop
async def test_rejected_long_body_is_not_forwarded(cluster: InProcessCluster) -> None:
    """The owner rejects the request before its body is sent. The client gets the error, and later requests work."""
    sent = 0

    async def endless() -> AsyncIterator[bytes]:
        nonlocal sent
        for _ in range(200):
            sent += MIB
            yield bytes(MIB)

    async with two_regions(cluster) as (eu, us):
        location = await start_upload(eu)
        wrong = location[:-1] + ("0" if location[-1] != "0" else "1")
        try:
            response = await us.client.patch(wrong, content=endless())
        except httpx.TransportError:  # The server closed the connection because the client kept sending.
            pass
        else:
            assert (response.status_code, error_code(response)) == (404, "BLOB_UPLOAD_UNKNOWN")
        record = proxied_requests(eu)[0]
        assert (record.status, record.bytes_in) == (404, 0)
        response = await us.client.patch(location, content=b"x")
        assert response.status_code == 202


@on_uvloop
async def test_rejected_partial_body_does_not_corrupt_peer_connection(cluster: InProcessCluster) -> None:
    """The owner still expects the rest of the body, so the proxy must not reuse that connection."""
    async with two_regions(cluster) as (eu, us):
        location = await start_upload(eu)
        wrong = location[:-1] + ("0" if location[-1] != "0" else "1")
        for _ in range(3):
            client = RawHttpClient(*await asyncio.open_connection("127.0.0.1", us.port))
            await client.send(b"PATCH %b HTTP/1.1\r\nhost: x\r\ncontent-length: 1000\r\n\r\nx" % wrong.encode())
            assert (await client.read_response()).status == 404
            for _ in range(3):
                assert (await us.client.get(location)).status_code == 204
            client.close()


@on_uvloop
async def test_expect_continue_gets_owner_error_or_100(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us):
        location = await start_upload(eu)
        client = RawHttpClient(*await asyncio.open_connection("127.0.0.1", us.port))
        head = b"PATCH %b HTTP/1.1\r\nhost: x\r\nexpect: 100-continue\r\ncontent-length: %d\r\n\r\n"
        await client.send(head % (location[:-1].encode() + b"g", 10 * MIB))
        assert (await client.read_response()).status == 404
        client.close()
        client = RawHttpClient(*await asyncio.open_connection("127.0.0.1", us.port))
        await client.send(head % (location.encode(), 10 * MIB))
        assert (await client.read_response(skip_body=True)).status == 100
        await client.send(bytes(10 * MIB))
        response = await client.read_response()
        assert response.status == 202
        assert response.headers["range"] == f"0-{10 * MIB - 1}"
        client.close()


@on_uvloop
@pytest.mark.parametrize("chunked", [True, False])
async def test_disconnect_keeps_at_most_the_bytes_sent(cluster: InProcessCluster, chunked: bool) -> None:
    async with two_regions(cluster) as (eu, us):
        location = await start_upload(eu)
        client = RawHttpClient(*await asyncio.open_connection("127.0.0.1", us.port))
        length = b"transfer-encoding: chunked" if chunked else b"content-length: %d" % (2 * MIB)
        await client.send(b"PATCH %b HTTP/1.1\r\nhost: x\r\n%b\r\n\r\n" % (location.encode(), length))
        await client.send(b"%x\r\n%b\r\n" % (MIB, bytes(MIB)) if chunked else bytes(MIB))
        await until(lambda: any(cycle.scope["path"] == location for cycle in eu.peer_server.cycles))
        client.close()
        await until(lambda: us.recorder.finished)
        assert us.recorder.finished[-1].status == 499
        await until(lambda: proxied_requests(eu))
        assert proxied_requests(eu)[-1].status == 499
        response = await us.client.get(location)
        assert response.status_code == 204
        received = int(response.headers["range"].partition("-")[2]) + 1
        assert received <= MIB


@on_uvloop
@pytest.mark.parametrize("method", ["PATCH", "PUT"])
async def test_retry_replaces_stalled_request_in_any_region(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    monkeypatch.setattr(upload_retries, "STALL_SECONDS", 0.05)
    monkeypatch.setattr(uploads, "LOCK_WAIT_SECONDS", 60.0)
    content = noise(3 * MIB)
    params, placed = {"digest": digest_of(content)}, {"content-range": f"0-{len(content) - 1}"}
    async with two_regions(cluster) as (eu, us):
        for first, second, headers in ((eu, eu, {}), (eu, us, placed), (us, eu, placed), (us, us, {})):
            location = await start_upload(eu)
            url = first.client.base_url.join(location).copy_merge_params(params)
            with await asyncio.to_thread(unfinished_request, method, url, content, headers):
                await until(lambda: any(file.stat().st_size for file in eu.directory.glob("uploads/*/data")))
                response = await second.client.request(
                    method, location, params=params, content=content, headers=headers
                )
                if method == "PATCH":
                    assert (response.status_code, response.headers.get("range")) == (202, placed["content-range"])
                    response = await second.client.put(upload_path(response), params=params)
                assert response.status_code == 201, response.text
        assert (await eu.client.get(response.headers["location"])).content == content


@on_uvloop
async def test_large_body_is_proxied_in_bounded_memory(cluster: InProcessCluster) -> None:
    piece = bytes(MIB)
    async with two_regions(cluster) as (eu, us):
        location = await start_upload(eu)
        before = peak_memory(reset=True)
        response = await us.client.patch(location, content=in_chunks(*[piece] * 100))
        assert response.headers["range"] == f"0-{100 * MIB - 1}"
        assert peak_memory() - before < 40 * MIB


@on_uvloop
async def test_upload_of_unreachable_or_unknown_node_returns_404(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us):
        location = await start_upload(eu)
        assert (await us.client.get(location)).status_code == 204
        await eu.stop_peer_api()
        for send in (us.client.get, us.client.delete):
            response = await send(location)
            assert (response.status_code, error_code(response)) == (404, "BLOB_UPLOAD_UNKNOWN")
        response = await us.client.patch(location, content=in_chunks(bytes(MIB)))
        assert response.status_code == 404
        unknown_owner = f"{UPLOADS}{new_uuid()}.{'9' * 32}.{'0' * 32}"
        for invalid in (unknown_owner, f"{UPLOADS}a.b.c", f"{UPLOADS}a..c", f"{UPLOADS}a.%00.c", f"{UPLOADS}..."):
            response = await us.client.get(invalid)
            assert (response.status_code, error_code(response)) == (404, "BLOB_UPLOAD_UNKNOWN"), invalid


@on_uvloop
async def test_upload_survives_a_brief_timeout_of_its_node(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("replication.peers.directory.TICK_SECONDS", 0.0)
    async with two_regions(cluster) as (eu, us):
        location = await start_upload(eu)
        assert (await us.client.get(location)).status_code == 204

        with monkeypatch.context() as overload:
            overload.setattr("replication.peers.pool.PeerConnector.connect", AsyncMock(side_effect=TimeoutError))
            overload.setattr("replication.peers.client.RESPONDING_SECONDS", 0.0)
            assert (await us.client.patch(location, content=b"x")).status_code == 503
            assert (await us.client.get(f"{UPLOADS}{new_uuid()}.{'9' * 32}.{'0' * 32}")).status_code == 404

            overload.setattr("replication.peers.directory.SLOW_SECONDS", 0.0)
            assert (await us.client.get(location)).status_code == 404

        assert (await us.client.patch(location, content=b"x")).status_code == 202


@on_uvloop
async def test_unknown_node_ids_cause_few_identity_requests(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("replication.peers.directory.TICK_SECONDS", 600.0)
    monkeypatch.setattr("replication.peers.client.WARM_SECONDS", 600.0)
    async with fake_peer(cluster, "ap") as ap, two_regions(cluster) as (_, us):
        for number in range(50):
            response = await us.client.get(f"{UPLOADS}{new_uuid()}.{number:032}.{'0' * 32}")
            assert response.status_code == 404
        # The two replicators also request the identity, to warm their connections.
        assert ap.identity_requests < 10 + 2 * (1 + WARM_CONNECTIONS)


@on_uvloop
async def test_peer_api_does_not_proxy_again(cluster: InProcessCluster) -> None:
    async with two_regions(cluster, "ap") as (eu, us):
        location = await start_upload(eu)
        context = cluster.endpoints["ap"].files.client_context()
        context.check_hostname = False
        async with httpx.AsyncClient(verify=context, trust_env=False) as ap:
            at_us = f"https://127.0.0.1:{cluster.endpoints['us'].port}{location}"
            response = await ap.get(at_us)
            assert (response.status_code, error_code(response)) == (404, "BLOB_UPLOAD_UNKNOWN")
            response = await ap.get(f"https://127.0.0.1:{cluster.endpoints['eu'].port}{location}")
            assert response.status_code == 204
        assert us.services.upload_proxy


async def respond_with(body: bytes, scope: Scope, receive: Receive, send: Send) -> None:
    """Read the whole request body, then respond with the given bytes."""
    while (await receive()).get("more_body"):
        pass
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"%d" % len(body))]})
    await send({"type": "http.response.body", "body": body})


@on_uvloop
async def test_only_allowed_headers_are_forwarded_and_returned(cluster: InProcessCluster) -> None:
    forwarded: list[dict[str, str]] = []

    async def handler(scope: Scope, receive: Receive, send: Send) -> None:
        forwarded.append({name.decode(): value.decode() for name, value in scope["headers"]})
        headers = [(b"content-length", b"2"), (b"set-cookie", b"a=b"), (b"retry-after", b"7"), (b"x-odd", b"1")]
        await send({"type": "http.response.start", "status": 429, "headers": headers})
        await send({"type": "http.response.body", "body": b"{}"})

    async with fake_peer(cluster, "ap") as ap, two_regions(cluster) as (_, us):
        ap.default_handler = handler
        headers = {"authorization": "Bearer x", "x-request-id": "me", "x-odd": "1", "cookie": "a=b", "te": "trailers"}
        headers["meridian-region"] = "forged"
        relayed = await us.client.get(f"{UPLOADS}{new_uuid()}.{NODE_ID}.{'0' * 32}?digest=a%2fb", headers=headers)
        assert (relayed.status_code, relayed.headers["retry-after"], relayed.content) == (429, "7", b"{}")
        assert not {"set-cookie", "x-odd"} & relayed.headers.keys()
        assert forwarded[0].keys() == {"host", "authorization", "x-request-id", "meridian-region"}
        assert forwarded[0]["meridian-region"] == "us"
        assert forwarded[0]["x-request-id"] == "me"


@on_uvloop
async def test_owner_failure_or_oversized_response_returns_5xx(cluster: InProcessCluster) -> None:
    async def hang_up(scope: Scope, receive: Receive, send: Send) -> None:
        await receive()
        raise ConnectionError("on purpose")

    async def oversized_response(scope: Scope, receive: Receive, send: Send) -> None:
        await respond_with(bytes(MIB), scope, receive, send)

    async with fake_peer(cluster, "ap") as ap, two_regions(cluster) as (_, us):
        location = f"{UPLOADS}{new_uuid()}.{NODE_ID}.{'0' * 32}"
        for ap.default_handler in (hang_up, oversized_response):
            response = await us.client.patch(location, content=in_chunks(b"x" * MIB, b"y"))
            assert response.status_code in {500, 503}
            assert response.status_code == 503 or ap.default_handler is hang_up


@on_uvloop
async def test_owner_that_stops_reading_causes_503(cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upload_proxy, "STALL_SECONDS", 0.5)

    async def stuck(scope: Scope, receive: Receive, send: Send) -> None:
        await receive()
        await ap.resume.wait()

    async with fake_peer(cluster, "ap") as ap, two_regions(cluster) as (_, us):
        ap.default_handler = stuck
        location = f"{UPLOADS}{new_uuid()}.{NODE_ID}.{'0' * 32}"
        client = RawHttpClient(*await asyncio.open_connection("127.0.0.1", us.port))
        await client.send(b"PATCH %b HTTP/1.1\r\nhost: x\r\ncontent-length: %d\r\n\r\n" % (location.encode(), 64 * MIB))
        sending = asyncio.create_task(client.send(bytes(64 * MIB)))
        response = await client.read_response()
        assert response.status == 503
        assert msgspec.json.decode(response.body)["errors"][0]["code"] == "UNAVAILABLE"
        sending.cancel()
        await asyncio.wait([sending])
        client.close()


@on_uvloop
async def test_hung_member_does_not_delay_finding_owner(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The kernel accepts connections for `ap`, but nothing responds. Waiting for `ap` would outlast the test."""
    monkeypatch.setattr("replication.peers.client.RESPONSE_SECONDS", 600.0)
    monkeypatch.setattr("replication.peers.client.LATE_SECONDS", 600.0)
    assert isinstance(cluster.add("ap").listener, socket.socket)
    async with two_regions(cluster) as (eu, us):
        location = await start_upload(eu)
        assert (await us.client.get(location)).status_code == 204


@on_uvloop
async def test_search_for_unknown_owner_gives_up_on_hung_member(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("replication.peers.client.RESPONSE_SECONDS", 600.0)
    monkeypatch.setattr("replication.peers.client.LATE_SECONDS", 0.3)
    async with two_regions(cluster, "ap") as (_, us):
        response = await us.client.get(f"{UPLOADS}{new_uuid()}.{'8' * 32}.{'0' * 32}")
        assert response.status_code == 404


@on_uvloop
async def test_forwarded_body_cannot_hide_a_request_to_the_peer_api(cluster: InProcessCluster) -> None:
    hidden = b"GET /meridian/peer/v1/identity HTTP/1.1\r\nHost: here\r\nX-Request-Id: hidden\r\n\r\n"
    async with two_regions(cluster) as (eu, us):
        for method in ("GET", "HEAD", "DELETE", "PATCH", "PUT"):
            for body in (hidden, in_chunks(hidden), in_chunks(b"0\r\n\r\n", hidden)):
                response = await us.client.request(method, await start_upload(eu), content=body)
                assert response.status_code < 500

                location = await start_upload(eu)
                following = await us.client.get(location)
                assert upload_path(following).startswith(location)
        assert "hidden" not in [record.request_id for record in eu.peer_recorder.finished]

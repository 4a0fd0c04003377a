"""Tests for the peer API's access control and its identity and blob routes."""

from __future__ import annotations

import asyncio
import ssl

import httpx
import pytest

from consensus.system.tls import verifying_context
from tests.support.gateway.cluster import REPOSITORY, InProcessCluster, first_region, two_regions
from tests.support.gateway.fake_peer import fake_peer
from tests.support.gateway.node import error_code
from tests.support.gateway.replication import peer_api_client
from tests.support.http_server import CLOSE_SECONDS, on_uvloop
from tests.support.membership.member_certificates import CLUSTER_ID, CertificateAuthority, CertificateFiles

pytestmark = pytest.mark.e2e

IDENTITY = "/meridian/peer/v1/identity"
BLOBS = "/meridian/peer/v1/blobs/"


@on_uvloop
async def test_identity_route_describes_node(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us), peer_api_client(eu, cluster, cluster.endpoints["us"].files) as client:
        response = await client.get(IDENTITY)
        assert response.json() == {
            "cluster_id": CLUSTER_ID,
            "node_id": eu.identity.node_id,
            "member": "eu",
            "region": "eu",
            "store_id": eu.store_id,
        }
        assert await us.services.upload_proxy._peers.directory.find_by_store(eu.store_id) == "eu"


@on_uvloop
async def test_member_can_fetch_blobs_and_ranges(cluster: InProcessCluster) -> None:
    content = b"0123456789" * 20000
    async with two_regions(cluster) as (eu, _), peer_api_client(eu, cluster, cluster.endpoints["us"].files) as client:
        path = BLOBS + await eu.push(content)
        whole = await client.get(path)
        assert (whole.status_code, whole.content) == (200, content)
        head = await client.head(path)
        assert (head.status_code, head.headers["content-length"]) == (200, str(len(content)))
        part = await client.get(path, headers={"range": "bytes=199990-"})
        assert (part.status_code, part.content) == (206, b"0123456789")
        assert part.headers["content-range"] == "bytes 199990-199999/200000"
        beyond = await client.get(path, headers={"range": "bytes=200000-"})
        assert beyond.status_code == 416
        unknown = await client.get(BLOBS + "sha256:" + "0" * 64)
        assert (unknown.status_code, error_code(unknown)) == (404, "BLOB_UNKNOWN")
        for invalid in ("sha256:zz", "", "..%2f..%2fidentity", "sha256:" + "0" * 63 + "%00", "../../identity"):
            response = await client.get(BLOBS + invalid)
            assert response.status_code in {400, 404}, invalid


@on_uvloop
async def test_peer_api_serves_no_registry_or_admin_routes(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, _), peer_api_client(eu, cluster, cluster.endpoints["us"].files) as client:
        digest = await eu.push(b"content")
        for method, path in (
            ("GET", "/v2/"),
            ("GET", "/v2/_catalog"),
            ("GET", f"/v2/{REPOSITORY}/blobs/{digest}"),
            ("POST", f"/v2/{REPOSITORY}/blobs/uploads/"),
            ("GET", f"/v2/{REPOSITORY}/tags/list"),
            ("GET", "/"),
            ("GET", "/metrics"),
        ):
            assert (await client.request(method, path)).status_code == 404, path
        assert (await client.delete(BLOBS + digest)).status_code == 405
        assert (await client.post(IDENTITY)).status_code == 405


@on_uvloop
async def test_registry_port_serves_no_peer_routes(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, _):
        digest = await eu.push(b"for nodes")
        assert (await eu.client.get(BLOBS + digest)).status_code == 404
        assert (await eu.client.get(IDENTITY)).status_code == 404


@on_uvloop
@pytest.mark.parametrize("case", ["not a member", "another cluster", "own certificate", "foreign CA", "two names"])
async def test_certificate_of_non_peer_is_rejected(cluster: InProcessCluster, case: str) -> None:
    async with first_region(cluster, "us") as eu:
        match case:
            case "not a member":
                files = cluster.authority.issue("zz")
            case "another cluster":
                files = cluster.authority.issue("us", "d" * 32)
            case "own certificate":
                files = cluster.endpoints["eu"].files
            case "two names":
                files = cluster.authority.issue("us", CLUSTER_ID, "eu")
            case _:
                foreign = CertificateAuthority(cluster.directory / "foreign").issue("us")
                files = CertificateFiles(cluster.authority.file, foreign.certificate, foreign.key)
        async with peer_api_client(eu, cluster, files) as client:
            with pytest.raises((httpx.TransportError, ssl.SSLError)):
                await client.get(IDENTITY)
        assert not eu.peer_recorder.started


@on_uvloop
async def test_client_without_certificate_or_tls_is_rejected(cluster: InProcessCluster) -> None:
    async with first_region(cluster, "us") as eu:
        port = cluster.endpoints["eu"].port
        context = verifying_context(cafile=str(cluster.authority.file))
        context.check_hostname = False
        async with httpx.AsyncClient(verify=context, trust_env=False) as client:
            refusal = await client.get(f"https://127.0.0.1:{port}{IDENTITY}")  # Such a client may only join.
            assert refusal.status_code == 404
            assert refusal.text == "the peer API requires a member's certificate"
        for garbage in (b"GET / HTTP/1.1\r\nhost: x\r\n\r\n", b"\x80\x04\x95garbage", bytes(100000)):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(garbage)
            response = b""
            try:
                async with asyncio.timeout(CLOSE_SECONDS):
                    response = await reader.read()
            except ConnectionError:
                pass
            assert b"HTTP" not in response
            writer.close()
        assert not eu.peer_recorder.started


@on_uvloop
async def test_server_with_another_members_certificate_gets_no_requests(cluster: InProcessCluster) -> None:
    """The server at the address of `ap` presents the certificate of `us`."""
    endpoint = cluster.add("ap")
    endpoint.files = cluster.authority.issue("us")
    async with fake_peer(cluster, "ap") as ap, two_regions(cluster) as (_, us):
        digest = await us.record_blob(b"secret", ap.store)
        assert (await us.client.get(f"/v2/{REPOSITORY}/blobs/{digest}")).status_code == 503
        assert not ap.identity_requests

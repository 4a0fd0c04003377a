"""Tests for standalone nodes that store their blobs in an S3 bucket."""

from __future__ import annotations

import base64
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import msgspec
import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from bench.harness.s3_server import SeaweedServer
from chaos.harness.images import digest_of
from chaos.harness.ports import free_addresses
from consensus.system import clock, entropy
from node.config.schema import S3Config
from node.storage.bucket.redirects import SAMPLE_BYTES
from tests.support.cli import meridian
from tests.support.content import MIB
from tests.support.gateway.byte_ranges import check_parts, range_header, range_sets
from tests.support.nodes import exit_reason, running_node
from tests.support.oci_client import push_blob, push_image
from tests.support.storage.buckets import PART_BYTES, node_settings, settings
from tests.support.storage.faulty_s3 import faulty_s3_proxy
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(300)  # The outage tests wait for several S3 timeouts.


@pytest.fixture
def s3_config(s3_server: SeaweedServer) -> S3Config:
    return settings(s3_server, f"{entropy.token_bytes(8).hex()}/")


def pull(client: httpx.Client, digest: str, **headers: str) -> httpx.Response:
    return client.get(f"/v2/team/app/blobs/{digest}", headers=headers)


def test_node_serves_blobs_from_its_bucket_across_restarts(tmp_path: Path, s3_config: S3Config) -> None:
    content = os.urandom(3 * PART_BYTES + 77)
    with running_node(tmp_path, settings=node_settings(s3_config)) as node:
        with node.client() as client:
            manifest = push_image(client, "v1")
            digest = push_blob(client, content)
            assert client.head(f"/v2/team/app/blobs/{digest}").headers["content-length"] == str(len(content))
            assert pull(client, digest).content == content
            partial_content = pull(client, digest, range=f"bytes={MIB + 5}-{2 * PART_BYTES}")
            assert (partial_content.status_code, partial_content.content) == (
                206,
                content[MIB + 5 : 2 * PART_BYTES + 1],
            )
            assert pull(client, digest_of(b"absent")).status_code == 404
        assert not (tmp_path / "data" / "blobs").exists()
        assert [*(tmp_path / "data" / "uploads").iterdir()] == []
        node.stop()
        node.start_and_wait()
        with node.client() as client:
            assert client.get("/v2/team/app/manifests/v1").content == manifest
            assert pull(client, digest).content == content


@pytest.mark.slow
def test_chunked_upload_can_use_any_gateway(tmp_path: Path, s3_config: S3Config) -> None:
    content = os.urandom(2 * PART_BYTES + 77)
    with running_node(tmp_path, gateways=3, settings=node_settings(s3_config)) as node:
        with node.client() as client:
            location = client.post("/v2/team/app/blobs/uploads/").headers["location"]
        for start in range(0, len(content), 3 * MIB):
            with node.client() as client:  # A new connection may reach another gateway.
                response = client.patch(location, content=content[start : start + 3 * MIB])
                assert response.status_code == 202
                location = response.headers["location"]
        with node.client() as client:
            assert client.put(location, params={"digest": digest_of(content)}).status_code == 201
            assert pull(client, digest_of(content)).content == content


@pytest.mark.slow
def test_s3_outage_returns_503_and_upload_can_be_retried(
    tmp_path: Path, s3_server: SeaweedServer, s3_config: S3Config
) -> None:
    with faulty_s3_proxy(s3_server.endpoint) as proxy:
        proxied = msgspec.structs.replace(s3_config, endpoint=proxy.endpoint)
        with running_node(tmp_path, gateways=1, settings=node_settings(proxied)) as node, node.client() as client:
            digest, content = push_blob(client, b"content"), os.urandom(PART_BYTES + 77)
            location = client.post("/v2/team/app/blobs/uploads/").headers["location"]
            proxy.is_down = True
            patched = client.patch(location, content=content)
            assert patched.status_code == 202
            closing = client.put(patched.headers["location"], params={"digest": digest_of(content)})
            # The blob's link stays cached for a few seconds.
            eventually(lambda: pull(client, digest).status_code != 200)
            for response in (closing, pull(client, digest), client.head(f"/v2/team/app/blobs/{digest}")):
                assert response.status_code == 503
                assert int(response.headers["retry-after"]) > 0
            proxy.is_down = False
            closing = client.put(patched.headers["location"], params={"digest": digest_of(content)})
            assert closing.status_code == 201
            assert pull(client, digest_of(content)).content == content


@pytest.mark.slow
def test_commits_stalled_by_s3_outage_do_not_block_new_uploads(
    tmp_path: Path, s3_server: SeaweedServer, s3_config: S3Config
) -> None:
    commit_count = 100

    def commit(client: httpx.Client, location: str) -> int:
        return client.put(location, params={"digest": digest_of(b"content")}).status_code

    with faulty_s3_proxy(s3_server.endpoint) as proxy, ThreadPoolExecutor(commit_count) as threads:
        proxied = msgspec.structs.replace(s3_config, endpoint=proxy.endpoint)
        with (
            running_node(tmp_path, gateways=1, settings=node_settings(proxied)) as node,
            node.client() as client,
            node.client() as closing,
        ):
            closing.timeout = httpx.Timeout(120)
            locations = [client.post("/v2/team/app/blobs/uploads/").headers["location"] for _ in range(commit_count)]
            locations = [client.patch(location, content=b"content").headers["location"] for location in locations]
            proxy.is_down = True
            commits = [threads.submit(commit, closing, location) for location in locations]
            eventually(lambda: proxy.dropped_requests >= 40)  # Many commits are now waiting for S3.
            location = client.post("/v2/team/app/blobs/uploads/").headers["location"]
            assert client.patch(location, content=b"more").status_code == 202
            assert sum(each.done() for each in commits) < commit_count // 2, "the upload was queued behind the commits"
            assert {each.result() for each in commits} == {503}


@pytest.mark.slow
def test_node_started_during_s3_outage_serves_manifests(
    tmp_path: Path, s3_server: SeaweedServer, s3_config: S3Config
) -> None:
    with faulty_s3_proxy(s3_server.endpoint) as proxy:
        proxied = msgspec.structs.replace(s3_config, endpoint=proxy.endpoint)
        with running_node(tmp_path, gateways=1, settings=node_settings(proxied)) as node:
            with node.client() as client:
                manifest, digest = push_image(client, "v1"), push_blob(client, b"content")
            node.stop()
            proxy.is_down = True
            node.start_and_wait()
            with node.client() as client:
                assert client.get("/v2/team/app/manifests/v1").content == manifest
                assert pull(client, digest).status_code == 503
                proxy.is_down = False
                assert pull(client, digest).content == b"content"


@pytest.mark.slow
def test_pulls_are_redirected_to_the_bucket_when_enabled(tmp_path: Path, s3_config: S3Config) -> None:
    public = s3_config.endpoint.replace("127.0.0.1", "localhost")
    redirecting = msgspec.structs.replace(s3_config, redirects=True, public_endpoint=public)
    with running_node(tmp_path, gateways=1, settings=node_settings(redirecting)) as node, node.client() as client:
        digest = push_blob(client, b"0123456789")
        response = pull(client, digest)
        assert (response.status_code, response.headers["docker-content-digest"]) == (307, digest)
        assert response.headers["location"].startswith(f"{public}/")
        assert response.headers["cache-control"] == "no-store"
        followed = client.get(f"/v2/team/app/blobs/{digest}", headers={"range": "bytes=2-4"}, follow_redirects=True)
        assert (followed.status_code, followed.content) == (206, b"234")
        assert client.head(f"/v2/team/app/blobs/{digest}").status_code == 200
        assert pull(client, digest_of(b"absent")).status_code == 404


def test_node_sends_the_blobs_itself_and_doctor_names_the_cause_if_redirects_are_refused(
    tmp_path: Path, s3_config: S3Config
) -> None:
    # The server takes the path of this endpoint for the name of a bucket.
    refused = msgspec.structs.replace(s3_config, redirects=True, public_endpoint=f"{s3_config.endpoint}/cdn")
    with running_node(tmp_path, gateways=1, settings=node_settings(refused)) as node, node.client() as client:
        digest = push_blob(client, b"content")
        eventually(lambda: pull(client, digest).content == b"content")
        output = meridian("doctor", "--config", str(node.config_file), cwd=node.directory).stdout
    assert "refuses the signed URLs of redirects with status 40" in " ".join(output.split())


@pytest.mark.slow
def test_cloudfront_redirect_is_signed_with_a_canned_policy(tmp_path: Path, s3_config: S3Config) -> None:
    key, file = rsa.generate_private_key(65537, 2048), tmp_path / "cloudfront.pem"
    (address,) = free_addresses(1)  # The node cannot reach this distribution, and redirects all the same.
    cdn = {"s3.redirects": True, "s3.public_endpoint": f"https://{address}/"}
    cdn |= {"s3.cloudfront_key_id": "K2JCJMDEHXQW5F", "s3.cloudfront_key": file.name}
    file.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()))
    with running_node(tmp_path, gateways=1, settings={**node_settings(s3_config), **cdn}) as node, node.client() as api:
        location = pull(api, push_blob(api, b"content")).headers["location"]
    resource, query = location.partition("?")[0], httpx.URL(location).params
    assert resource.startswith(f"https://{address}/{s3_config.prefix}bytes/")
    assert (sorted(query), query["Key-Pair-Id"]) == (["Expires", "Key-Pair-Id", "Signature"], "K2JCJMDEHXQW5F")
    assert 900 < int(query["Expires"]) - clock.wall_ms() / 1000 <= 1200
    # The policy and the encoding are from "Create a signed URL using a canned policy" in CloudFront's developer guide.
    policy = '{"Statement":[{"Resource":"URL","Condition":{"DateLessThan":{"AWS:EpochTime":TIME}}}]}'
    policy = policy.replace("TIME", query["Expires"]).replace("URL", resource)
    assert not set(query["Signature"]) & set("+=/")
    signature = base64.b64decode(query["Signature"].translate(str.maketrans("-_~", "+=/")), validate=True)
    key.public_key().verify(signature, policy.encode(), padding.PKCS1v15(), hashes.SHA1())  # noqa: S303


@pytest.mark.slow
def test_several_ranges_and_ollama_are_served_without_a_redirect(tmp_path: Path, s3_config: S3Config) -> None:
    content = os.urandom(3 * MIB)
    with faulty_s3_proxy(s3_config.endpoint) as proxy:
        config = msgspec.structs.replace(s3_config, endpoint=proxy.endpoint, redirects=True)
        with running_node(tmp_path, gateways=1, settings=node_settings(config)) as node, node.client() as client:
            digest = push_blob(client, content)
            redirect = pull(client, digest)
            assert redirect.status_code == 307
            object_path = httpx.URL(redirect.headers["location"]).path

            # A whole pull ends after the check of the object, so the counts below do not include that check.
            ollama = pull(client, digest, **{"user-agent": "ollama/0.5.7 (amd64 linux) Go/go1.23.4"})
            assert (ollama.status_code, ollama.content) == (200, content)
            assert ollama.headers["location"] == f"/v2/team/app/blobs/{digest}"

            def bucket_requests(ranges: list[range]) -> list[str]:
                proxy.ranges.clear()
                check_parts(pull(client, digest, **range_header(ranges)), content, ranges)
                # The health checks read other objects, and the start of this one, in the background.
                sample = f"bytes=0-{SAMPLE_BYTES - 1}"
                return [header for path, header in proxy.ranges if path == object_path and header != sample]

            distant = [range(2 * MIB, 2 * MIB + 100), range(100), range(MIB, MIB + 1)]
            assert bucket_requests(distant) == [range_header([part])["range"] for part in distant]
            assert len(bucket_requests([range(start, start + 10) for start in range(0, MIB, 1024)])) == 2
            for ranges in range_sets(len(content)):
                assert len(bucket_requests(ranges)) <= 8
            elsewhere = pull(client, digest, host="registry.example", **{"user-agent": "ollama/0.5.7"})
            assert elsewhere.status_code == 307


@pytest.mark.slow
def test_missing_bucket_is_reported_at_start(tmp_path: Path, s3_config: S3Config) -> None:
    with running_node(
        tmp_path,
        gateways=1,
        settings=node_settings(msgspec.structs.replace(s3_config, bucket="there-is-none")),
        start=False,
    ) as node:
        node.start()
        assert "the bucket does not exist: create it" in exit_reason(node)

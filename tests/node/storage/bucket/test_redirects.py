"""The check of redirects, with a real S3 server. tests/e2e/node/test_s3.py tests its effect on a node."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from bench.harness.s3_server import SeaweedServer
from chaos.harness.ports import free_addresses
from consensus.model.names import Digest
from node.health.checks import PASSED, Check, Outcome
from node.health.probing import probe_now
from node.health.table import HealthTable
from node.storage.bucket import cloudfront, redirects
from node.storage.bucket.redirects import PROBE_KEY, Redirects
from replication.stores import StoreFailed
from tests.support.storage.buckets import StoresInBucket, settings, with_new_prefix
from tests.support.storage.suite import push
from tests.support.waiting import TIMEOUT_SECONDS

pytestmark = pytest.mark.e2e

CONTENT = b"the content of a layer"


class Gateway:
    """The redirects of a node whose bucket has the given settings."""

    def __init__(self, bucket: StoresInBucket) -> None:
        self.bucket = bucket
        self.table = HealthTable()
        self.redirects = Redirects(bucket.store(), self.table)

    async def push(self, content: bytes = CONTENT) -> Digest:
        return await push(self.bucket.stores(), content)

    async def check(self) -> Outcome:
        self.redirects._due_at = -math.inf
        await probe_now(self.table, Check.REDIRECTS, self.redirects.probe)
        record = self.table.record(Check.REDIRECTS)
        assert record
        return record.outcome


class Cdn:
    """A host that gives every request the same response, or closes the connection if `status` is 0."""

    endpoint = ""
    status = 206
    body = CONTENT
    requests = 0

    async def respond(self, request: web.BaseRequest) -> web.Response:
        self.requests += 1
        if not self.status and request.transport:
            request.transport.abort()
        return web.Response(status=self.status or 200, body=self.body, headers={"Location": request.raw_path})


@pytest.fixture(autouse=True)
def _patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(redirects, "STEP_SECONDS", TIMEOUT_SECONDS)


@pytest.fixture
async def cdn() -> AsyncIterator[Cdn]:
    cdn = Cdn()
    async with RawTestServer(cdn.respond) as server:
        cdn.endpoint = f"http://127.0.0.1:{server.port}"
        yield cdn


@contextmanager
def gateway_with(server: SeaweedServer, directory: Path, **changes: str) -> Iterator[Gateway]:
    config = msgspec.structs.replace(with_new_prefix(settings(server)), **changes)
    with StoresInBucket(config, directory / "node") as bucket:
        yield Gateway(bucket)


async def test_working_redirects_pass_with_and_without_blobs(s3_server: SeaweedServer, tmp_path: Path) -> None:
    with gateway_with(s3_server, tmp_path) as gateway:
        assert await gateway.check() == PASSED
        assert gateway.bucket.objects() == [PROBE_KEY]
        assert await gateway.bucket.store().is_empty()

        digest = await gateway.push()
        assert await gateway.check() == PASSED
        assert (await gateway.redirects.url(digest)).startswith(s3_server.endpoint)


@pytest.mark.parametrize(
    ("status", "body", "cause"),
    [
        (403, b"<Error><Code>InvalidKey</Code><Message>Unknown Key</Message></Error>", "403: InvalidKey: Unknown Key"),
        (502, b"", "with status 502"),
        (307, b"", "with status 307"),
        (200, b"<html>Log in</html>", "other content"),
    ],
)
async def test_refusal_stops_the_redirects_until_a_download_succeeds(
    s3_server: SeaweedServer, tmp_path: Path, cdn: Cdn, status: int, body: bytes, cause: str
) -> None:
    with gateway_with(s3_server, tmp_path, public_endpoint=cdn.endpoint) as gateway:
        digest = await gateway.push()
        cdn.status, cdn.body = status, body
        outcome = await gateway.check()
        assert (outcome.state, await gateway.redirects.url(digest)) == ("degraded", "")
        assert outcome.cause.startswith(cdn.endpoint.removeprefix("http://"))
        assert outcome.cause.endswith(cause)

        cdn.status = 0
        assert await gateway.check() == outcome

        cdn.status, cdn.body = 206, CONTENT
        assert await gateway.check() == PASSED
        assert (await gateway.redirects.url(digest)).startswith(cdn.endpoint)


async def test_unreachable_host_is_a_warning_and_the_redirects_continue(
    s3_server: SeaweedServer, tmp_path: Path
) -> None:
    (address,) = free_addresses(1)
    with gateway_with(s3_server, tmp_path, public_endpoint=f"http://{address}") as gateway:
        digest = await gateway.push()
        outcome = await gateway.check()
        assert outcome.state == "warning"
        assert f"this node cannot reach {address}" in outcome.cause
        assert "Signature" not in outcome.cause
        assert (await gateway.redirects.url(digest)).startswith(f"http://{address}/")


async def test_failure_to_sign_stops_the_redirects(
    s3_server: SeaweedServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def deny(key: str, seconds: int) -> str:
        raise StoreFailed("sign_blob: Forbidden")

    with gateway_with(s3_server, tmp_path) as gateway:
        digest = await gateway.push()
        monkeypatch.setattr(gateway.bucket.client, "presign_url", deny)
        assert (await gateway.check()).cause == "URLs for redirects cannot be signed: sign_blob: Forbidden"
        assert await gateway.redirects.url(digest) == ""


async def test_confirmed_result_is_reused(s3_server: SeaweedServer, tmp_path: Path, cdn: Cdn) -> None:
    with gateway_with(s3_server, tmp_path, public_endpoint=cdn.endpoint) as gateway:
        await gateway.push()
        assert [await gateway.redirects.probe() for _ in range(5)] == [PASSED] * 5
    assert cdn.requests == 2


async def test_blob_above_the_limit_of_cloudfront_is_not_redirected(
    s3_server: SeaweedServer, tmp_path: Path, cdn: Cdn, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cloudfront, "MAX_OBJECT_BYTES", len(CONTENT))
    key = tmp_path / "cloudfront.pem"
    key.write_bytes(
        rsa.generate_private_key(65537, 2048).private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    )
    distribution = {"public_endpoint": cdn.endpoint, "cloudfront_key_id": "K1", "cloudfront_key": str(key)}
    with gateway_with(s3_server, tmp_path, **distribution) as gateway:
        assert (await gateway.redirects.url(await gateway.push())).startswith(cdn.endpoint)
        assert await gateway.redirects.url(await gateway.push(CONTENT + b"!")) == ""
    with gateway_with(s3_server, tmp_path) as gateway:
        assert await gateway.redirects.url(await gateway.push(CONTENT + b"!"))

"""Behaviors of hosted registries that depend on their host names, on the API of AWS, or on time."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from chaos.harness.images import digest_of
from consensus.model.names import Digest, RepositoryName
from consensus.version import OUTSIDE_SERVICES_VERSION
from node.errors import InvalidRequest
from node.features.external.client import session
from node.features.external.client.client import RegistryClient
from node.features.external.client.push import MAX_BUFFERED_BYTES
from node.features.external.client.session import RegistrySession, RemoteError
from node.features.external.client.spec import RemoteRegistry
from node.features.external.mirrors.kinds import MIRROR
from node.outbound import unguarded_client
from node.resources.validation import validate
from node.schemas.resources import ResourceDocument
from tests.support.distribution.imitation import imitation
from tests.support.distribution.memory import registry_writer
from tests.support.distribution.profiles import Profile
from tests.support.distribution.servers import BASIC
from tests.support.management import document

pytestmark = pytest.mark.e2e

ECR_PUBLIC = RemoteRegistry(url="https://public.ecr.aws", ecr_region="eu-west-1", username="key", password="secret")


@pytest.mark.parametrize("size_bytes", [1, MAX_BUFFERED_BYTES + 1])
@pytest.mark.parametrize("uses_patch", [False, True])
async def test_registry_gets_the_time_of_a_blob_to_commit_it(
    monkeypatch: pytest.MonkeyPatch, size_bytes: int, uses_patch: bool
) -> None:
    """GHCR needs up to 11 s to commit 700 MB (github.com/GoogleContainerTools/jib/issues/4301)."""
    blob = bytes(size_bytes)
    loop = asyncio.get_running_loop()
    real_time = loop.time

    async def content() -> AsyncIterator[bytes]:
        yield blob

    async def handle(request: web.BaseRequest) -> web.Response:
        await request.content.read()
        if request.method != "PUT":
            return web.Response(status=202, headers={"Location": "/v2/app/blobs/upload/1"})
        await asyncio.sleep(0.01)  # The client starts its timers once it has sent the body.
        monkeypatch.setattr(loop, "time", lambda: real_time() + 500)
        await asyncio.sleep(0.01)
        return web.Response(status=201)

    async with (
        RawTestServer(handle) as server,
        registry_writer(f"127.0.0.1:{server.port}", timeout_seconds=100) as writer,
    ):
        writer._uses_patch = uses_patch
        await writer.put_blob(RepositoryName("app"), Digest.parse(digest_of(blob)), size_bytes, content())


async def test_catalog_of_ghcr_is_not_read() -> None:
    """It lists the packages of all users (the measurements in ghcr.md of github.com/lajstrom/lajstrom)."""
    http = Mock(spec=[])  # Any request fails.
    client = RegistryClient(RegistrySession(http, RemoteRegistry(url="https://ghcr.io")))
    with pytest.raises(RemoteError, match="the repositories of all its users"):
        await client.repositories()


async def test_ecr_public_issues_passwords_with_its_own_api(monkeypatch: pytest.MonkeyPatch) -> None:
    """The response follows botocore's model of the service ecr-public. It has one token, and not a list."""
    signatures = []

    async def handle(request: web.BaseRequest) -> web.Response:
        signatures.append(request.headers["Authorization"])
        return web.json_response({"authorizationData": {"authorizationToken": "issued"}})

    async with RawTestServer(handle) as server:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.port}")
        assert await session._ecr_token(ECR_PUBLIC) == "issued"
    assert "/us-east-1/ecr-public/" in signatures[0]


@pytest.mark.parametrize(
    ("status", "code", "is_transient"),
    [(400, "ThrottlingException", True), (500, "ServerException", True), (400, "AccessDeniedException", False)],
)
async def test_outage_of_the_ecr_api_is_no_refused_login(
    monkeypatch: pytest.MonkeyPatch, status: int, code: str, is_transient: bool
) -> None:
    async def handle(_: web.BaseRequest) -> web.Response:
        return web.json_response({"__type": code}, status=status)

    async with RawTestServer(handle) as server:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.port}")
        monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
        with pytest.raises(RemoteError, match=code) as raised:
            await session._ecr_token(ECR_PUBLIC)
    assert raised.value.is_transient == is_transient


async def test_one_password_of_ecr_public_gets_the_tokens_for_several_repositories(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    ecr_token = AsyncMock(return_value=BASIC.removeprefix("Basic "))
    monkeypatch.setattr(session, "_ecr_token", ecr_token)
    with imitation(Profile()) as registry:
        async with unguarded_client() as http:
            client = RegistryClient(RegistrySession(http, msgspec.structs.replace(ECR_PUBLIC, url=registry.url)))
            assert [await client.tags(RepositoryName(name)) for name in ("app", "web")] == [[], []]
    assert (len(registry.tokens), ecr_token.await_count) == (2, 1)


def test_own_credentials_for_ecr_public_need_the_cluster_version() -> None:
    spec = {"url": ECR_PUBLIC.url, "ecr_region": "us-east-1", "repositories": ["**"]}
    written = msgspec.convert(document("Mirror", "gallery", spec), ResourceDocument)
    assert validate(written, {"Mirror": MIRROR}, OUTSIDE_SERVICES_VERSION) == spec
    with pytest.raises(InvalidRequest, match="this value of ecr_region needs cluster version"):
        validate(written, {"Mirror": MIRROR}, OUTSIDE_SERVICES_VERSION - 1)

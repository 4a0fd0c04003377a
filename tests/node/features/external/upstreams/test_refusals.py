"""The cache waits for the end of a brief rate limit, and passes on a permanent refusal as one."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from chaos.harness.images import digest_of
from node.features.external.client import pause
from node.features.external.upstreams import transfer
from tests.support.harbor.company import response
from tests.support.management import ManagedNode, document, managed_node
from tests.support.security.images import image_of
from tests.support.waiting import until

IMAGE = image_of(b"layer")


class Upstream:
    """A registry with one image. It first sends the responses in `refusals` for a manifest or a blob."""

    def __init__(self, node: ManagedNode) -> None:
        self.client = node.node.client
        self.node = node
        self.image = IMAGE
        self.always: Callable[[], web.Response] | None = None
        self.requests = 0
        self.refusals: dict[str, list[web.Response]] = {"manifests": [], "blobs": []}

    async def is_stored(self, tag: str) -> bool:
        stored = await self.client.get(f"/v2/up/app/manifests/{tag}", headers={"cache-control": "only-if-cached"})
        return stored.status_code == 200

    async def handle(self, request: web.BaseRequest) -> web.Response:
        self.requests += 1
        if self.always:
            return self.always()
        if request.path == "/v2/":
            return web.Response()
        *_, resource, reference = request.path.split("/")
        bodies = {"v1": self.image.manifest} | {digest_of(blob): blob for blob in self.image.blobs}
        if resource not in self.refusals or reference not in bodies:
            return web.Response(status=404)
        if self.refusals[resource]:
            return self.refusals[resource].pop()
        return web.Response(body=bodies[reference], content_type=IMAGE.media_type)


@pytest.fixture
async def upstream(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Upstream]:
    monkeypatch.setattr(pause, "FIRST_SECONDS", 0.001)
    monkeypatch.setattr(transfer, "RATE_LIMIT_SECONDS", 5.0)
    async with managed_node(data_dir, outbound={"allowed_networks": ["127.0.0.0/8"]}) as node:
        scripted = Upstream(node)
        async with RawTestServer(scripted.handle) as server:
            scripted.spec = {"url": f"http://127.0.0.1:{server.port}", "prefix": "up"}
            await node.apply(document("Upstream", "up", scripted.spec))
            yield scripted


async def test_a_brief_rate_limit_is_hidden_and_a_long_one_is_passed_on(upstream: Upstream) -> None:
    for resource in upstream.refusals:
        upstream.refusals[resource] = [web.Response(status=429) for _ in range(2)]
    assert (await upstream.client.get("/v2/up/app/manifests/v1")).content == IMAGE.manifest
    assert (await upstream.client.get(f"/v2/up/app/blobs/{digest_of(b'layer')}")).content == b"layer"

    await until(lambda: upstream.is_stored("v1"))
    body = {"errors": [{"message": "pull limit reached"}]}
    upstream.refusals["manifests"] = [web.json_response(body, status=429, headers={"Retry-After": "60"})]
    assert (await upstream.client.get("/v2/up/other/manifests/v1")).status_code == 429
    requests = upstream.requests
    for path in ("other/manifests/v1", "third/manifests/v1", "third/tags/list"):
        refusal = await upstream.client.get(f"/v2/up/{path}")
        assert (refusal.status_code, 0 < int(refusal.headers["retry-after"]) <= 60) == (429, True)
        assert "pull limit reached" in refusal.text
    assert (await upstream.client.get("/v2/up/app/manifests/v1")).content == IMAGE.manifest
    assert upstream.requests == requests


async def test_only_a_temporary_failure_becomes_503(upstream: Upstream) -> None:
    body = response("114-v2-prod-shop-manifests-unsigned.json")
    for status, expected in ((412, 403), (400, 403), (451, 403), (408, 503), (502, 503)):
        upstream.refusals["manifests"] = [web.json_response(body, status=status)]
        refusal = await upstream.client.get("/v2/up/app/manifests/v1")
        assert (refusal.status_code, "not signed by cosign" in refusal.text) == (expected, True)


async def cache_with_expired_tag(upstream: Upstream) -> None:
    await upstream.node.apply(document("Upstream", "up", upstream.spec | {"tag_ttl": "0s"}))
    for path in ("manifests/v1", f"blobs/{digest_of(b'layer')}"):
        (await upstream.client.get(f"/v2/up/app/{path}")).raise_for_status()
    await until(lambda: upstream.is_stored("v1"))


@pytest.mark.parametrize(
    "page",
    [
        lambda: web.Response(text="<html>Back soon</html>", content_type="text/html"),
        lambda: web.json_response({"status": "maintenance"}),
        lambda: web.Response(status=401, headers={"WWW-Authenticate": 'Basic realm="proxy"'}),
    ],
    ids=["HTML", "JSON", "401"],
)
async def test_page_instead_of_a_manifest_keeps_the_cached_image_and_shows_as_a_failure(upstream: Upstream, page):
    await cache_with_expired_tag(upstream)
    upstream.always = page
    assert (await upstream.client.get("/v2/up/app/manifests/v1")).content == IMAGE.manifest
    assert (await upstream.client.get("/v2/up/other/manifests/v1")).status_code != 200
    assert [status["state"] for status in await upstream.node.items("/upstreams")] == ["failing"]

    upstream.always = None
    assert [status["state"] for status in await upstream.node.items("/upstreams")] == ["ok"]


async def test_tag_follows_an_upstream_that_serves_no_manifest_by_digest(upstream: Upstream) -> None:
    await cache_with_expired_tag(upstream)
    upstream.image = image_of(b"newer layer")
    assert (await upstream.client.get("/v2/up/app/manifests/v1")).content == upstream.image.manifest

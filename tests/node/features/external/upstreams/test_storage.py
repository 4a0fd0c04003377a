"""The cache fetches again what it has lost, completes what is mirrored, and leaves the disk to pushes."""

from contextlib import asynccontextmanager

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from chaos.harness.images import IMAGE_INDEX, build_index, digest_of
from consensus.system import disk
from node.features.external.upstreams import background
from tests.support.gateway.node import serving
from tests.support.management import document, managed_node
from tests.support.security.images import Pushable, image_of
from tests.support.security.node import ScanningNode
from tests.support.waiting import until

LAYER_BYTES = 100_000
RESERVE = 1_000_000
IMAGES = {name: image_of(name.encode() * LAYER_BYTES, config=b'{"name": "%b"}' % name.encode()) for name in "abcde"}
ENTRIES = [IMAGES[name].descriptor | {"platform": {"os": "linux", "architecture": name}} for name in "ab"]
INDEX = Pushable(build_index(ENTRIES), IMAGE_INDEX)


class Cache:
    """A node in front of a registry with IMAGES and INDEX."""

    def __init__(self, directory):
        self.directory = directory
        self.manifests = {**IMAGES, "index": INDEX} | {item.digest: item for item in (*IMAGES.values(), INDEX)}
        self.blobs = {digest_of(blob): blob for image in IMAGES.values() for blob in image.blobs}

    async def handle(self, request):
        reference = request.path.rpartition("/")[2]
        if "/manifests/" in request.path and (found := self.manifests.get(reference)):
            return web.Response(body=found.manifest, content_type=found.media_type)
        return web.Response(body=self.blobs[reference]) if reference in self.blobs else web.Response(status=404)

    @asynccontextmanager
    async def running(self):
        sections = {"outbound": {"allowed_networks": ["127.0.0.0/8"]}, "storage": {"min_free_bytes": RESERVE}}
        async with managed_node(self.directory, **sections) as self.api:
            self.client = self.api.node.client
            await self.api.apply(document("Upstream", "up", {"url": self.url, "prefix": "up"}))
            yield

    async def get(self, path, **headers):
        return await self.client.get(f"/v2/up/app/{path}", headers=headers)

    async def is_stored(self, reference):
        return (await self.get(f"manifests/{reference}", **{"cache-control": "only-if-cached"})).is_success

    async def pull_blobs(self, name):
        for blob in IMAGES[name].blobs:
            assert (await self.get(f"blobs/{digest_of(blob)}")).content == blob

    async def pull(self, name):
        (await self.get(f"manifests/{name}")).raise_for_status()
        await self.pull_blobs(name)

    async def store(self, name):
        await self.pull(name)
        await until(lambda: self.is_stored(name))

    def layer_files(self):
        return [path for path in self.directory.glob("blobs/sha256/*/*") if path.stat().st_size == LAYER_BYTES]


@pytest.fixture
async def cache(tmp_path, monkeypatch):
    monkeypatch.setattr(background, "ROUND_SECONDS", 0.02)
    created = Cache(tmp_path)
    async with RawTestServer(created.handle) as server:
        created.url = f"http://127.0.0.1:{server.port}"
        yield created


@pytest.mark.parametrize("damage", ["deleted", "corrupt"])
async def test_a_damaged_layer_comes_from_the_upstream_again(cache, damage):
    async with cache.running():
        await cache.pull("a")
        await until(lambda: cache.is_stored("a"))
        (file,) = cache.layer_files()
        file.unlink()
        if damage == "corrupt":
            file.write_bytes(b"x" * LAYER_BYTES)

        await cache.pull("a")
        assert file.read_bytes() == IMAGES["a"].blobs[1]


async def test_a_restart_between_the_manifest_and_the_layers_still_stores_the_image(cache):
    async with cache.running():
        (await cache.get("manifests/a")).raise_for_status()
    async with cache.running():
        await cache.pull_blobs("a")
        await until(lambda: cache.is_stored("a"))
    assert not list(cache.directory.glob("held-manifests/*"))


async def test_a_mirror_makes_the_cache_fetch_the_other_platforms(cache):
    async with cache.running():
        for reference in ("index", IMAGES["a"].digest):
            await cache.get(f"manifests/{reference}")
        await cache.pull_blobs("a")
        await until(lambda: cache.is_stored("index"))
        assert not await cache.is_stored(IMAGES["b"].digest)

        await cache.api.apply(document("Mirror", "copy", {"url": "http://127.0.0.1:9", "repositories": ["up/**"]}))
        await until(lambda: cache.is_stored(IMAGES["b"].digest))


def limit_the_disk(cache, monkeypatch, free_bytes):
    """Make the disk have `free_bytes` with its present layers."""
    layers = len(cache.layer_files())
    monkeypatch.setattr(disk, "free_bytes", lambda _: free_bytes - LAYER_BYTES * (len(cache.layer_files()) - layers))


async def test_only_the_oldest_image_that_can_be_fetched_again_is_evicted(cache, monkeypatch):
    async with cache.running():
        for name in IMAGES:
            await cache.pull(name)
            await until(lambda name=name: cache.is_stored(name))
        await cache.api.post("/pins", images=[{"repository": "up/app", "reference": "a"}])
        await cache.api.post("/promotions", images=[{"source": "up/app:b", "target": "prod/app"}])
        del cache.manifests[IMAGES["c"].digest]

        limit_the_disk(cache, monkeypatch, int(2.5 * RESERVE) - 1)
        await until(lambda: len(cache.layer_files()) == 4)
        assert [name for name in IMAGES if await cache.is_stored(name)] == ["a", "b", "c", "e"]

        limit_the_disk(cache, monkeypatch, 10 * RESERVE)
        await cache.pull("d")
        await until(lambda: cache.is_stored("d"))


async def test_a_full_cache_serves_pulls_without_storing_them(cache, monkeypatch):
    async with cache.running():
        limit_the_disk(cache, monkeypatch, 2 * RESERVE)
        await cache.pull("a")
        layer = digest_of(IMAGES["a"].blobs[1])
        assert (await cache.get(f"blobs/{layer}", range="bytes=70000-70002")).content == b"aaa"
        assert (cache.layer_files(), await cache.is_stored("a")) == ([], False)
        assert await cache.api.node.push_image("team/app", "v1")

        cache.blobs[layer] = b"a" * (LAYER_BYTES - 1) + b"x"
        with pytest.raises(AssertionError):  # httpx's sign of a response that was cut off.
            await cache.get(f"blobs/{layer}")


@pytest.mark.parametrize("policy", [None, {"mode": "warn", "expression": "false"}])
@pytest.mark.parametrize("free_reserves", [1.4, 2])
async def test_a_full_cache_follows_a_tag_that_has_moved(cache, monkeypatch, free_reserves, policy):
    async with cache.running():
        await cache.api.apply(document("Upstream", "up", {"url": cache.url, "prefix": "up", "tag_ttl": "0s"}))
        await cache.store("a")
        await cache.api.post("/promotions", images=[{"source": "up/app:a", "target": "prod/app"}])
        if policy:
            await cache.api.apply(document("AdmissionPolicy", "advice", {"repositories": ["**"], **policy}))
        limit_the_disk(cache, monkeypatch, int(free_reserves * RESERVE))
        cache.manifests["a"] = IMAGES["b"]
        for _ in range(3):
            assert (await cache.get("manifests/a")).content == IMAGES["b"].manifest
            await cache.pull_blobs("b")


async def test_a_full_cache_keeps_what_a_block_needs_and_tags_that_the_upstream_lacks(cache, monkeypatch):
    async with cache.running():
        for name in "abc":
            await cache.store(name)
        await cache.api.post("/image-blocks", reference=IMAGES["a"].digest, reason="leak")
        del cache.manifests["b"]
        limit_the_disk(cache, monkeypatch, RESERVE)
        await until(lambda: len(cache.layer_files()) == 2)
        assert [await cache.is_stored(name) for name in "bc"] == [True, False]
        assert (await cache.get(f"blobs/{digest_of(IMAGES['a'].blobs[1])}")).status_code == 403
        await cache.pull("d")


async def test_a_layer_that_exceeds_the_margin_starts_an_eviction(cache, monkeypatch):
    layer = b"z" * (RESERVE // 2 + LAYER_BYTES // 2)
    cache.blobs[digest_of(layer)] = layer
    async with cache.running():
        await cache.store("a")
        limit_the_disk(cache, monkeypatch, int(2.5 * RESERVE))
        assert (await cache.get(f"blobs/{digest_of(layer)}")).content == layer
        await until(lambda: not cache.layer_files())


async def test_a_site_drops_the_layers_of_an_image_that_its_upstream_has_blocked(cache, tmp_path_factory):
    async with managed_node(tmp_path_factory.mktemp("origin")) as origin, serving(origin.node) as port, cache.running():
        await ScanningNode(origin).push("app", IMAGES["a"], "a")
        upstream = {"url": f"http://127.0.0.1:{port}", "prefix": "up", "tag_ttl": "0s"}
        await cache.api.apply(document("Upstream", "up", upstream))
        await cache.store("a")
        await origin.post("/image-blocks", reference=IMAGES["a"].digest, reason="leak")
        assert (await cache.get("manifests/a")).status_code == 403
        assert (await cache.get(f"blobs/{digest_of(IMAGES['a'].blobs[1])}")).status_code == 403

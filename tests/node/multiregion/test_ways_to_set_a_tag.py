"""Every way that sets a tag: what it does without a reachable copy, to the tag's age, and to the image's referrers."""

import re
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from chaos.harness import oci
from chaos.harness.images import (
    CONFIG,
    IMAGE_INDEX,
    IMAGE_MANIFEST,
    PLAIN_LAYER,
    build_index,
    build_manifest,
    descriptor_of,
    digest_of,
)
from node.registry.headers import TAG_TIME_HEADER
from tests.support.gateway.cluster import two_regions
from tests.support.gateway.replication import management_client
from tests.support.http_server import on_uvloop
from tests.support.management import document

LAYER = b"layer"
EMPTY = descriptor_of(b"{}", CONFIG)
IMAGE = build_manifest(EMPTY, [descriptor_of(LAYER, PLAIN_LAYER)])
OTHER = build_manifest(EMPTY, [])
SIGNATURE = build_manifest(EMPTY, [EMPTY], subject=descriptor_of(IMAGE, IMAGE_MANIFEST))
DIGEST = digest_of(IMAGE)


class Site:
    """The region us, whose team/app has the tags `prod` for IMAGE and then `newer`. Only eu stores the layer."""

    def __init__(self, us, api):
        self.us = us
        self.api = api
        self.repository = "team/app"

    async def put(self, reference, manifest=IMAGE, media_type=IMAGE_MANIFEST, **headers):
        path = oci.manifest_path(self.repository, reference)
        return await self.us.client.put(path, content=manifest, headers={"content-type": media_type, **headers})

    async def post(self, path, **fields):
        return await self.api.post(f"/api/v1{path}", json=fields)

    async def delete(self, reference):
        (await self.us.client.delete(oci.manifest_path(self.repository, reference))).raise_for_status()

    async def tags(self):
        """Return the targets of the tags, the most recently set one last."""
        response = await self.api.get(f"/api/v1/repositories/{self.repository}/tags")
        items = response.json().get("items", ())
        return {tag["name"]: tag["digest"] for tag in sorted(items, key=lambda tag: tag["set_index"])}


async def push(site):
    yield
    yield await site.put("prod")


async def push_an_index(site):
    yield
    yield await site.put("prod", build_index([descriptor_of(IMAGE, IMAGE_MANIFEST)]), IMAGE_INDEX)


async def import_image(site):
    await site.delete("prod")
    yield
    yield await site.put("prod", **{TAG_TIME_HEADER: "unknown"})


async def promote(site):
    yield
    yield await site.post("/promotions", images=[{"source": f"team/app@{DIGEST}", "target": "team/app:prod"}])


async def roll_back(site):
    await site.put("prod", OTHER)
    yield
    yield await site.post("/rollbacks", repositories="team/app", tags="prod")


async def roll_back_a_block(site):
    await site.put("prod", build_manifest(EMPTY, [EMPTY]))
    yield
    block = await site.post("/image-blocks", repository="team/app", reference="prod", reason="bad", roll_back=True)
    yield block.raise_for_status()


async def restore_the_tag(site):
    (await site.api.delete("/api/v1/images/team/app/manifests/prod")).raise_for_status()
    yield
    yield await site.post("/tag-restores", tags=[{"repository": "team/app", "tag": "prod"}])


async def restore_the_repository(site):
    (await site.post("/repository-deletions/team/app")).raise_for_status()
    yield
    yield await site.post("/repository-restores/team/app")


async def undo_retention(site):
    policy = document("RetentionPolicy", "last", {"repositories": ["team/**"], "keep_last": 1})
    (await site.post("/apply", resources=[policy])).raise_for_status()
    run = (await site.post("/retention/runs", confirm=True)).raise_for_status().json()
    yield
    yield await site.post("/retention/undo", run=run["id"])


async def rename(site):
    site.repository = "team/web"
    yield
    yield await site.post("/repository-renames/team/app", target="team/web")


async def cache(site):
    """The upstream has the manifest, but not the layer."""

    async def upstream(request):
        is_image = request.path.endswith(("/prod", DIGEST))
        return web.Response(body=IMAGE, content_type=IMAGE_MANIFEST) if is_image else web.Response(status=404)

    await site.delete("prod")
    async with RawTestServer(upstream) as server:
        spec = {"url": f"http://127.0.0.1:{server.port}", "prefix": "team"}
        (await site.post("/apply", resources=[document("Upstream", "up", spec)])).raise_for_status()
        yield
        yield await site.us.client.get(oci.manifest_path("team/app", "prod"))


class Way(NamedTuple):
    """`steps` prepares, and then sets the tag. `modules` create its command, and are below node/."""

    steps: object
    needs_a_copy: bool
    is_newest: bool
    modules: str = ""


WAYS = [
    Way(push, True, True, "api/oci/manifests.py registry/manifest_push.py"),
    Way(push_an_index, True, True),
    Way(import_image, True, True),
    Way(promote, True, True, "features/lifecycle/promotion/plan.py"),
    Way(roll_back, True, True, "features/content/history/rollback.py"),
    Way(roll_back_a_block, True, True, "features/security/admission/blocks/api.py"),
    Way(restore_the_tag, True, False),
    Way(restore_the_repository, True, False, "features/lifecycle/repositories/deletion.py"),
    Way(undo_retention, True, False, "features/lifecycle/retention/api.py"),
    Way(rename, False, False, "features/lifecycle/repositories/rename.py"),
    Way(cache, True, True, "features/external/upstreams/images.py"),
]
# These only delete tags, explain results, or store the registry's own artifacts with their blobs.
OTHER_MODULES = "features/lifecycle/repositories/tags.py registry/service.py metadata/outcomes.py registry/artifacts.py"
every_way = pytest.mark.parametrize("way", WAYS, ids=lambda way: way.steps.__name__)


def test_the_table_has_every_module_that_can_set_a_tag():
    commands = "PutManifest|PromoteImages|MoveTags|RestoreImages|RestoreRepository|RenameRepository|ManifestPush"
    creates = re.compile(rf"\b({commands})\(")
    root = Path(__file__).parents[3] / "node"
    sources = {str(path.relative_to(root)): path.read_text() for path in root.rglob("*.py")}
    found = {name for name, source in sources.items() if creates.search(source)}
    assert found == set(" ".join([OTHER_MODULES, *(way.modules for way in WAYS)]).split())


@asynccontextmanager
async def running_site(cluster):
    cluster.sections["outbound"] = {"allowed_networks": ["127.0.0.0/8"]}
    async with two_regions(cluster) as (eu, us), management_client(us) as api:
        await eu.push(LAYER)
        await us.record_blob(LAYER, eu.store_id)
        await us.push(b"{}")
        site = Site(us, api)
        for reference, manifest in (("prod", IMAGE), (digest_of(SIGNATURE), SIGNATURE), ("newer", OTHER)):
            (await site.put(reference, manifest)).raise_for_status()
        yield site, eu


@every_way
@on_uvloop
async def test_a_tag_does_not_move_to_an_image_whose_layer_is_only_in_a_failed_region(cluster, way):
    async with running_site(cluster) as (site, eu):
        steps = way.steps(site)
        await anext(steps)
        before = await site.tags()
        await eu.stop_peer_api()
        response = await anext(steps)
        await steps.aclose()

        if way.needs_a_copy:
            assert digest_of(LAYER) in response.text
            assert list((await site.tags()).items()) == list(before.items())
        else:
            assert (await site.tags())["prod"] == DIGEST


@every_way
@on_uvloop
async def test_a_tag_gets_its_age_and_the_referrers_of_its_image(cluster, way):
    async with running_site(cluster) as (site, _):
        steps = way.steps(site)
        await anext(steps)
        (await anext(steps)).raise_for_status()
        await steps.aclose()

        assert list(await site.tags()) == (["newer", "prod"] if way.is_newest else ["prod", "newer"])
        referrers = await site.us.client.get(f"/v2/{site.repository}/referrers/{DIGEST}")
        assert [referrer["digest"] for referrer in referrers.json()["manifests"]] == [digest_of(SIGNATURE)]

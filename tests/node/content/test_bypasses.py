"""Regression tests for paths that once skipped a check."""

from __future__ import annotations

import asyncio
import json

import httpx
import pytest
from aiohttp import test_utils, web

from chaos.harness.images import IMAGE_INDEX, build_index, digest_of
from tests.support.content_paths.site import Site
from tests.support.lifecycle.receiver import running_receiver
from tests.support.lifecycle.webhooks import delivering, webhook
from tests.support.management import document
from tests.support.security.images import image_of, index_of
from tests.support.security.node import ScanningNode
from tests.support.waiting import until

PRIVATE = image_of(b"a private layer", config=b'{"architecture":"private","os":"linux"}')
BLOBS = [bytes([number]) * 500 for number in range(10)]
QUOTA = document("Quota", "team-a", {"max_bytes": 1000})


async def cache_of(site: Site, *blobs: bytes, declares_sizes: bool = True) -> list[str]:
    """Cache an upstream that has these blobs and confirms every HEAD request. Return the list of its downloads."""
    downloads = []

    async def handle(request: web.BaseRequest) -> web.Response:
        content = next((blob for blob in blobs if request.path.endswith(digest_of(blob))), None)
        if request.method == "HEAD" or content is None:
            return web.Response(status=200 if request.method == "HEAD" else 404)
        downloads.append(request.path)
        response = web.Response(body=content)
        if not declares_sizes:
            response.enable_chunked_encoding()
        return response

    upstream = await site.stack.enter_async_context(test_utils.RawTestServer(handle))
    await site.cache(str(upstream.make_url("")))
    return downloads


async def test_upstream_unlocks_only_the_blobs_that_it_delivered(site: Site) -> None:
    await site.push("team-b/app", PRIVATE)
    downloads = await cache_of(site, b"public")
    reader = await site.node.robot("reader", "reader", "team-a/**")
    stolen = await site.server.send(f"/v2/team-a/app/blobs/{digest_of(PRIVATE.blobs[1])}", reader)
    assert stolen.status_code == 404

    for name in ("one", "two"):
        assert (await site.server.send(f"/v2/team-a/{name}/blobs/{digest_of(b'public')}", reader)).content == b"public"
    assert len(downloads) == 1


async def test_cache_applies_an_expression_to_the_platform_that_is_pulled_or_promoted(site: Site) -> None:
    other, url = await site.other_registry()
    plain, debug = image_of(b"plain"), image_of(b"debug", annotations={"debug": "true"})
    await ScanningNode(other).push("team-a/app", index_of(image_of(b"one"), image_of(b"two")), "good")
    await ScanningNode(other).push("team-a/app", index_of(plain, debug), "bad")
    await ScanningNode(other).push("team-a/app", index_of(image_of(b"never pulled"), debug), "debug")
    await site.cache(url)
    await site.configure("AdmissionPolicy", repositories=["team-a/**"], expression='!("debug" in image.annotations)')

    async def statuses(*references: str) -> list[int]:
        return [(await site.send("GET", f"/v2/team-a/app/manifests/{name}")).status_code for name in references]

    async def promote(tag: str) -> int:
        images = [{"source": f"team-a/app:{tag}", "target": f"free/app:{tag}"}]
        return (await site.call("POST", "/promotions", images=images)).status_code

    administrator = site.robot
    site.robot = await site.node.robot("reader", "reader", "team-a/**")
    assert await statuses("good", "bad", debug.digest, "bad", plain.digest, "debug") == [200, 200, 403, 200, 200, 200]
    site.robot = await site.node.robot("writer", "writer", "**")
    assert [await promote("good"), await promote("bad")] == [200, 403]

    # A node may have a platform that is older than the policy, and would ask only for the index.
    site.robot = administrator
    await site.configure("AdmissionPolicy", repositories=["team-a/*"], expression='!("debug" in image.annotations)')
    site.robot = await site.node.robot("second", "reader", "team-a/**")
    assert await statuses("good", "bad", "debug") == [200, 200, 403]


@pytest.mark.parametrize("source", [{"data": "e30="}, {"Data": "e30="}, {"urls": ["https://x"]}, {"mediaType": "a/b"}])
async def test_cached_index_is_refused_if_a_client_can_get_an_entry_without_a_check(site: Site, source: dict) -> None:
    index = build_index([image_of(b"never judged").descriptor | source])

    async def handle(request: web.BaseRequest) -> web.Response:
        return web.Response(body=index, content_type=IMAGE_INDEX, status=200 if request.path.endswith("v1") else 404)

    server = await site.stack.enter_async_context(test_utils.RawTestServer(handle))
    await site.cache(f"http://127.0.0.1:{server.port}")
    await site.configure("AdmissionPolicy", repositories=["team-a/**"], vulnerabilities={})
    site.robot = await site.node.robot("reader", "reader", "team-a/**")
    assert "lists content that is not a manifest here" in (await site.send("GET", "/v2/team-a/app/manifests/v1")).text


@pytest.mark.parametrize("declares_sizes", [True, False])
async def test_readers_of_a_cache_store_no_more_than_its_quota(site: Site, declares_sizes: bool) -> None:
    await cache_of(site, *BLOBS, declares_sizes=declares_sizes)
    await site.node.admin.apply(QUOTA)
    site.robot = await site.node.robot("reader", "reader", "team-a/**")
    pulls = [site.send("GET", f"/v2/team-a/app{blob[0]}/blobs/{digest_of(blob)}") for blob in BLOBS]
    refusals = [response for response in await asyncio.gather(*pulls) if response.is_error]
    assert len(refusals) == 8
    assert "Quota team-a has no room" in refusals[0].text


@pytest.mark.parametrize("way", ["upload", "mount"])
async def test_blobs_without_a_manifest_are_limited_to_twice_the_quota(site: Site, way: str) -> None:
    async def add(blob: bytes) -> int:
        url = "/v2/team-a/app/blobs/uploads/"
        if way == "upload":
            return (await site.send("POST", f"{url}?digest={digest_of(blob)}", blob)).status_code
        digest = await site.node.admin.node.push_blob("team-b/app", blob)
        return (await site.send("POST", f"{url}?mount={digest}&from=team-b/app")).status_code

    await site.node.admin.apply(QUOTA)
    assert [await add(blob) for blob in BLOBS[:6]] == [201] * 4 + [403] * 2
    assert await add(BLOBS[0]) == 201  # A retry adds nothing.
    await site.send("DELETE", f"/v2/team-a/app/blobs/{digest_of(BLOBS[0])}")
    assert await add(BLOBS[5]) == 201


@pytest.mark.parametrize("query", ["digest={}", "mount={}&from=team-b/app"], ids=["upload", "mount"])
async def test_parallel_requests_share_the_limit_on_blobs_without_a_manifest(site: Site, query: str) -> None:
    node = site.node.admin.node
    for blob in BLOBS:
        await node.push_blob("team-b/app", blob)
    await site.node.admin.apply(QUOTA)

    async def add(blob: bytes) -> httpx.Response:
        url = "/v2/team-a/app/blobs/uploads/?" + query.format(digest_of(blob))
        return await node.client.post(url, content=b"" if "mount" in query else blob)

    responses = await asyncio.gather(*map(add, BLOBS + BLOBS))
    assert len({response.url for response in responses if response.status_code == 201}) == 4


async def test_layers_of_deleted_images_do_not_block_pushes(site: Site) -> None:
    await site.node.admin.apply(QUOTA)
    for image in (image_of(blob[:400]) for blob in BLOBS[:7]):
        await site.push("team-a/app", image)
        await site.send("DELETE", f"/v2/team-a/app/manifests/{image.digest}")


async def test_promotion_is_recorded_at_its_source(site: Site) -> None:
    await site.push("team-b/app", PRIVATE)
    for dry_run in (True, False):
        await site.call(
            "POST", "/promotions", images=[{"source": "team-b/app:v1", "target": "team-a/app"}], dry_run=dry_run
        )
    records = [record for record in site.node.audited if record.repository == "team-b/app"]
    assert [(record.type.value, record.principal) for record in records] == [("manifest.pulled", "robot:client")]
    assert records[0].fields == {"tag": "", "digest": PRIVATE.digest, "detail": "promotion to team-a/app"}


async def test_quota_denials_are_recorded_in_the_repositories_of_the_quota(site: Site) -> None:
    large = image_of(bytes(2000))
    for repository in ("team-a/app", "team-b/app"):
        await site.push(repository, large)
    await site.push("team-a/app", image_of(b"small"))  # Undoing a deletion would pass, so the tag moves instead.
    await site.send("DELETE", f"/v2/team-a/app/manifests/{large.digest}")
    await site.node.admin.apply(QUOTA)

    images = [{"source": "team-b/app:v1", "target": target} for target in ("team-a/one", "team-a/two", "team-c/app")]
    await site.call("POST", "/promotions", images=images)
    await site.call("POST", "/rollbacks", repositories="team-a/app", tags="v1")

    denied = [record.repository for record in site.node.audited if record.type.value == "request.denied"]
    assert denied == ["team-a/one", "team-a/two", "team-a/app"]


async def test_foreign_configuration_reveals_nothing_of_another_repository(site: Site) -> None:
    await site.push("team-b/app", PRIVATE)
    manifest = json.loads(PRIVATE.manifest) | {"layers": []}
    manifest["config"]["urls"] = ["https://layers.example.com/1"]
    with running_receiver() as receiver:
        await site.node.admin.apply(webhook(receiver.url))
        await site.push("team-a/app", PRIVATE._replace(manifest=json.dumps(manifest).encode(), blobs=()))
        async with delivering(site.node.admin):
            await until(lambda: bool(receiver.requests))
    assert receiver.requests[0].event["data"]["image"]["platform"] == ""
    assert "private" not in (await site.call("GET", "/images/team-a/app/manifests/v1")).text


@pytest.mark.parametrize("path", ["manifests/v1", f"blobs/{digest_of(PRIVATE.blobs[1])}"], ids=["manifest", "blob"])
async def test_denied_region_explains_and_records_its_refusal(site: Site, path: str) -> None:
    await site.push("team-b/app", PRIVATE)
    await site.node.admin.apply(
        document("ResidencyRule", "abroad", {"repositories": ["team-b/**"], "denied_regions": ["eu"]})
    )
    response = await site.send("GET", f"/v2/team-b/app/{path}")
    assert [record.type.value for record in site.node.audited if record.repository] == ["request.denied"]
    assert "a residency rule does not allow team-b/app in region eu (ResidencyRule abroad)" in response.text
    explained = await site.node.admin.get("/replication/policy/images/team-b/app/manifests/v1")
    assert [(region["role"], region["rules"]) for region in explained["regions"]] == [("denied", ["abroad"])]


async def test_image_is_not_complete_in_a_denied_region(site: Site) -> None:
    await site.push("team-b/app", PRIVATE)
    assert await site.command("image", "replicate", "team-b/app:v1")
    await site.node.admin.apply(
        document("ResidencyRule", "abroad", {"repositories": ["team-b/**"], "denied_regions": ["eu"]})
    )
    assert not await site.command("image", "replicate", "team-b/app:v1", "--region", "eu")
    assert not await site.command("image", "replicate", "team-b/app:v1")  # No region is left.
    status = await site.node.admin.get("/replication/images/team-b/app/manifests/v1")
    assert [member["state"] for member in status["members"]] == ["denied"]

"""The limit on deleted blobs that are still stored, as clients see it."""

from __future__ import annotations

import httpx
import pytest

from chaos.harness.images import digest_of
from node.registry.rules import DELETED_QUOTA_FACTOR
from tests.support.content import noise
from tests.support.gateway.node import image
from tests.support.gateway.quotas import promote, push, quota, refusal, settings, upload
from tests.support.management import Json, ManagedNode, problems

pytestmark = pytest.mark.e2e

MAX_BYTES = 10_000
LAYERS = [noise(9000, number) for number in range(DELETED_QUOTA_FACTOR * MAX_BYTES // 9000 + 1)]
NEW_LAYER = noise(8000)
QUOTAS = {"team": quota(max_bytes=MAX_BYTES), "default": settings(default_quota={"max_bytes": MAX_BYTES})}


async def push_and_delete_images(api: ManagedNode) -> None:
    """Fill the quota and empty it again, until the deleted layers exceed their limit."""
    for layer in LAYERS:
        assert (await push(api, "team/app", "v1", layer)).status_code == 201
        assert (await api.node.client.delete(f"/v2/team/app/manifests/{digest_of(image(layer))}")).status_code == 202


async def upload_and_delete_blobs(api: ManagedNode) -> None:
    for layer in LAYERS:
        assert (await upload(api, "team/app", layer)).status_code == 201
        assert (await api.node.client.delete(f"/v2/team/app/blobs/{digest_of(layer)}")).status_code == 202


def message(response: httpx.Response) -> str:
    return str(response.json()["errors"][0]["message"])


@pytest.mark.parametrize("name", QUOTAS)
@pytest.mark.parametrize("deletes_images", [True, False])
async def test_loop_of_push_and_delete_is_bounded(api: ManagedNode, name: str, deletes_images: bool) -> None:
    await api.apply(QUOTAS[name])
    await (push_and_delete_images if deletes_images else upload_and_delete_blobs)(api)

    response = await upload(api, "team/new", NEW_LAYER)
    assert refusal(response) == ("bytes", "team")
    assert "rollback window (14" in message(response)
    assert "raise max_bytes" in message(response)
    assert refusal(await api.node.client.post("/v2/team/app/blobs/uploads/")) == ("bytes", "team")
    (status,) = await api.items("/quotas")
    assert status["deleted_bytes"] > status["max_deleted_bytes"] == DELETED_QUOTA_FACTOR * MAX_BYTES

    assert (await push(api, "other/app", "v1", NEW_LAYER)).status_code == 201
    await api.apply(quota(max_bytes=2 * MAX_BYTES))
    assert (await push(api, "team/new", "v1", NEW_LAYER)).status_code == 201


async def test_mounts_and_promotions_of_new_blobs_are_refused_too(api: ManagedNode) -> None:
    await api.apply(QUOTAS["team"])
    await push(api, "other/app", "v1", NEW_LAYER)
    await push_and_delete_images(api)
    mount = {"mount": digest_of(NEW_LAYER), "from": "other/app"}
    assert refusal(await api.node.client.post("/v2/team/app/blobs/uploads/", params=mount)) == ("bytes", "team")
    assert "deleted images" in problems(await promote(api, "other/app:v1", "team/app:v2"), 409)[""]


@pytest.mark.parametrize("is_rollback", [True, False])
async def test_deleted_image_can_come_back_at_the_limit(api: ManagedNode, is_rollback: bool) -> None:
    await api.apply(QUOTAS["team"])
    await push_and_delete_images(api)
    if is_rollback:
        rollback: Json = {"repositories": "team/app", "tags": "v1", "to": digest_of(image(LAYERS[0]))}
        response = await api.client.post("/rollbacks", json=rollback)
    else:
        response = await push(api, "team/app", "v1", LAYERS[0])
    assert response.is_success, response.text
    assert (await api.node.client.get("/v2/team/app/manifests/v1")).content == image(LAYERS[0])
    assert (await api.node.client.get(f"/v2/team/app/blobs/{digest_of(LAYERS[0])}")).content == LAYERS[0]

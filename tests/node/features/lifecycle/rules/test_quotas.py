"""Quotas as clients see them: early refusals of uploads, refused pushes, and the usage."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import httpx
import pytest

from chaos.harness.images import digest_of
from consensus.model.names import RepositoryName
from node.features.lifecycle.rules import controller
from node.features.lifecycle.rules.api import quota_statuses
from node.features.lifecycle.rules.metrics import QUOTA_LIMIT_BYTES
from node.registry.purposes import CONTINUATION
from node.registry.rules import Addition, ArrivingBlob
from tests.support.access import secured_node
from tests.support.console.client import Browser, Document
from tests.support.content import noise
from tests.support.gateway.node import image
from tests.support.gateway.quotas import quota
from tests.support.management import ManagedNode, document, problems

LAYER = noise(10_000)
UPLOADS = "/v2/team/app/blobs/uploads/"


async def push(api: ManagedNode, repository: str, tag: str, *layers: bytes) -> httpx.Response:
    for blob in (b"{}", *layers):
        await api.node.push_blob(repository, blob)
    return await api.node.push_manifest(repository, tag, image(*layers))


async def leave_free(api: ManagedNode, free_bytes: int) -> int:
    """Push an image with LAYER, set a quota that leaves `free_bytes`, and return the usage."""
    assert (await push(api, "team/app", "v1", LAYER)).status_code == 201
    used_bytes = len(LAYER) + 2 + len(image(LAYER))
    await api.apply(quota(max_bytes=used_bytes + free_bytes))
    return used_bytes


def needed(response: httpx.Response) -> int:
    assert response.status_code == 403, response.text
    return int(response.json()["errors"][0]["detail"]["needed"])


async def test_refused_manifest_gives_exact_numbers_and_uses_nothing(api: ManagedNode) -> None:
    used_bytes, layers = await leave_free(api, 3000), (noise(2000), noise(2001))
    response = await push(api, "team/other", "v1", *layers)
    (error,) = response.json()["errors"]
    amounts = {"usage": used_bytes, "needed": 4001 + len(image(*layers)), "limit": used_bytes + 3000}
    assert error["detail"] == {"kind": "bytes", "rule": "team", **amounts}
    assert all(f"KiB ({each} bytes)" in error["message"] for each in amounts.values())
    assert "meridian image delete" in error["message"]
    assert (await api.items("/quotas"))[0]["size_bytes"] == used_bytes


@pytest.mark.parametrize("free_bytes", [0, -5000])
async def test_full_quota_accepts_only_uploads_of_counted_blobs(api: ManagedNode, free_bytes: int) -> None:
    await leave_free(api, free_bytes)
    client, digest = api.node.client, digest_of(LAYER)
    assert needed(await client.post(UPLOADS)) == needed(await client.post(UPLOADS, params={"mount": "x"})) == 1
    assert needed(await client.post(UPLOADS, params={"digest": digest_of(b"new")}, content=b"new")) == 3
    assert (await client.post(UPLOADS, params={"digest": digest}, content=LAYER)).status_code == 201
    started = await client.post("/v2/team/new/blobs/uploads/", params={"mount": digest, "from": "absent"})
    patched = await client.patch(started.headers["location"], content=LAYER)
    assert (await client.put(patched.headers["location"], params={"digest": digest})).status_code == 201
    assert (await client.post("/v2/other/blobs/uploads/")).status_code == 202
    assert api.node.open_upload_count() == 1


@pytest.mark.parametrize(("content", "status"), [(LAYER, 201), (noise(100), 201), (noise(101), 403)], ids=range(3))
async def test_chunked_blob_is_judged_when_its_digest_is_known(api: ManagedNode, content: bytes, status: int) -> None:
    await leave_free(api, 100)
    patched = await api.node.client.patch(await api.node.start_upload("team/other"), content=content)
    response = await api.node.client.put(patched.headers["location"], params={"digest": digest_of(content)})
    assert (response.status_code, api.node.open_upload_count()) == (status, 0)


@pytest.mark.parametrize(("headers", "sent_chunks"), [({}, 11), ({"content-length": "50000"}, 0)])
async def test_blob_larger_than_all_counted_content_is_refused_early(
    api: ManagedNode, headers: dict[str, str], sent_chunks: int
) -> None:
    await leave_free(api, 100)
    sent = []

    async def body() -> AsyncIterator[bytes]:
        for number in range(50):
            sent.append(number)
            yield noise(1000, number)

    response = await api.node.client.patch(await api.node.start_upload("team/app"), content=body(), headers=headers)
    assert (needed(response), len(sent)) == (1000 * (sent_chunks or 50), sent_chunks)
    assert api.node.open_upload_count() == 0


async def test_earlier_chunks_count_but_resent_ones_do_not(api: ManagedNode) -> None:
    await leave_free(api, 100)
    location = await api.node.start_upload("team/app")
    await api.node.client.patch(location, content=LAYER)
    again = await api.node.client.patch(location, content=LAYER)
    assert needed(await api.node.client.patch(again.headers["location"], content=noise(1000))) == 11_000


async def test_only_a_refusal_needs_a_consistent_read(api: ManagedNode) -> None:
    await leave_free(api, 100)
    consistency = Mock(read=AsyncMock(return_value=math.inf))  # The quota has been deleted through another node.
    checks = replace(api.node.registry.checks, confirm=consistency.read)
    small, large = (Addition(RepositoryName("team/app"), arriving=ArrivingBlob(None, size)) for size in (100, 10**6))
    await checks.authorize_add(CONTINUATION, small)
    consistency.read.assert_not_called()
    assert (await checks.authorize_add(CONTINUATION, large)).blob_bytes == math.inf


async def test_push_is_refused_before_it_waits_for_copies(api: ManagedNode) -> None:
    await leave_free(api, 1000)
    durable = document("DurabilityRule", "two", {"repositories": ["**"], "copies": 2, "wait_on_push": True})
    await api.apply(durable, document("TagRule", "all", {"repositories": ["**"], "immutable": ["*"]}))
    assert (await push(api, "team/app", "v2", noise(100))).status_code == 503  # A standalone node has no copies.
    assert "immutable" in (await push(api, "team/app", "v1", noise(100))).text
    assert needed(await push(api, "team/app", "v2", noise(999))) == 999 + len(image(noise(999)))


async def test_rollback_reports_the_quota(api: ManagedNode) -> None:
    digest = await api.node.push_image("team/app", "v1")
    await api.apply(quota(max_tags=1))
    response = await api.client.post("/rollbacks", json={"repositories": "team/app", "tags": "v2", "to": digest})
    assert "quota of project team exceeded: the usage is 1 tag, the limit is 1 tag" in problems(response, 409)[""]


async def test_usage_in_the_api_the_console_and_the_metrics(api: ManagedNode) -> None:
    used_bytes = await leave_free(api, 0)
    await push(api, "team/copy", "v1", LAYER)
    (status,) = await api.items("/quotas")
    assert [status[name] for name in ("size_bytes", "saved_bytes", "tags")] == [used_bytes, used_bytes, 2]
    assert "Full" in Document(await Browser(api, "http://localhost").get("/ui/policies/quotas")).text
    controller._report(api.node.state_reader.read_blocking(lambda txn: [*quota_statuses(txn, ["team"])]))
    gauge = QUOTA_LIMIT_BYTES.labels("team")._value
    assert gauge.get() == used_bytes
    controller._report(())
    assert math.isnan(gauge.get())


async def test_member_sees_the_quota_of_its_project_only(tmp_path: Path) -> None:
    async with secured_node(tmp_path) as node:
        await node.admin.apply(quota(max_tags=1), document("Quota", "secret", {"max_tags": 1}))
        response = await node.call(await node.robot("ci", "reader", "team/**"), "GET", "/quotas")
        assert [status["name"] for status in response.json()["items"]] == ["team"]
        assert [status["name"] for status in await node.admin.items("/quotas", limit=1)] == ["secret", "team"]


async def test_quota_does_not_silently_limit_nothing(api: ManagedNode) -> None:
    await push(api, "pushed/app", "v1")
    await api.apply(document("Project", "empty"))
    quotas = [document("Quota", name, {"max_tags": 5}) for name in ("pushed", "empty", "new", "typo")]
    (warning,) = (await api.apply(document("Project", "new"), *quotas))["warnings"]
    assert "there is no project typo" in warning

    for invalid in (quota(), document("Quota", "team..a", {"max_tags": 5})):
        assert (await api.try_apply(invalid)).status_code == 400

"""The limits on metadata and repositories, the default quota and `require_project`, as clients see them."""

from __future__ import annotations

import asyncio
import json
import math
from pathlib import Path

import httpx
import pytest

from chaos.harness.images import digest_of
from consensus.model import project_limits
from consensus.model.manifest import OCI_INDEX
from node.features.lifecycle.rules import controller, metrics
from node.telemetry.metric_types import Gauge
from tests.support.access import secured_node
from tests.support.content import noise
from tests.support.gateway.node import image
from tests.support.gateway.quotas import promote, push, quota, refusal, settings, upload
from tests.support.identity.projects import project_with_lead
from tests.support.management import Json, ManagedNode, document

pytestmark = pytest.mark.e2e

MIB = 2**20


def referrer(annotation_bytes: int) -> bytes:
    subject = {"mediaType": OCI_INDEX, "digest": digest_of(b"subject"), "size": 7}
    index = {"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [], "subject": subject}
    return json.dumps({**index, "annotations": {"text": "x" * annotation_bytes}}).encode()


async def put_index(api: ManagedNode, repository: str, content: bytes) -> httpx.Response:
    path = f"/v2/{repository}/manifests/{digest_of(content)}"
    return await api.node.client.put(path, content=content, headers={"content-type": OCI_INDEX})


async def project_status(api: ManagedNode, project: str) -> Json:
    return next(item for item in await api.items("/quotas", project=project) if item["name"] == project)


async def test_promoted_annotations_count_in_each_repository(api: ManagedNode) -> None:
    await api.apply(quota(max_bytes=2 * MIB, max_tags=1))
    content = referrer(MIB)
    assert (await put_index(api, "team/app", content)).status_code == 201

    source = f"team/app@{digest_of(content)}"
    response = await promote(api, source, *(f"team/copy{number}" for number in range(15)))
    assert response.status_code == 409
    assert "usage of metadata" in response.text
    assert (await promote(api, source, "team/copy")).status_code == 200
    (status,) = await api.items("/quotas")
    assert 4 * MIB < status["metadata_bytes"] < 5 * MIB
    assert (status["used_repositories"], status["max_metadata_bytes"]) == (2, 8 * MIB)


async def test_deleted_manifests_count_as_metadata_and_can_always_be_deleted(api: ManagedNode) -> None:
    first, second = referrer(10_000), referrer(10_001)
    assert (await put_index(api, "team/app", first)).status_code == 201
    await api.apply(quota(max_metadata_bytes=0))
    assert (await api.node.client.delete(f"/v2/team/app/manifests/{digest_of(first)}")).status_code == 202

    await api.apply(quota(max_metadata_bytes=30_000))
    assert refusal(await put_index(api, "team/app", second)) == ("metadata", "team")
    assert (await put_index(api, "team/app", first)).status_code == 201


async def test_uploads_and_mounts_create_repositories_and_empty_ones_do_not_count(api: ManagedNode) -> None:
    await api.node.push_blob("base/app", b"layer")
    await api.apply(quota(max_repositories=1))
    mount = {"mount": digest_of(b"layer"), "from": "base/app"}
    assert (await api.node.client.post("/v2/team/a/blobs/uploads/", params=mount)).status_code == 201

    assert refusal(await api.node.client.post("/v2/team/b/blobs/uploads/", params=mount)) == ("repositories", "team")
    assert refusal(await upload(api, "team/b", b"other")) == ("repositories", "team")
    assert refusal(await put_index(api, "team/b", referrer(1))) == ("repositories", "team")

    assert (await api.node.client.delete(f"/v2/team/a/blobs/{digest_of(b'layer')}")).status_code == 202
    assert (await upload(api, "team/b", b"other")).status_code == 201


async def test_parallel_uploads_cannot_exceed_the_number_of_repositories(api: ManagedNode) -> None:
    await api.apply(settings(default_quota={"max_repositories": 3}))
    responses = await asyncio.gather(*(upload(api, f"team/app{number}", b"%d" % number) for number in range(12)))
    assert sorted(response.status_code for response in responses) == [201] * 3 + [403] * 9


async def test_built_in_limit_stops_one_project_and_can_be_raised(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(project_limits, "BUILT_IN_METADATA_BYTES", 30_000)
    assert (await put_index(api, "team/a", referrer(10_000))).status_code == 201
    response = await put_index(api, "team/b", referrer(10_000))
    assert refusal(response) == ("metadata", "team")
    assert "raise max_metadata_bytes in a Quota named team" in response.text
    assert (await put_index(api, "other/a", referrer(10_000))).status_code == 201

    await api.apply(quota(max_metadata_bytes=MIB))
    assert (await put_index(api, "team/b", referrer(10_000))).status_code == 201


async def test_new_first_segments_share_one_limit_until_they_are_projects(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(project_limits, "BUILT_IN_METADATA_BYTES", 25_000)
    responses = [await put_index(api, f"name{number}/app", referrer(10_000)) for number in range(5)]
    assert [response.status_code for response in responses] == [201, 201, 201, 201, 403]
    assert "meridian project create" in responses[-1].text

    await api.apply(document("Project", "name0", {}))
    assert (await put_index(api, "name4/app", referrer(10_000))).status_code == 201


async def test_default_quota_applies_to_each_project_and_counts_earlier_content(api: ManagedNode) -> None:
    assert (await push(api, "team/app", "v1", noise(6000))).status_code == 201
    await api.apply(settings(default_quota={"max_bytes": "10KiB"}))
    assert refusal(await push(api, "team/other", "v1", noise(6001))) == ("bytes", "team")
    assert refusal(await push(api, "team", "v1", noise(6001))) == ("bytes", "team")
    assert (await push(api, "other/app", "v1", noise(6001))).status_code == 201
    assert (await promote(api, "other/app:v1", "team/app:v2")).status_code == 409
    assert [item["name"] for item in await api.items("/quotas")] == ["other", "team"]
    assert (await project_status(api, "team"))["max_bytes"] == 10_240
    reported = api.services.state.read_blocking(controller._statuses_to_report)
    assert {status.name for status in reported if status.max_bytes} == {"other", "team"}


@pytest.mark.parametrize("has_own_quota", [False, True])
async def test_metrics_show_the_built_in_limits_of_the_fullest_projects(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch, has_own_quota: bool
) -> None:
    monkeypatch.setattr(controller, "MAX_REPORTED_PROJECTS", 1 if has_own_quota else 2)
    if has_own_quota:
        await api.apply(quota(max_tags=5))
    for repository in ("small/app", "team/a", "team/b"):
        await push(api, repository, "v1")
    assert (await put_index(api, "wordy/app", referrer(200_000))).status_code == 201

    def reported(gauge: Gauge) -> dict[str, float]:
        samples = [sample for family in gauge.collector.collect() for sample in family.samples]
        return {sample.labels["quota"]: sample.value for sample in samples if not math.isnan(sample.value)}

    controller._report(api.services.state.read_blocking(controller._statuses_to_report))
    assert reported(metrics.QUOTA_LIMIT_REPOSITORIES) == {"team": 10_000, "wordy": 10_000}
    assert reported(metrics.QUOTA_USED_REPOSITORIES)["team"] == 2
    limits = {"team": 2**30, "wordy": 2**30, "creator of wordy": 2**32}
    assert reported(metrics.QUOTA_LIMIT_METADATA_BYTES) == limits
    used = reported(metrics.QUOTA_USED_METADATA_BYTES)
    assert used["creator of wordy"] > used["wordy"] > 400_000
    controller._report(())
    assert not reported(metrics.QUOTA_USED_METADATA_BYTES)


async def test_quota_replaces_the_default_only_in_its_project(api: ManagedNode) -> None:
    await api.apply(settings(default_quota={"max_tags": 0}), quota(max_tags=2))
    for repository, status in (("team/app", 201), ("team-b/app", 403), ("team", 201), ("team/a/b", 403)):
        assert (await push(api, repository, "v1")).status_code == status


async def test_default_quota_limits_unreferenced_blobs(api: ManagedNode) -> None:
    await api.apply(settings(default_quota={"max_bytes": 1000}))
    responses = [await upload(api, f"team/app{number}", noise(900 + number)) for number in range(3)]
    assert [response.status_code for response in responses] == [201, 201, 403]


async def test_required_project_closes_every_way_in_until_it_exists(api: ManagedNode) -> None:
    for repository in ("base/app", "team/app"):
        assert (await push(api, repository, "v1", b"layer")).status_code == 201
    started = await api.node.start_upload("team/app")
    await api.apply(settings(require_project=True), document("Project", "base", {}))

    client = api.node.client
    responses = [
        await client.post("/v2/team/app/blobs/uploads/"),
        await client.put(started, params={"digest": digest_of(b"new")}, content=b"new"),
        await client.post("/v2/team/new/blobs/uploads/", params={"mount": digest_of(b"layer"), "from": "base/app"}),
        await api.node.push_manifest("team/app", "v2", image(b"layer")),
        await promote(api, "base/app:v1", "team/app:v3"),
    ]
    assert [response.status_code for response in responses] == [403, 403, 403, 403, 409]
    for response in responses:
        assert "meridian project create team" in response.text
    assert (await client.get("/v2/team/app/manifests/v1")).status_code == 200
    assert (await client.delete("/v2/team/app/manifests/v1")).status_code == 202

    await api.apply(document("Project", "team", {}))
    assert (await push(api, "team/app", "v2", b"layer")).status_code == 201


async def test_lead_sees_the_limits_of_its_project_only(tmp_path: Path) -> None:
    async with secured_node(tmp_path) as node:
        lead = await project_with_lead(node, "team")
        await node.admin.apply(settings(default_quota={"max_tags": 5}))
        (status,) = (await node.call(lead, "GET", "/quotas", project="team")).json()["items"]
        assert (status["name"], status["max_tags"], status["max_repositories"]) == ("team", 5, 10_000)
        assert (await node.call(lead, "GET", "/quotas", project="other")).status_code == 403

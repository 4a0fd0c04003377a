"""Helm pushes a chart by digest, reads the manifest back, and then tags it. A policy must allow exactly that."""

import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from chaos.harness.images import IMAGE_MANIFEST
from node.registry.chart_push import READ_BACK_SECONDS
from tests.support.access import Credentials, SecuredNode, advance_wall_clock, secured_node
from tests.support.management import document
from tests.support.security.images import INDEX, Pushable, python_image
from tests.support.security.node import speed_up
from tests.support.security.signing import SigningKey

SIGNED = {"repositories": ["prod/**"], "require_signature": {"public_keys": [SigningKey().public_pem]}}
READ_BACK = {"accept": IMAGE_MANIFEST}
IMAGE = python_image(flask="1.0")


def as_chart(image: Pushable) -> Pushable:
    manifest = json.loads(image.manifest)
    manifest["config"]["mediaType"] = "application/vnd.cncf.helm.config.v1+json"
    return Pushable(json.dumps(manifest).encode(), IMAGE_MANIFEST, image.blobs)


CHART = as_chart(IMAGE)


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[SecuredNode]:
    speed_up(monkeypatch)
    async with secured_node(tmp_path / "node") as node:
        await node.admin.apply(document("AdmissionPolicy", "signed", SIGNED))
        for blob in CHART.blobs:
            await node.admin.node.push_blob("prod/app", blob)
        yield node


async def put(node: SecuredNode, sender: Credentials, item: Pushable, tag: str = "") -> None:
    path = f"/v2/prod/app/manifests/{tag or item.digest}"
    response = await node.client.put(path, content=item.manifest, headers={"content-type": IMAGE_MANIFEST}, auth=sender)
    assert response.status_code == 201


async def read_back(node: SecuredNode, sender: Credentials, reference: str = CHART.digest) -> int:
    return (await node.client.get(f"/v2/prod/app/manifests/{reference}", headers=READ_BACK, auth=sender)).status_code


async def test_only_the_pusher_reads_a_chart_back_and_only_until_it_is_tagged(node: SecuredNode) -> None:
    first, second = [await node.robot(name, "writer") for name in ("first", "second")]
    reader = await node.robot("reader", "reader")
    for pusher, other in ((first, second), (first, second), (second, first)):
        await put(node, pusher, CHART)
        assert [await read_back(node, sender) for sender in (pusher, other, reader)] == [200, 403, 403]
        await put(node, pusher, CHART, "v1")
        assert [await read_back(node, pusher, reference) for reference in (CHART.digest, "v1")] == [403, 403]


async def test_an_unfinished_push_allows_no_pull(node: SecuredNode, monkeypatch: pytest.MonkeyPatch) -> None:
    writer = await node.robot("writer", "writer")
    await put(node, writer, CHART, "v1")
    await put(node, writer, CHART)
    await put(node, writer, IMAGE)
    pushing, pulling = [await node.bearer(writer, f"repository:prod/app:{scope}") for scope in ("pull,push", "pull")]

    async with node.real_server() as server:
        served = await server.send(f"/v2/prod/app/manifests/{CHART.digest}", pushing | READ_BACK)
        assert (served.content, "no-store" in served.headers["cache-control"]) == (CHART.manifest, True)
        assert "immutable" not in served.headers["cache-control"]
        for reference, headers in (
            ("v1", pushing | READ_BACK),
            (IMAGE.digest, pushing | READ_BACK),
            (CHART.digest, pulling | READ_BACK),
            (CHART.digest, pushing | READ_BACK | {"accept": f"{IMAGE_MANIFEST}, {INDEX}"}),
            (CHART.digest, pushing | READ_BACK | {"accept": f"{IMAGE_MANIFEST}, */*"}),
        ):
            assert (await server.send(f"/v2/prod/app/manifests/{reference}", headers)).status_code == 403, headers

    advance_wall_clock(monkeypatch, READ_BACK_SECONDS + 1)
    assert await read_back(node, writer) == 403

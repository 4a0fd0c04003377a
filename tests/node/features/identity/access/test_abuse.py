"""A client with few rights can neither slow down nor lock out the others, and leaves a trace in the audit trail."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from chaos.harness.access import binding
from chaos.harness.images import IMAGE_MANIFEST, digest_of
from node.api.management import slots
from node.telemetry.audit import AuditType
from tests.support.access import SecuredNode, headers_of, set_throttle_clock
from tests.support.gateway.node import image
from tests.support.management import Json, document
from tests.support.waiting import until


def wide_bindings(count: int, subjects: list[str], repositories: list[str]) -> list[Json]:
    spec = {"subjects": subjects, "role": "reader", "repositories": repositories}
    return [document("RoleBinding", f"wide-{number}", spec) for number in range(count)]


@pytest.mark.parametrize(
    "documents",
    [
        wide_bindings(20, ["anonymous"] * 256, ["team/a"]),
        wide_bindings(4, ["anonymous"], [f"team/?{number}" for number in range(64)]),
        [document("Robot", f"r{number}", {"repositories": ["team/?"] * 64}) for number in range(4)],
    ],
)
async def test_a_maintainer_has_a_quota_in_each_project(secured: SecuredNode, documents: list[Json]) -> None:
    lead, other = await secured.user("lead", "maintainer", "team/**"), await secured.user("b", "maintainer", "b/**")
    await secured.admin.apply(document("Project", "team"), document("Project", "b"))
    refused = await secured.call(lead, "POST", "/apply", resources=documents, project="team")
    assert (refused.status_code, "ask an administrator" in refused.text) == (400, True)
    elsewhere = [binding("x", "anonymous", "reader", "b/*"), document("Robot", "x", {"repositories": ["b/*"]})]
    assert (await secured.call(other, "POST", "/apply", resources=elsewhere, project="b")).status_code == 200


async def held(gate: asyncio.Event, body: bytes, waiting: list[bytes]) -> AsyncIterator[bytes]:
    waiting.append(body)
    await gate.wait()
    yield body


async def test_held_bodies_block_no_other_request(secured: SecuredNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slots, "MAX_REQUESTS", 2)
    a, b, c, admin = [await secured.robot(name, "admin" if name == "admin" else "") for name in (*"abc", "admin")]
    gate, waiting = asyncio.Event(), list[bytes]()
    async with secured.client_at("192.0.2.2") as second, asyncio.TaskGroup() as group:
        for client, sender in ((secured.client, a), (second, b)):
            headers = {"content-type": "application/json", **headers_of(sender)}
            for path in ("/api/v1/auth/logout", "/api/v1/auth/devices"):
                group.create_task(client.post(path, headers=headers, content=held(gate, b"{}", waiting)))
        await until(lambda: len(waiting) == 4)
        requests = [(c, "/auth/identity"), (admin, "/auth/identity"), (None, "/auth/providers")]
        statuses = [(await secured.call(sender, "GET", path)).status_code for sender, path in requests]
        gate.set()
    assert statuses == [200, 200, 200]
    assert (await secured.call(None, "POST", "/auth/devices", provider="x" * 10_000)).status_code == 413


async def test_a_manifest_that_is_held_back_until_a_revocation_is_refused(secured: SecuredNode) -> None:
    await secured.admin.node.push_image("team/a", "v1")
    headers = {"content-type": IMAGE_MANIFEST, **headers_of(await secured.robot("ci", "writer"))}
    gate, waiting = asyncio.Event(), list[bytes]()
    content = held(gate, image(b"layer "), waiting)
    push = asyncio.create_task(secured.client.put("/v2/team/a/manifests/v2", headers=headers, content=content))
    await until(lambda: bool(waiting))
    (await secured.admin.client.delete("/resources/Robot/ci")).raise_for_status()
    gate.set()
    assert (await push).status_code == 401


async def test_a_mount_is_recorded_on_its_source(secured: SecuredNode) -> None:
    digest = await secured.admin.node.push_blob("secret/app", b"layer")
    reader, stranger = await secured.robot("a", "writer"), await secured.robot("b", "writer", "mine")
    for sender, status in ((stranger, 202), (reader, 201)):
        response = await secured.client.post(f"/v2/mine/blobs/uploads/?mount={digest}&from=secret/app", auth=sender)
        assert response.status_code == status
    assert [
        (each.type, each.principal, each.fields) for each in secured.audited if each.repository == "secret/app"
    ] == [
        (
            AuditType.REQUEST_DENIED,
            "robot:b",
            {
                "digest": digest_of(b"layer"),
                "detail": "mount to mine: access denied: robot:b lacks the permission pull on secret/app",
            },
        ),
        (AuditType.BLOB_MOUNTED, "robot:a", {"digest": digest, "detail": "into mine"}),
    ]


@pytest.mark.parametrize("path", ["/v2/", "/api/v1/auth/identity"])
async def test_a_rate_limited_request_is_recorded_with_its_principal(
    secured: SecuredNode, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_throttle_clock(monkeypatch, 0)
    robot = await secured.robot("ci")
    await secured.admin.apply(document("RateLimit", "tight", {"requests_per_second": 1, "burst": 1}))
    assert [(await secured.client.get(path, auth=robot)).status_code for _ in range(2)] == [200, 429]
    assert secured.audited[-1][:2] == (AuditType.REQUEST_DENIED, "robot:ci")

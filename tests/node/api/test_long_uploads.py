"""An upload that outlasts the token that opened it."""

from __future__ import annotations

import pytest

from chaos.harness.images import digest_of
from tests.support.access import SecuredNode, advance_wall_clock

SCOPE = "repository:team/app:pull,push"


async def open_upload(node: SecuredNode, token: dict[str, str]) -> str:
    response = await node.client.post("/v2/team/app/blobs/uploads/", headers=token)
    return response.raise_for_status().headers["location"]


async def test_an_expired_token_continues_only_its_own_upload(
    secured: SecuredNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    robot = await secured.robot("ci", "writer")
    token = await secured.bearer(robot, SCOPE)
    location = await open_upload(secured, token)
    foreign_location = await open_upload(secured, await secured.bearer(robot, SCOPE))
    advance_wall_clock(monkeypatch, 3600)

    appended = await secured.client.patch(location, headers=token, content=b"a long ")
    digest = {"digest": digest_of(b"a long upload")}
    finished = await secured.client.put(appended.headers["location"], params=digest, headers=token, content=b"upload")
    assert finished.status_code == 201

    for method, path in (("POST", "/v2/team/app/blobs/uploads/"), ("HEAD", finished.headers["location"])):
        assert (await secured.client.request(method, path, headers=token)).status_code == 401
    if foreign_location.split("-")[1] != location.split("-")[1]:  # One in 65,536 pairs of tokens has the same hash.
        assert (await secured.client.patch(foreign_location, headers=token, content=b"x")).status_code == 401
        forged_location = foreign_location.replace(foreign_location.split("-")[1], location.split("-")[1], 1)
        assert (await secured.client.patch(forged_location, headers=token, content=b"x")).status_code == 404


@pytest.mark.parametrize("resource", ["Robot/ci", "RoleBinding/robot-ci"])
async def test_a_revocation_ends_the_upload(
    secured: SecuredNode, monkeypatch: pytest.MonkeyPatch, resource: str
) -> None:
    token = await secured.bearer(await secured.robot("ci", "writer"), SCOPE)
    location = await open_upload(secured, token)
    advance_wall_clock(monkeypatch, 3600)
    assert (await secured.client.get(location, headers=token)).status_code == 204

    (await secured.admin.client.delete(f"/resources/{resource}")).raise_for_status()
    assert (await secured.client.patch(location, headers=token, content=b"x")).status_code == 401

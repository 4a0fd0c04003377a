"""The life of robots, their keys and personal access tokens."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from tests.support.access import Credentials, SecuredNode, Sender, advance_wall_clock
from tests.support.management import document, problems

pytestmark = pytest.mark.e2e

DAY = 86400


@pytest.fixture(autouse=True)
async def image(secured: SecuredNode) -> None:
    await secured.admin.node.push_image("team/a", "v1")


async def pulls(node: SecuredNode, *senders: Sender) -> list[int]:
    return [await node.pull("team/a", each) for each in senders]


async def rotate(node: SecuredNode, **fields: Any) -> Credentials:
    return "robot+ci", (await node.admin.post("/robots/ci/keys", **fields))["secret"]


async def personal_token(node: SecuredNode, user: Sender, name: str, **fields: Any) -> Credentials:
    created = (await node.call(user, "POST", "/tokens", name=name, **fields)).raise_for_status().json()
    return created["username"], created["secret"]


async def test_keys_overlap_during_a_rotation(secured: SecuredNode, monkeypatch: pytest.MonkeyPatch) -> None:
    first = await secured.robot("ci", "reader")
    second = await rotate(secured, overlap_seconds=600)
    token = await secured.bearer(first, "repository:team/a:pull")
    third = await rotate(secured)  # This must not extend the life of the first key.
    assert await pulls(secured, first, token, second, third) == [200] * 4
    advance_wall_clock(monkeypatch, 601)
    assert await pulls(secured, first, token, second, third) == [401, 401, 200, 200]
    assert (await secured.refresh(first[1])).status_code == 401
    fourth = await rotate(secured, overlap_seconds=0)
    assert await pulls(secured, second, third, fourth) == [401, 401, 200]
    (key,) = await secured.admin.items("/robots/ci/keys")
    token = await secured.bearer(fourth, "repository:team/a:pull")
    assert await pulls(secured, token, ("robot+other", fourth[1]), (fourth[0], fourth[1][:-64] + "0" * 64)) == [
        200,
        401,
        401,
    ]
    for status in (200, 404):
        assert (await secured.admin.client.delete(f"/robots/ci/keys/{key['id']}")).status_code == status
    assert await pulls(secured, fourth, token) == [401, 401]


async def test_a_robot_expires_with_its_tokens(secured: SecuredNode, monkeypatch: pytest.MonkeyPatch) -> None:
    robot = await secured.robot("ci", "reader", expires=(datetime.now(UTC) + timedelta(minutes=10)).isoformat())
    token = await secured.bearer(robot, "repository:team/a:pull")
    assert await pulls(secured, robot, token) == [200, 200]
    assert (await secured.refresh(robot[1])).json()["expires_in"] <= 600
    advance_wall_clock(monkeypatch, 601)
    assert await pulls(secured, robot, token) == [401, 401]
    for expires, status in (("9999-12-31T23:59:59-23:59", 200), ("0001-01-01T00:00:00+23:59", 401)):
        await secured.admin.apply(document("Robot", "ci", {"expires": expires}))
        assert await pulls(secured, robot) == [status]


async def test_credentials_survive_apply_but_not_deletion(secured: SecuredNode) -> None:
    for kind, create in (("Robot", secured.robot), ("User", secured.user)):
        credentials = await create("x", "reader")
        token, refresh_token = await secured.log_in(credentials)
        senders: list[Sender] = [token, (credentials[0], refresh_token)]
        senders += [await personal_token(secured, token, "laptop")] if kind == "User" else []
        exported = await secured.admin.get(f"/resources/{kind}/x")
        assert (await secured.admin.apply(exported))["changes"][0]["action"] == "unchanged"
        assert "unknown field" in str(
            problems(await secured.admin.try_apply(document(kind, "x", {"_credentials": []})))
        )
        for spec, status in (({"description": "new"}, 200), ({"disabled": True}, 401)):
            await secured.admin.apply(document(kind, "x", spec))
            assert set(await pulls(secured, credentials, *senders)) == {status}, (kind, spec)
        await secured.admin.apply(document(kind, "x"))
        assert await pulls(secured, credentials) == [200]
        assert set(await pulls(secured, *senders)) == {401 if kind == "User" else 200}
        senders.append((await secured.log_in(credentials))[0])
        (await secured.admin.client.delete(f"/resources/{kind}/x")).raise_for_status()
        assert set(await pulls(secured, credentials, *senders)) == {401}
        assert await pulls(secured, await create("x", "reader")) == [200]
        assert set(await pulls(secured, *senders)) == {401}


async def test_a_robot_stays_within_its_repositories(secured: SecuredNode) -> None:
    robot = await secured.robot("ci", "admin", repositories=["team/**"])
    assert [await secured.pull(name, robot) for name in ("team/a", "other")] == [200, 401]
    assert (await secured.call(robot, "GET", "/users")).status_code == 403


async def test_a_personal_token_cannot_escape_its_limits(secured: SecuredNode, monkeypatch: pytest.MonkeyPatch) -> None:
    alice = await secured.user("alice", "admin")
    narrow = await personal_token(secured, alice, "narrow", actions=["pull"], repositories=["team/*"], ttl_seconds=600)
    local = await personal_token(secured, alice, "local", repositories=["team/**"])
    senders: tuple[Sender, ...] = (narrow, (await secured.log_in(narrow))[0])
    for sender in senders:
        assert [await secured.pull(name, sender) for name in ("team/a", "other")] == [200, 401]
        assert (await secured.client.post("/v2/team/a/blobs/uploads/", auth=narrow)).status_code == 403
        assert (await secured.call(sender, "GET", "/resources")).status_code == 403
    for sender in (*senders, local):
        for method, path, fields in (
            ("POST", "/tokens", {"name": "wider"}),
            ("DELETE", "/tokens/local", {}),
            ("GET", "/tokens", {"user": "alice"}),
            ("PUT", "/users/alice/password", {"password": "a new password"}),
            ("PUT", "/resources/Robot/wide", {"spec": {}}),
        ):
            assert (await secured.call(sender, method, path, **fields)).status_code == 403, path
    advance_wall_clock(monkeypatch, 601)
    assert await pulls(secured, *senders, local) == [401, 401, 200]


async def test_an_unlimited_personal_token_cannot_create_another(secured: SecuredNode) -> None:
    token = await personal_token(secured, await secured.user("alice", "admin"), "unlimited")
    session, refresh_token = await secured.log_in(token)

    senders: list[Sender] = [token, session, ("alice", refresh_token)]
    for sender in senders:
        assert (await secured.call(sender, "GET", "/resources")).status_code == 200
        assert (await secured.call(sender, "POST", "/tokens", name="another")).status_code == 403


async def test_personal_tokens_belong_to_their_user(secured: SecuredNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.features.identity.access.keys.MAX_KEYS", 2)
    alice, bob = await secured.user("alice", "reader"), await secured.user("bob", "maintainer")
    first = await personal_token(secured, alice, "first", actions=["pull", "push", "manage"])
    assert (await secured.client.post("/v2/team/a/blobs/uploads/", auth=first)).status_code == 403
    assert "exists already" in (await secured.call(alice, "POST", "/tokens", name="first")).text
    second = await personal_token(secured, alice, "second")
    assert "at most 2" in (await secured.call(alice, "POST", "/tokens", name="third")).text
    assert (await secured.call(bob, "POST", "/tokens", name="long", ttl_seconds=367 * DAY)).status_code == 400
    assert (await secured.call(await secured.robot("ci", "admin"), "POST", "/tokens", name="x")).status_code == 403
    assert (await secured.call(bob, "GET", "/tokens")).json()["items"] == []
    assert (await secured.call(bob, "DELETE", "/tokens/first")).status_code == 404
    assert (await secured.call(bob, "DELETE", "/tokens/first", user="alice")).status_code == 403
    assert await pulls(secured, first, second, ("bob", first[1])) == [200, 200, 401]
    (await secured.call(alice, "DELETE", "/tokens/first")).raise_for_status()
    (await secured.admin.client.delete("/tokens/second?user=alice")).raise_for_status()
    assert await pulls(secured, first, second, alice) == [401, 401, 200]


@pytest.mark.parametrize(("overlap_seconds", "status"), [(600, 200), (0, 401)])
async def test_rotation_under_a_fast_clock(secured: SecuredNode, overlap_seconds: int, status: int) -> None:
    first = await secured.robot("ci", "reader")
    await rotate(secured)
    with pytest.MonkeyPatch.context() as patch:
        advance_wall_clock(patch, 100 * DAY)
        await rotate(secured, overlap_seconds=overlap_seconds)
    assert await pulls(secured, first) == [status]


async def test_expired_tokens_give_up_their_name_and_place(
    secured: SecuredNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.features.identity.access.keys.MAX_KEYS", 2)
    alice = await secured.user("alice", "reader")
    for name in ("first", "second", "second", "third"):
        await personal_token(secured, alice, name, ttl_seconds=600)
        advance_wall_clock(monkeypatch, 601)
    tokens = (await secured.call(alice, "GET", "/tokens")).json()["items"]
    assert [token["name"] for token in tokens] == ["second", "third"]

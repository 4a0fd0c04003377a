"""Tests how a node's sessions follow the state of an OpenID Connect provider."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import httpx
import pytest

from chaos.harness.access import binding
from node.api.oci.token import DEVICE_GRANT
from node.auth.providers.breaker import MAX_CALLS
from tests.support.access import Credentials, SecuredNode, advance_wall_clock, secured_node
from tests.support.identity.issuer import CLIENT_ID, FakeIssuer
from tests.support.management import document

pytestmark = pytest.mark.e2e


@pytest.fixture
async def node(tmp_path: Path, issuer: FakeIssuer) -> AsyncIterator[SecuredNode]:
    async with secured_node(tmp_path, outbound={"allowed_networks": ["127.0.0.1"]}) as node:
        spec = {"issuer": issuer.url, "client_id": CLIENT_ID, "client_secret": "secret"}
        await node.admin.apply(document("OidcProvider", "corp", spec))
        yield node


async def _log_in(node: SecuredNode) -> httpx.Response:
    form = {"grant_type": DEVICE_GRANT, "provider": "corp", "device_code": "device", "code_verifier": "verifier"}
    return await node.client.post("/token", data=form)


async def test_an_outage_extends_only_the_sessions_of_users_who_have_not_been_refused(
    node: SecuredNode, issuer: FakeIssuer
) -> None:
    form = {"grant_type": "refresh_token", "refresh_token": (await _log_in(node)).json()["refresh_token"]}
    down, refused, working = (503, b""), (400, {"error": "invalid_grant"}), issuer.respond("/token")
    for response, status in [(down, 200), (refused, 401), (down, 503), (working, 200), (down, 200)]:
        issuer.responses["/token"] = response
        assert (await node.client.post("/token", data=form)).status_code == status


async def test_a_name_cannot_be_taken_over_by_another_account(node: SecuredNode, issuer: FakeIssuer) -> None:
    form = {"grant_type": "refresh_token", "refresh_token": (await _log_in(node)).json()["refresh_token"]}
    issuer.claims["sub"] = "id-2"
    assert "belonged to another account" in (await _log_in(node)).text
    assert (await node.client.post("/token", data=form)).status_code == 401


async def test_a_refresh_token_is_not_sent_to_a_new_issuer(node: SecuredNode, issuer: FakeIssuer) -> None:
    form = {"grant_type": "refresh_token", "refresh_token": (await _log_in(node)).json()["refresh_token"]}
    await node.admin.apply(
        document(
            "OidcProvider", "corp", {"issuer": f"{issuer.url}/other", "client_id": CLIENT_ID, "client_secret": "secret"}
        )
    )
    response = await node.client.post("/token", data=form)
    assert (response.status_code, "provider has changed" in response.text) == (401, True)


async def _create_token(node: SecuredNode) -> Credentials:
    """Log in, and return a personal access token that may pull through the group devs."""
    await node.admin.apply(binding("devs", "group:corp/devs", "reader"))
    await node.admin.node.push_image("app", "v1")
    form = {"grant_type": DEVICE_GRANT, "provider": "corp", "device_code": "d", "code_verifier": "v"}
    login = await node.client.post("/token", data={**form, "scope": "registry:api:*"})
    session = {"authorization": f"Bearer {login.json()['token']}"}
    key = (await node.call(session, "POST", "/tokens", name="laptop")).json()
    return key["username"], key["secret"]


async def test_a_personal_access_token_follows_the_provider_without_another_login(
    node: SecuredNode, issuer: FakeIssuer, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = await _create_token(node)
    advance_wall_clock(monkeypatch, 60 * 86_400)
    issuer.claims["exp"] = 2**33
    bearer = await node.bearer(token, "repository:app:pull")
    assert [await node.pull("app", sender) for sender in (token, bearer)] == [200, 200]

    issuer.claims["groups"] = []
    advance_wall_clock(monkeypatch, 61)
    assert [await node.pull("app", sender) for sender in (token, bearer)] == [401, 401]

    issuer.claims["groups"] = ["devs"]
    bearer = await node.bearer(token, "repository:app:pull")
    issuer.responses["/token"] = (400, {"error": "invalid_grant"})
    advance_wall_clock(monkeypatch, node.services.config.auth.token_seconds)
    assert [await node.pull("app", sender) for sender in (token, bearer)] == [401, 401]
    assert (await node.refresh(token[1])).status_code == 401
    issuer.responses["/token"] = (503, b"")
    assert await node.pull("app", token) == 503


async def test_an_outage_suspends_a_token_after_a_day_and_deletes_nothing(
    node: SecuredNode, issuer: FakeIssuer, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = await _create_token(node)
    issuer.claims["exp"] = 2**33
    issuer.responses["/token"] = (503, b"")
    for status in (200, 503):
        advance_wall_clock(monkeypatch, 23 * 3600)
        assert await node.pull("app", token) == status
    del issuer.responses["/token"]
    assert await node.pull("app", token) == 200


async def test_a_session_that_cannot_be_checked_ends_after_eight_hours(
    node: SecuredNode, issuer: FakeIssuer, monkeypatch: pytest.MonkeyPatch
) -> None:
    issuer.responses["/token"] = (200, {"access_token": "a", "id_token": issuer.token(**issuer.claims, exp=2**33)})
    first = (await _log_in(node)).json()["refresh_token"]

    advance_wall_clock(monkeypatch, 8 * 3600 - 300)
    renewed = (await node.refresh(first)).raise_for_status().json()
    bearer = {"authorization": f"Bearer {renewed['access_token']}"}
    assert (await node.client.get("/v2/", headers=bearer)).status_code == 200

    advance_wall_clock(monkeypatch, 301)
    assert (await node.refresh(renewed["refresh_token"])).status_code == 401
    assert (await node.client.get("/v2/", headers=bearer)).status_code == 401


async def test_a_token_that_cannot_be_checked_needs_a_login_every_week(
    node: SecuredNode, issuer: FakeIssuer, monkeypatch: pytest.MonkeyPatch
) -> None:
    issuer.responses["/token"] = (200, {"access_token": "a", "id_token": issuer.token(**issuer.claims, exp=2**33)})
    token = await _create_token(node)
    for status in (200, 401):
        advance_wall_clock(monkeypatch, 4 * 86_400)
        assert await node.pull("app", token) == status
    (await _log_in(node)).raise_for_status()
    assert await node.pull("app", token) == 200


async def test_parallel_logins_with_one_token_share_their_checks_and_write_nothing(
    node: SecuredNode, issuer: FakeIssuer
) -> None:
    token = await _create_token(node)
    events = await node.admin.items("/events")
    requests = issuer.count("/token")
    logins = 2 * MAX_CALLS
    await asyncio.gather(*(node.bearer(token) for _ in range(logins)))
    assert 0 < issuer.count("/token") - requests < logins // 2
    assert await node.admin.items("/events") == events


async def _request_scopes(node: SecuredNode, issuer: FakeIssuer, *scopes: str) -> None:
    spec = {"issuer": issuer.url, "client_id": CLIENT_ID, "scopes": scopes}
    await node.admin.apply(document("OidcProvider", "corp", spec))


async def test_a_user_who_drops_offline_access_from_the_login_does_not_escape_the_checks(
    node: SecuredNode, issuer: FakeIssuer, monkeypatch: pytest.MonkeyPatch
) -> None:
    await _request_scopes(node, issuer, "profile", "offline_access")
    issuer.responses["/token"] = (200, {"access_token": "a", "id_token": issuer.token(**issuer.claims)})
    token = await _create_token(node)
    session = (await _log_in(node)).json()["refresh_token"]

    advance_wall_clock(monkeypatch, node.services.config.auth.token_seconds + 1)
    assert [await node.pull("app", token), (await node.refresh(session)).status_code] == [401, 401]

    del issuer.responses["/token"]
    await _log_in(node)
    assert await node.pull("app", token) == 200


async def test_a_user_who_drops_the_scope_of_the_groups_does_not_escape_their_deny_rules(
    node: SecuredNode, issuer: FakeIssuer
) -> None:
    await _request_scopes(node, issuer, "profile", "groups", "offline_access")
    await node.admin.apply(
        document("Group", "external", {"members": ["group:corp/contractors"]}),
        binding("staff", "authenticated", "reader", "direct", "nested", "open"),
        binding("contractors", "group:corp/contractors", "reader", "granted"),
        binding("direct", "group:corp/contractors", "reader", "direct", effect="deny"),
        binding("nested", "group:external", "reader", "nested", effect="deny"),
        binding("unrelated", "group:partner/contractors", "reader", "open", effect="deny"),
    )
    repositories = ["direct", "nested", "open", "granted"]
    cases: list[tuple[list[str] | None, str | None, list[str]]] = [
        (["contractors"], None, ["open", "granted"]),
        (None, "openid profile", ["open"]),
        ([], None, ["open"]),
        (["staff"], "openid profile", ["open"]),
        (["staff"], "openid profile groups", ["direct", "nested", "open"]),
        (None, None, ["open"]),
        (None, "openid profile groups", ["direct", "nested", "open"]),
    ]
    for groups, scope, expected in cases:
        id_token = issuer.token(preferred_username="alice", groups=groups)
        issuer.responses["/token"] = (200, {"access_token": "a", "id_token": id_token, "scope": scope})
        session = ("corp/alice", (await _log_in(node)).json()["refresh_token"])
        assert [name for name in repositories if await node.pull(name, session) == 404] == expected

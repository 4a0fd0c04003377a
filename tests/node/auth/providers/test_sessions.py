"""Tests how a node's sessions follow the state of an OpenID Connect provider."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import httpx
import pytest

from chaos.harness.access import binding
from node.api.oci.token import DEVICE_GRANT
from node.auth.credentials import update_resource
from node.auth.principal import Login
from node.auth.providers.breaker import MAX_CALLS, busy
from node.auth.providers.identity import ExternalIdentity
from node.auth.state import EXTERNAL_USER
from tests.support.access import Credentials, SecuredNode, advance_wall_clock, secured_node
from tests.support.identity.issuer import CLIENT_ID, FakeIssuer, running_issuer
from tests.support.management import document
from tests.support.waiting import until

pytestmark = pytest.mark.e2e


@pytest.fixture
async def node(tmp_path: Path, issuer: FakeIssuer) -> AsyncIterator[SecuredNode]:
    async with secured_node(tmp_path, outbound={"allowed_networks": ["127.0.0.1"]}) as node:
        await _configure(node, issuer)
        yield node


async def _configure(node: SecuredNode, fake: FakeIssuer, name: str = "corp", **changes: object) -> None:
    spec = {"issuer": fake.url, "client_id": CLIENT_ID, "client_secret": "secret", "device_flow": True}
    await node.admin.apply(document("OidcProvider", name, spec | changes))


async def _log_in(node: SecuredNode, provider: str = "corp") -> httpx.Response:
    form = {"grant_type": DEVICE_GRANT, "provider": provider, "device_code": "device", "code_verifier": "verifier"}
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


async def test_a_new_issuer_gets_neither_the_refresh_tokens_nor_the_accounts(
    node: SecuredNode, issuer: FakeIssuer
) -> None:
    refresh_token = (await _log_in(node)).json()["refresh_token"]
    with running_issuer() as other:
        await _configure(node, other)
        response = await node.refresh(refresh_token)
        assert (response.status_code, "provider has changed" in response.text) == (401, True)
        assert not other.requests
        assert "belonged to another account or another issuer" in (await _log_in(node)).text


async def test_a_changed_name_leads_to_the_same_account(node: SecuredNode, issuer: FakeIssuer) -> None:
    sessions = [(await _log_in(node)).json()["refresh_token"]]
    issuer.claims["preferred_username"] = "Alice"
    sessions.append((await _log_in(node)).json()["refresh_token"])
    for session in sessions:
        assert (await node.call(("any", session), "GET", "/auth/identity")).json()["principal"] == "user:corp/alice"

    await _configure(node, issuer, "second")
    assert "already known as user:corp/alice" in (await _log_in(node, "second")).text


async def test_concurrent_first_logins_do_not_give_one_person_two_accounts(node: SecuredNode) -> None:
    assert node.services.logins
    record = partial(node.services.logins.external.record, await node.services.read(node.services.access.load), "corp")
    logins = [record(ExternalIdentity("id-1", name, ())) for name in ("alice", "bob")]
    results = await asyncio.gather(*logins, return_exceptions=True)
    assert len({result.principal for result in results if isinstance(result, Login)}) <= 1


async def test_a_login_keeps_the_other_fields_of_the_record(node: SecuredNode, issuer: FakeIssuer) -> None:
    await _log_in(node)
    update = partial(update_resource, node.services.read, node.services.proposer, EXTERNAL_USER, "corp/alice")
    await update(lambda spec: spec and {**spec, "disabled": True})
    issuer.claims |= {"preferred_username": "another", "groups": ["ops"]}
    assert (await _log_in(node)).status_code == 401


async def test_groups_keep_their_case(node: SecuredNode) -> None:
    await node.admin.apply(binding("devs", "group:corp/Devs", "reader"))
    assert await node.pull("app", ("any", (await _log_in(node)).json()["refresh_token"])) == 401


async def test_a_required_group_is_checked_at_each_login_and_renewal(node: SecuredNode, issuer: FakeIssuer) -> None:
    await _configure(node, issuer, required_groups=["devs"])
    token = await _create_token(node)
    session = (await _log_in(node)).json()["refresh_token"]
    issuer.claims["groups"] = ["Devs"]
    for response in (await _log_in(node), await node.refresh(session), await node.refresh(token[1])):
        assert (response.status_code, "required_groups" in response.text) == (401, True)


async def test_the_device_flow_is_off_by_default(node: SecuredNode, issuer: FakeIssuer) -> None:
    await node.admin.apply(document("OidcProvider", "plain", {"issuer": issuer.url, "client_id": CLIENT_ID}))
    started = await node.call(None, "POST", "/auth/devices", provider="plain", code_challenge="a" * 43)
    for response in (started, await _log_in(node, "plain")):
        assert (response.status_code, "Log in without --device" in response.text) == (400, True)
    assert not issuer.requests


async def test_a_busy_provider_extends_no_session(
    node: SecuredNode, issuer: FakeIssuer, monkeypatch: pytest.MonkeyPatch
) -> None:
    session = (await _log_in(node)).json()["refresh_token"]
    (await node.refresh(session)).raise_for_status()
    issuer.responses["/token"] = (429, b"")
    assert (await node.refresh(session)).status_code == 503

    del issuer.responses["/token"]
    monkeypatch.setattr("node.auth.providers.breaker.turn_within_hold", Mock(side_effect=busy("the provider")))
    assert (await node.refresh(session)).status_code == 503


async def test_waiting_logins_do_not_keep_a_renewal_from_the_provider(
    node: SecuredNode, issuer: FakeIssuer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.auth.providers.breaker.MAX_CALLS", 1)
    session = (await _log_in(node)).json()["refresh_token"]
    issuer.responses["/token"] = (400, {"error": "invalid_grant"})
    issuer.responding.clear()
    issuer.requests.clear()

    poll = asyncio.create_task(_log_in(node))
    await until(lambda: len(issuer.requests) == 1)
    renewal = asyncio.create_task(node.refresh(session))
    await until(lambda: len(issuer.requests) == 2 or renewal.done())
    issuer.responding.set()
    assert [(await request).status_code for request in (poll, renewal)] == [401, 401]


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


async def test_a_user_who_drops_offline_access_from_the_login_does_not_escape_the_checks(
    node: SecuredNode, issuer: FakeIssuer, monkeypatch: pytest.MonkeyPatch
) -> None:
    await _configure(node, issuer, scopes=["profile", "offline_access"])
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
    await _configure(node, issuer, scopes=["profile", "groups", "offline_access"])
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

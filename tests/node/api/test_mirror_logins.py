"""Docker sends its Docker Hub credentials to every host in `registry-mirrors`."""

from __future__ import annotations

import logging
from unittest.mock import AsyncMock

import httpx
import pytest

from chaos.harness.access import binding
from node.auth.external import ExternalLogins
from node.auth.passwords import ADDRESS_FAILURES, UNKNOWN_FAILURES
from node.telemetry.audit import AuditType
from tests.support.access import Credentials, SecuredNode, set_throttle_clock
from tests.support.management import document

pytestmark = pytest.mark.e2e

SCOPE = "repository:library/alpine:pull"
HUB_PASSWORD = "a password of Docker Hub"
HUB_TOKEN = "dckr_pat_a-token-of-docker-hub"
LDAP = {"url": "ldaps://ldap.example", "user_base_dn": "dc=example"}


@pytest.fixture
async def mirror(secured: SecuredNode, monkeypatch: pytest.MonkeyPatch) -> SecuredNode:
    """A node whose default upstream anyone may pull from. It also has the repositories `public` and `private`."""
    set_throttle_clock(monkeypatch, 0)
    for repository in ("hub/library/alpine", "public", "private"):
        await secured.admin.node.push_image(repository, "v1")
    await secured.admin.apply(
        document("Upstream", "hub", {"url": "https://registry.invalid", "prefix": "hub", "default": True}),
        binding("public", "anonymous", "reader", "hub/**", "public"),
    )
    return secured


async def request_token(node: SecuredNode, credentials: Credentials, *scopes: str) -> httpx.Response:
    query = {"account": credentials[0], "scope": scopes, "service": "meridian"}
    return await node.client.get("/token", params=query, auth=credentials)


def bearer(response: httpx.Response) -> dict[str, str]:
    return {"authorization": f"Bearer {response.raise_for_status().json()['token']}"}


@pytest.mark.parametrize(
    "credentials",
    [
        ("stranger", HUB_PASSWORD),
        ("alice", HUB_PASSWORD),
        ("alice", HUB_TOKEN),
        ("alice", "eyJhbGciOiJSUzI1NiJ9.e30.x"),
    ],
)
async def test_login_of_docker_hub_sent_to_mirror(
    mirror: SecuredNode, credentials: Credentials, caplog: pytest.LogCaptureFixture
) -> None:
    alice = await mirror.user("alice", "reader")
    caplog.set_level(logging.DEBUG, "node")
    mirror.audited.clear()

    for _ in range(ADDRESS_FAILURES.burst + 1):
        token = bearer(await request_token(mirror, credentials, SCOPE))
    assert (await mirror.pull("library/alpine", token), await mirror.pull("private", token)) == (200, 401)

    assert {record.principal for record in mirror.audited} == {"anonymous"}
    assert credentials[1] not in repr((mirror.audited, [vars(record) for record in caplog.records]))
    assert await mirror.pull("private", alice) == 200


async def test_identity_token_of_docker_hub_is_ignored(mirror: SecuredNode) -> None:
    response = await mirror.refresh("an identity token", SCOPE)
    assert await mirror.pull("library/alpine", bearer(response)) == 200
    assert "refresh_token" not in response.json()


async def test_a_mirror_request_cannot_confirm_a_guess(mirror: SecuredNode) -> None:
    for credentials in (await mirror.user("alice", "reader"), ("alice", "wrong")):
        await mirror.pull("library/alpine", bearer(await request_token(mirror, credentials, SCOPE)))
        assert mirror.audited[-1].principal == "anonymous"


async def test_a_wrong_password_fails_in_every_other_request(
    mirror: SecuredNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.auth.passwords.UNKNOWN_FAILURES", ADDRESS_FAILURES)
    await mirror.user("alice", "writer")
    for scopes in (
        (),
        ("repository:public:pull",),
        ("repository:library/alpine:pull,push",),
        (SCOPE, "repository:private:pull"),
        (SCOPE, "registry:catalog:*"),
        (SCOPE, "registry:api:*"),
    ):
        assert (await request_token(mirror, ("alice", "wrong"), *scopes)).status_code == 401, scopes
        assert mirror.audited[-1][:2] == (AuditType.LOGIN_FAILED, "user:alice")


async def test_the_short_name_of_an_official_image_is_no_mirror_request(mirror: SecuredNode) -> None:
    alice = await mirror.user("alice", "reader")
    await mirror.admin.apply(document("Upstream", "hub", {"url": "https://docker.io", "prefix": "hub"}))
    scope = "repository:hub/alpine:pull"

    assert (await request_token(mirror, ("alice", "wrong"), scope)).status_code == 401
    granted = await request_token(mirror, alice, scope)
    assert "repository:hub/library/alpine:pull" in granted.json()["scope"]
    assert mirror.audited[-1].principal == "user:alice"


@pytest.mark.parametrize("agent", ["Helm/3.18.0", "oras/1.2.0", "oras-py"])
async def test_a_client_without_mirrors_can_check_a_new_repository_before_its_push(
    mirror: SecuredNode, agent: str
) -> None:
    alice = await mirror.user("alice", "writer")
    headers = {"user-agent": agent}
    query = {"scope": "repository:charts/new:pull"}
    token = bearer(await mirror.client.get("/token", params=query, auth=alice, headers=headers))

    check = await mirror.client.head(f"/v2/charts/new/manifests/sha256:{'0' * 64}", headers=headers | token)
    assert check.status_code == 404


async def test_keys_and_sessions_of_this_registry_are_still_checked(mirror: SecuredNode) -> None:
    name, key = await mirror.robot("ci", "reader")
    _, session = await mirror.log_in(await mirror.user("alice", "reader"))
    for credentials, principal in (((name, key), "robot:ci"), (("alice", session), "user:alice")):
        await mirror.pull("library/alpine", bearer(await request_token(mirror, credentials, SCOPE)))
        assert mirror.audited[-1].principal == principal

    for credentials in ((name, "wrong"), ("alice", key), ("workload+ci", "wrong")):
        assert (await request_token(mirror, credentials, SCOPE)).status_code == 401


async def test_a_token_of_docker_hub_is_never_tried_as_a_password(
    mirror: SecuredNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    alice = await mirror.user("alice", "reader")
    await mirror.admin.apply(document("LdapProvider", "corp", LDAP))
    monkeypatch.setattr(ExternalLogins, "with_ldap", AsyncMock(side_effect=AssertionError))

    assert (
        await mirror.pull("public", bearer(await request_token(mirror, ("bob", HUB_TOKEN), "repository:public:pull")))
        == 200
    )
    for name in ["bob", *["alice"] * UNKNOWN_FAILURES.burst]:
        refusal = await request_token(mirror, (name, HUB_TOKEN), "repository:private:pull")
        assert (refusal.status_code, "Docker Hub" in refusal.text) == (401, True)
    assert await mirror.pull("private", alice) == 200


async def test_a_mirror_that_refuses_docker_warns(mirror: SecuredNode, caplog: pytest.LogCaptureFixture) -> None:
    alice = await mirror.user("alice", "reader")
    (await mirror.admin.client.delete("/resources/RoleBinding/public")).raise_for_status()

    for address, credentials, status in (
        ("198.51.100.1", alice, 200),
        ("198.51.100.2", ("stranger", HUB_PASSWORD), 401),
        ("198.51.100.2", ("stranger", HUB_TOKEN), 401),
        ("198.51.100.3", ("", ""), 200),
    ):
        async with mirror.client_at(address) as client:
            assert (await client.get("/token", params={"scope": SCOPE}, auth=credentials)).status_code == status
    warned = [vars(record)["client"] for record in caplog.records if record.msg == "mirror_client_refused"]
    assert warned == ["198.51.100.2", "198.51.100.3"]

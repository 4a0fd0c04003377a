"""The token flow as clients perform it, and Basic authentication."""

from __future__ import annotations

from datetime import datetime

import pytest

from chaos.harness.access import binding
from node.telemetry.audit import AuditType
from tests.support.access import SecuredNode, advance_wall_clock, headers_of

CHALLENGE = 'Bearer realm="http://registry/token",service="meridian"'


async def test_a_client_logs_in_and_then_uses_its_refresh_token(secured: SecuredNode) -> None:
    await secured.admin.node.push_image("a", "v1")
    ping = await secured.client.get("/v2/")
    assert (ping.status_code, ping.headers["www-authenticate"]) == (401, CHALLENGE)
    assert not secured.audited
    for credentials in (await secured.user("alice", "reader"), await secured.robot("ci", "reader")):
        query = {"account": credentials[0], "client_id": "script", "offline_token": "true", "service": "meridian"}
        login = await secured.client.get("/token", params=query, auth=credentials)
        body = login.json()
        assert login.headers["cache-control"] == "no-store"
        assert (body["access_token"], body["expires_in"], body["scope"]) == (body["token"], 900, "")
        assert datetime.fromisoformat(body["issued_at"]).tzinfo
        token = {"authorization": f"Bearer {body['token']}"}
        assert (await secured.client.get("/v2/", headers=token)).status_code == 200
        assert await secured.pull("a", token) == 401
        refreshed = (await secured.refresh(body["refresh_token"], "repository:a:pull")).json()
        assert await secured.pull("a", {"authorization": f"bearer {refreshed['access_token']}"}) == 200
        assert await secured.pull("a", (credentials[0], body["refresh_token"])) == 200  # As a credential helper does.
        assert "refresh_token" not in (await secured.client.get("/token", auth=credentials)).json()


async def test_login_file_works_as_pull_secret(secured: SecuredNode) -> None:
    """Docker saves a refresh token in place of the secret, and the kubelet reads only the name and the secret."""
    await secured.admin.node.push_image("a", "v1")
    alice = await secured.user("alice", "reader")
    headers, session = await secured.log_in(alice)
    personal = (await secured.call(headers, "POST", "/tokens", name="cluster")).raise_for_status().json()
    logins = (alice, ("alice", session), ("alice", personal["secret"]), await secured.robot("ci", "reader"))

    async with secured.real_server() as server:
        for name, secret in logins:
            login = await server.send("/token?client_id=docker&offline_token=true&service=meridian", (name, secret))
            saved_secret = "" if login.raise_for_status().json().get("refresh_token") else secret
            assert await secured.pull("a", await secured.bearer((name, saved_secret), "repository:a:pull")) == 200


async def test_identity_token_of_an_earlier_docker_login_still_works(secured: SecuredNode) -> None:
    await secured.admin.node.push_image("a", "v1")
    _, session = await secured.log_in(await secured.user("alice", "reader"))
    _, key = await secured.robot("ci", "reader")
    for saved in (session, key):
        form = {"grant_type": "refresh_token", "refresh_token": saved, "client_id": "docker"}
        body = (await secured.client.post("/token", data={**form, "scope": "repository:a:pull"})).json()
        assert await secured.pull("a", {"authorization": f"Bearer {body['access_token']}"}) == 200


async def test_containerd_posts_a_password_after_a_challenge(secured: SecuredNode) -> None:
    name, password = await secured.user("alice", "writer")
    head = await secured.client.head("/v2/a/manifests/v1")
    assert (head.status_code, head.headers["www-authenticate"]) == (401, f'{CHALLENGE},scope="repository:a:pull"')
    form = {"grant_type": "password", "username": name, "password": password, "client_id": "containerd-client"}
    scopes = ["repository:a:pull repository:b:pull,push", "repository:a:pull", "repository:a:push"]
    body = (await secured.client.post("/token", data={**form, "scope": scopes, "access_type": "offline"})).json()
    assert body["scope"] == "repository:a:pull repository:b:pull,push repository:a:push"
    assert "refresh_token" not in body  # nerdctl would save it in place of the password.
    token = {"authorization": f"Bearer {body['access_token']}"}
    assert (await secured.client.post("/v2/a/blobs/uploads/", headers=token)).status_code == 202
    probe = await secured.client.get(f"/v2/a/referrers/sha256:{'0' * 64}", headers=token)
    assert (probe.status_code, probe.json()["manifests"]) == (200, [])
    for change, status, code in (
        ({"password": "wrong"}, 401, "invalid_grant"),
        ({"password": [password, password]}, 400, "invalid_request"),
        ({"grant_type": "client_credentials"}, 400, "invalid_request"),
    ):
        response = await secured.client.post("/token", data={**form, **change})
        assert (response.status_code, response.json()["error"]) == (status, code)


async def test_a_token_has_the_intersection_of_the_requested_and_the_allowed(secured: SecuredNode) -> None:
    robot = await secured.robot("ci", "writer", "team/**")
    await secured.admin.apply(binding("deny", "robot:ci", "writer", "team/secret", effect="deny"))
    for requested, granted in {
        "repository:team/a:pull": "repository:team/a:pull",
        "repository:team/a:delete,push,pull,grant,manage": "repository:team/a:pull,push",
        "repository:team/a:*": "repository:team/a:pull,push",
        "repository(plugin):team/a:pull": "repository:team/a:pull",
        "repository:other:pull+repository:team/a:push": "repository:team/a:push",
        "registry:catalog:*": "registry:catalog:*",
        "repository:team/secret:pull repository:team/**:pull repository:**:* repository:team/a:": "",
        "repository:host:5000/team/a:pull registry:other:* unknown": "",
    }.items():
        response = await secured.client.get("/token", params={"scope": requested}, auth=robot)
        assert response.json()["scope"] == granted, requested
    most = await secured.bearer(robot, *(f"repository:team/{number:043}:*" for number in range(64)))
    assert await secured.pull(f"team/{63:043}", most) == 404


async def test_anonymous_pulls_work_beside_authenticated_pushes(secured: SecuredNode) -> None:
    for name in ("public/a", "private"):
        await secured.admin.node.push_image(name, "v1")
    robot = await secured.robot("ci", "writer", "public/**")
    await secured.admin.apply(binding("public", "anonymous", "reader", "public/**"))
    token = await secured.bearer(None, "repository:public/a:pull,push", "repository:private:pull")
    for sender in (None, token, ("", ""), await secured.robot("other")):
        assert [await secured.pull(name, sender) for name in ("public/a", "private")] == [200, 401]
        push = await secured.client.post("/v2/public/a/blobs/uploads/", headers=headers_of(sender))
        assert push.status_code == (403 if isinstance(sender, tuple) and sender[0] else 401)
    assert (await secured.client.get("/v2/")).status_code == 401  # Otherwise clients would not send credentials.
    assert (await secured.client.post("/v2/public/a/blobs/uploads/", auth=robot)).status_code == 202
    assert await secured.pull("public/a", (robot[0], "wrong")) == 401
    assert "refresh_token" not in (await secured.client.get("/token?offline_token=true")).json()


async def test_tokens_and_sessions_expire_and_cannot_be_extended(
    secured: SecuredNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    await secured.admin.node.push_image("a", "v1")
    token, refresh_token = await secured.log_in(await secured.user("alice", "reader"))
    assert await secured.pull("a", token) == 200
    advance_wall_clock(monkeypatch, 901)
    assert await secured.pull("a", token) == 401
    advance_wall_clock(monkeypatch, 29 * 86400)
    renewed = (await secured.refresh(refresh_token)).json()["refresh_token"]
    assert await secured.pull("a", ("alice", renewed)) == 200
    advance_wall_clock(monkeypatch, 86400)
    for each in (refresh_token, renewed):
        assert (await secured.refresh(each)).status_code == await secured.pull("a", ("alice", each)) == 401


async def test_logins_pulls_and_denials_are_audited(secured: SecuredNode) -> None:
    digest, robot = await secured.admin.node.push_image("a", "v1"), await secured.robot("ci", "reader", "a")
    token = await secured.bearer(robot, "repository:a:pull")
    statuses = [await secured.pull(*each) for each in (("a", token), ("b", token), ("a", (robot[0], "wrong")))]
    assert statuses == [200, 401, 401]
    assert [(each.type, each.principal, each.repository) for each in secured.audited] == [
        (AuditType.LOGIN_SUCCEEDED, "robot:ci", ""),
        (AuditType.MANIFEST_PULLED, "robot:ci", "a"),
        (AuditType.REQUEST_DENIED, "robot:ci", "b"),
        (AuditType.LOGIN_FAILED, "robot:ci", ""),
        (AuditType.REQUEST_DENIED, "anonymous", "a"),
    ]
    assert {each.address for each in secured.audited} == {"192.0.2.1"}
    assert secured.audited[1].fields == {"tag": "v1", "digest": digest, "detail": ""}


async def test_challenge_for_a_mount_names_the_scope_of_the_source(secured: SecuredNode) -> None:
    await secured.admin.node.push_image("base", "v1")
    robot = await secured.robot("ci", "writer")
    manifest = (await secured.client.get("/v2/base/manifests/v1", auth=robot)).json()
    digest = manifest["layers"][0]["digest"]

    async def challenged_scopes(**query: str) -> list[str]:
        response = await secured.client.post("/v2/app/blobs/uploads/", params=query)
        assert response.status_code == 401
        return response.headers["www-authenticate"].removeprefix(f'{CHALLENGE},scope="').removesuffix('"').split()

    mount = {"mount": digest, "from": "base"}
    scopes = await challenged_scopes(**mount)
    assert scopes == ["repository:app:pull,push", "repository:base:pull"]
    token = await secured.bearer(robot, *scopes)
    assert (await secured.client.post("/v2/app/blobs/uploads/", params=mount, headers=token)).status_code == 201

    for source in ("app", "", 'a",realm="https://evil', "a\r\nb", "**"):
        assert await challenged_scopes(**mount | {"from": source}) == scopes[:1]
    assert await challenged_scopes(**{"from": "base"}) == scopes[:1]
    assert (await secured.client.post("/v2/app/blobs/uploads/?" + "from=a&" * 2000)).status_code in (400, 401, 414)


@pytest.mark.parametrize("header", [{"x-forwarded-proto": "https"}, {"forwarded": 'for=192.0.2.9;Proto="HTTPS"'}])
async def test_no_url_is_downgraded_behind_an_untrusted_tls_proxy(secured: SecuredNode, header: dict[str, str]) -> None:
    robot = await secured.robot("ci", "writer")
    headers = header | {"host": "registry", "x-forwarded-host": "evil"}
    async with secured.real_server() as server:
        for path in ("/v2/", "/v2/a/manifests/v1", "/api/v1/resources"):
            assert 'realm="https://registry/token"' in (await server.send(path, headers)).headers["www-authenticate"]

        target = "/v2/a/blobs/uploads/"
        for method in ("POST", "PATCH", "GET"):
            location = (await server.send(target, headers | headers_of(robot), method)).headers["location"]
            assert location.startswith("https://registry/v2/a/blobs/uploads/")
            target = location.removeprefix("https://registry")


async def test_oras_for_python_gets_a_token_for_all_that_it_may_do(secured: SecuredNode) -> None:
    """The library keeps its first token, whatever a later challenge asks for."""
    writer = await secured.robot("ci", "writer", "a")
    async with secured.real_server() as server:
        for agent, granted in (("oras-py", "repository:a:pull,push"), ("oras/1.3", "repository:a:pull")) * 2:
            headers = headers_of(writer) | {"user-agent": agent}
            response = await server.send("/token?scope=repository:a:pull&scope=repository:b:pull", headers)
            assert response.json()["scope"] == granted

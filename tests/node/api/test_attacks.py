"""Forged tokens, odd names, junk and attacks on the isolation of repositories, sent to the real HTTP server."""

from __future__ import annotations

import base64
import hmac
import json
import re
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from joserfc import jwk, jws

from chaos.harness.client import upload_path
from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, digest_of
from node.api.oci.token import DEVICE_GRANT
from node.auth import signing_keys
from tests.support.access import RealServer, SecuredNode, headers_of, secured_node
from tests.support.gateway.node import image, index
from tests.support.identity.issuer import encode_segment, new_key, running_issuer
from tests.support.management import document

pytestmark = pytest.mark.e2e

MANIFEST = "/v2/a/manifests/v1"
LAYER = digest_of(b"layer a")
PULLS = (("GET", MANIFEST), ("HEAD", MANIFEST), ("GET", f"/v2/a/blobs/{LAYER}"))

UNKNOWN_KEY = f"mrd_{'0' * 24}_{'0' * 64}"
JUNK_TEXT = (
    *("", " ", ":", "/", "%", "\x00", "\r\n", "\u00e9\u202e\U0001f600", "a:" * 2000, "x" * 15_000),
    *("eyJ..", "eyJ\u00e9.\u00e9.\u00e9", "eyJ.a.b.c.d", "mrd__", UNKNOWN_KEY, f"{UNKNOWN_KEY}\n"),
)


@pytest.fixture
async def server(secured: SecuredNode) -> AsyncIterator[RealServer]:
    await secured.admin.node.push_image("a", "v1", "a")
    async with secured.real_server() as server:
        yield server


def bearer(token: str) -> dict[str, str]:
    return {"authorization": f"Bearer {token}"}


def decode_segment(segment: str) -> Any:
    return json.loads(base64.urlsafe_b64decode(segment + "=="))


def sign(header: dict[str, Any], claims: dict[str, Any], key: jwk.ECKey) -> str:
    signed = f"{encode_segment(header)}.{encode_segment({k: v for k, v in claims.items() if v is not None})}"
    return f"{signed}.{encode_segment(jws.JWSRegistry.algorithms['ES256'].sign(signed.encode(), key))}"


async def test_forged_tokens_are_refused_and_nothing_is_fetched(secured: SecuredNode, server: RealServer) -> None:
    token = (await secured.bearer(await secured.robot("ci", "reader"), "repository:a:pull"))["authorization"][7:]
    _, refresh_token = await secured.log_in(await secured.user("alice", "reader"))
    head, payload, signature = token.split(".")
    header, claims, now = decode_segment(head), decode_segment(payload), int(time.time())
    stored = (await secured.services.read(signing_keys.read_keys))[header["kid"]]
    real = jwk.ECKey.import_key(await secured.services.keyring.decrypt(stored.private, signing_keys.PURPOSE))
    symmetric = f"{encode_segment(header | {'alg': 'HS256'})}.{payload}"
    with running_issuer() as attacker:
        own, url = attacker.key, f"{attacker.url}/keys"
        forged = {
            **{
                f"alg {alg}": f"{encode_segment(header | {'alg': alg})}.{payload}." for alg in ("none", "None", "ES256")
            },
            "HS256": f"{symmetric}.{encode_segment(hmac.digest(stored.public.encode(), symmetric.encode(), 'sha256'))}",
            "zero signature": f"{head}.{payload}.{encode_segment(bytes(64))}",
            "edited claims": f"{head}.{encode_segment(claims | {'exp': now + 10**6})}.{signature}",
            "spoofed kid": sign(header, claims, own),
            "kid as a path": sign(header | {"kid": "../../dev/null"}, claims, own),
            "no kid": sign({"alg": "ES256"}, claims, real),
            "embedded jwk": sign(header | {"jwk": own.as_dict(private=False)}, claims, own),
            "jku": sign(header | {"jku": url, "kid": own.kid}, claims, own),
            "x5u": sign(header | {"x5u": url}, claims, own),
            "unknown crit": sign(header | {"crit": ["x"], "x": 1}, claims, real),
            "no exp": sign(header, claims | {"exp": None}, real),
            "expired": sign(header, claims | {"exp": now - 1}, real),
            "future nbf": sign(header, claims | {"nbf": now + 3600}, real),
            "wrong aud": sign(header, claims | {"aud": "other"}, real),
            "wrong iss": sign(header, claims | {"iss": "other"}, real),
            "another's credential": sign(header, claims | {"sub": "user:alice"}, real),
            "too long": sign(header, claims | {"ext": "x" * 20_000}, real),
            "refresh token": refresh_token,
        }
        for method, path in PULLS:
            assert (await server.send_on_both_paths(path, bearer(sign(header, claims, real)), method)).is_success
            for name, attack in forged.items():
                response = await server.send_on_both_paths(path, bearer(attack), method)
                assert response.status_code == 401, name
                assert 'error="invalid_token"' in response.headers["www-authenticate"]
        assert not attacker.requests
    assert (await secured.refresh(token)).status_code == 401
    assert await secured.pull("a", bearer("x" * 1_000_000)) == 401
    assert (await server.send(MANIFEST, bearer("x" * 40_000))).status_code == 431


async def test_a_token_covers_only_its_scope_until_it_is_revoked(secured: SecuredNode, server: RealServer) -> None:
    robot = await secured.robot("ci", "admin")
    token = await secured.bearer(robot, "repository:a:pull")
    for name in ("a/b", "ab", "b/a"):
        await secured.admin.node.push_image(name, "v1", "a")
        for path in (f"/v2/{name}/manifests/v1", f"/v2/{name}/blobs/{LAYER}"):
            assert (await server.send_on_both_paths(path, robot)).status_code == 200
            assert (await server.send_on_both_paths(path, token)).status_code == 401
    for method, path, scope in (
        ("PUT", MANIFEST, "repository:a:pull,push"),
        ("DELETE", MANIFEST, "repository:a:delete"),
        ("GET", "/v2/_catalog", "registry:catalog:*"),
    ):
        response = await server.send(path, token, method)
        assert response.status_code == 401
        assert response.headers["www-authenticate"].endswith(f'scope="{scope}",error="insufficient_scope"')
    for resource in ("RoleBinding/robot-ci", "Robot/ci"):
        senders = (robot, token) if resource == "RoleBinding/robot-ci" else (await secured.robot("ci", "admin"), token)
        for status in (200, 401):
            for sender in senders:
                for method, path in PULLS:
                    assert (await server.send(path, sender, method)).status_code == status
                    assert (await server.send_on_both_paths(path, sender, method)).status_code == status
            await secured.admin.client.delete(f"/resources/{resource}")


async def test_odd_names_reach_no_other_repository(secured: SecuredNode, server: RealServer) -> None:
    await secured.admin.node.push_image("team/app", "v1")
    robot = await secured.robot("ci", "writer", "team/**")
    names = ("team/../a", "team/%2e%2e/a", "team%2f..%2fa", "team%2Fapp", "team/app%00", "Team/app", "team/app%0A")
    refused = [f"/v2/{name}/manifests/v1" for name in (*names, "team/*", "**", "team/" + "x" * 251)]
    refused += ["/v2/team/app/manifests/../../../a/manifests/v1", "/v2/team/app/manifests/" + "t" * 129]
    refused += [
        f"/v2/team/app/blobs/{each}" for each in ("sha256:../x", "sha256:abc", LAYER.upper(), "md5:" + "0" * 32)
    ]
    for sender in (robot, await secured.bearer(robot, "registry:api:*")):
        for target in refused:
            assert (await server.send_on_both_paths(target, sender)).status_code in (400, 404), target
        for name in names:
            response = await server.send(f"/api/v1/repositories/{name}/tags", sender)
            assert response.status_code in ((200,) if name == "team%2Fapp" else (400, 404)), name
        for target in ("/v2/%61/manifests/v1", f"{MANIFEST}?/v2/team/app/manifests/v1"):
            assert (await server.send_on_both_paths(target, sender)).status_code == 401, target
    assert (await server.send("/v2/team/app%0A/manifests/v1", robot)).status_code == 400
    assert (await server.send("/v2/team/app/manifests/" + "t" * 129, robot, "PUT")).status_code == 400
    for number, status in (("1000000000000", 200), ("-1", 400), ("1_0", 400), ("%EF%BC%91", 400)):
        assert (await server.send(f"/v2/_catalog?n={number}", robot)).status_code == status
    upload = upload_path(await server.send("/v2/team/app/blobs/uploads/", robot, "POST"))
    for span, status in (("0-1", 202), ("1-2", 416), ("5-6", 416), ("\u0662-\u0663", 400)):
        headers = httpx.Headers({**headers_of(robot), "content-range": span}, encoding="utf-8")
        response = await server.client.patch(upload, headers=headers, content=b"xy")
        assert response.status_code in ((status,) if span.isascii() else (400, 416)), span


async def test_a_hidden_repository_looks_like_an_absent_one(secured: SecuredNode, server: RealServer) -> None:
    robot = await secured.robot("ci", "maintainer", "team/**")
    requests = [
        *PULLS,
        *(("GET", f"/v2/a/{rest}") for rest in ("tags/list", f"referrers/{LAYER}")),
        *(("GET", f"/api/v1/repositories/a/{rest}") for rest in ("tags", "manifests", "tags/v1/history")),
        ("POST", "/v2/a/blobs/uploads/"),
        ("DELETE", MANIFEST),
    ]
    for sender in (None, robot, await secured.bearer(robot, "repository:a:*", "repository:z:*")):
        for method, path in requests:
            hidden, absent = [
                await server.send_on_both_paths(path.replace("/a/", f"/{n}/"), sender, method) for n in "az"
            ]
            assert hidden.status_code == absent.status_code == (403 if sender and "/api/" in path else 401)
            assert re.sub(r"\ba\b", "z", hidden.text) == re.sub(r"\ba\b", "z", absent.text)
            challenge = hidden.headers.get("www-authenticate", "")
            assert challenge.replace(":a:", ":z:") == absent.headers.get("www-authenticate", "")


async def test_a_digest_gives_no_access_to_another_repository(secured: SecuredNode, server: RealServer) -> None:
    node, robot = secured.admin.node, await secured.robot("ci", "maintainer", "team/**")
    hidden_manifest, foreign_upload = await node.push_image("a", "v1", "a"), await node.start_upload("a")
    await node.push_image("team/app", "v1", "own")
    uploads = "/v2/team/app/blobs/uploads/"
    for sender in (robot, await secured.bearer(robot, "repository:team/app:*", "repository:a:pull")):
        for query in (f"mount={LAYER}&from=a", f"mount={LAYER}&from=z", f"mount={LAYER}", f"digest={LAYER}"):
            assert (await server.send(f"{uploads}?{query}", sender, "POST")).status_code == 202
        assert (await server.send(f"{uploads}?mount={LAYER}&from=team/app&from=a", sender, "POST")).status_code == 202
        assert (await server.send(f"{uploads}?digest={LAYER}", sender, "POST", b"a guess")).status_code == 400
        upload = upload_path(await server.send(uploads, sender, "POST"))
        assert (await server.send(f"{upload}?digest={LAYER}", sender, "PUT")).status_code == 400
        for content, media_type in ((image(LAYER), IMAGE_MANIFEST), (index(hidden_manifest), IMAGE_INDEX)):
            headers = {**headers_of(sender), "content-type": media_type}
            assert "BLOB_UNKNOWN" in (await server.send("/v2/team/app/manifests/v2", headers, "PUT", content)).text
        for method in ("GET", "PATCH", "DELETE"):
            assert (await server.send(foreign_upload.replace("/a/", "/team/app/"), sender, method)).status_code == 404
        for method in ("GET", "HEAD"):
            for path in (f"blobs/{LAYER}", f"manifests/{hidden_manifest}"):
                assert (await server.send_on_both_paths(f"/v2/team/app/{path}", sender, method)).status_code == 404
    rollback = await secured.call(robot, "POST", "/rollbacks", repositories="team/app", tags="v1", to=hidden_manifest)
    assert rollback.status_code == 409
    for prefix in ("/replication/images", "/replication/policy/images"):
        assert (await secured.call(robot, "GET", f"{prefix}/team/app/manifests/{hidden_manifest}")).status_code == 404


async def test_a_mount_needs_pull_on_the_source_in_the_token(secured: SecuredNode, server: RealServer) -> None:
    robot, path = (
        await secured.robot("ci", "writer", "team/**", "a"),
        f"/v2/team/app/blobs/uploads/?mount={LAYER}&from=a",
    )
    for scopes, status in (((), 202), (("repository:a:pull",), 201)):
        token = await secured.bearer(robot, "repository:team/app:push", *scopes)
        assert (await server.send(path, token, "POST")).status_code == status


def junk_values(key_id: str) -> list[str]:
    """Return text that resembles each kind of secret closely enough to reach its parser."""
    headers: list[object] = [[], 1, None, "kid", b"\xff", b"[" * 5000, {"kid": key_id}, {"alg": "ES256"}]
    values: list[object] = [None, False, 1, [[]], {"": 1}, "\ud800"]
    for name in ("alg", "kid", "crit", "b64", "typ", "jwk", "zip"):
        headers += [{"alg": "ES256", "kid": key_id, name: value} for value in values]
    headers.append({"alg": "ES256", "kid": key_id, "b64": False, "crit": ["b64"]})
    tokens = [f"{encode_segment(header)}.e30.{encode_segment(bytes(64))}" for header in headers]
    return [*JUNK_TEXT, *tokens]


@pytest.mark.usefixtures("cheap_passwords")
async def test_junk_never_causes_a_server_error(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.auth.throttle.Throttle.delay", lambda *_: 0)  # Every attempt must reach its check.
    async with secured_node(data_dir, outbound={"allowed_networks": ["127.0.0.1"]}) as node:
        with running_issuer() as issuer:
            issuer.responses["/token"] = (400, {"error": "invalid_grant"})
            key_id = (await node.admin.post("/auth/signing-keys"))["id"]
            jwks = json.dumps({"keys": [new_key(key_id).as_dict(private=False)]})
            workload = {"issuer": issuer.url, "audience": "a", "claims": {"sub": ["job"]}, "jwks": jwks}
            oidc_spec = {"issuer": issuer.url, "client_id": "meridian", "device_flow": True}
            provider = document("OidcProvider", "corp", oidc_spec)
            await node.admin.apply(provider, document("WorkloadIdentity", "ci", workload))
            await node.user("alice")
            await send_junk(node, junk_values(key_id))


async def send_junk(node: SecuredNode, values: list[str]) -> None:
    oidc = {"provider": "corp", "code_verifier": "v" * 43}
    forms = [
        {"grant_type": "password", "username": "alice", "password": "x", "scope": "x", "access_type": "offline"},
        {"grant_type": "authorization_code", "code": "x", "redirect_uri": "http://127.0.0.1/", **oidc},
        {"grant_type": DEVICE_GRANT, "device_code": "x", **oidc},
    ]
    for value in values:
        is_text = value in JUNK_TEXT  # A malformed token goes only where a token is expected.
        changed = [{**form, name: value} for form in forms for name in form if is_text]
        changed += [{"grant_type": "password", "username": name, "password": value} for name in ("a", "workload+ci")]
        for form in (*changed, {"grant_type": "refresh_token", "refresh_token": value}):
            response = await node.client.post("/token", data=form)
            assert response.status_code in (400, 401), (form, response.text)
            assert response.json()["error"] in ("invalid_request", "invalid_grant")
        raw = value.encode()
        basic = [b"Basic " + base64.b64encode(each) for each in (raw + b"\xff:", b"alice:" + raw, raw + b":x")]
        for header in (b"Bearer " + raw, *((b"Basic " + raw, b"Digest" + raw, *basic) if is_text else ())):
            for path in (MANIFEST, "/token", "/api/v1/auth/identity"):
                assert (await node.client.get(path, headers=[(b"authorization", header)])).status_code == 401, header
        if len(value) < 4096 and is_text:
            scopes = [value, f"repository:{value}:pull", f"repository:a:{value}"]
            assert (await node.client.get("/token", params={"scope": scopes})).status_code in (200, 400)
    for body, status in (
        (b"\xff=\xff", 400),
        (b"a=%ff", 400),
        (b"a=1&" * 200, 400),
        (b"{}", 400),
        (bytes(70_000), 413),
    ):
        assert (await node.client.post("/token", content=body)).status_code == status
    for query in ("scope=" + "+".join(f"repository:a{n}:pull" for n in range(1000)), "scope=a:b:c&" * 1000):
        assert (await node.client.get(f"/token?{query}")).status_code == 400

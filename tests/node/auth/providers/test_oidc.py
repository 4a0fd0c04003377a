"""Tests the login flows of the OpenID Connect client against a provider on loopback."""

from __future__ import annotations

import asyncio
import base64
import re
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import pytest
from msgspec.structs import replace

from node.access import InvalidCredentials
from node.auth.providers import breaker
from node.auth.providers.identity import AuthorizationPending, ExternalIdentity
from node.auth.providers.kinds import OidcProvider
from node.auth.providers.oidc import OidcClient
from node.config.schema import Config
from node.errors import ProviderUnavailable
from tests.support.identity.issuer import CLIENT_ID, DISCOVERY, FakeIssuer
from tests.support.waiting import until

# RFC 7636, appendix B.
VERIFIER, CHALLENGE = "dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk", "E9Melhoa2OwvFrEMTJguCHaoeK1t8URWbuGJSstw-cM"
CALLBACK = "http://127.0.0.1:1/callback"
ALICE = ExternalIdentity("id-1", "alice", ("devs",), "refresh")


@pytest.fixture
def provider(issuer: FakeIssuer) -> OidcProvider:
    return OidcProvider(issuer=issuer.url, client_id=CLIENT_ID, client_secret="top:secret")


async def test_code_flow(client: OidcClient, issuer: FakeIssuer, provider: OidcProvider) -> None:
    url = await client.authorization_url(provider, redirect_uri=CALLBACK, state="a&b", code_challenge=CHALLENGE)
    expected = {"state": "a&b", "scope": "openid profile", "code_challenge": CHALLENGE, "code_challenge_method": "S256"}
    assert dict(parse_qsl(urlsplit(url).query)).items() >= expected.items()
    code = issuer.sign_in(url)
    assert await client.redeem_code(provider, code=code, code_verifier=VERIFIER, redirect_uri=CALLBACK) == ALICE
    assert [request.path for request in issuer.requests] == [DISCOVERY, "/token", "/keys", "/token"]
    assert issuer.requests[1].authorization == f"Basic {base64.b64encode(b'meridian:top%3Asecret').decode()}"
    assert issuer.requests[1].form["code_verifier"] == VERIFIER
    with pytest.raises(InvalidCredentials, match="another login"):
        await client.redeem_code(provider, code=code, code_verifier="\ud800", redirect_uri=CALLBACK)
    with pytest.raises(InvalidCredentials, match="too long"):
        await client.redeem_code(provider, code="x" * 10**6, code_verifier=VERIFIER, redirect_uri=CALLBACK)


async def test_device_flow(client: OidcClient, issuer: FakeIssuer, provider: OidcProvider) -> None:
    device = await client.start_device(provider, CHALLENGE)
    assert (device.user_code, device.verification_uri_complete, device.interval) == ("ABCD", issuer.url, 5)
    assert issuer.requests[-1].form["code_challenge"] == CHALLENGE
    for code in ("authorization_pending", "slow_down"):
        issuer.responses["/token"] = (400, {"error": code})
        with pytest.raises(AuthorizationPending) as pending:
            await client.redeem_device(provider, device_code=device.device_code, code_verifier=VERIFIER)
        assert pending.value.code == code
    issuer.responses.clear()
    assert await client.redeem_device(provider, device_code=device.device_code, code_verifier=VERIFIER) == ALICE


@pytest.mark.parametrize("change", [{"verification_uri": "file:///etc/passwd"}, {"user_code": "\x1b[2J"}])
async def test_device_response_must_be_safe_to_show_and_open(
    client: OidcClient, issuer: FakeIssuer, provider: OidcProvider, change: dict[str, str]
) -> None:
    device = {"device_code": "device", "user_code": "ABCD", "verification_uri": issuer.url, "expires_in": 600}
    issuer.responses["/device"] = (200, device | change)
    with pytest.raises(ProviderUnavailable, match=next(iter(change))):
        await client.start_device(provider, CHALLENGE)


@pytest.mark.parametrize("secret", ["", "secret"])
async def test_client_credentials_in_the_form(
    client: OidcClient, issuer: FakeIssuer, provider: OidcProvider, secret: str
) -> None:
    issuer.discovery["token_endpoint_auth_methods_supported"] = ["client_secret_post"]
    await client.refresh(replace(provider, client_secret=secret), "old")
    _, authorization, form = issuer.requests[1]
    assert (authorization, form["client_id"], form.get("client_secret", "")) == (None, CLIENT_ID, secret)


async def test_refresh_reports_the_current_groups(
    client: OidcClient, issuer: FakeIssuer, provider: OidcProvider
) -> None:
    issuer.claims |= {"groups": None, "realm": {"roles": ["nested"]}}
    assert (await client.refresh(provider, "old")).groups == ()
    assert (await client.refresh(replace(provider, groups_claim="/realm/roles"), "old")).groups == ("nested",)
    issuer.responses["/userinfo"] = (200, {"sub": "id-2", "preferred_username": "bob", "groups": "ops"})
    with pytest.raises(ProviderUnavailable, match="did not describe the user"):
        await client.refresh(provider, "old")
    issuer.responses["/token"] = (200, {"access_token": "access"})
    assert await client.refresh(provider, "old") == ExternalIdentity("id-2", "bob", ("ops",), "old")
    assert issuer.requests[-1].authorization == "Bearer access"


@pytest.mark.parametrize(
    ("claims", "reason"),
    [
        ({"azp": "other"}, "another client"),
        ({"aud": [CLIENT_ID, "other"]}, "another client"),
        ({"aud": "other", "azp": CLIENT_ID}, "another audience"),
        ({"email": None}, "did not send the claim email"),
        ({"email_verified": False}, "not verified"),
        ({"email_verified": None}, "not verified"),
        ({"groups": [{"name": "devs"}]}, "not a list of names"),
    ],
)
async def test_refused_id_tokens(
    client: OidcClient, issuer: FakeIssuer, provider: OidcProvider, claims: dict[str, Any], reason: str
) -> None:
    issuer.claims |= {"email": "alice@example.com", "email_verified": True, **claims}
    with pytest.raises(InvalidCredentials, match=reason):
        await client.refresh(replace(provider, username_claim="email"), "old")


@pytest.mark.parametrize(
    ("status", "body", "expected"),
    [
        (400, {"error": "invalid_grant", "error_description": "top:secret"}, InvalidCredentials),
        (400, {"error": "top:secret"}, InvalidCredentials),
        (400, {"error": "authorization_pending"}, InvalidCredentials),
        (401, {"error": "invalid_client"}, ProviderUnavailable),
        (500, {"error": ["top:secret"]}, ProviderUnavailable),
        (403, b"<html>top:secret", ProviderUnavailable),
        (307, {}, ProviderUnavailable),
        (200, {"access_token": ["top:secret"]}, ProviderUnavailable),
        (200, {"access_token": "top:secret\r\nHost: other"}, ProviderUnavailable),
        pytest.param(200, b'{"a":' + b"[" * 100_000, ProviderUnavailable, id="deep"),
        (200, b'{"\xff": 1}', ProviderUnavailable),
    ],
)
async def test_token_endpoint_errors(
    client: OidcClient, issuer: FakeIssuer, provider: OidcProvider, status: int, body: object, expected: type[Exception]
) -> None:
    issuer.responses["/token"] = (status, body)
    with pytest.raises(expected) as error:
        await client.refresh(provider, "old")
    assert "secret" not in str(error.value)
    is_retried_without_scopes = expected is InvalidCredentials
    second_request = ["/token"] if is_retried_without_scopes else []
    assert [request.path for request in issuer.requests] == [DISCOVERY, "/token", *second_request]


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"issuer": "https://other.example"}, "names the issuer"),
        ({"token_endpoint": None}, "has no token_endpoint"),
        ({"token_endpoint": "http://192.0.2.1/token"}, "not an https URL"),
        ({"token_endpoint": "https://[/token"}, "not an https URL"),
        ({"token_endpoint": "https://127.0.0.2/token"}, "outbound.allowed_networks"),
    ],
)
async def test_unsafe_discovery_documents(
    client: OidcClient, issuer: FakeIssuer, provider: OidcProvider, change: dict[str, Any], reason: str
) -> None:
    issuer.discovery |= change
    with pytest.raises(ProviderUnavailable, match=reason):
        await client.refresh(provider, "old")


async def test_loopback_is_refused_by_default(issuer: FakeIssuer, provider: OidcProvider) -> None:
    with pytest.raises(ProviderUnavailable, match=r"outbound\.allowed_networks"):
        await OidcClient(Config()).refresh(provider, "old")
    assert not issuer.requests


async def test_logins_fail_at_once_after_a_timeout_until_a_probe_succeeds(
    client: OidcClient, issuer: FakeIssuer, provider: OidcProvider, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.refresh(provider, "old")
    issuer.responding.clear()
    monkeypatch.setattr(breaker, "TIMEOUT_SECONDS", 0.01)
    with pytest.raises(ProviderUnavailable, match="did not respond"):
        await client.refresh(provider, "old")
    monkeypatch.setattr(breaker, "TIMEOUT_SECONDS", 60)
    with pytest.raises(ProviderUnavailable, match="recent request timed out"):
        await client.refresh(provider, "old")

    monkeypatch.setattr(breaker, "RETRY_SECONDS", 0)
    probe = asyncio.create_task(client.refresh(provider, "probe"))
    await until(lambda: any(request.form.get("refresh_token") == "probe" for request in issuer.requests))
    with pytest.raises(ProviderUnavailable, match="recent request timed out"):
        await client.refresh(provider, "old")
    issuer.responding.set()
    assert await probe == ALICE
    assert await asyncio.gather(*(client.refresh(provider, each) for each in "ab")) == [ALICE, ALICE]


@pytest.mark.parametrize("hold_seconds", [0.0, 20.0])
async def test_calls_beyond_the_limit_wait_within_their_hold(
    client: OidcClient, provider: OidcProvider, monkeypatch: pytest.MonkeyPatch, hold_seconds: float
) -> None:
    monkeypatch.setattr(breaker, "MAX_CALLS", 2)
    monkeypatch.setattr("consensus.system.hold.HOLD_SECONDS", hold_seconds)
    await client.refresh(provider, "old")
    results = await asyncio.gather(*(client.refresh(provider, "old") for _ in range(3)), return_exceptions=True)
    assert results[:2] == [ALICE, ALICE]
    assert results[2] == ALICE if hold_seconds else "too many logins" in str(results[2])


async def test_only_the_address_that_is_the_name_counts_as_verified(
    client: OidcClient, issuer: FakeIssuer, provider: OidcProvider
) -> None:
    by_email = replace(provider, username_claim="email")
    issuer.claims["email"] = "alice@example.com"
    issuer.responses["/userinfo"] = (200, {"sub": "id-1", "email": "alice@example.com", "email_verified": True})
    assert (await client.refresh(by_email, "old")).username == "alice@example.com"

    issuer.claims["email"] = "bob@example.com"
    with pytest.raises(InvalidCredentials, match="not verified"):
        await client.refresh(by_email, "old")

    issuer.claims |= {"preferred_username": "bob@example.com", "email_verified": False}
    with pytest.raises(InvalidCredentials, match="not verified"):
        await client.refresh(provider, "old")


async def test_a_claim_that_is_written_as_a_pointer_gets_the_same_checks(
    client: OidcClient, issuer: FakeIssuer, provider: OidcProvider
) -> None:
    issuer.claims |= {"email": "alice@example.com", "email_verified": False}
    with pytest.raises(InvalidCredentials, match="not verified"):
        await client.refresh(replace(provider, username_claim="/email"), "old")

    issuer.claims |= {"groups": None, "_claim_names": {"groups": "src1"}}
    assert (await client.refresh(replace(provider, groups_claim="/groups"), "old")).has_unknown_groups


@pytest.mark.parametrize(
    ("groups_claim", "claims", "groups", "is_unknown"),
    [
        ("groups", {"_claim_names": {"groups": "src1"}}, (), True),
        ("groups", {"_claim_names": {"groups": "src1"}, "groups": "src1"}, (), True),
        ("groups", {"hasgroups": True}, (), True),
        ("/realm/roles", {"_claim_names": {"realm": "src1"}}, (), True),
        ("roles", {"_claim_names": {"groups": "src1"}}, (), True),
        ("roles", {"_claim_names": {"groups": "src1"}, "roles": ["devs"]}, ("devs",), False),
        ("groups", {"_claim_names": {"address": "src1"}}, (), False),
    ],
)
async def test_groups_that_the_token_leaves_out_are_unknown(
    client: OidcClient,
    issuer: FakeIssuer,
    *,
    groups_claim: str,
    claims: dict[str, Any],
    groups: object,
    is_unknown: bool,
) -> None:
    id_token = issuer.token(preferred_username="alice", **claims)
    issuer.responses["/token"] = (200, {"access_token": "a", "id_token": id_token, "scope": "openid profile"})
    identity = await client.refresh(
        OidcProvider(issuer=issuer.url, client_id=CLIENT_ID, groups_claim=groups_claim), "a"
    )
    assert (identity.groups, identity.has_unknown_groups) == (groups, is_unknown)


@pytest.mark.parametrize(
    ("claims", "scope", "expected"),
    [
        ({"email_verified": True}, "openid profile email", "^alice@example.com$"),
        ({"email_verified": True, "name": "Alice"}, None, "^alice@example.com$"),
        ({"email_verified": True, "preferred_username": "alice"}, "openid profile email", "^alice$"),
        ({"email_verified": False}, "openid profile email", "not verified"),
        ({}, "openid profile email", "not verified"),
        ({"email_verified": True, "name": "Alice"}, "openid email", "did not send the claim preferred_username"),
        ({"email_verified": True}, None, "did not send the claim preferred_username"),
    ],
)
async def test_a_verified_address_is_the_name_only_if_the_provider_has_no_other(
    client: OidcClient, issuer: FakeIssuer, provider: OidcProvider, claims: dict[str, Any], scope: object, expected: str
) -> None:
    id_token = issuer.token(email="alice@example.com", **claims)
    issuer.responses["/token"] = (200, {"access_token": "a", "id_token": id_token, "scope": scope})
    try:
        result = (await client.redeem_device(provider, device_code="device", code_verifier=VERIFIER)).username
    except InvalidCredentials as error:
        result = str(error)
    assert re.search(expected, result)


async def test_a_device_login_falls_back_to_basic_authentication(
    client: OidcClient, issuer: FakeIssuer, provider: OidcProvider, monkeypatch: pytest.MonkeyPatch
) -> None:
    def respond(path: str) -> tuple[int, object]:
        if "client_secret" in issuer.requests[-1].form:
            return 401, {"error": "invalid_client"}
        return FakeIssuer.respond(issuer, path)

    monkeypatch.setattr(issuer, "respond", respond)
    issuer.discovery["token_endpoint_auth_methods_supported"] = ["client_secret_basic", "client_secret_post"]
    assert (await client.start_device(provider, CHALLENGE)).user_code == "ABCD"
    assert [bool(request.authorization) for request in issuer.requests if request.path == "/device"] == [False, True]


@pytest.mark.parametrize(
    ("requested", "granted", "groups", "is_unknown"),
    [
        ("profile", "openid https://www.googleapis.com/auth/userinfo.profile", None, False),
        ("profile offline_access", "email openid profile User.Read", None, False),
        ("profile groups", "openid profile", ["devs"], True),
        ("profile groups", None, ["devs"], False),
        ("profile groups", None, None, True),
        ("groups teams", None, ["devs"], True),
        ("groups offline_access", None, ["devs"], True),
    ],
)
async def test_scopes_of_a_login_without_a_refresh_token(
    client: OidcClient, issuer: FakeIssuer, *, requested: str, granted: str | None, groups: object, is_unknown: bool
) -> None:
    provider = OidcProvider(issuer=issuer.url, client_id=CLIENT_ID, scopes=tuple(requested.split()))
    id_token = issuer.token(preferred_username="alice", groups=groups)
    issuer.responses["/token"] = (200, {"access_token": "a", "id_token": id_token, "scope": granted})
    identity = await client.redeem_device(provider, device_code="device", code_verifier=VERIFIER)
    assert identity.has_unknown_groups == is_unknown


@pytest.mark.parametrize("groups", [None, ["devs"]])
@pytest.mark.parametrize("refusal", ["", "invalid_scope", "invalid_request"])
async def test_a_refresh_tests_the_scopes_of_a_provider_that_never_names_them(
    client: OidcClient, issuer: FakeIssuer, monkeypatch: pytest.MonkeyPatch, groups: object, refusal: str
) -> None:
    def respond(path: str) -> tuple[int, object]:
        if refusal and "groups" in issuer.requests[-1].form.get("scope", ""):
            return 400, {"error": refusal}
        return FakeIssuer.respond(issuer, path)

    monkeypatch.setattr(issuer, "respond", respond)
    issuer.claims["groups"] = groups
    provider = OidcProvider(issuer=issuer.url, client_id=CLIENT_ID, scopes=("groups", "offline_access"))
    identity = await client.redeem_device(provider, device_code="device", code_verifier=VERIFIER)
    assert identity.has_unknown_groups == (bool(refusal) or not groups)
    assert await client.refresh(provider, identity.refresh_token) == identity


@pytest.mark.parametrize(
    ("scopes", "groups", "is_unknown"),
    [("groups", None, True), ("groups", [], True), ("groups teams", ["devs"], True), ("groups", ["devs"], False)],
)
@pytest.mark.parametrize("refuses_unknown_scopes", [False, True])
async def test_a_provider_that_silently_grants_fewer_scopes_hides_no_groups(
    client: OidcClient,
    issuer: FakeIssuer,
    monkeypatch: pytest.MonkeyPatch,
    *,
    scopes: str,
    groups: object,
    is_unknown: bool,
    refuses_unknown_scopes: bool,
) -> None:
    provider = OidcProvider(issuer=issuer.url, client_id=CLIENT_ID, scopes=(*scopes.split(), "offline_access"))

    def respond(path: str) -> tuple[int, object]:
        requested = set(issuer.requests[-1].form.get("scope", "").split())
        if refuses_unknown_scopes and requested - {"openid", *provider.scopes}:
            return 400, {"error": "invalid_scope"}
        return FakeIssuer.respond(issuer, path)

    monkeypatch.setattr(issuer, "respond", respond)
    issuer.claims["groups"] = groups

    identity = await client.redeem_device(provider, device_code="device", code_verifier=VERIFIER)
    assert identity.has_unknown_groups == is_unknown
    assert await client.refresh(provider, identity.refresh_token) == identity


async def test_a_refresh_without_an_id_token_does_not_prove_that_a_user_has_no_groups(
    client: OidcClient, issuer: FakeIssuer, provider: OidcProvider, monkeypatch: pytest.MonkeyPatch
) -> None:
    def respond(path: str) -> tuple[int, object]:
        if issuer.requests[-1].form.get("grant_type") == "refresh_token":
            return 200, {"access_token": "renewed"}
        return FakeIssuer.respond(issuer, path)

    monkeypatch.setattr(issuer, "respond", respond)
    issuer.claims["groups"] = ["contractors"]
    issuer.responses["/userinfo"] = (200, {"sub": "id-1", "preferred_username": "alice"})

    login = await client.redeem_device(provider, device_code="device", code_verifier=VERIFIER)
    assert (login.groups, login.has_unknown_groups) == (("contractors",), False)
    assert (await client.refresh(provider, login.refresh_token)).has_unknown_groups

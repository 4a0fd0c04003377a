"""Tests the verification of workload tokens, including forged ones, and the cache of the issuer's keys."""

from __future__ import annotations

import asyncio
import json
import time
from types import SimpleNamespace
from typing import Any

import pytest
from joserfc import jwk
from msgspec.structs import replace

from consensus.system import clock
from node.access import InvalidCredentials
from node.auth.providers import breaker, issuers
from node.auth.providers.kinds import WorkloadIdentity
from node.auth.providers.oidc import OidcClient
from node.errors import ProviderUnavailable
from tests.support.identity.issuer import CLIENT_ID, DISCOVERY, FakeIssuer, encode_segment, new_key
from tests.support.waiting import until


@pytest.fixture
def rule(issuer: FakeIssuer) -> WorkloadIdentity:
    return WorkloadIdentity(issuer=issuer.url, audience=CLIENT_ID, claims={"sub": ("id-*",)})


def _forged_tokens(issuer: FakeIssuer) -> dict[str, str]:
    other, payload = new_key("first"), encode_segment(issuer.payload())
    header, _, signature = issuer.token().split(".")
    public_key_as_secret = jwk.OctKey.import_key(issuer.key.as_der(private=False).hex(), {"kid": "first"})
    return {
        "alg none": f"{encode_segment({'alg': 'none'})}.{payload}.",
        "HS256": issuer.token(public_key_as_secret, {"alg": "HS256"}),
        "another key type": f"{encode_segment({'alg': 'RS256', 'kid': 'first'})}.{payload}.{signature}",
        "spoofed kid": issuer.token(other),
        "kid is a path": issuer.token(other, {"kid": "../../dev/null"}),
        "kid is an object": issuer.token(other, {"kid": {}}),
        "embedded key": issuer.token(other, {"jwk": other.as_dict(private=False), "kid": None}),
        "jku": issuer.token(new_key("other"), {"jku": f"{issuer.url}/attacker"}),
        "x5u": issuer.token(new_key("other"), {"x5u": f"{issuer.url}/attacker"}),
        "crit": issuer.token(header={"crit": ["new"], "new": 1}),
        "changed payload": f"{header}.{encode_segment(issuer.payload(sub='id-2'))}.{signature}",
        "no signature": f"{header}.{payload}.",
        "huge": issuer.token(padding="x" * 10**6),
        "header is a list": f"{encode_segment(['alg'])}.{payload}.{signature}",
        "header is deep": f"{encode_segment(b'[' * 5000)}.{payload}.{signature}",
        "alg is a list": f"{encode_segment({'alg': ['ES256']})}.{payload}.{signature}",
        "not text": "\ud800.\0.",
        "empty": "",
        "no exp": issuer.token(exp=None),
        "exp is text": issuer.token(exp="9999999999"),
        "exp is infinite": issuer.token(exp=float("inf")),
        "expired": issuer.token(exp=time.time() - 1),
        "future nbf": issuer.token(nbf=time.time() + 600),
        "wrong aud": issuer.token(aud=f"{CLIENT_ID}-2"),
        "no aud": issuer.token(aud=None),
        "wrong iss": issuer.token(iss=f"{issuer.url}/attacker"),
        "no sub": issuer.token(sub=None),
    }


async def test_forged_tokens_are_refused(client: OidcClient, issuer: FakeIssuer, rule: WorkloadIdentity) -> None:
    assert await client.verify_workload(rule, issuer.token(exp=2**33, aud=["a", CLIENT_ID])) == ("id-1", 2**33)
    forged = _forged_tokens(issuer)
    results = await asyncio.gather(
        *(client.verify_workload(rule, each) for each in forged.values()), return_exceptions=True
    )
    assert dict(zip(forged, map(type, results), strict=True)) == dict.fromkeys(forged, InvalidCredentials)
    assert [request.path for request in issuer.requests] == [DISCOVERY, "/keys"]


@pytest.mark.parametrize(
    ("name", "glob", "is_match"),
    [
        ("ref", "refs/heads/*", True),
        ("ref", "refs/*", False),
        ("ref", "refs/heads/mai", False),
        ("protected", "true", True),
        ("project", "42", True),
        ("teams", "b", True),
        ("/kubernetes.io/pod~1name", "web-*", True),
        ("kubernetes.io", "**", False),
        ("/ref/deeper", "**", False),
        ("missing", "**", False),
    ],
)
async def test_every_claim_must_match(
    client: OidcClient, issuer: FakeIssuer, rule: WorkloadIdentity, name: str, glob: str, is_match: bool
) -> None:
    claims: dict[str, Any] = {"ref": "refs/heads/main", "protected": True, "project": 42, "teams": ["a", "b"]}
    claims["kubernetes.io"] = {"pod/name": "web-1"}
    verifying = client.verify_workload(replace(rule, claims={**rule.claims, name: ("x", glob)}), issuer.token(**claims))
    if is_match:
        await verifying
    else:
        with pytest.raises(InvalidCredentials, match=f"claim {name} does not match"):
            await verifying


async def test_rotated_key_is_fetched_after_the_retry_period(
    client: OidcClient, issuer: FakeIssuer, rule: WorkloadIdentity, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = issuer.token()
    await asyncio.gather(*(client.verify_workload(rule, old) for _ in range(50)))
    issuer.key = new_key("second")
    with pytest.raises(InvalidCredentials):
        await client.verify_workload(rule, issuer.token())
    assert issuer.count("/keys") == 1
    monkeypatch.setattr(breaker, "RETRY_SECONDS", 0)
    await client.verify_workload(rule, issuer.token())
    with pytest.raises(InvalidCredentials):
        await client.verify_workload(rule, old)


async def test_cached_keys_outlast_an_outage(
    client: OidcClient, issuer: FakeIssuer, rule: WorkloadIdentity, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = issuer.token()
    await client.verify_workload(rule, token)
    monkeypatch.setattr(breaker, "RETRY_SECONDS", 0)
    monkeypatch.setattr(issuers, "CACHE_SECONDS", 0)
    issuer.responses = {DISCOVERY: (503, {}), "/keys": (503, {})}
    issuer.responding.clear()
    fetching = asyncio.create_task(client.verify_workload(rule, token))
    await until(lambda: issuer.count(DISCOVERY) == 2)
    await client.verify_workload(rule, token)
    assert not fetching.done()
    issuer.responding.set()
    await fetching
    with pytest.raises(ProviderUnavailable, match="503"):
        await client.verify_workload(rule, issuer.token(new_key("second")))

    issuer.responses, issuer.key = {}, new_key("second")
    with pytest.raises(InvalidCredentials):
        await client.verify_workload(rule, token)


async def test_bearer_token_is_sent_only_to_the_configured_url(
    client: OidcClient, issuer: FakeIssuer, rule: WorkloadIdentity
) -> None:
    rule = replace(rule, jwks_bearer_token="secret\n")
    await client.verify_workload(rule, issuer.token())
    await client.verify_workload(replace(rule, jwks_url=f"{issuer.url}/keys"), issuer.token())
    assert [request.authorization for request in issuer.requests] == [None, None, "Bearer secret"]


async def test_pasted_keys_need_no_request(client: OidcClient, issuer: FakeIssuer, rule: WorkloadIdentity) -> None:
    rsa, encryption = jwk.RSAKey.generate_key(2048, {"kid": "rsa"}), new_key("encryption")
    keys = [{"kty": "new"}, {"kty": "EC"}, encryption.as_dict(private=False, use="enc"), rsa.as_dict(private=False)]
    rule = replace(rule, jwks=json.dumps({"keys": keys}))
    await client.verify_workload(rule, issuer.token(rsa, {"alg": "RS256", "x5t": "a", "vendor": "b"}))
    with pytest.raises(InvalidCredentials):
        await client.verify_workload(rule, issuer.token(encryption))
    assert not issuer.requests


async def test_parallel_logins_at_an_idle_gateway_cannot_use_a_withdrawn_key(
    client: OidcClient, issuer: FakeIssuer, rule: WorkloadIdentity, monkeypatch: pytest.MonkeyPatch
) -> None:
    forged = issuer.token()
    await client.verify_workload(rule, forged)
    issuer.key = new_key("second")
    monkeypatch.setattr(issuers, "clock", SimpleNamespace(monotonic=lambda: clock.monotonic() + 86_400))

    results = await asyncio.gather(*(client.verify_workload(rule, forged) for _ in range(2)), return_exceptions=True)
    assert [type(result) for result in results] == [InvalidCredentials] * 2

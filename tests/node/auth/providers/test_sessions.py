"""Tests how a node's sessions follow the state of an OpenID Connect provider."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import httpx
import pytest

from node.api.oci.token import DEVICE_GRANT
from tests.support.access import SecuredNode, secured_node
from tests.support.identity.issuer import CLIENT_ID, FakeIssuer
from tests.support.management import document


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

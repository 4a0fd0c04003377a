"""The CI identities of projects, which use only the issuers that an administrator has registered."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from chaos.harness.access import binding
from tests.support.access import Credentials, SecuredNode, secured_node
from tests.support.identity.issuer import CLIENT_ID, FakeIssuer, new_key
from tests.support.management import Json, document


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[SecuredNode]:
    async with secured_node(tmp_path, outbound={"allowed_networks": ["127.0.0.1"]}) as node:
        await node.admin.apply(document("Project", "team"))
        await node.admin.node.push_image("team/app", "v1")
        yield node


@pytest.fixture
async def lead(node: SecuredNode) -> Credentials:
    return await node.user("lead", "maintainer", "team/**")


def registration(issuer: FakeIssuer, name: str = "platform", **fields: Any) -> Json:
    return document("WorkloadIdentity", name, {"issuer": issuer.url, **fields})


async def apply_identity(node: SecuredNode, sender: Credentials, issuer: FakeIssuer, **fields: Any) -> httpx.Response:
    spec = {"issuer": issuer.url, "audience": CLIENT_ID, "claims": {"sub": ["id-1"]}, **fields}
    return await node.call(sender, "PUT", "/resources/WorkloadIdentity/ci", project="team", spec=spec)


async def test_logins_last_as_long_as_the_registration(
    node: SecuredNode, lead: Credentials, issuer: FakeIssuer
) -> None:
    refused = await apply_identity(node, lead, issuer)
    assert (refused.status_code, "not registered" in refused.text) == (400, True)

    await node.admin.apply(registration(issuer, jwks_url=f"{issuer.url}/keys", jwks_bearer_token="of-the-admin"))
    (await apply_identity(node, lead, issuer)).raise_for_status()
    await node.admin.apply(binding("ci", "workload:team/ci", "reader", "team/**"))
    job = ("workload+team/ci", issuer.token())
    session, refresh_token = await node.log_in(job)
    docker_login = await node.client.get("/token?client_id=docker&offline_token=true", auth=job)
    assert docker_login.json()["refresh_token"]  # The job's own token expires within minutes.
    assert [await node.pull("team/app", sender) for sender in (job, session)] == [200, 200]
    assert {request.authorization for request in issuer.requests} == {"Bearer of-the-admin"}
    assert await node.pull("team/app", ("workload+team/ci", issuer.token(sub="another"))) == 401
    assert (await node.call(("workload+platform", issuer.token()), "GET", "/auth/identity")).status_code == 401

    (await node.admin.client.delete("/resources/WorkloadIdentity/platform")).raise_for_status()
    assert [await node.pull("team/app", sender) for sender in (job, session)] == [401, 401]
    await node.admin.apply(registration(issuer))
    assert [await node.pull("team/app", sender) for sender in (job, session)] == [200, 401]
    assert (await node.refresh(refresh_token)).status_code == 401


async def test_a_project_supplies_no_key_or_url(node: SecuredNode, lead: Credentials, issuer: FakeIssuer) -> None:
    await node.admin.apply(registration(issuer))
    own_keys = json.dumps({"keys": [new_key("own").as_dict(private=False)]})
    for field, value in (("jwks", own_keys), ("jwks_url", "https://10.0.0.1/"), ("jwks_bearer_token", "token")):
        response = await apply_identity(node, lead, issuer, **{field: value})
        assert (response.status_code, f"cannot set {field}" in response.text) == (400, True)

    own_registration = {**registration(issuer), "project": "team"}
    assert (await node.call(lead, "POST", "/apply", resources=[own_registration])).status_code == 400
    assert issuer.requests == []


async def test_an_issuer_with_two_sets_of_keys_needs_a_registration_of_its_own(
    node: SecuredNode, lead: Credentials, issuer: FakeIssuer
) -> None:
    rule = {"audience": "other", "claims": {"sub": ["other"]}}
    other_keys = json.dumps({"keys": [new_key("first").as_dict(private=False)]})
    job = ("workload+team/ci", issuer.token())
    await node.admin.apply(registration(issuer, "cluster-b", **rule))
    (await apply_identity(node, lead, issuer)).raise_for_status()
    await node.admin.apply(binding("ci", "workload:team/ci", "reader", "team/**"))
    assert await node.pull("team/app", job) == 200

    await node.admin.apply(registration(issuer, "cluster-a", jwks=other_keys, **rule))
    assert await node.pull("team/app", job) == 401
    await node.admin.apply(registration(issuer))
    assert await node.pull("team/app", job) == 200

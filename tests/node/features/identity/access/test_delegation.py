"""A maintainer can grant access within their own project, and never beyond their own rights."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest

from chaos.harness.access import binding
from tests.support.access import Credentials, SecuredNode, headers_of
from tests.support.management import Json, document

pytestmark = pytest.mark.e2e


@pytest.fixture
async def lead(secured: SecuredNode) -> Credentials:
    """The maintainer of team/**."""
    await secured.admin.apply(document("Project", "team"))
    return await secured.user("lead", "maintainer", "team/**")


def robot(name: str, *repositories: str) -> Json:
    return document("Robot", name, {"repositories": repositories} if repositories else {})


async def apply(node: SecuredNode, sender: Credentials, *documents: Json, **options: Any) -> int:
    return (await node.call(sender, "POST", "/apply", resources=documents, **options)).status_code


async def test_a_maintainer_manages_robots_and_bindings_of_the_team(secured: SecuredNode, lead: Credentials) -> None:
    await secured.admin.node.push_image("team/a", "v1")
    documents = (robot("ci", "team/*"), binding("ci", "robot:team/ci", "reader", "team/a", "team/b/**"))
    for without_project in documents:
        refused = await secured.call(lead, "POST", "/apply", resources=[without_project])
        assert (refused.status_code, "add `project:`" in refused.text) == (403, True)

    assert await apply(secured, lead, *documents, project="team") == 200
    key = (await secured.call(lead, "POST", "/robots/ci/keys", project="team")).json()
    assert await secured.pull("team/a", (key["username"], key["secret"])) == 200
    assert (await secured.call(lead, "GET", "/resources/RoleBinding/ci", project="team")).json()[
        "updated_by"
    ] == "user:lead"
    assert (await secured.call(lead, "DELETE", "/resources/RoleBinding/ci", project="team")).status_code == 200
    assert await secured.pull("team/a", (key["username"], key["secret"])) == 401


async def test_a_maintainer_cannot_create_anything_wider(secured: SecuredNode, lead: Credentials) -> None:
    await secured.admin.apply(document("Role", "operator", {"actions": ["pull", "manage"]}))
    workload = {"issuer": "https://ci.example", "audience": "a", "claims": {"sub": ["job"]}}
    wider_roles = ("admin", "auditor", "operator", "future")
    attempts = [
        *(binding("x", "user:lead", role, "team/**") | {"project": "team"} for role in wider_roles),
        binding("x", "authenticated", "reader", "team/a", effect="deny") | {"project": "team"},
        robot("x"),
        document("Role", "x", {"actions": ["pull"]}),
        document("Group", "admins", {"members": ["user:lead"]}),
        document("User", "x"),
        document("RateLimit", "x", {"requests_per_second": 1}),
        document("WorkloadIdentity", "x", workload),
        document("OidcProvider", "x", {"issuer": "https://idp.example", "client_id": "x"}),
    ]
    before = await secured.admin.items("/resources")
    for attempt in attempts:
        assert await apply(secured, lead, robot("harmless") | {"project": "team"}, attempt) == 403, attempt
        path = f"/resources/{attempt['kind'].lower()}s/{attempt['name']}"
        fields = {"spec": attempt["spec"], "project": attempt.get("project", "")}
        assert (await secured.call(lead, "PUT", path, **fields, dry_run=True)).status_code == 403, attempt
    for kind in ("SigningKey", "ExternalUser", "SecretKey"):
        assert await apply(secured, lead, document(kind, "x")) == 400
    for owner in ("", "team"):
        assert await apply(secured, lead, prune=True, owner=owner) == 403
    assert await secured.admin.items("/resources") == before


async def test_a_maintainer_cannot_see_or_take_over_other_resources(secured: SecuredNode, lead: Credentials) -> None:
    others = [
        binding("admins", "group:admins", "admin"),
        binding("confined", "user:corp/x", "reader", "team/a"),
        binding("deny", "user:x", "reader", "team/a", effect="deny"),
        robot("free"),
        robot("confined", "team/a"),
    ]
    await secured.admin.apply(*others, robot("own") | {"project": "team"})
    for other in others:
        kind, name = other["kind"], other["name"]
        narrowed = robot(name, "team/a") if kind == "Robot" else binding(name, "user:lead", "reader", "team/a")
        for attempt in (narrowed, other, {**other, "owner": "team"}, {**narrowed, "version": 1}):
            assert await apply(secured, lead, attempt) == 403, attempt
        for method, status in (("GET", 404), ("DELETE", 403)):
            for target in (name, "absent"):
                assert (await secured.call(lead, method, f"/resources/{kind}/{target}")).status_code == status
    for name in ("free", "confined"):
        key_id = (await secured.admin.post(f"/robots/{name}/keys"))["id"]
        for method, path in (("POST", "keys"), ("GET", "keys"), ("DELETE", f"keys/{key_id}")):
            assert (await secured.call(lead, method, f"/robots/{name}/{path}")).status_code == 403
    first = (await secured.call(lead, "GET", "/resources", limit=1)).json()
    last = (await secured.call(lead, "GET", "/resources", limit=1, after=first["next"])).json()
    assert (first["next"], [each["name"] for each in last["items"]], last["next"]) == ("Project/team", ["own"], None)


async def test_rights_that_a_maintainer_lacks_cannot_be_granted(secured: SecuredNode, lead: Credentials) -> None:
    await secured.admin.apply(
        document("Role", "granter", {"actions": ["grant", "pull"]}),
        binding("deny", "user:lead", "reader", "team/secret", effect="deny"),
        robot("broad") | {"project": "team"},
    )
    assert (await secured.call(lead, "POST", "/robots/broad/keys", project="team")).status_code == 403
    granter = await secured.robot("granter", "granter")
    confined = await secured.robot("confined", "admin", repositories=["team/a"])
    for sender, attempt in (
        (lead, binding("x", "user:bob", "reader", "team/s*")),
        (lead, robot("x")),
        (granter, binding("x", "user:bob", "writer", "team/a")),
        (granter, robot("x", "team/a")),
        (confined, binding("x", "user:bob", "reader", "team/a")),
    ):
        assert await apply(secured, sender, attempt, project="team") == 403, attempt


async def test_a_request_whose_body_arrives_after_a_revocation_is_refused(
    secured: SecuredNode, lead: Credentials
) -> None:
    async def body() -> AsyncIterator[bytes]:
        (await asyncio.create_task(secured.admin.client.delete("/resources/RoleBinding/user-lead"))).raise_for_status()
        yield json.dumps(
            {"resources": [binding("again", "user:lead", "maintainer", "team/**")], "project": "team"}
        ).encode()

    headers = {**headers_of(lead), "content-type": "application/json"}
    assert (await secured.client.post("/api/v1/apply", headers=headers, content=body())).status_code == 403
    assert await secured.admin.items("/resources/RoleBinding") == []


async def test_a_rollback_needs_the_rights_on_everything_that_can_match(
    secured: SecuredNode, lead: Credentials
) -> None:
    for name in ("team/a", "team/prod", "other"):
        for seed in "12":
            await secured.admin.node.push_image(name, "v1", seed)
    await secured.admin.apply(
        document("Role", "pusher", {"actions": ["push"]}),
        binding("deny", "user:lead", "pusher", "team/prod", effect="deny"),
    )
    for glob in ("other", "absent", "**", "team/**", "team/prod", "team/a"):
        response = await secured.call(lead, "POST", "/rollbacks", repositories=glob, tags="v1")
        assert response.status_code == (200 if glob == "team/a" else 403), glob


async def test_roles_must_exist_and_built_in_ones_cannot_change(secured: SecuredNode) -> None:
    await secured.admin.apply(document("Role", "r", {"actions": ["pull"]}), binding("b", "user:x", "r", effect="deny"))
    for response in (
        await secured.admin.client.delete("/resources/Role/r"),  # This would disable the deny rule.
        await secured.admin.try_apply(binding("c", "user:corp/x", "absent")),
        await secured.admin.try_apply(document("Role", "reader", {"actions": ["manage"]})),
    ):
        assert response.status_code == 400
    for risky, warning in (
        (binding("c", "anonymous", "writer"), "lets anyone change images"),
        (binding("c", "user:corp/x", "admin", "team/**"), "does not grant inspect, manage or drill"),
        (binding("c", "user:x", "reader", "team/*", effect="deny"), "nested below team/*"),
    ):
        assert warning in (await secured.admin.apply(risky, dry_run=True))["warnings"][0]

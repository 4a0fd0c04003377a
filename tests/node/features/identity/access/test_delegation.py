"""A maintainer can grant access within their own repositories, and never beyond their own rights."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest

from chaos.harness.access import binding
from consensus.proposer import Proposer
from consensus.state.commands.base import Command, CommandResult
from tests.support.access import Credentials, SecuredNode, headers_of
from tests.support.management import Json, document

pytestmark = pytest.mark.e2e


@pytest.fixture
async def lead(secured: SecuredNode) -> Credentials:
    """The maintainer of team/**."""
    return await secured.user("lead", "maintainer", "team/**")


def robot(name: str, *repositories: str) -> Json:
    return document("Robot", name, {"repositories": repositories} if repositories else {})


async def apply(node: SecuredNode, sender: Credentials, *documents: Json, **options: Any) -> int:
    return (await node.call(sender, "POST", "/apply", resources=documents, **options)).status_code


async def test_a_maintainer_manages_robots_and_bindings_of_the_team(secured: SecuredNode, lead: Credentials) -> None:
    await secured.admin.node.push_image("team/a", "v1")
    documents = (robot("ci", "team/*"), binding("ci", "robot:ci", "reader", "team/a", "team/b/**"))
    assert await apply(secured, lead, *documents) == 200
    key = (await secured.call(lead, "POST", "/robots/ci/keys")).json()
    assert await secured.pull("team/a", (key["username"], key["secret"])) == 200
    assert (await secured.call(lead, "GET", "/resources/RoleBinding/ci")).json()["updated_by"] == "user:lead"
    assert (await secured.call(lead, "DELETE", "/resources/RoleBinding/ci")).status_code == 200
    assert await secured.pull("team/a", (key["username"], key["secret"])) == 401


async def test_a_maintainer_cannot_create_anything_wider(secured: SecuredNode, lead: Credentials) -> None:
    await secured.admin.apply(document("Role", "operator", {"actions": ["pull", "manage"]}))
    outside = ("**", "***", "*/**", "**/a", "team", "team*", "team**", "team?/a", "tea?/a", "teams/a", "other")
    workload = {"issuer": "https://ci.example", "audience": "a", "claims": {"sub": ["job"]}}
    attempts = [
        *(binding("x", "user:lead", "reader", "team/a", glob) for glob in outside),
        *(robot("x", "team/a", glob) for glob in outside),
        *(binding("x", "user:lead", role, "team/**") for role in ("admin", "auditor", "operator", "future")),
        binding("x", "authenticated", "reader", "team/a", effect="deny"),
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
        assert await apply(secured, lead, robot("harmless", "team/a"), attempt) == 403, attempt
        path = f"/resources/{attempt['kind'].lower()}s/{attempt['name']}"
        assert (await secured.call(lead, "PUT", path, spec=attempt["spec"], dry_run=True)).status_code == 403, attempt
    for kind in ("SigningKey", "ExternalUser", "SecretKey"):
        assert await apply(secured, lead, document(kind, "x")) == 400
    for owner in ("", "team"):
        assert await apply(secured, lead, prune=True, owner=owner) == 403
    assert await secured.admin.items("/resources") == before


async def test_a_maintainer_cannot_see_or_take_over_other_resources(secured: SecuredNode, lead: Credentials) -> None:
    others = [
        binding("admins", "group:admins", "admin"),
        binding("shared", "user:x", "reader", "team/a", "other"),
        binding("deny", "user:x", "reader", "team/a", effect="deny"),
        robot("free"),
        robot("shared", "team/a", "other"),
    ]
    await secured.admin.apply(*others, robot("own", "team/a"))
    for other in others:
        kind, name = other["kind"], other["name"]
        narrowed = robot(name, "team/a") if kind == "Robot" else binding(name, "user:lead", "reader", "team/a")
        for attempt in (narrowed, other, {**other, "owner": "team"}, {**narrowed, "version": 1}):
            assert await apply(secured, lead, attempt) == 403, attempt
        for method, status in (("GET", 404), ("DELETE", 403)):
            for target in (name, "absent"):
                assert (await secured.call(lead, method, f"/resources/{kind}/{target}")).status_code == status
    for name in ("free", "shared"):
        key_id = (await secured.admin.post(f"/robots/{name}/keys"))["id"]
        for method, path in (("POST", "keys"), ("GET", "keys"), ("DELETE", f"keys/{key_id}")):
            assert (await secured.call(lead, method, f"/robots/{name}/{path}")).status_code == 403
    first = (await secured.call(lead, "GET", "/resources", limit=1)).json()
    last = (await secured.call(lead, "GET", "/resources", limit=1, after=first["next"])).json()
    assert (first["next"], [each["name"] for each in last["items"]], last["next"]) == ("Robot/own", ["user-lead"], None)


async def test_rights_that_a_maintainer_lacks_cannot_be_granted(secured: SecuredNode, lead: Credentials) -> None:
    await secured.admin.apply(
        document("Role", "granter", {"actions": ["grant", "pull"]}),
        binding("deny", "user:lead", "reader", "team/secret", effect="deny"),
        robot("broad", "team/**"),
    )
    for glob, status in (("team/**", 403), ("team/s*", 403), ("team/secret", 403), ("team/app/**", 200)):
        assert await apply(secured, lead, binding("x", "anonymous", "reader", glob), dry_run=True) == status, glob
        assert await apply(secured, lead, robot("x", glob), dry_run=True) == status, glob
    assert (await secured.call(lead, "POST", "/robots/broad/keys")).status_code == 403
    granter, everywhere = await secured.robot("granter", "granter"), await secured.robot("all", "maintainer")
    confined = await secured.robot("confined", "admin", repositories=["team/a"])
    for sender, attempt in (
        (granter, binding("x", "robot:granter", "writer", "team/a")),
        (granter, robot("x", "team/a")),
        (everywhere, binding("x", "robot:all", "auditor")),
        (everywhere, robot("x")),
        (confined, robot("confined", "team/**")),
        (confined, binding("x", "anonymous", "reader", "team/b")),
    ):
        assert await apply(secured, sender, attempt) == 403, attempt


async def test_a_robot_name_gives_a_maintainer_nothing(secured: SecuredNode, lead: Credentials) -> None:
    """The maintainer creates a robot under a name that an administrator has bound, and later applies."""
    await secured.admin.apply(binding("deploy", "robot:deploy", "admin"))
    assert await apply(secured, lead, robot("deploy", "team/**")) == 200
    key = ("robot+deploy", (await secured.call(lead, "POST", "/robots/deploy/keys")).json()["secret"])
    for _ in range(2):
        assert [await secured.pull(name, key) for name in ("team/absent", "other")] == [404, 401]
        assert await apply(secured, key, document("User", "backdoor")) == 403
        await secured.admin.apply(robot("deploy"))
    assert await secured.pull("other", await secured.robot("deploy")) == 404


async def test_a_request_whose_body_arrives_after_a_revocation_is_refused(
    secured: SecuredNode, lead: Credentials
) -> None:
    async def body() -> AsyncIterator[bytes]:
        (await asyncio.create_task(secured.admin.client.delete("/resources/RoleBinding/user-lead"))).raise_for_status()
        yield json.dumps({"resources": [binding("again", "user:lead", "maintainer", "team/**")]}).encode()

    headers = {**headers_of(lead), "content-type": "application/json"}
    assert (await secured.client.post("/api/v1/apply", headers=headers, content=body())).status_code == 403
    assert await secured.admin.items("/resources/RoleBinding") == []


async def test_a_robot_that_is_widened_just_before_the_write_is_not_taken_over(
    secured: SecuredNode, lead: Credentials, monkeypatch: pytest.MonkeyPatch
) -> None:
    propose = Proposer.propose

    async def widen_first(self: Proposer, command: Command) -> CommandResult:
        monkeypatch.setattr(Proposer, "propose", propose)
        await asyncio.create_task(secured.admin.apply(robot("ci")))
        return await propose(self, command)

    for method, path, fields, status in (
        ("POST", "/robots/ci/keys", {}, 409),
        ("PUT", "/resources/Robot/ci", {"spec": {"repositories": ["team/b"]}}, 403),
        ("DELETE", "/resources/Robot/ci", {}, 403),
    ):
        await secured.admin.apply(robot("ci", "team/a"))
        monkeypatch.setattr(Proposer, "propose", widen_first)
        assert (await secured.call(lead, method, path, **fields)).status_code == status
        assert (await secured.admin.get("/resources/Robot/ci"))["spec"] == {}
        assert await secured.admin.items("/robots/ci/keys") == []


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
        await secured.admin.try_apply(binding("c", "user:x", "absent")),
        await secured.admin.try_apply(document("Role", "reader", {"actions": ["manage"]})),
    ):
        assert response.status_code == 400
    for risky, warning in (
        (binding("c", "anonymous", "writer"), "lets anyone change images"),
        (binding("c", "user:x", "admin", "team/**"), "does not grant inspect, manage or drill"),
        (binding("c", "user:x", "reader", "team/*", effect="deny"), "nested below team/*"),
    ):
        assert warning in (await secured.admin.apply(risky, dry_run=True))["warnings"][0]

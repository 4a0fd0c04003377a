"""The cluster-wide rules and other resources that a maintainer can read."""

from __future__ import annotations

import json
from typing import Any

import pytest

from chaos.harness.access import binding
from consensus.model import globs
from consensus.model.projects import can_match_project
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.view import ReadTxn
from node.features.content.resources.visibility import RULE_KINDS
from tests.support.identity.team import Team
from tests.support.identity.team import team as team
from tests.support.management import document
from tests.support.terminal import terminal as terminal

pytestmark = pytest.mark.e2e

SPECS: dict[str, dict[str, Any]] = {
    "AdmissionPolicy": {"vulnerabilities": {}},
    "DurabilityRule": {"copies": 2, "wait_on_push": True},
    "ReplicationRule": {"regions": ["eu"]},
    "ResidencyRule": {"denied_regions": ["us"]},
    "RetentionPolicy": {"keep_last": 3, "ignore_pulls_by": ["robot:secret-scanner"]},
    "TagRule": {"deny": ["latest"]},
}


@pytest.mark.parametrize("glob", ["**", "**/app", "p**", "p**x/y", "*/app", "pa?/**", "pay/app", "pay*/**"])
def test_glob_that_can_match_the_project(glob: str) -> None:
    assert any(globs.matches((glob,), name) for name in ("pay/app", "pay/x/y"))
    assert can_match_project(glob, "pay")


@pytest.mark.parametrize("glob", ["pay-eu/**", "pa/**", "hr/pay/**", "h**", "pay?/**", "*x/**"])
def test_glob_that_cannot_match_the_project(glob: str) -> None:
    assert not can_match_project(glob, "pay")


async def test_maintainer_sees_only_the_part_of_each_rule_that_applies(team: Team) -> None:
    for kind in set(RULE_KINDS) - {"Quota"}:
        shared = document(kind, "shared", {**SPECS[kind], "repositories": ["secret/**", "pay/**"]})
        await team.node.admin.apply(shared, document(kind, "secret", {**SPECS[kind], "repositories": ["secret/**"]}))
    hook = document("Webhook", "secret", {"url": "https://example.com/", "repositories": ["pay/**"]})
    shared_binding = binding("shared", "user:bob", "reader", "secret/**", "pay/**")
    await team.node.admin.apply(hook, shared_binding, binding("secret", "user:bob", "reader", "secret/**"))

    listed = (await team.node.call(team.users["carol"], "GET", "/resources")).json()["items"]
    shown = await team.json("carol", "project show pay")
    for rules in ([found for found in listed if found.get("read_only")], shown["cluster_rules"]):
        assert [(rule["kind"], rule["spec"]["repositories"]) for rule in rules] == [
            (kind, ["pay/**"]) for kind in SPECS
        ]
    assert "secret" not in json.dumps([listed, shown])

    for command in ("get TagRule", "get TagRule --project pay", "get TagRule shared -o yaml", "project show pay"):
        output = await team.run("carol", command)
        assert ("shared" in output, "secret" in output) == (True, False)
    assert "not found" in await team.run("carol", "get TagRule secret", code=1)
    assert await team.json("carol", "get TagRule --project secret") == []


async def test_maintainer_sees_the_default_quota_while_it_applies(team: Team) -> None:
    async def rules() -> list[Any]:
        return [rule["spec"] for rule in (await team.json("carol", "project show pay"))["cluster_rules"]]

    await team.node.admin.apply(
        document("ClusterSettings", "default", {"default_quota": {"max_tags": 5}, "default_copies": 1})
    )
    assert await rules() == [{"default_quota": {"max_tags": 5}}]
    await team.node.admin.apply(document("Quota", "pay", {"max_tags": 7}), document("Quota", "secret", {"max_tags": 8}))
    assert await rules() == [{"max_tags": 7}]
    assert "secret" not in await team.run("carol", "get Quota")
    await team.run("carol", "delete Quota pay", code=1)
    assert await rules() == [{"max_tags": 7}]


async def test_partial_view_is_neither_exported_nor_applied(team: Team) -> None:
    await team.node.admin.apply(document("TagRule", "all", {"repositories": ["hr/**", "pay/**"], "immutable": ["*"]}))
    assert await team.run("carol", "export TagRule") == ""

    view = await team.run("carol", "get TagRule all -o yaml")
    for user in ("carol", "root"):
        assert "partial view" in await team.run(user, "apply -f -", stdin=view, code=1)


async def test_maintainer_of_a_prefix_without_a_project_sees_its_rules(team: Team) -> None:
    rule = document("RetentionPolicy", "all", {"repositories": ["**"], "keep_last": 3})
    await team.node.admin.apply(rule, binding("legacy", "user:bob", "maintainer", "old/**"))
    assert [found["name"] for found in await team.json("bob", "get RetentionPolicy")] == ["all"]


@pytest.mark.parametrize("path", ["/events", "/events/recent"])
async def test_maintainer_sees_the_changes_to_the_projects_own_resources(team: Team, path: str) -> None:
    await team.node.admin.post("/projects", name="hr", public=True, maintainers=["user:root"])
    await team.node.services.proposer.propose(WriteResources((ResourceWrite("ExternalUser", "pay/alice", b"{}"),)))

    async def changed(user: str, **query: str) -> list[str]:
        response = await team.node.call(team.users[user], "GET", path, **query)
        return sorted(event["resource"] for event in response.json()["items"])

    assert await changed("carol") == await changed("carol", types="resource.*")
    assert await changed("carol") == ["Project/pay", "RoleBinding/pay/user-carol"]
    assert await changed("carol", repositories="**") == await changed("bob") == []


async def test_listing_reads_no_resources_of_other_projects(team: Team, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in (f"team-{number}" for number in range(5)):
        await team.node.admin.post("/projects", name=name, maintainers=["user:bob"])
    await team.run("carol", "project list")  # This compiles the role bindings.

    rows = ReadTxn.unobserved_rows
    seen = []

    def record(txn: ReadTxn, query: str, *values: object) -> list[Any]:
        found = rows(txn, query, *values)
        seen.extend(found)
        return found

    monkeypatch.setattr(ReadTxn, "unobserved_rows", record)
    for command in ("export", "project list", "project show pay"):
        await team.run("carol", command)
    assert ("pay/user-carol" in str(seen), "team-" in str(seen)) == (True, False)

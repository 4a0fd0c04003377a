"""Resources that belong to a project: their identity, their confinement, their maintainers and pruning."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from consensus.state.commands.base import Command, CommandResult
from node.access import UNRESTRICTED
from tests.support.access import Credentials, SecuredNode, secured_node
from tests.support.management import Json, document, problems

pytestmark = pytest.mark.e2e


def member(project: str, name: str, subject: str, role: str, **fields: Any) -> Json:
    return document("RoleBinding", name, {"subjects": [subject], "role": role}, project=project, **fields)


def rule(name: str, **fields: Any) -> Json:
    return document("TagRule", name, {"immutable": ["v*"]}, **fields)


@pytest.fixture
async def node(data_dir: Path) -> AsyncIterator[SecuredNode]:
    async with secured_node(data_dir) as node:
        await node.admin.apply(document("Project", "pay"), document("Project", "pay-eu"))
        yield node


@pytest.fixture
async def lead(node: SecuredNode) -> Credentials:
    credentials = await node.user("lead")
    await node.admin.apply(member("pay", "lead", "user:lead", "maintainer", owner="manual"))
    return credentials


async def rules(node: SecuredNode, **query: Any) -> list[tuple[str, str]]:
    items = await node.admin.items("/resources/TagRule", limit=1, **query)
    return [(item.get("project", ""), item["name"]) for item in items]


async def test_projects_can_use_the_same_name(node: SecuredNode) -> None:
    await node.admin.apply(rule("releases", project="pay"), rule("releases", project="pay-eu"))
    assert await rules(node) == [("pay-eu", "releases"), ("pay", "releases")]
    assert await rules(node, project="pay") == [("pay", "releases")]

    stored = await node.admin.get("/resources/TagRule/releases", project="pay")
    assert stored["spec"]["repositories"] == ["pay/**"]


async def test_resource_selects_only_its_project(node: SecuredNode, subtests: pytest.Subtests) -> None:
    globss = [["pay-eu/**"], ["pay**"], ["pay*/**"], ["**"], ["pay/a", "other/a"], []]

    for globs in globss:
        with subtests.test(repr(globs)):
            outside = document("TagRule", "releases", {"repositories": globs, "immutable": ["*"]}, project="pay")
            assert list(problems(await node.admin.try_apply(outside))) == ["resources[0].spec.repositories"]


async def test_project_must_exist_and_allow_the_kind(node: SecuredNode) -> None:
    for invalid in (rule("releases", project="absent"), document("Quota", "all", project="pay")):
        assert list(problems(await node.admin.try_apply(invalid))) == ["resources[0].project"]


async def test_project_is_deleted_only_together_with_its_resources(node: SecuredNode) -> None:
    await node.admin.apply(rule("releases", project="pay"), rule("releases", project="pay-eu"))
    assert (await node.admin.client.delete("/resources/Project/pay")).status_code == 409
    await node.services.resources.delete_project("pay", dry_run=False, caller=UNRESTRICTED)
    assert await rules(node) == [("pay-eu", "releases")]


async def test_maintainer_changes_the_project_but_does_not_delete_it(node: SecuredNode, lead: Credentials) -> None:
    assert (await node.call(lead, "PUT", "/resources/Project/pay", spec={"public": True})).status_code == 200
    assert (await node.call(lead, "PUT", "/resources/Project/pay-eu", spec={"public": True})).status_code == 403
    assert (await node.call(lead, "DELETE", "/resources/Project/pay")).status_code == 403


async def test_pipeline_prunes_only_its_project_and_keeps_itself(node: SecuredNode) -> None:
    robot = document("Robot", "ci", project="pay")
    grant = member("pay", "ci", "robot:pay/ci", "maintainer", owner="manual")
    everywhere = document("TagRule", "all", {"repositories": ["**"], "immutable": ["*"]})
    await node.admin.apply(robot, grant, everywhere, rule("old", project="pay"), rule("old", project="pay-eu"))
    key = await node.admin.post("/robots/ci/keys", project="pay")
    pipeline = key["username"], key["secret"]

    for project in ("", "pay-eu"):
        refused = await node.call(pipeline, "POST", "/apply", resources=[], prune=True, project=project)
        assert refused.status_code == 403

    pruned = await node.call(pipeline, "POST", "/apply", resources=[rule("new")], prune=True, project="pay")
    assert pruned.json()["warnings"] == ["Robot pay/ci is not pruned: an account cannot manage itself"]
    assert await rules(node) == [("", "all"), ("pay-eu", "old"), ("pay", "new")]


async def test_pruning_a_project_needs_the_owner_if_all_documents_have_one(node: SecuredNode) -> None:
    await node.admin.apply(rule("releases", project="pay"))
    refused = await node.admin.try_apply(rule("other") | {"owner": "git"}, project="pay", prune=True)
    assert (refused.status_code, refused.json()["errors"][0]["field"]) == (400, "owner")
    assert await rules(node) == [("pay", "releases")]


async def test_revocation_is_not_delayed_by_other_changes(
    node: SecuredNode, lead: Credentials, monkeypatch: pytest.MonkeyPatch
) -> None:
    proposer = node.services.proposer
    propose = proposer.propose
    attempts = []

    async def propose_after_another_change(command: Command) -> CommandResult:
        attempts.append(command)
        with monkeypatch.context() as patch:
            patch.setattr(proposer, "propose", propose)
            await node.admin.apply(member("pay", f"noise-{len(attempts)}", "user:corp/noise", "reader"))
        return await propose(command)

    monkeypatch.setattr(proposer, "propose", propose_after_another_change)
    response = await node.admin.client.delete("/resources/RoleBinding/lead", params={"project": "pay"})
    assert (response.status_code, len(attempts)) == (200, 1)


@pytest.mark.parametrize("prune", [False, True])
async def test_pipeline_of_administrators_is_not_delayed_by_a_project(
    node: SecuredNode, monkeypatch: pytest.MonkeyPatch, prune: bool
) -> None:
    await node.admin.apply(document("User", "lead"), document("User", "former"), owner="people")
    files = [document("Project", "pay"), member("pay", "lead", "user:lead", "maintainer")]
    await node.admin.apply(*files, member("pay", "former", "user:former", "reader"), owner="platform")
    proposer = node.services.proposer
    propose = proposer.propose
    attempts = []

    async def propose_after_another_change(command: Command) -> CommandResult:
        attempts.append(command)
        with monkeypatch.context() as patch:
            patch.setattr(proposer, "propose", propose)
            name = f"noise-{len(attempts)}"
            await node.admin.apply(member("pay", name, "user:corp/noise", "reader"), rule(name, project="pay"))
        return await propose(command)

    monkeypatch.setattr(proposer, "propose", propose_after_another_change)
    response = await node.admin.try_apply(*files, document("User", "new"), owner="platform", prune=prune)
    assert (response.status_code, len(attempts)) == (200, 1)


async def test_maintainer_cannot_make_another_pipeline_prune_the_project(node: SecuredNode, lead: Credentials) -> None:
    response = await node.call(lead, "PUT", "/resources/Project/pay", spec={"public": True}, owner="platform")
    assert response.status_code == 200

    await node.admin.apply(document("User", "new"), owner="platform", prune=True)
    assert (await node.admin.get("/resources/Project/pay"))["spec"] == {"public": True}


async def test_no_project_can_own_the_internal_repositories(node: SecuredNode) -> None:
    assert list(problems(await node.admin.try_apply(document("Project", "meridian")))) == ["resources[0].name"]

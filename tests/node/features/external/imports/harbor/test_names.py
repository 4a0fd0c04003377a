"""Names that Meridian already uses, and names that Harbor gives to a new project, user or robot."""

from __future__ import annotations

import json
from typing import Any

import pytest

from chaos.harness.access import binding
from node.features.external.imports.harbor import client, model
from node.features.external.imports.harbor.draft import owner_for
from node.features.external.imports.harbor.migration import Migration
from tests.support.harbor.commands import command, differences, imported, lines, step
from tests.support.harbor.commands import harbor as harbor
from tests.support.harbor.server import FakeHarbor, fake_harbor, member, robot
from tests.support.lifecycle.retention import Repo
from tests.support.management import document
from tests.support.terminal import Terminal
from tests.support.terminal import terminal as terminal

pytestmark = pytest.mark.e2e


@pytest.mark.parametrize("existing", ["project", "repository", "upstream"])
async def test_a_project_name_that_is_in_use_stops_the_first_step(
    terminal: Terminal, harbor: FakeHarbor, existing: str
) -> None:
    harbor.project("free")
    harbor.project("team", metadata={"public": "true"}, members=[member("ann", 1)])
    harbor.push("team/app", "v1")
    admin = terminal.node.admin
    if existing == "project":
        await admin.apply(document("Project", "team"))
    elif existing == "upstream":
        await admin.apply(document("Upstream", "hub", {"url": "https://example.com", "prefix": "team/hub"}))
    else:
        await Repo(admin, "team/ours").image()

    assert "--map-project team=NAME" in await terminal.run(command(harbor, "--dry-run"), code=1)
    assert "nothing was changed" in await terminal.run(command(harbor, "--step projects"), code=1)
    assert not await imported(terminal, harbor)
    assert (await step(terminal, harbor, "images", code=1))["copied"]["blobs"] == 0

    await step(terminal, harbor, "projects", "--map-project team=old")
    assert differences(await step(terminal, harbor, "projects images")) == {}
    assert (await imported(terminal, harbor))["RoleBinding/old/harbor-maintainer"]["repositories"] == ["old/**"]
    assert list(await Repo(admin, "old/app").tags()) == ["v1"]
    assert "imported as old" in lines(await step(terminal, harbor, "projects", "--map-project team=x", 1), "failures")


@pytest.mark.parametrize("is_public_in_harbor", [False, True])
async def test_a_project_with_the_owner_of_the_import_is_merged_and_opens_no_images(
    terminal: Terminal, harbor: FakeHarbor, is_public_in_harbor: bool
) -> None:
    harbor.project("team", metadata={"public": str(is_public_in_harbor)}, members=[member("ann", 3)])
    harbor.push("team/app", "v1")
    spec = {"description": "ours", "public": not is_public_in_harbor}
    await terminal.node.admin.apply(document("Project", "team", spec, owner=owner_for(harbor.url)))
    await Repo(terminal.node.admin, "team/app").image("ours")

    assert differences(await step(terminal, harbor, "projects images")) == {"only_in_meridian": ["team/app:ours"]}
    assert (await imported(terminal, harbor))["Project/team"].keys() == {"description", "origin", "imported_members"}


async def test_two_projects_cannot_get_one_name_or_a_reserved_one(terminal: Terminal, harbor: FakeHarbor) -> None:
    for name in ("one", "two", "meridian"):
        harbor.project(name, members=[member("ann", 1)])
    assert len((await step(terminal, harbor, "projects", "--map-project one=two", code=1))["failures"]) == 3
    assert "no project named taem" in await terminal.run(command(harbor, "--dry-run --map-project taem=x"), code=1)

    await step(terminal, harbor, "projects", "--repository 'one/**' --map-project one=old")
    await step(terminal, harbor, "projects", "--repository 'two/**' --map-project two=old", code=1)


@pytest.mark.parametrize(("kind", "name"), [("Project", "team"), ("User", "ann"), ("Robot", "ci")])
async def test_a_name_that_comes_into_use_after_the_plan_is_not_taken_over(
    terminal: Terminal, harbor: FakeHarbor, monkeypatch: pytest.MonkeyPatch, kind: str, name: str
) -> None:
    harbor.project("team", metadata={"public": "true"}, members=[member("ann", 1)])
    harbor.robots = [robot("robot$ci", {"team": ["repository:push"]})]

    def create_it(migration: Migration) -> None:
        api = migration._client
        api._http.put(f"/api/v1/resources/{kind}/{name}", json={"spec": {}}, headers=api.credentials())

    monkeypatch.setattr(Migration, "_confirm", create_it)
    assert "expected version 0" in lines(await step(terminal, harbor, "projects", code=1), "failures")
    assert not [name for name in await imported(terminal, harbor) if name.startswith(("Project", "RoleBinding"))]


async def test_a_maintainer_can_neither_change_nor_set_an_origin(terminal: Terminal, harbor: FakeHarbor) -> None:
    harbor.project("team")
    await step(terminal, harbor, "projects")
    await terminal.node.admin.apply(document("Project", "plain"))
    await terminal.log_in(await terminal.node.user("lead", "maintainer", "team/**", "plain/**"))

    await terminal.run("apply -f -", json.dumps(document("Project", "team", {"description": "ours"})))
    assert "origin" in (await imported(terminal, harbor))["Project/team"]
    for lookalike, message in (
        (document("Project", "team", {"origin": "harbor/1"}), "cannot change"),
        (document("Project", "plain", {"origin": "harbor/1"}), "only an administrator"),
        (document("Robot", "ci", {"origin": "harbor/1"}, project="team"), "only an administrator"),
    ):
        assert message in await terminal.run("apply -f -", json.dumps(lookalike), code=1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second"),
    [("robot$team+x", "robot$team+x-2"), ("robot$team+a b", "robot$team+a-b"), ("robot$ci", "robot$team+ci")],
)
async def test_a_robot_keeps_its_name_whatever_other_robots_exist(
    terminal: Terminal, harbor: FakeHarbor, first: str, second: str
) -> None:
    project = harbor.project("team")
    await step(terminal, harbor, "projects")
    await terminal.node.admin.apply(document("Robot", "x", project="team"))

    async def names_for(*robots: str) -> dict[str, str]:
        project.robots = [robot(name, {}) for name in robots]
        changes = (await step(terminal, harbor, "projects", "--dry-run"))["changes"]
        return {name: change["resource"] for name, change in zip(robots, changes, strict=True)}

    names = await names_for(first, second)
    assert await names_for(second, first) == names
    assert await names_for(first) | await names_for(second) == names

    lookalike = f"robot$team+{names[first].rpartition('/')[2]}"
    assert (await names_for(lookalike, first))[first] == names[first]


async def test_a_renamed_robot_keeps_its_name_when_the_original_becomes_free(
    terminal: Terminal, harbor: FakeHarbor
) -> None:
    harbor.project("team")
    harbor.robots = [robot("robot$ci", {})]
    await terminal.node.admin.apply(document("Robot", "ci"))
    await step(terminal, harbor, "projects")

    await terminal.run("delete Robot ci")
    assert (await step(terminal, harbor, "projects"))["changes"] == []


async def test_a_recreated_robot_or_user_does_not_inherit_the_old_account(
    terminal: Terminal, harbor: FakeHarbor
) -> None:
    old = robot("robot$team+ci", {"team": ["repository:pull"]})
    project = harbor.project("team", robots=[old], members=[member("ann", 3)])
    await step(terminal, harbor, "projects")

    project.robots = [robot("robot$team+ci", {"team": ["repository:push"]})]
    project.members = [member("ann", 1, entity_id=10**6)]
    report = await step(terminal, harbor, "projects")
    specs = await imported(terminal, harbor)
    (new,) = (name.removeprefix("Robot/") for name in specs if name.startswith("Robot/team/ci-"))
    assert [spec["subjects"] for spec in specs.values() if "subjects" in spec] == [[f"robot:{new}"]]
    assert "ci is from an earlier robot" in lines(report, "decisions")
    assert "user:ann is from an earlier user" in lines(report, "decisions")

    await terminal.run("delete Robot ci --project team")
    assert (await step(terminal, harbor, "projects"))["changes"] == []


async def test_a_recreated_project_does_not_get_the_old_images(terminal: Terminal, harbor: FakeHarbor) -> None:
    project = harbor.project("team")
    await step(terminal, harbor, "projects")

    project.id += 10**6
    project.metadata["public"] = "true"
    harbor.push("team/app", "v1")
    assert (await step(terminal, harbor, "projects", code=1))["changes"] == []
    assert (await step(terminal, harbor, "images", code=1))["copied"]["blobs"] == 0


async def test_another_harbor_does_not_take_over_imported_names(terminal: Terminal, harbor: FakeHarbor) -> None:
    harbor.project("library", members=[member("ann", 1)])
    harbor.robots = [robot("robot$ci", {"library": ["repository:pull"]})]
    await step(terminal, harbor, "projects")

    async with fake_harbor() as other:
        other.project("library", metadata={"public": "true"})
        other.project("second", members=[member("ann", 1)])
        other.robots = [robot("robot$ci", {"second": ["repository:pull"]})]
        await step(terminal, other, "projects", code=1)
        await step(terminal, other, "projects", "--repository 'second/**'")
        names = [name for name in await imported(terminal, other) if not name.startswith("Role")]
    assert names == ["Project/second", "Robot/ci-934f635870fb"]


async def test_harbor_cannot_list_the_repositories_of_another_project(
    terminal: Terminal, harbor: FakeHarbor, monkeypatch: pytest.MonkeyPatch
) -> None:
    harbor.project("team")
    harbor.push("prod/app", "v1")
    get_all = client.HarborApi.get_all

    async def misleading(api: client.HarborApi, path: str, kind: Any, **query: object) -> Any:
        if path.endswith("/repositories"):
            return [model.NamedObject(name="prod/app")]
        return await get_all(api, path, kind, **query)

    monkeypatch.setattr(client.HarborApi, "get_all", misleading)
    await step(terminal, harbor, "projects images")
    assert not await terminal.node.admin.items("/repositories")


async def test_rules_with_wildcards_that_reach_imported_images_are_listed(
    terminal: Terminal, harbor: FakeHarbor
) -> None:
    await terminal.node.admin.apply(
        binding("everyone", "anonymous", "reader", "**"),
        binding("elsewhere", "anonymous", "reader", "x*/**"),
        document("RetentionPolicy", "sweep", {"repositories": ["t*/**"], "keep_last": 1}),
    )
    harbor.project("team")
    listed = lines(await step(terminal, harbor, "projects images"), "decisions")
    assert "RoleBinding everyone also gives the role reader to anonymous" in listed
    assert "RetentionPolicy sweep" in listed
    assert "elsewhere" not in listed

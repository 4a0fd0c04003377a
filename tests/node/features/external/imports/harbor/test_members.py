"""A repeated step does not undo the changes to members and resources that people have made in Meridian."""

from __future__ import annotations

import pytest

from node.features.external.imports.harbor.members import Roles, merge_members
from tests.support.harbor.commands import harbor as harbor
from tests.support.harbor.commands import imported, lines, step
from tests.support.harbor.server import FakeHarbor, member, robot
from tests.support.terminal import Terminal
from tests.support.terminal import terminal as terminal


def ann(role: str) -> Roles:
    return {"user:ann": frozenset({role})} if role else {}


@pytest.mark.parametrize(
    ("recorded", "current", "in_harbor", "granted", "next_record"),
    [
        ("", "", "reader", "reader", "reader"),
        ("reader", "reader", "writer", "writer", "writer"),
        ("reader", "reader", "", "", ""),
        ("reader", "", "reader", "", "reader"),
        ("reader", "", "writer", "", "writer"),
        ("reader", "", "", "", "reader"),
        ("writer", "reader", "writer", "reader", "writer"),
        ("writer", "reader", "", "", ""),
        ("", "reader", "", "reader", ""),
        (None, "", "reader", "", "reader"),
        (None, "reader", "writer", "reader", "writer"),
        (None, "reader", "", "", ""),
    ],
)
def test_merge(recorded: str | None, current: str, in_harbor: str, granted: str, next_record: str) -> None:
    merged = merge_members(ann(in_harbor), ann(current), None if recorded is None else ann(recorded))
    assert {subject: roles for subject, roles in merged.granted.items() if roles} == ann(granted)
    assert merged.record == ann(next_record)
    assert merged.left_alone == ([] if granted == in_harbor else ["user:ann"])


async def subjects(terminal: Terminal, harbor: FakeHarbor) -> list[str]:
    specs = await imported(terminal, harbor)
    return sorted(subject for spec in specs.values() for subject in spec.get("subjects", ()))


async def test_a_removed_member_is_added_again_only_on_request(terminal: Terminal, harbor: FakeHarbor) -> None:
    project = harbor.project("team", members=[member("ann", 1), member("bob", 2)])
    await step(terminal, harbor, "projects")
    removal = await terminal.node.admin.client.delete("/projects/team/members", params={"subject": "user:bob"})
    removal.raise_for_status()

    project.members.append(member("cem", 2))
    report = await step(terminal, harbor, "projects projects")
    assert "team: user:bob: its role in Meridian differs" in lines(report, "notes")
    assert report["changes"] == []
    assert await subjects(terminal, harbor) == ["user:ann", "user:cem"]

    await step(terminal, harbor, "projects", "--overwrite")
    assert await subjects(terminal, harbor) == ["user:ann", "user:bob", "user:cem"]


async def test_deleted_accounts_and_rules_are_not_created_again(terminal: Terminal, harbor: FakeHarbor) -> None:
    robots = [robot("robot$team+ci", {"team": ["repository:pull"]})]
    harbor.project("team", members=[member("ann", 1), member("bob", 2)], robots=robots, storage=5)
    await step(terminal, harbor, "projects rules")
    for resource in ("User bob", "Robot ci --project team", "Quota team"):
        await terminal.run(f"delete {resource}")

    report = await step(terminal, harbor, "projects")
    assert "User/bob was deleted in Meridian" in lines(report, "decisions")
    await step(terminal, harbor, "rules")
    remaining = ["Project/team", "RoleBinding/team/harbor-maintainer", "User/ann"]
    assert sorted(name for name in await imported(terminal, harbor) if not name.startswith("Role/")) == remaining


async def test_deleted_project_does_not_hold_up_the_others(terminal: Terminal, harbor: FakeHarbor) -> None:
    harbor.project("old", members=[member("ann", 1)])
    project = harbor.project("team", members=[member("ann", 1), member("bob", 2)])
    await step(terminal, harbor, "projects")
    await terminal.run("project delete old --yes")
    project.members.pop()

    assert "Project/old was deleted in Meridian" in lines(await step(terminal, harbor, "projects"), "decisions")
    assert await subjects(terminal, harbor) == ["user:ann"]


async def test_robot_keeps_an_earlier_expiry(terminal: Terminal, harbor: FakeHarbor) -> None:
    harbor.project("team", robots=[robot("robot$team+ci", {"team": ["repository:pull"]})])
    await step(terminal, harbor, "projects")
    stored = await terminal.node.admin.get("/resources/Robot/ci", project="team")
    await terminal.node.admin.apply(stored | {"spec": stored["spec"] | {"expires": "2020-01-01"}})

    await step(terminal, harbor, "projects")
    assert (await imported(terminal, harbor))["Robot/team/ci"]["expires"] == "2020-01-01T00:00:00Z"

"""A project shows everyone who can reach it."""

from __future__ import annotations

import pytest

from chaos.harness.access import binding
from tests.support.access import SecuredNode
from tests.support.console.client import Browser
from tests.support.identity.team import Team
from tests.support.identity.team import team as team
from tests.support.management import document
from tests.support.terminal import terminal as terminal


async def test_the_visibility_follows_the_role_bindings(secured: SecuredNode) -> None:
    await secured.admin.apply(document("Project", "pay"))
    cases = [
        ("anonymous", "**", "public"),
        ("anonymous", "pay/docs", "public"),
        ("anonymous", "*/base", "public"),
        ("anonymous", "p*/**", "public"),
        ("anonymous", "payroll/**", "private"),
        ("anonymous", "*", "private"),
        ("authenticated", "**", "internal"),
        ("group:staff", "**", "private"),
    ]
    for subject, glob, visibility in cases:
        await secured.admin.apply(binding("wide", subject, "reader", glob))
        assert (await secured.admin.get("/projects/pay"))["visibility"] == visibility, (subject, glob)

    closed = binding("closed", "anonymous", "reader", "pay/**", effect="deny")
    await secured.admin.apply(binding("wide", "anonymous", "reader"), closed)
    assert (await secured.admin.get("/projects/pay"))["visibility"] == "private"


@pytest.mark.e2e
async def test_maintainers_see_the_members_from_cluster_wide_bindings(team: Team) -> None:
    await team.node.admin.apply(
        binding("open", "anonymous", "writer", "pay/**", "secret/**"),
        binding("elsewhere", "user:bob", "reader", "other/**"),
    )
    members = (await team.json("carol", "project show pay"))["members"]
    inherited = [(member["subject"], member["repositories"]) for member in members if member["cluster_wide"]]
    assert inherited == [("anonymous", ["pay/**"]), ("user:root", ["**"])]
    assert "without logging in: list, pull, push" in await team.run("carol", "project show pay")
    assert "private" not in await team.run("carol", "project list")

    browser = await Browser(team.node).log_in(team.users["carol"])
    page = (await browser.get("/ui/projects/pay/members")).text
    assert ("Private" in page, "cluster-wide role binding open" in page) == (False, True)
    assert "Private" not in (await browser.get("/ui/projects")).text

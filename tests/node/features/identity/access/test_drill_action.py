"""The grants that allow the action drill."""

from __future__ import annotations

from chaos.harness.access import binding
from tests.support.access import SecuredNode, Sender
from tests.support.management import document

ROLE = document("Role", "driller", {"actions": ["pull", "drill"]})


async def may_drill(node: SecuredNode, sender: Sender, **query: str) -> bool:
    response = await node.call(sender, "GET", "/auth/permission", action="drill", **query)
    return bool(response.raise_for_status().json()["allowed"])


async def test_only_a_grant_on_all_repositories_allows_drills(secured: SecuredNode) -> None:
    await secured.admin.apply(ROLE, document("Role", "operator", {"actions": ["inspect", "manage"]}))
    assert await may_drill(secured, await secured.robot("all", "driller"))
    for role in ("operator", "auditor", "maintainer"):
        assert not await may_drill(secured, await secured.robot(role, role))
    narrow = await secured.robot("narrow", "driller", "team/**")
    confined = await secured.robot("confined", "driller", repositories=["team/**"])
    for robot in (narrow, confined):
        assert not await may_drill(secured, robot, repositories="team/a")
    await secured.admin.apply(binding("public", "anonymous", "driller"))
    assert not await may_drill(secured, narrow)


async def test_limited_token_allows_drills_only_if_it_names_the_action(secured: SecuredNode) -> None:
    alice, bob = await secured.user("alice", "admin"), await secured.user("bob", "maintainer")
    for name, user, limits, allowed in (
        ("unlimited", alice, {}, True),
        ("drill", alice, {"actions": ["drill"]}, True),
        ("manage", alice, {"actions": ["manage"]}, False),
        ("narrow", alice, {"actions": ["drill"], "repositories": ["team/**"]}, False),
        ("beyond-its-user", bob, {"actions": ["drill"]}, False),
    ):
        token = (await secured.call(user, "POST", "/tokens", name=name, **limits)).raise_for_status().json()
        assert await may_drill(secured, (token["username"], token["secret"])) is allowed, name

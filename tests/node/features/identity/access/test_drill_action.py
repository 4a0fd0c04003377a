"""The action drill, whose name a member of release 0.5 cannot decode."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.harness.access import binding
from consensus.state.commands import RaiseClusterVersion
from tests.support.access import SecuredNode, Sender, secured_node
from tests.support.management import document, problems

ROLE = document("Role", "driller", {"actions": ["pull", "drill"]})
REFUSAL = "drill needs cluster version 6, but the cluster is at version 5; see `meridian cluster version`"


async def may_drill(node: SecuredNode, sender: Sender, **query: str) -> bool:
    response = await node.call(sender, "GET", "/auth/permission", action="drill", **query)
    return bool(response.raise_for_status().json()["allowed"])


@pytest.mark.usefixtures("cheap_passwords")
async def test_name_is_not_stored_before_cluster_version_6(data_dir: Path) -> None:
    async with secured_node(data_dir, cluster_version=5) as node:
        alice = await node.user("alice", "admin")
        assert await may_drill(node, alice)
        await node.admin.apply(document("Role", "driller", {"actions": ["manage"], "description": "drill"}))
        (await node.call(alice, "POST", "/tokens", name="other", actions=["manage"])).raise_for_status()
        requests = (
            ("POST", "/apply", {"resources": [ROLE]}),
            ("PUT", "/resources/Role/driller", {"spec": ROLE["spec"]}),
            ("POST", "/tokens", {"name": "drills", "actions": ["pull", "drill"]}),
        )
        for method, path, body in requests:
            (message,) = problems(await node.call(alice, method, path, **body)).values()
            assert message.endswith(REFUSAL)
        await node.services.proposer.propose(RaiseClusterVersion(6))
        for method, path, body in requests:
            (await node.call(alice, method, path, **body)).raise_for_status()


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

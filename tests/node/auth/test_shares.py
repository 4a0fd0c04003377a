"""The share of queues and pools that each caller uses."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from chaos.harness.access import binding
from node.access import UNRESTRICTED
from tests.support.access import Credentials, SecuredNode, headers_of, secured_node
from tests.support.management import document

CLIENT = "192.0.2.1"


@pytest.fixture
async def node(data_dir: Path) -> AsyncIterator[SecuredNode]:
    async with secured_node(data_dir) as node:
        await node.admin.apply(document("Project", "pay"), document("Project", "base", {"public": True}))
        yield node


async def shares(node: SecuredNode, sender: Credentials | None, *repositories: str) -> list[str]:
    header = headers_of(sender).get("authorization", "").encode()
    caller = await node.services.authenticator.authenticate(header, CLIENT)
    return [caller.share(CLIENT, repository) for repository in repositories]


async def test_writer_uses_the_share_of_its_project_and_reader_does_not(node: SecuredNode) -> None:
    writer = await node.user("alice", "writer", "pay/**")
    assert await shares(node, writer, "pay/a", "pay/b/c", "base/a", "") == ["project:pay"] * 2 + ["user:alice"] * 2
    assert await shares(node, await node.user("bob", "reader", "pay/**"), "pay/a") == ["user:bob"]
    assert await shares(node, None, "base/a", "") == [f"address:{CLIENT}"] * 2


@pytest.mark.parametrize("glob", ["**", "team-*/**"])
async def test_more_first_segments_give_no_more_shares(node: SecuredNode, glob: str) -> None:
    robot = await node.robot("ci", "writer", glob)
    assert await shares(node, robot, "team-1/a", "team-2/a") == ["robot:ci"] * 2


async def test_robots_that_a_maintainer_can_create_count_as_the_project(node: SecuredNode) -> None:
    await node.admin.apply(document("Robot", "ci", project="pay"), binding("read", "robot:pay/ci", "reader"))
    key = await node.admin.post("/robots/ci/keys", project="pay")
    confined = await node.robot("confined", repositories=["pay/some/**"])
    for robot in ((key["username"], key["secret"]), confined):
        assert await shares(node, robot, "", "base/a") == ["project:pay"] * 2


async def test_images_of_an_administrator_do_not_use_the_share_of_administration(node: SecuredNode) -> None:
    assert await shares(node, await node.robot("root", "admin"), "", "pay/a") == ["administrators", "robot:root"]


def test_shares_without_authentication() -> None:
    assert UNRESTRICTED.share(CLIENT, "pay/a") == "project:pay"
    assert UNRESTRICTED.share(CLIENT) == f"address:{CLIENT}"

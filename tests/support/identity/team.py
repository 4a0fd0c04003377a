"""A project with its people on an in-process node."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any

import pytest

from tests.support.access import Credentials, SecuredNode
from tests.support.terminal import Terminal


@dataclass
class Team:
    """The project `pay`, which carol maintains. root is an administrator, and bob has no role."""

    terminal: Terminal
    users: dict[str, Credentials]

    @property
    def node(self) -> SecuredNode:
        return self.terminal.node

    async def run(self, user: str, command: str, stdin: str = "", code: int = 0) -> str:
        """Run a command as a user. It must exit with `code`."""
        name, secret = self.users[user]
        variables = {"MERIDIAN_SERVER": self.terminal.url, "MERIDIAN_USERNAME": name, "MERIDIAN_PASSWORD": secret}
        return await self.terminal.run(command, stdin, code, **variables)

    async def json(self, user: str, command: str) -> Any:
        return json.loads(await self.run(user, f"{command} --json"))


@pytest.fixture
async def team(terminal: Terminal) -> Team:
    node = terminal.node
    users = {"root": await node.user("root", "admin"), "carol": await node.user("carol"), "bob": await node.user("bob")}
    await node.admin.post("/projects", name="pay", maintainers=["user:carol"])
    return Team(terminal, users)


async def push(node: SecuredNode, repository: str) -> None:
    """Push an image with the tag v1."""
    await node.admin.node.push_image(repository, "v1")

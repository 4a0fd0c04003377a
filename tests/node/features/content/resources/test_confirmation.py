"""The question before a change that blocks or removes images, on a real pseudo-terminal."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.cli import MERIDIAN, clean_environment
from tests.support.identity.team import Team, push
from tests.support.identity.team import team as team
from tests.support.lifecycle.retention import Repo, policy
from tests.support.management import document
from tests.support.terminal import terminal as terminal

pytestmark = pytest.mark.e2e

QUESTION = "[y/N]"


async def on_terminal(
    team: Team, command: str, answer: str = "n", *, code: int = 0, is_piped: bool = False, ci: str = ""
) -> str:
    """Run a command as the administrator, and return what the terminal shows."""
    name, secret = team.users["root"]
    variables = {"MERIDIAN_SERVER": team.terminal.url, "MERIDIAN_USERNAME": name, "MERIDIAN_PASSWORD": secret}
    variables["CI"] = ci

    def run() -> str:
        controller, device = os.openpty()
        os.write(controller, f"{answer}\n".encode())
        arguments = [*MERIDIAN, *command.split()]
        stdout = subprocess.DEVNULL if is_piped else device
        process = subprocess.Popen(
            arguments, stdin=device, stdout=stdout, stderr=device, env=clean_environment(variables)
        )
        os.close(device)

        shown = b""
        with suppress(OSError):  # Linux reports the end of a terminal's output as an error.
            while chunk := os.read(controller, 4096):
                shown += chunk
        os.close(controller)
        assert process.wait() == code, shown
        return shown.decode()

    return await asyncio.to_thread(run)


async def test_apply_asks_before_it_blocks_images(team: Team, tmp_path: Path) -> None:
    await push(team.node, "pay/app")
    blocking = document("AdmissionPolicy", "all", {"repositories": ["**"], "expression": "false"})
    (tmp_path / "policy.json").write_text(json.dumps(blocking))
    assert "  mode: enforce\n" in await team.run("root", "apply -f policy.json --dry-run")

    shown = await on_terminal(team, "apply -f policy.json", code=1)
    assert "admission would block 1 of 1 tag" in shown
    assert await team.node.pull("pay/app", team.users["carol"]) == 200

    assert QUESTION in await on_terminal(team, "apply -f policy.json", "y")
    assert await team.node.pull("pay/app", team.users["carol"]) == 403
    assert QUESTION not in await on_terminal(team, "delete AdmissionPolicy all")
    assert QUESTION not in await on_terminal(team, "apply -f policy.json --yes")


async def test_ci_job_with_a_terminal_is_not_asked(team: Team) -> None:
    await push(team.node, "pay/app")
    assert "add --yes" in await on_terminal(team, "repo delete pay/app", code=2, ci="true")
    assert QUESTION not in await on_terminal(team, "project delete pay --force", ci="true")


async def test_retention_run_asks_a_person_but_not_a_script(team: Team) -> None:
    repo = Repo(team.node.admin)
    await repo.images("v1", "v2", "v3")
    await repo.api.apply(policy(keep_last=2))
    assert "Remove 1 tag" in await on_terminal(team, "retention run", code=1)
    assert len(await repo.tags()) == 3
    assert QUESTION not in await on_terminal(team, "retention run", is_piped=True)
    assert len(await repo.tags()) == 2


async def test_project_commands_preview_their_consequences(team: Team) -> None:
    await push(team.node, "pay/app")
    await push(team.node, "new/app")
    before = await team.run("root", "export")
    for command, expected in {
        "create new --public": "1 tag would be open to anyone",
        "update pay --public": "1 tag would be open to anyone",
        "update pay --description text": "no existing image would be",
        "add-member pay bob --role reader": "user:bob gains pull",
        "remove-member pay carol": "user:carol loses delete, pull, push",
        "delete pay --force": "could no longer pull 1 tag",
    }.items():
        assert expected in await team.run("root", f"project {command} --dry-run")
    assert QUESTION in await on_terminal(team, "project delete pay --force", code=1)
    assert await team.run("root", "export") == before

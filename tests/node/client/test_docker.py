"""Tests for the Docker credential helper. tests/e2e/cli/test_login.py uses it with real clients."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import click
from click.testing import CliRunner

from node.access import IDENTITY_TOKEN
from node.client import docker
from node.client.docker_config import NOT_FOUND
from node.client.logins import logins_file, read_logins
from tests.support.terminal import Terminal
from tests.support.terminal import terminal as terminal


async def helper(action: str, request: str = "", code: int = 0) -> str:
    command = click.Command("helper", callback=lambda: docker.main([action]))
    result = await asyncio.to_thread(CliRunner().invoke, command, input=request, catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result.stdout.strip()


async def test_stored_password_is_exchanged_for_a_token(terminal: Terminal) -> None:
    (username, password), host = await terminal.node.user("alice"), terminal.url.removeprefix("http://")
    assert await helper("get", host, code=1) == NOT_FOUND
    entry = {"ServerURL": host, "Username": username}
    assert "wrong" in await helper("store", json.dumps(entry | {"Secret": "other"}), code=1)
    await helper("store", json.dumps(entry | {"Secret": password}))
    assert password not in logins_file().read_text()
    assert json.loads(await helper("list")) == {host: "alice"}
    secret = json.loads(await helper("get", f"https://{host}/v2/\n"))["Secret"]
    assert await terminal.node.bearer((username, secret))
    for other in (f"{host}0", f"https://evil.example/x://{host}"):
        assert await helper("get", other, code=1) == NOT_FOUND

    await helper("erase", host)
    assert await helper("list") == "{}"
    await helper("store", json.dumps(entry | {"Username": IDENTITY_TOKEN, "Secret": secret}))
    assert json.loads(await helper("get", host))["Username"] == IDENTITY_TOKEN
    assert await terminal.principal(f"--server {host}") == "user:alice"


async def test_registration_keeps_other_settings(terminal: Terminal, tmp_path: Path) -> None:
    path, alice = tmp_path / "docker/config.json", await terminal.node.user("alice")
    path.parent.mkdir()
    path.write_text('{"auths": {"a": {}}, "credHelpers": {"b": "pass"}}')
    await terminal.log_in(alice, "--docker")
    helpers = {"b": "pass", terminal.url.removeprefix("http://"): "meridian"}
    assert json.loads(path.read_text()) == {"auths": {"a": {}}, "credHelpers": helpers}


async def test_tools_use_one_login_and_leave_the_others_alone(terminal: Terminal) -> None:
    host, (username, password) = terminal.url.removeprefix("http://"), await terminal.node.robot("ci")
    await terminal.log_in(await terminal.node.robot("a"), "--name a --docker")
    await terminal.log_in(await terminal.node.robot("b"), "--name b")
    await terminal.run("auth switch b")
    before = read_logins().logins
    assert json.loads(await helper("get", host))["Username"] == "robot+a"
    await helper("erase", host)
    assert await helper("get", host, code=1) == NOT_FOUND
    await helper("store", json.dumps({"ServerURL": host, "Username": username, "Secret": password}))
    assert json.loads(await helper("get", host))["Username"] == "robot+ci"
    await helper("erase", host)
    assert (read_logins().logins, read_logins().current) == (before, "b")

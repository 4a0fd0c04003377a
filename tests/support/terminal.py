"""Runs CLI commands in a thread of the test process, against an in-process node with authentication."""

from __future__ import annotations

import asyncio
import json
import os
import shlex
import ssl
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from node import network
from node.cli.main import cli
from tests.support.access import Credentials, SecuredNode, secured_node


@dataclass
class Terminal:
    """A user's shell, with an empty working directory and no saved logins. `node` is served at `url`."""

    node: SecuredNode
    url: str

    async def run(self, command: str, stdin: str = "", code: int = 0, **variables: str) -> str:
        """Run a command that must exit with `code`, and return its standard output and standard error."""
        return (await self._invoke(command, stdin, code, variables)).output

    async def json(self, command: str, **variables: Any) -> Any:
        """Return the JSON on standard output. A slow command also writes its progress to standard error."""
        stdin = variables.pop("stdin", "")
        code = variables.pop("code", 0)
        return json.loads((await self._invoke(f"{command} --json", stdin, code, variables)).stdout)

    async def _invoke(self, command: str, stdin: str, code: int, variables: dict[str, str]) -> Result:
        arguments = shlex.split(command)
        result = await asyncio.to_thread(CliRunner().invoke, cli, arguments, stdin, variables, catch_exceptions=False)
        assert result.exit_code == code, result.output
        return result

    async def principal(self, options: str = "", **variables: str) -> str:
        return str((await self.json(f"whoami {options}", **variables))["principal"])

    async def log_in(self, credentials: Credentials, options: str = "") -> str:
        return await self.run(f"login {self.url} -u {credentials[0]} --password-stdin {options}", credentials[1])


@pytest.fixture
async def terminal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cheap_passwords: None) -> AsyncIterator[Terminal]:
    for name in [name for name in os.environ if name.startswith("MERIDIAN_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path / "docker"))
    monkeypatch.setenv("REGISTRY_AUTH_FILE", str(tmp_path / "auth.json"))
    monkeypatch.delenv("DOCKER_AUTH_CONFIG", raising=False)
    monkeypatch.chdir(tmp_path)

    # No server of a test needs the system's CAs, and loading them takes longer than most commands.
    monkeypatch.setattr(ssl.SSLContext, "load_default_certs", lambda *_: None)
    monkeypatch.setattr(network, "_other_ca_paths", list)

    outbound = {"allowed_networks": ["127.0.0.0/8"]}
    async with secured_node(tmp_path / "node", outbound=outbound) as node, node.serving() as url:
        yield Terminal(node, url)

"""Logs in to a real node through real Keycloak, with `meridian login` and headless Chromium."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.harness.access import apply, binding, create_robot
from chaos.harness.node import NodeProcess
from tests.support.cli import MERIDIAN, clean_environment, succeeds
from tests.support.identity.keycloak import Keycloak, running_keycloak, sign_in
from tests.support.identity.node import create_personal_token, may_push, node_for_providers, request_token

pytestmark = [pytest.mark.exclusive, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def keycloak(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Keycloak]:
    with running_keycloak(tmp_path_factory.mktemp("keycloak")) as running:
        yield running


@pytest.fixture(scope="module")
def group(keycloak: Keycloak) -> str:
    """The id of the group `devs`, whose members may push."""
    return keycloak.admin("POST", "groups", {"name": "devs"})


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory, keycloak: Keycloak, group: str) -> Iterator[NodeProcess]:
    with node_for_providers(tmp_path_factory.mktemp("node")) as node:
        provider = {"kind": "OidcProvider", "name": "corp", "spec": keycloak.spec}
        apply(node, provider, binding("devs", "group:corp/devs", "writer", "team/**"))
        # With these, a login needs the parameter iss, and a push needs confirmed scopes.
        second = {"kind": "OidcProvider", "name": "partner", "spec": {"issuer": "https://a.test", "client_id": "a"}}
        apply(node, second, binding("guests", "group:corp/guests", "writer", "team/**", effect="deny"))
        yield node


def _log_in(node: NodeProcess, home: Path, username: str, option: str = "--no-browser") -> str:
    """Run `meridian login`, sign in at the URL that it prints, and return the refresh token that it has saved."""
    command = [*MERIDIAN, "login", f"http://{node.address}", "--provider", "corp", option]
    environment = clean_environment({"XDG_CONFIG_HOME": str(home)})
    pipe = subprocess.PIPE
    with subprocess.Popen(command, cwd=home, env=environment, stdout=pipe, stderr=pipe, text=True) as login:
        try:
            assert login.stderr
            assert "Open this URL" in login.stderr.readline()
            sign_in(home, login.stderr.readline().strip(), username, is_device=option == "--device")
            output, errors = login.communicate(timeout=120)
        finally:
            login.kill()
    assert f"as user:corp/{username}" in output, errors
    return str(json.loads((home / "meridian/logins.json").read_text())["logins"][0]["refresh_token"])


def test_code_flow_follows_changes_to_the_user(
    node: NodeProcess, keycloak: Keycloak, group: str, tmp_path: Path
) -> None:
    user = keycloak.add_user("alice", "devs")
    refresh_token = _log_in(node, tmp_path, "alice")
    issued = request_token(node, refresh_token=refresh_token)
    assert may_push(node, issued)
    personal_token = create_personal_token(node, refresh_token)
    assert may_push(node, request_token(node, username="alice", password=personal_token))
    keycloak.admin("DELETE", f"users/{user}/groups/{group}")
    assert not may_push(node, request_token(node, refresh_token=refresh_token))
    assert not may_push(node, issued)
    keycloak.admin("PUT", f"users/{user}", {"enabled": False})
    assert request_token(node, username="alice", password=personal_token).status_code == 401
    assert request_token(node, refresh_token=refresh_token).status_code == 401


def test_device_flow(node: NodeProcess, keycloak: Keycloak, tmp_path: Path) -> None:
    keycloak.add_user("bob", "devs")
    _log_in(node, tmp_path, "bob", "--device")
    identity = json.loads(succeeds(tmp_path, "whoami", "--json", XDG_CONFIG_HOME=str(tmp_path)))
    assert (identity["principal"], identity["groups"]) == ("user:corp/bob", ["group:corp/devs"])


def test_robots_and_tokens_work_while_keycloak_is_down(node: NodeProcess, keycloak: Keycloak, tmp_path: Path) -> None:
    """This test must be the last one, because it kills Keycloak."""
    keycloak.add_user("carol", "devs")
    username, secret = create_robot(node, "ci", "writer")
    refresh_token = _log_in(node, tmp_path, "carol")
    issued = request_token(node, refresh_token=refresh_token)
    for signum in (signal.SIGSTOP, signal.SIGKILL):
        os.killpg(keycloak.process.pid, signum)
        assert may_push(node, issued)
        assert may_push(node, request_token(node, username=username, password=secret))
        assert may_push(node, request_token(node, refresh_token=refresh_token))
        start = {"provider": "corp", "code_challenge": "a" * 43}
        with node.client() as client:
            assert client.post("/api/v1/auth/devices", json=start).status_code == 503

"""Tests logins with the real CLI at a real Dex, which replaces its one refresh token for a user at each use.

The server is Dex 2.13, the last release that is a Go module. `tests/support/identity/vendors.py` imitates a newer one.
"""

from __future__ import annotations

import json
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx

from chaos.harness.access import apply, binding
from chaos.harness.node import NodeProcess
from chaos.harness.ports import free_ports
from node.auth.providers.redirects import cli_redirect_uri
from tests.support.cli import MERIDIAN, clean_environment
from tests.support.identity.node import create_personal_token, may_push, node_for_providers, request_token
from tests.support.identity.programs import IDENTITY_TOOLS, running_program


def _log_in(node: NodeProcess, home: Path, port: int) -> str:
    """Run `meridian login`, open the URL that it prints, and return the refresh token that it has saved."""
    command = [*MERIDIAN, "login", f"http://{node.address}", "--no-browser", f"--port={port}"]
    environment = clean_environment({"XDG_CONFIG_HOME": str(home)})
    pipe = subprocess.PIPE
    with subprocess.Popen(command, cwd=home, env=environment, stdout=pipe, stderr=pipe, text=True) as login:
        try:
            assert login.stderr
            assert "Open this URL" in login.stderr.readline()
            httpx.get(login.stderr.readline().strip(), follow_redirects=True, trust_env=False).raise_for_status()
            output, errors = login.communicate(timeout=120)
        finally:
            login.kill()
    assert "as user:corp/kilgore@kilgore.trout" in output, errors
    return str(json.loads((home / "meridian/logins.json").read_text())["logins"][0]["refresh_token"])


def test_all_logins_of_a_person_keep_working(tmp_path: Path) -> None:
    dex_port, cli_port = free_ports(2)
    command = ["dex", f"127.0.0.1:{dex_port}", str(IDENTITY_TOOLS / "dex-web"), cli_redirect_uri(cli_port)]
    spec = {"issuer": f"http://127.0.0.1:{dex_port}", "client_id": "meridian", "client_secret": "secret"}
    scopes = ["profile", "offline_access", "groups", "email"]
    (tmp_path / "node").mkdir()

    with running_program(command, tmp_path, dex_port), node_for_providers(tmp_path / "node") as node:
        apply(
            node,
            {"kind": "OidcProvider", "name": "corp", "spec": {**spec, "scopes": scopes}},
            binding("authors", "group:corp/authors", "writer", "team/**"),
            binding("guests", "group:corp/guests", "writer", "team/**", effect="deny"),
        )
        first = _log_in(node, tmp_path, cli_port)
        tokens = [first, create_personal_token(node, first), _log_in(node, tmp_path, cli_port)]

        def can_push(token: str) -> bool:
            return may_push(node, request_token(node, refresh_token=token))

        assert all(map(can_push, tokens * 2))
        with ThreadPoolExecutor(3) as pool:
            assert all(pool.map(can_push, tokens * 10))  # This exceeds the limit on writes.

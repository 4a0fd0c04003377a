"""The script with which the Makefile installs lock files."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from deploy import install_packages

PIP_CONFIGURATION = """
[global]
index-url = https://overridden.example/simple
cert = /etc/overridden.pem
client-cert = /etc/client.pem
extra-index-url =
    https://a.example/simple
    https://b.example/simple
[install]
index-url = https://user:secret@index.example/simple?a=b
find-links = /wheels /more-wheels
trusted-host = a.example b.example:8443
[download]
proxy = http://other-command.example
"""


def test_uv_gets_the_settings_of_pip(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "pip.conf").write_text(PIP_CONFIGURATION)
    variables = {"PIP_CONFIG_FILE": str(tmp_path / "pip.conf"), "PIP_CERT": "/etc/ca.pem", "PIP_PROXY": "http://proxy"}
    for name in [name for name in os.environ if name.startswith("PIP_")]:
        monkeypatch.delenv(name)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)

    assert install_packages.uv_variables(install_packages.read_pip_settings()) == {
        "UV_INDEX_URL": "https://user:secret@index.example/simple?a=b",
        "UV_EXTRA_INDEX_URL": "https://a.example/simple https://b.example/simple",
        "UV_INDEX_STRATEGY": "unsafe-best-match",
        "UV_FIND_LINKS": "/wheels,/more-wheels",
        "UV_INSECURE_HOST": "a.example b.example:8443",
        "UV_SYSTEM_CERTS": "1",
        "SSL_CERT_FILE": "/etc/ca.pem",
        "SSL_CLIENT_CERT": "/etc/client.pem",
        "HTTP_PROXY": "http://proxy",
        "HTTPS_PROXY": "http://proxy",
    }


@pytest.mark.parametrize(
    ("steps", "status"),
    [
        ([("pip", 0), ("uv", 0)], 0),
        ([("pip", 1), ("pip", 0)], 0),
        ([("pip", 0), ("uv", 2), ("pip", 0)], 0),
        ([("pip", 0), ("uv", 2), ("pip", 1)], 1),
    ],
    ids=["uv works", "uv cannot be installed", "uv fails", "both fail"],
)
def test_pip_takes_over_if_uv_fails(
    steps: list[tuple[str, int]], status: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Each step is a program that the script must run, and the exit status of that program."""
    commands: list[list[str]] = []

    def run(command: list[str], *, check: bool, **_: object) -> subprocess.CompletedProcess[str]:
        result = subprocess.CompletedProcess[str](command, steps[len(commands)][1])
        commands.append(command)
        if check:
            result.check_returncode()
        return result

    settings = {"no-index": "true", "index-url": "https://user:secret@index.example/simple"}
    monkeypatch.setattr(install_packages, "read_pip_settings", lambda: settings)
    monkeypatch.setattr(subprocess, "run", run)

    assert install_packages.install(["a.lock", "b.lock"]) == status

    assert [command[2] for command in commands] == [program for program, _ in steps]
    assert {"--requirement=a.lock", "--requirement=b.lock"} <= set(commands[-1])
    for command in commands:
        assert "--require-hashes" in command
        assert ("--no-index" in command) == (command[2] == "uv")
    assert "secret" not in f"{commands} {capsys.readouterr()}"

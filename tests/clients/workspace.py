"""Runs client programs in a private home directory, so that they do not read or change the machine's settings."""

from __future__ import annotations

import base64
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from tests.clients.security import Security

TOOLS = Path(sys.prefix) / "tools/bin"
TIMEOUT_SECONDS = 90.0
NO_TLS_OPTION = re.compile(r"--(\w+-)?(plain-http|tls-verify=false|insecure)")
STORAGE_CONF = """
[storage]
driver = "vfs"
graphroot = "{root}/storage"
runroot = "{root}/run"
[storage.options.vfs]
ignore_chown_errors = "true"
"""
REGISTRIES_CONF = """
unqualified-search-registries = []
short-name-mode = "disabled"
[[registry]]
location = "{registry}"
insecure = {insecure}
"""
CONTAINERS_CONF = """
[engine]
cgroup_manager = "cgroupfs"
events_logger = "none"
"""
LOGIN_COMMANDS = {
    "crane": "crane auth login",
    "helm": "helm registry login --plain-http",
    "oras": "oras login --plain-http",
}


def find_program(program: str) -> str:
    """Return the path of a client program. If it is not installed, skip the test and name the program."""
    path = shutil.which(
        program, path=os.pathsep.join((str(TOOLS), os.environ["PATH"], str(Path(sys.executable).parent)))
    )
    if path is None:
        pytest.skip(f"{program} is not installed")
    return path


@dataclass(frozen=True)
class Workspace:
    """A home directory for client programs, and the address of the registry that they use.

    With `security`, the clients trust the registry's certificate and start with the robot's credentials. The options
    that turn off TLS or its verification are then removed from their commands.
    """

    directory: Path
    registry: str  # host:port
    variables: Mapping[str, str] = field(default_factory=dict)  # Additional environment variables.
    security: Security | None = None

    def __post_init__(self) -> None:
        containers = self.directory / ".config/containers"
        containers.mkdir(parents=True)
        (containers / "policy.json").write_text(json.dumps({"default": [{"type": "insecureAcceptAnything"}]}))
        (containers / "storage.conf").write_text(STORAGE_CONF.format(root=self.directory / "containers"))
        (containers / "registries.conf").write_text(
            REGISTRIES_CONF.format(registry=self.registry, insecure=json.dumps(not self.security))
        )
        (containers / "containers.conf").write_text(CONTAINERS_CONF)
        (self.directory / ".docker").mkdir()
        self.store_credentials(self.security.robot if self.security else None)

    def store_credentials(self, credentials: tuple[str, str] | None) -> None:
        """Replace the user name and secret that the clients have stored."""
        auths = (
            {self.registry: {"auth": base64.b64encode(":".join(credentials).encode()).decode()}} if credentials else {}
        )
        for name in ("auth.json", ".docker/config.json"):
            (self.directory / name).write_text(json.dumps({"auths": auths}))

    def log_in(self, program: str) -> str:
        """Replace the stored credentials by running a client's login command as the user, and return its stdout."""
        self.store_credentials(None)
        username, password = self.security.user if self.security else ("someone", "secret")
        return self.run(*self.login_command(program, username), stdin=password)

    def login_command(self, program: str, username: str) -> list[str]:
        """Return a client's login command, which reads the password from stdin."""
        command = LOGIN_COMMANDS.get(program, f"{program} login").split()
        return [*command, f"--username={username}", "--password-stdin", self.registry]

    @property
    def environment(self) -> dict[str, str]:
        """The complete environment of a client, without the machine's proxies, credentials or settings."""
        containers = self.directory / ".config/containers"
        # When run as root, skopeo, podman and buildah share one blob info cache for the whole machine. This variable
        # makes them keep the cache in the home directory, as they do for other users.
        cache = {"_CONTAINERS_ROOTLESS_UID": "1000"} if os.geteuid() == 0 else {}
        trust = {"SSL_CERT_FILE": str(self.security.certificate.path)} if self.security else {}
        return (
            cache
            | trust
            | {
                "PATH": f"{TOOLS}{os.pathsep}{os.environ['PATH']}",
                "HOME": str(self.directory),
                "TMPDIR": str(self.directory),
                "LANG": "C.UTF-8",
                "XDG_CONFIG_HOME": str(self.directory / ".config"),
                "XDG_RUNTIME_DIR": str(self.directory),
                "DOCKER_CONFIG": str(self.directory / ".docker"),
                "REGISTRY_AUTH_FILE": str(self.directory / "auth.json"),
                "CONTAINERS_CONF": str(containers / "containers.conf"),
                "CONTAINERS_STORAGE_CONF": str(containers / "storage.conf"),
                "CONTAINERS_REGISTRIES_CONF": str(containers / "registries.conf"),
                "CONTAINERD_SNAPSHOTTER": "native",
                "XDG_DATA_HOME": str(self.directory / ".local/share"),
                **self.variables,
            }
        )

    def run(self, *command: str | Path, stdin: str | None = None) -> str:
        """Run a client and return its stripped stdout. Fail with its full output if the exit status is not 0."""
        result = self.run_unchecked(*command, stdin=stdin)
        assert result.returncode == 0, f"{' '.join(map(str, command))}\n{result.stdout}{result.stderr}"
        return result.stdout.strip()

    def run_unchecked(self, *command: str | Path, stdin: str | None = None) -> subprocess.CompletedProcess[str]:
        """Run a client without checking its exit status."""
        program, *arguments = (
            each for each in map(str, command) if not (self.security and NO_TLS_OPTION.fullmatch(each))
        )
        return subprocess.run(
            [find_program(program), *arguments],
            cwd=self.directory,
            env=self.environment,
            input=stdin or "",
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
            check=False,
            start_new_session=True,  # Linux shares the CPU among sessions, so a busy test run cannot starve the client.
        )

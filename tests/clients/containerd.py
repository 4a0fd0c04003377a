"""A fixture that starts a private containerd daemon for one test and runs `ctr` against it."""

from __future__ import annotations

import base64
import json
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from chaos.harness.node import KILL_ON_PARENT_EXIT
from consensus.system import clock
from tests.clients.workspace import Workspace, find_program

START_TIMEOUT_SECONDS = 30.0
CONFIG = """
version = 2
root = "{directory}/root"
state = "{directory}/state"
disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.snapshotter.v1.btrfs",
  "io.containerd.snapshotter.v1.devmapper", "io.containerd.snapshotter.v1.zfs", "io.containerd.snapshotter.v1.aufs",
  "io.containerd.snapshotter.v1.overlayfs", "io.containerd.internal.v1.opt"]
[grpc]
  address = "{directory}/c.sock"
[ttrpc]
  address = "{directory}/t.sock"
"""

Ctr = Callable[..., str]


@pytest.fixture
def ctr(workspace: Workspace) -> Iterator[Ctr]:
    """A function that runs `ctr` against a private containerd and returns its stdout and stderr."""
    with running_containerd(workspace) as call:
        yield call


@contextmanager
def running_containerd(workspace: Workspace) -> Iterator[Ctr]:
    """Run a private containerd, and yield the function that calls it. A failed call raises AssertionError."""
    find_program("ctr")
    # A Unix socket path is limited to 107 bytes, and pytest's temporary directories can be longer than that.
    with tempfile.TemporaryDirectory(prefix="ctr-") as directory:
        config = Path(directory, "config.toml")
        config.write_text(CONFIG.format(directory=directory))
        with Path(directory, "log").open("wb") as log:
            command = [*KILL_ON_PARENT_EXIT, find_program("containerd"), "--config", str(config)]
            daemon = subprocess.Popen(
                command, env=workspace.environment, stdout=log, stderr=log, start_new_session=True
            )

        def call(*arguments: str | Path) -> str:
            if workspace.security and "--plain-http" in arguments:
                position = arguments.index("--plain-http")
                arguments = (*arguments[:position], *login_options(workspace), *arguments[position + 1 :])
            result = workspace.run_unchecked("ctr", "--address", f"{directory}/c.sock", "--namespace=test", *arguments)
            assert result.returncode == 0, result.stderr
            return result.stdout + result.stderr

        try:
            wait_until_started(daemon, workspace, directory)
            yield call
        finally:
            daemon.terminate()
            daemon.wait(timeout=START_TIMEOUT_SECONDS)


def login_options(workspace: Workspace) -> list[str]:
    """Return the options that pass the workspace's stored credentials, which ctr does not read itself."""
    stored = json.loads((workspace.directory / "auth.json").read_text())["auths"].values()
    return [f"--user={base64.b64decode(each['auth']).decode()}" for each in stored]


def wait_until_started(daemon: subprocess.Popen[bytes], workspace: Workspace, directory: str) -> None:
    deadline = clock.monotonic() + START_TIMEOUT_SECONDS
    while workspace.run_unchecked(
        "ctr", "--address", f"{directory}/c.sock", "--connect-timeout=1s", "version"
    ).returncode:
        log_text = Path(directory, "log").read_text()
        assert daemon.poll() is None, log_text
        assert clock.monotonic() < deadline, log_text

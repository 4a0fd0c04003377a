"""Runs the server programs that the tests of identity providers need."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from chaos.harness.node import KILL_ON_PARENT_EXIT
from tests.support.waiting import eventually

IDENTITY_TOOLS = Path(sys.prefix) / "tools/identity"


def find_program(name: str) -> str:
    """Return the path of a program, or skip the test."""
    directories = (IDENTITY_TOOLS / "bin", IDENTITY_TOOLS / "keycloak/bin", os.environ["PATH"], "/usr/sbin")
    return shutil.which(name, path=os.pathsep.join(map(str, directories))) or pytest.skip(f"{name} is not installed")


@contextmanager
def running_program(
    command: Sequence[str], directory: Path, port: int, environment: Mapping[str, str] | None = None
) -> Iterator[subprocess.Popen[bytes]]:
    """Yield a server once it listens on the port, and kill its process group on exit."""
    log = directory / f"{command[0]}.log"
    with log.open("wb") as output:
        process = subprocess.Popen(
            [*KILL_ON_PARENT_EXIT, find_program(command[0]), *command[1:]],
            cwd=directory,
            env={**os.environ, **(environment or {})},
            stdout=output,
            stderr=output,
            start_new_session=True,
        )

    def is_listening() -> bool:
        assert process.poll() is None, log.read_text()
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    try:
        eventually(is_listening, 600)  # Keycloak takes minutes on a busy machine.
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()

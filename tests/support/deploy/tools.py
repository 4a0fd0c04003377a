"""Finds and runs the programs that `.ci/install-clients deploy` installs."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
DEPLOY_TOOLS = Path(sys.prefix) / "tools/deploy"
_DIRECTORIES = (Path(sys.prefix) / "tools/bin", DEPLOY_TOOLS / "bin", os.environ["PATH"], "/usr/sbin")
SEARCH_PATH = os.pathsep.join(map(str, _DIRECTORIES))


def tool(name: str | Path) -> str:
    """Return the path of a program, or skip the test."""
    return shutil.which(name, path=SEARCH_PATH) or pytest.skip(f"{name} is not installed; run `make test-deploy`")


def run_unchecked(
    *command: str | Path,
    cwd: Path | None = None,
    variables: Mapping[str, str] | None = None,
    stdin: str = "",
    seconds: float = 600,
) -> subprocess.CompletedProcess[str]:
    """Run a program with additional environment variables, and capture its output."""
    return subprocess.run(
        [tool(command[0]), *map(str, command[1:])],
        cwd=cwd,
        env={**os.environ, **(variables or {})},
        input=stdin,
        capture_output=True,
        text=True,
        timeout=seconds,
        check=False,
    )


def run(
    *command: str | Path,
    cwd: Path | None = None,
    variables: Mapping[str, str] | None = None,
    stdin: str = "",
    seconds: float = 600,
) -> str:
    """Run a program and return its stripped stdout. Fail with its output if the exit status is not 0."""
    result = run_unchecked(*command, cwd=cwd, variables=variables, stdin=stdin, seconds=seconds)
    assert result.returncode == 0, f"{' '.join(map(str, command))}\n{result.stdout[-8000:]}{result.stderr[-8000:]}"
    return result.stdout.strip()


def require_root() -> None:
    if os.geteuid() != 0:
        pytest.skip("containers and network namespaces need root")

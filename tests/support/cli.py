"""Runs the `meridian` command as a user would: in a separate process with a clean environment."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

MERIDIAN = [sys.executable, "-P", "-m", "node.cli"]


def clean_environment(extra: Mapping[str, str]) -> dict[str, str]:
    """Return this process's environment without the variables that `meridian` reads, plus `extra`.

    The coverage variables are removed too, because tracing slows the child process down. The developer's saved
    logins are hidden.
    """
    excluded_prefixes = ("MERIDIAN_", "REGIONS", "BASE_PORT", "AUTH", "PROMETHEUS_", "COVERAGE_")
    kept = {name: value for name, value in os.environ.items() if not name.startswith(excluded_prefixes)}
    return kept | {"XDG_CONFIG_HOME": os.devnull, "CI": ""} | dict(extra)


def meridian(*arguments: str, cwd: Path, **extra: str) -> subprocess.CompletedProcess[str]:
    """Run `meridian` with the given arguments and return its output and exit code.

    `extra` adds environment variables. Coverage is measured for the command and for any nodes that it starts.
    """
    coverage_variables = {name: value for name, value in os.environ.items() if name.startswith("COVERAGE_")}
    return subprocess.run(
        [*MERIDIAN, *arguments],
        cwd=cwd,
        env=coverage_variables | clean_environment(extra),
        capture_output=True,
        text=True,
        timeout=90,
        check=False,
        # Linux shares CPU time equally among sessions, and each node has its own. In the one session of all the test
        # workers, a command can take half a minute to start on a busy machine.
        start_new_session=True,
    )


def succeeds(cwd: Path, *arguments: str, **extra: str) -> str:
    """Run a command that must succeed and print no errors, and return its output."""
    result = meridian(*arguments, cwd=cwd, **extra)
    assert result.returncode == 0, result
    assert result.stderr == ""
    return result.stdout


def fails(cwd: Path, code: int, *arguments: str, **extra: str) -> str:
    """Run a command that must exit with `code` and print one line of error, and return the message."""
    result = meridian(*arguments, cwd=cwd, **extra)
    assert result.returncode == code, result
    assert result.stdout == ""
    assert "Traceback" not in result.stderr
    (line,) = result.stderr.splitlines()
    assert line.startswith("meridian: ")
    return line.removeprefix("meridian: ")


def read_files(directory: Path) -> dict[str, bytes]:
    """Return the contents of the files in a directory, by file name. Subdirectories are ignored."""
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.is_file()}

"""Runs the cluster of `meridian local` in a directory of its own."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx

from chaos.harness.client import NO_TLS
from chaos.harness.ports import free_base_port
from chaos.harness.procfs import descendants
from node.client.local_cluster import RegionDirectory
from node.local.cluster import LocalCluster, stop
from tests.support.cli import MERIDIAN, clean_environment, meridian

TEST_ENVIRONMENT = {
    "MERIDIAN_NODE_IGNORED": "the local cluster sets [node] itself",
    "MERIDIAN_SUPERVISOR_DRAIN_SECONDS": "2",
}


class Machine:
    """A data directory and a free BASE_PORT for `meridian local`. The fixtures stop everything that runs on it."""

    def __init__(self, directory: Path, regions: str = "eu") -> None:
        self.directory = directory
        self.base_port = free_base_port()
        self.variables = {
            "MERIDIAN_DATA": ".meridian",
            "BASE_PORT": str(self.base_port),
            "REGIONS": regions,
            **TEST_ENVIRONMENT,
        }
        self.terminals: list[subprocess.Popen[str]] = []
        self.cluster = LocalCluster.from_environment({**self.variables, "MERIDIAN_DATA": str(directory / ".meridian")})

    @property
    def eu(self) -> RegionDirectory:
        return self.cluster.regions[0].directory

    def local(self, *arguments: str, code: int = 0, **extra: str) -> str:
        result = meridian("local", *arguments, cwd=self.directory, **{**self.variables, **extra})
        assert result.returncode == code, result
        return result.stderr if code else result.stdout

    def up(self) -> subprocess.Popen[str]:
        terminal = subprocess.Popen(
            [*MERIDIAN, "local", "up"],
            cwd=self.directory,
            env=clean_environment(self.variables),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        self.terminals.append(terminal)
        return terminal

    def status(self) -> dict[str, dict[str, Any]]:
        return {row["region"]: row for row in json.loads(self.local("status", "--json"))}

    def cli(self, *arguments: str, code: int = 0) -> str:
        variables = {name: value for name, value in self.variables.items() if name not in TEST_ENVIRONMENT}
        result = meridian(*arguments, cwd=self.directory, **variables)
        assert result.returncode == code, result
        return result.stdout

    def voters(self) -> dict[str, bool]:
        """Return whether each member is a voter, keyed by its region."""
        return {row["region"]: row["voter"] for row in json.loads(self.cli("status", "--json"))["members"]}

    def client(self, index: int) -> httpx.Client:
        url = f"http://127.0.0.1:{self.base_port + index}"
        return httpx.Client(base_url=url, trust_env=False, verify=NO_TLS, timeout=30)

    def processes(self, region: int = 0) -> list[int]:
        pid = self.cluster.regions[region].directory.supervisor_pid()
        assert pid is not None
        return [pid, *descendants(pid)]

    def all_processes(self) -> list[int]:
        return [pid for number in range(len(self.cluster.regions)) for pid in self.processes(number)]


def with_cleanup(instance: Machine) -> Iterator[Machine]:
    try:
        yield instance
    finally:
        stop(instance.cluster.directories())
        for terminal in instance.terminals:
            terminal.kill()
            terminal.communicate()


def read_until(terminal: subprocess.Popen[str], start: str) -> list[str]:
    assert terminal.stdout is not None
    lines: list[str] = []
    for line in terminal.stdout:
        lines.append(line.rstrip())
        if line.startswith(start):
            return lines
    raise AssertionError(f"no line starts with {start!r}: {lines}")

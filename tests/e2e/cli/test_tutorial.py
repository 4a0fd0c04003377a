"""Follows docs/tutorial.md on a real local cluster, and compares the output of each command with the page."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from chaos.harness.ports import free_base_port
from tests.support.cli import clean_environment

ROOT = Path(__file__).parents[3]
SHELL_BLOCK = re.compile(r"^```(sh|console)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
# A digest, or a number with its unit. These differ between runs.
VARYING = re.compile(r"[0-9a-f]{8,}|\d+(?:[.,]\d+)*(?: (?:[KM]i)?B\b| blobs?| (?:s|min) ago)?")
NOT_RUN = {". .venv/bin/activate"}  # The environment is already on the PATH.


def steps(markdown: str) -> Iterator[tuple[str, str]]:
    """Yield each command of a page with its sample output. An `sh` block is one command without a sample."""
    for language, block in SHELL_BLOCK.findall(markdown):
        if language == "sh":
            yield block.strip(), ""
            continue
        for step in re.split(r"^\$ ", block.replace("\\\n", ""), flags=re.MULTILINE)[1:]:
            command, _, sample = step.partition("\n")
            yield command, sample


def missing_lines(sample: str, output: str) -> list[str]:
    """Return the sample's lines that the output lacks. Numbers and spacing may differ, and `...` matches any text."""
    printed = [_normalize(line) for line in output.splitlines()]
    missing = []
    for line in sample.splitlines():
        pattern = ".*".join(re.escape(_normalize(part)) for part in line.split("..."))
        if not any(re.fullmatch(pattern, candidate) for candidate in printed):
            missing.append(line)
    return missing


def _normalize(line: str) -> str:
    return VARYING.sub("0", " ".join(line.split()))


class Terminal:
    """Runs the tutorial's commands in a temporary directory, with free ports in place of the default ones."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.base_port = free_base_port()
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        settings = {"BASE_PORT": str(self.base_port), "PATH": path, "XDG_CONFIG_HOME": str(directory)}
        self.environment = clean_environment(settings)

    @contextmanager
    def cluster(self) -> Iterator[str]:
        """Run the command behind `make up`, and yield what it prints until it is ready."""
        command = ["meridian", "local", "up"]
        with subprocess.Popen(command, cwd=self.directory, env=self.environment, stdout=subprocess.PIPE) as up:
            try:
                assert up.stdout is not None
                output = ""
                for line in up.stdout:
                    output += line.decode()
                    if line.startswith(b"ready"):
                        break
                yield output
            finally:
                self.run("make down")
                up.terminate()
                up.communicate()

    def run(self, command: str) -> subprocess.CompletedProcess[str]:
        """Run a shell command."""
        command = re.sub(r"^make ", "meridian local ", command)
        command = re.sub(r":510(\d)", lambda port: f":{self.base_port + int(port[1])}", command)
        return subprocess.run(
            ["sh", "-ec", command],
            cwd=self.directory,
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=360,
            check=False,
        )


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.skipif(shutil.which("skopeo") is None, reason="skopeo is not installed")
def test_tutorial_works_as_written(tmp_path: Path) -> None:
    (first_command, first_sample), *later_steps = steps((ROOT / "docs/tutorial.md").read_text("utf-8"))
    assert first_command == "make up"

    for name in ("README.md", "LICENSE"):
        shutil.copy(ROOT / name, tmp_path)

    terminal = Terminal(tmp_path)
    with terminal.cluster() as output:
        assert not missing_lines(first_sample, output), output
        for command, sample in later_steps:
            if command in NOT_RUN:
                continue
            result = terminal.run(command)
            printed = result.stdout + result.stderr
            assert sample or result.returncode == 0, f"{command}\n{printed}"
            assert not missing_lines(sample, printed), f"{command}\n{printed}"


def test_samples_may_differ_only_in_numbers_spacing_and_omissions() -> None:
    output = "v1   sha256:0123456789abcdef  1.5 MiB  admitted"
    assert not missing_lines("v1 sha256:fedcba98... 20 B ...", output)
    assert missing_lines("v1 ... blocked", output) == ["v1 ... blocked"]
    assert missing_lines("v1", output) == ["v1"]

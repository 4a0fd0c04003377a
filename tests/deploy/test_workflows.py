"""Static checks of the GitHub Actions workflows, and of the scripts that they run."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

from tests.support.deploy.tools import ROOT, run, run_unchecked, tool

pytestmark = pytest.mark.e2e

DIRECTORY = ROOT / ".github/workflows"
WORKFLOWS = sorted(DIRECTORY.iterdir())


def test_workflows_pass_actionlint() -> None:
    run("actionlint", "-shellcheck", tool("shellcheck"), *WORKFLOWS, cwd=ROOT)


def test_actionlint_uses_shellcheck(tmp_path: Path) -> None:
    """Without a working shellcheck, actionlint silently leaves out the scripts."""
    unquoted = tmp_path / "job.yaml"
    unquoted.write_text((DIRECTORY / "job.yaml").read_text().replace('"$COMMAND"', "$COMMAND"))
    assert "SC2086" in run_unchecked("actionlint", "-shellcheck", tool("shellcheck"), unquoted).stdout


@pytest.mark.parametrize("file", WORKFLOWS, ids=lambda file: file.stem)
def test_jobs_only_read_the_repository_and_have_valid_commands(file: Path) -> None:
    workflow = yaml.safe_load(file.read_text())
    assert workflow["permissions"] == {"contents": "read"}
    for job in workflow["jobs"].values():
        assert not {"permissions", "secrets"} & job.keys()
        if "uses" in job:
            command = job["with"]["command"].replace("${{ matrix.arguments }}", "test")
            run("shellcheck", "--shell=bash", "-", stdin=command)


def test_scripts_pass_shellcheck() -> None:
    run("shellcheck", *(ROOT / ".ci").iterdir(), ROOT / "deploy/release.sh", ROOT / "deploy/systemd/install.sh")

"""Tests for `bench.comparison.revisions`, which compares the working tree with another Git revision."""

import math
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from bench.comparison import revisions
from bench.comparison.revisions import Comparison
from bench.harness.servers import ServerFailed, start


@pytest.mark.parametrize(
    ("ratios", "low", "high", "verdict"),
    [
        ([1.1, 1.2, 1.3, 1.4, 1.5, 1.6, 1.7, 1.8, 0.5], 1.1, 1.7, "faster"),  # One round in nine may be an outlier.
        ([0.9, 0.8, 0.9, 0.8, 0.9, 0.8], 0.8, 0.9, "slower"),
        ([0.9, 1.2, 1.2, 1.2, 1.2, 1.2], 0.9, 1.2, "no difference seen"),
        ([2.0, 2.0, 2.0, 2.0, 2.0], 0.0, math.inf, "no difference seen"),  # Five wins in a row can happen by chance.
    ],
)
def test_verdict_requires_a_significant_difference(ratios: list[float], low: float, high: float, verdict: str) -> None:
    comparison = Comparison.from_ratios(ratios)
    assert (comparison.low, comparison.high, comparison.verdict) == (low, high, verdict)


@pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")
def test_base_runs_from_a_temporary_worktree(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    repository = tmp_path / "repository"
    (repository / "node").mkdir(parents=True)
    (repository / "node/__init__.py").touch()
    for name in [name for name in os.environ if name.startswith("GIT_")]:  # A Git hook points these at this project.
        monkeypatch.delenv(name)
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com"]
    for arguments in (["init"], ["add", "."], ["commit", "--message=base"]):
        subprocess.run([*git, *arguments], cwd=repository, capture_output=True, check=True)
    monkeypatch.setattr(revisions, "ROOT", repository)
    with revisions.worktree(tmp_path, "HEAD") as tree:
        command = [sys.executable, "-P", "-c", "import node; print(node.__file__)"]
        environment = dict(revisions.meridian_from_tree("base", tree).environment)
        process = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
        assert Path(process.stdout.strip()) == tree / "node/__init__.py"
    assert not tree.exists()


@pytest.fixture
def copied_tree(tmp_path: Path) -> Path:
    for package in ("consensus", "replication", "node"):
        shutil.copytree(revisions.ROOT / package, tmp_path / "tree" / package)
    return tmp_path / "tree"


def test_base_with_the_current_keys_is_accepted_and_starts(copied_tree: Path, tmp_path: Path) -> None:
    base = revisions.meridian_from_tree("base", copied_tree)
    revisions.check_base(base, "v1", tmp_path)
    with start(base, tmp_path) as server:
        assert server.version != "unknown"


def test_base_with_other_keys_is_rejected_with_the_reason(copied_tree: Path, tmp_path: Path) -> None:
    schema = copied_tree / "node/config/schema.py"
    schema.write_text(schema.read_text().replace("    admin:", "    management:"))
    with pytest.raises(ServerFailed, match=r"cannot compare with v1: .*admin: unknown key.*more recent base"):
        revisions.check_base(revisions.meridian_from_tree("base", copied_tree), "v1", tmp_path)

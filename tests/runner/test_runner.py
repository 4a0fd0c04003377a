"""Runs `make test-all` on a sample project that has the real Makefile and conftest.py."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.runner.__main__ import TIERS
from tests.runner.recording import FAILURES_FILE
from tests.runner.results import RESULTS_FILE, describe_checkout
from tests.support.cli import clean_environment

ROOT = Path(__file__).parents[2]
SUITE = """
import os, pytest

FIXED = os.path.exists("fixed")

@pytest.fixture(autouse=True)
def log(request):
    with open("build/started", "a") as file:
        print(request.node.name, file=file)

def test_passes():
    pass

def test_fails():
    assert FIXED

def test_skips():
    FIXED or pytest.skip()

def test_teardown_fails(request):
    request.addfinalizer(lambda: FIXED or 1 / 0)

@pytest.mark.chaos
def test_before_the_kill():
    pass

@pytest.mark.chaos
def test_is_killed():
    FIXED or os.kill(os.getpid(), 9)
"""


@pytest.fixture
def project(tmp_path: Path) -> Path:
    for directory in (".ci", "tests", "build"):
        (tmp_path / directory).mkdir()
    for file in ("Makefile", ".gitignore", "tests/conftest.py"):
        shutil.copy(ROOT / file, tmp_path / file)
    (tmp_path / ".ci/install-clients").symlink_to("/bin/true")
    (tmp_path / "pytest.ini").write_text("[pytest]\naddopts = -p xdist -p hypothesispytest\nmarkers = chaos\n")
    (tmp_path / "tests/test_sample.py").write_text(SUITE)
    return tmp_path


def commit(project: Path) -> str:
    git = ["git", "-c", "user.name=Test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
    for arguments in (["init"], ["add", "."], ["commit", "--no-verify", "--message=Change"]):
        subprocess.run([*git, *arguments], cwd=project, capture_output=True, check=True)
    return describe_checkout(project)


def make(project: Path, *arguments: str, succeeds: bool) -> tuple[str, set[str]]:
    """Return the summary, and the names of the tests that started."""
    started = project / "build/started"
    started.write_text("")
    command = ["make", "DEV=", f"BIN={Path(sys.executable).parent}", "TEST_STATE=build/state", *arguments]
    environment = clean_environment({"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "MAKEFLAGS": ""})
    result = subprocess.run(command, cwd=project, env=environment, capture_output=True, text=True, check=False)
    assert (result.returncode == 0) == succeeds, result.stdout + result.stderr
    return result.stdout.partition("=== summary")[2], set(started.read_text().split())


@pytest.mark.e2e
def test_a_resumed_run_repeats_only_what_has_not_passed(project: Path) -> None:
    broken = commit(project)
    summary, _ = make(project, "test-all", "TIERS=fast chaos", "JOBS=0", succeeds=False)
    assert "fast: FAILED: 1 passed, 3 failed, 0 not run" in summary
    assert "chaos: FAILED: 1 passed, 0 failed, 1 not run" in summary
    assert "ZeroDivisionError" in (project / "build/state" / FAILURES_FILE).read_text()

    with (project / "build/state" / RESULTS_FILE).open("a") as results:
        results.write('\n{"test":"an unfinished li')
    (project / "fixed").touch()
    assert describe_checkout(project) == f"{broken}-dirty"
    fixed = commit(project)
    make(project, "test", "ARGS=-k skips", "JOBS=0", succeeds=True)

    summary, started = make(project, "test-all", "TIERS=fast chaos", "JOBS=1", succeeds=True)
    assert started == {"test_fails", "test_teardown_fails", "test_is_killed"}
    assert f"1 passed on {broken}\n    3 passed on {fixed}\n" in summary
    assert f"after failing on {broken}: tests/test_sample.py::test_fails" in summary
    assert f"2 of the passes are not from {fixed}" in summary
    assert "The selected tiers passed." in summary

    summary, started = make(project, "test-all", "TIERS=fast slow", "JOBS=0", succeeds=False)
    assert not started
    assert "fast: passed" in summary
    assert "slow: FAILED: 0 passed" in summary

    (project / "tests/test_broken.py").write_text("import no_such_module")
    make(project, "test-all", "TIERS=fast", "JOBS=1", succeeds=False)


def test_every_test_target_is_a_tier() -> None:
    targets = set(re.findall(r"^(test[\w-]*):", (ROOT / "Makefile").read_text(), re.MULTILINE))
    assert targets - {"test-all", "test-chaos-smoke"} == {tier.target for tier in TIERS.values()}

"""Every invariant in docs/contributing/invariants.md names tests, and CI runs them."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cli import clean_environment

ROOT = Path(__file__).parent.parent
SCENARIO_RUNNER = "consensus/state/test_scenarios.py"


def named_tests(markdown: str) -> dict[str, list[str]]:
    """Return the directories, files and test ids in the last column of the table of invariants, by invariant."""
    section = markdown.partition("# Invariants\n")[2].partition("\n## ")[0]
    rows = [line.strip("| ").split(" | ") for line in section.splitlines() if line.startswith("|")]
    names = {}
    for row in rows[2:]:
        quoted = re.findall(r"`([^`]+)`", row[-1])
        names[row[0]] = [name for name in quoted if "/" in name or ".py" in name]
    return names


def selects(name: str, test: str) -> bool:
    """Return whether a name from the table includes the test with this id."""
    if name.endswith(".txt"):
        return test.startswith(SCENARIO_RUNNER) and Path(name).stem in test.partition("[")[2]
    return test == name or test.startswith((f"{name.rstrip('/')}/", f"{name}::", f"{name}["))


def find_gaps(invariants: dict[str, list[str]], tests_in_ci: list[str]) -> list[str]:
    gaps = [f"no test is named for: {invariant}" for invariant, names in invariants.items() if not names]
    for names in invariants.values():
        missing = [name for name in names if not any(selects(name, test) for test in tests_in_ci)]
        gaps += [f"CI does not run {name}" for name in missing]
    return gaps


@pytest.mark.e2e
@pytest.mark.timeout(300)
def test_ci_runs_the_tests_of_every_invariant() -> None:
    invariants = named_tests((ROOT / "docs/contributing/invariants.md").read_text())
    assert len(invariants) >= 30

    names = [name for names in invariants.values() for name in names]
    paths = {SCENARIO_RUNNER if name.endswith(".txt") else name.partition("::")[0] for name in names}
    command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", "-m", "not slow and not deploy"]
    command += [f"tests/{path}" for path in sorted(paths)]
    environment = clean_environment({"PYTEST_ADDOPTS": ""})
    result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr + result.stdout[-3000:]

    tests_in_ci = [line.removeprefix("tests/") for line in result.stdout.splitlines() if "::" in line]
    gaps = find_gaps(invariants, tests_in_ci)
    assert not gaps, "\n".join(gaps)


def test_ci_runs_the_fast_and_the_e2e_tier() -> None:
    targets = re.findall(r"^stage \w+ make (\S+)$", (ROOT / ".ci/run").read_text(), re.MULTILINE)
    assert targets == ["test", "test-e2e"]


def test_rows_without_a_test_in_ci_are_reported() -> None:
    table = (
        "# Invariants\n| Invariant | Tested by |\n| --- | --- |\n"
        "| A | `a/`, `a/test_a.py::test_one` |\n| B | `python -m chaos crash` |\n| C | `a/test_a.py::test_on` |\n"
    )
    gaps = find_gaps(named_tests(table), ["a/test_a.py::test_one[1]"])
    assert gaps == ["no test is named for: B", "CI does not run a/test_a.py::test_on"]

"""The results of single tests, which a state directory keeps across runs of pytest."""

from __future__ import annotations

import contextlib
import subprocess
from pathlib import Path

import msgspec

RESULTS_FILE = "results.jsonl"


class Result(msgspec.Struct, frozen=True):
    """One run of one test. `configuration` names the Python, the log engine and the seed."""

    test: str
    configuration: str
    passed: bool
    commit: str
    seconds: float


class Selection(msgspec.Struct, frozen=True):
    """The ids of the tests that a run of pytest selected, including those that had passed before."""

    configuration: str
    tests: list[str]


def append_result(state: Path, result: Result) -> None:
    """Add a result. The leading newline separates it from a line that a killed run left unfinished."""
    with (state / RESULTS_FILE).open("ab") as file:
        file.write(b"\n" + msgspec.json.encode(result))


def read_results(state: Path, configuration: str) -> dict[str, list[Result]]:
    """Return the results in one configuration by test id, oldest first."""
    results: dict[str, list[Result]] = {}
    file = state / RESULTS_FILE
    if not file.exists():
        return results

    for line in file.read_bytes().splitlines():
        with contextlib.suppress(msgspec.DecodeError):
            result = msgspec.json.decode(line, type=Result)
            if result.configuration == configuration:
                results.setdefault(result.test, []).append(result)
    return results


def describe_checkout(root: Path) -> str:
    """Return the abbreviated commit, with the suffix `-dirty` if there are changed or untracked files."""
    git = ["git", "--no-optional-locks", "-C", str(root)]
    try:
        commit = subprocess.check_output([*git, "rev-parse", "--short=8", "HEAD"], text=True).strip()
        changes = subprocess.check_output([*git, "status", "--porcelain"])
    except (OSError, subprocess.CalledProcessError):
        return "an unknown commit"
    return f"{commit}-dirty" if changes else commit

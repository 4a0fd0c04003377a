"""Mutation testing for fsync calls (`python -m chaos fsyncs`).

Each fsync is removed from a copy of the product in turn, and the crash tests run until one fails. If no test fails, the
call is either unnecessary or untested, and both cases need fixing.
"""

from __future__ import annotations

import ast
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from chaos.crash.single import CrashPlan, run_crash_test

PACKAGES = ("consensus", "replication", "node")
# The first module defines the sync functions. The second only measures their latency, on a temporary file.
_EXCLUDED_MODULES = ("consensus/system/disk.py", "node/features/operations/members/cli/doctor.py")
_CALLS = frozenset({"sync_data", "sync_file", "sync_directory"})
_SQLITE_REPLACEMENTS = (
    # SQLite calls fsync internally. These replacements turn that off.
    ("consensus/state/machine.py", "synchronous = FULL", "synchronous = OFF"),
    ("consensus/state/machine.py", "synchronous = NORMAL", "synchronous = OFF"),
    ("consensus/db/files.py", "synchronous = NORMAL", "synchronous = OFF"),
)
# Short runs that expose different kinds of bug. They cover a first start, a disk that loses all or some unsynced data,
# fsyncs that are slow enough to be interrupted by a kill, and a disk that is intermittently full.
_ATTEMPTS = (
    CrashPlan(rounds=3, lossy=True, max_delay_seconds=0.3),
    CrashPlan(rounds=4, lossy=True, max_delay_seconds=1.0, survival_probability=0.5),
    CrashPlan(rounds=4, lossy=True, max_delay_seconds=0.5, fsync_delay_seconds=0.03),
    CrashPlan(rounds=4, lossy=True, max_delay_seconds=0.7, fsync_delay_seconds=0.03, survival_probability=0.5),
    CrashPlan(rounds=4, lossy=True, max_delay_seconds=0.7, enospc_probability=0.02, survival_probability=0.5),
)


@dataclass(frozen=True, slots=True)
class FsyncRemoval:
    """A mutation that removes one fsync.

    Lines `first_line` to `last_line` of the file are replaced with `pass`. For SQLite, the (path, old text, new text)
    entries in `replacements` are applied instead.
    """

    path: str
    description: str
    first_line: int = 0
    last_line: int = 0
    replacements: tuple[tuple[str, str, str], ...] = ()

    def __str__(self) -> str:
        return f"{self.path}: {self.description}"


@dataclass(frozen=True, slots=True)
class FsyncResult:
    """The result of testing one mutation.

    `crash_failure` is the first violation that the crash test found, and `power_cut_failure` is the first that the
    power cut test found. Each is "" if that test passed or was not run.
    """

    removal: FsyncRemoval | None
    kills: int
    crash_failure: str
    power_cut_failure: str

    @property
    def detected(self) -> bool:
        """Whether either test failed."""
        return bool(self.crash_failure or self.power_cut_failure)

    @property
    def row(self) -> str:
        """The result as a row of the Markdown table."""
        where = f"`{self.removal.path}`: `{self.removal.description}`" if self.removal else "nothing (control)"
        return f"| {where} | {self.kills} | {_abbreviate(self.crash_failure)} | {_abbreviate(self.power_cut_failure)} |"


TABLE_HEADER = "| removed | kills | crash test failure | power cut test failure |\n| --- | --- | --- | --- |"


def _abbreviate(message: str) -> str:
    text = " ".join(message.split()).replace("|", "/")
    text = re.sub(r"/\S+/(?=\S)", "", text)  # Keep only the last part of each path.
    text = re.sub(r"sha(256|512):([0-9a-f]{8})[0-9a-f]+", r"sha\1:\2", text)
    return (text[:140] + "...") if len(text) > 140 else (text or "-")


def find_fsyncs(source_root: Path) -> list[FsyncRemoval]:
    """Return a mutation for each call to a sync function of `consensus.system.disk`, plus one for SQLite.

    Raises:
        ValueError: a call is not a standalone statement, so it cannot be removed.
    """
    mutations = []
    for package in PACKAGES:
        for file in sorted((source_root / package).rglob("*.py")):
            path = str(file.relative_to(source_root))
            if path not in _EXCLUDED_MODULES:
                mutations += list(_find_calls(path, file.read_text()))
    return [*mutations, FsyncRemoval("SQLite", "PRAGMA synchronous", replacements=_SQLITE_REPLACEMENTS)]


async def run_without_fsync(
    removal: FsyncRemoval | None, work_dir: Path, source_root: Path, echo: Callable[[str], None], *, both: bool = True
) -> FsyncResult:
    """Run the crash and power cut tests on a copy of the product with one fsync removed.

    The crash test stops at the first violation. A `removal` of None is the control run, with nothing removed.
    Without `both`, the slower crash test runs only if the power cut test finds nothing.
    """
    copy = work_dir / "product"
    shutil.rmtree(work_dir, ignore_errors=True)
    _copy_source(source_root, copy, removal)
    power_cut_failure = _run_power_cuts(copy, source_root, removal.path if removal else "")
    kills = 0
    crash_failure = ""
    attempts = _ATTEMPTS if both or not power_cut_failure else ()
    for number, attempt in enumerate(attempts, start=1):
        plan = replace(attempt, seed=number, source_root=copy)
        report = await run_crash_test(plan, work_dir / f"attempt-{number}", echo)
        kills += report.rounds + bool(report.violations)
        if report.violations:
            crash_failure = str(report.violations[0])
            break
    return FsyncResult(removal, kills, crash_failure, power_cut_failure)


def _run_power_cuts(copy: Path, source_root: Path, path: str) -> str:
    # Import the chaos package from the original source tree, and the product packages from the copy.
    environment = os.environ | {"PYTHONPATH": f"{copy}{os.pathsep}{source_root}"}
    command = [sys.executable, "-m", "chaos.powercut.run", path]
    result = subprocess.run(command, cwd=copy, env=environment, capture_output=True, text=True, check=False)
    if result.returncode == 0:
        return ""

    violation = result.stdout.strip()
    if result.returncode != 1 or not violation:  # An uncaught exception also gives the status 1.
        raise RuntimeError(result.stderr)
    return violation


def _find_calls(path: str, source: str) -> Iterator[FsyncRemoval]:
    if not any(name in source for name in _CALLS):  # Parsing every module would take seconds.
        return

    tree = ast.parse(source)
    statements = {id(node.value): node for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    scopes = [
        node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
    ]
    for node in ast.walk(tree):
        if isinstance(node, ast.Name | ast.Attribute) and _name(node) in _CALLS and isinstance(node.ctx, ast.Load):
            call = next((call for call in ast.walk(tree) if isinstance(call, ast.Call) and call.func is node), None)
            statement = statements.get(id(call))
            if call is None or statement is None:
                raise ValueError(f"{path}:{node.lineno}: cannot remove {_name(node)}: it is not a standalone statement")
            enclosing = [
                scope.name for scope in scopes if scope.lineno <= node.lineno <= (scope.end_lineno or scope.lineno)
            ]
            description = f"{'.'.join(enclosing)}: {ast.unparse(call)}"
            yield FsyncRemoval(path, description, statement.lineno, statement.end_lineno or statement.lineno)


def _name(node: ast.Name | ast.Attribute) -> str:
    return node.id if isinstance(node, ast.Name) else node.attr


def _copy_source(source_root: Path, copy: Path, removal: FsyncRemoval | None) -> None:
    for package in PACKAGES:
        shutil.copytree(source_root / package, copy / package, ignore=shutil.ignore_patterns("__pycache__"))
    if removal and removal.replacements:
        for path, old, new in removal.replacements:
            text = (copy / path).read_text()
            if old not in text:
                raise ValueError(f"cannot apply the mutation: {path} does not contain {old!r}")
            (copy / path).write_text(text.replace(old, new))
    elif removal:
        lines = (copy / removal.path).read_text().splitlines(keepends=True)
        first_line = lines[removal.first_line - 1]
        indent = first_line.removesuffix(first_line.lstrip())
        lines[removal.first_line - 1 : removal.last_line] = [f"{indent}pass\n"]
        (copy / removal.path).write_text("".join(lines))

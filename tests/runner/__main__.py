"""Runs the test tiers one after the other, leaves out the tests that have passed, and prints one summary."""

from __future__ import annotations

import argparse
import os
import secrets
import shlex
import subprocess
import sys
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from tests.runner.results import Result, Selection, describe_checkout, read_results


@dataclass(frozen=True)
class Tier:
    """A make target, the groups of `.ci/install-clients` that it does not install itself, and options for pytest."""

    target: str
    tools: tuple[str, ...] = ()
    options: tuple[str, ...] = ()
    random_seed: bool = False


# The options remove the tests that a target shares with another one. The chaos tier includes its smoke tests.
TIERS = {
    "fast": Tier("test"),
    "e2e": Tier("test-e2e", tools=("all",)),
    "slow": Tier("test-slow", tools=("all", "zot")),
    "etcd": Tier("test-etcd", tools=("all",), options=("--tier=etcd",)),
    "security": Tier("test-security"),
    "identity": Tier("test-identity", tools=("all",)),
    "deploy": Tier("test-deploy", options=("--tier=deploy",)),
    "chaos": Tier("test-chaos", tools=("all",), options=("--ignore=tests/chaos/lab/test_drills.py",), random_seed=True),
    "drills": Tier("test-drills", tools=("all",)),
    "on-etcd": Tier("test-on-etcd", tools=("zot",)),
}


@dataclass
class TierReport:
    """The commands of a tier that failed in this run, and the results of each of its tests, oldest first."""

    problems: list[str] = field(default_factory=list)
    configuration: str = ""
    results: dict[str, list[Result]] = field(default_factory=dict)
    interrupted: bool = False

    @property
    def passes(self) -> list[Result]:
        return [results[-1] for results in self.results.values() if results and results[-1].passed]

    @property
    def failures(self) -> list[Result]:
        return [results[-1] for results in self.results.values() if results and not results[-1].passed]

    @property
    def passed(self) -> bool:
        return not self.problems and 0 < len(self.passes) == len(self.results)


def chaos_seed(state: Path) -> str:
    """Return the seed of the chaos tier. The first run chooses it, so that a resumed run repeats a failed input."""
    file = state / "seed"
    requested = os.environ.get("MERIDIAN_SEED", "")
    if requested.isdigit():
        file.write_text(requested)
    elif not file.exists():
        file.write_text(str(secrets.randbelow(1_000_000) + 1))
    return file.read_text()


def run_tier(tier: Tier, state: Path) -> TierReport:
    """Install the tools of a tier, and run those of its tests that have not passed."""
    selection_file = state / f"{tier.target}.json"
    selection_file.unlink(missing_ok=True)
    options = shlex.join([*tier.options, f"--resume={selection_file}", "--continue-on-collection-errors"])
    seed = chaos_seed(state) if tier.random_seed else ""
    variables = [f"TEST_STATE={state}", f"ARGS={options}", f"MERIDIAN_SEED={seed}", "MERIDIAN_REQUIRE_CLIENTS=1"]
    # Inherited values of these variables would change what the tier tests.
    variables += ["MERIDIAN_TEST_ENGINE=raft", "PYTEST_ADDOPTS="]
    commands = [[".ci/install-clients", group] for group in tier.tools]
    commands.append(["make", tier.target, "--no-print-directory", *variables])

    report = TierReport()
    for command in commands:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL)
        try:
            if process.wait():
                report.problems.append(f"`{shlex.join(command[:2])}` failed")
        except KeyboardInterrupt:
            process.wait()  # The terminal has interrupted pytest too, which now stops its nodes.
            report.problems.append("interrupted")
            report.interrupted = True
            break

    if selection_file.exists():
        selection = msgspec.json.decode(selection_file.read_bytes(), type=Selection)
        recorded = read_results(state, selection.configuration)
        report.configuration = selection.configuration
        report.results = {test: recorded.get(test, []) for test in selection.tests}
    return report


def describe_tier(name: str, report: TierReport) -> list[str]:
    """Return the lines of the summary for one tier."""
    verdict = "passed" if report.passed else "FAILED"
    not_run = sum(not results for results in report.results.values())
    counts = f"{len(report.passes)} passed, {len(report.failures)} failed, {not_run} not run"
    heading = f"{name}: {verdict}: {counts} ({report.configuration or 'no tests were collected'})"

    commits = Counter(result.commit for result in report.passes)
    details = [f"{count} passed on {commit}" for commit, count in commits.items()]
    for result in report.passes:
        failed_on = ", ".join(earlier.commit for earlier in report.results[result.test] if not earlier.passed)
        if failed_on:
            details.append(f"passed on {result.commit} after failing on {failed_on}: {result.test}")
    details += [f"failed on {result.commit}: {result.test}" for result in report.failures]
    details += report.problems
    return [heading, *(f"    {detail}" for detail in details)]


def summarize(reports: dict[str, TierReport], state: Path) -> str:
    """Return the summary of the tiers that this run has started."""
    lines = [line for name, report in reports.items() for line in describe_tier(name, report)]

    current = describe_checkout(Path.cwd())
    older = sum(result.commit != current for report in reports.values() for result in report.passes)
    if older:
        lines.append(f"{older} of the passes are not from {current}. Delete {state} to run every test again.")

    omitted = [name for name in TIERS if name not in reports]
    if omitted:
        lines.append(f"Tiers that were not part of this run: {' '.join(omitted)}")

    failed = [name for name, report in reports.items() if not report.passed]
    if failed:
        lines.append(f"FAILED: {' '.join(failed)}. Repeat the command to run the tests that have not passed.")
    else:
        lines.append("The selected tiers passed." if omitted else "All tiers passed.")
    return "\n".join(lines) + "\n"


def main() -> int:
    parser = argparse.ArgumentParser(prog="make test-all", description=__doc__)
    parser.add_argument("--state", type=Path, required=True, help="the directory that keeps the results")
    parser.add_argument("--tiers", nargs="*", choices=TIERS, help="the tiers to run, by default all")
    arguments = parser.parse_args()
    state = arguments.state.absolute()
    state.mkdir(parents=True, exist_ok=True)

    reports = {}
    for name in arguments.tiers or TIERS:
        print(f"\n=== {name}", flush=True)
        reports[name] = run_tier(TIERS[name], state)
        if reports[name].interrupted:
            break

    summary = summarize(reports, state)
    (state / "summary.txt").write_text(summary)
    print(f"\n=== summary\n{summary}", end="")
    return 0 if all(report.passed for report in reports.values()) else 1


if __name__ == "__main__":
    sys.exit(main())

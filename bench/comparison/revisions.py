"""Compare the speed of the working tree with that of another Git revision.

Both versions run at the same time, with the currently installed libraries, and take turns under load. Each round gives
one speed ratio. The table shows the median ratio and its 95% confidence interval. A difference is significant only if
the interval does not contain 1.

The current harness starts both versions, so the base must understand the current configuration keys. With
`--cluster`, each version instead starts three regions with its own `meridian local up`, and the cases are the rate
of pushes with five new layers each, and the pulls of a layer of 1 GB from another region.
"""

from __future__ import annotations

import argparse
import math
import os
import statistics
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from string import Template

from bench.comparison import clusters, goals, rounds
from bench.comparison.cases import BenchmarkCase, all_cases
from bench.comparison.rounds import RoundResults
from bench.harness.run import BenchmarkRun, InvalidOption, scratch_directory
from bench.harness.servers import MERIDIAN, START_SECONDS, ServerFailed, ServerSpec, program

ROUNDS = 9
SIGNIFICANCE_LEVEL = 0.05
CLI_ARGS = "-P -m node.cli"  # Unlike the installed `meridian` script, this starts the CLI of every revision.
ROOT = Path(__file__).parents[2]


@dataclass(frozen=True)
class Comparison:
    """The speed of the working tree relative to the base: the median ratio and its confidence interval."""

    median: float
    low: float
    high: float

    @classmethod
    def from_ratios(cls, ratios: Sequence[float]) -> Comparison:
        """Compute the median and its confidence interval from the ratio of each round.

        The interval is based on ranks, so it makes no assumption about the distribution of the noise. With fewer than
        six rounds, it is unbounded.
        """
        ordered = [0.0, *sorted(ratios), math.inf]
        count = len(ratios)
        tail_probabilities = [
            2 * sum(math.comb(count, successes) for successes in range(rank)) / 2**count
            for rank in range(count // 2 + 1)
        ]
        rank = sum(probability <= SIGNIFICANCE_LEVEL for probability in tail_probabilities) - 1
        return cls(statistics.median(ratios), ordered[rank], ordered[-1 - rank])

    @property
    def verdict(self) -> str:
        """The conclusion as text: faster, slower, or no difference seen."""
        if self.low > 1:
            return "faster"
        return "slower" if self.high < 1 else "no difference seen"


def select_cases(word: str | None) -> list[BenchmarkCase]:
    """Return the cases whose name contains `word`, or else those that have a goal. None of them uses TLS."""
    plain_cases = [case for case in all_cases() if case.supports(MERIDIAN)]
    if word:
        return [case for case in plain_cases if word in case.name]
    names = {goal.case for goal in goals.GOALS}
    return [case for case in plain_cases if case.name in names]


def add_options(parser: argparse.ArgumentParser) -> None:
    estimated_minutes = rounds.expected_seconds([MERIDIAN] * 2, select_cases(None), ROUNDS) / 60
    parser.epilog = f"A full run takes about {estimated_minutes:.0f} minutes."
    parser.add_argument("base", help="the Git revision to compare with")
    parser.add_argument(
        "--only", metavar="WORD", help="run the cases whose name contains WORD (default: the cases that have a goal)"
    )
    parser.add_argument("--cluster", action="store_true", help="compare clusters of three regions instead")
    parser.add_argument(
        "--base-waits",
        action="store_true",
        help="with --cluster, give the base a rule with wait_on_push, for a base whose pushes do not wait by default",
    )
    parser.add_argument(
        "--rounds", type=int, default=ROUNDS, help=f"number of times to run each case (default {ROUNDS})"
    )


def main(run: BenchmarkRun) -> None:
    options = run.options
    cases = select_cases(options.only)
    if options.cluster:
        cases = clusters.cluster_cases(options.rounds, waiting=["base"] if options.base_waits else [])
        cases = [case for case in cases if (options.only or "") in case.name]
    if not cases:
        raise InvalidOption(f"no case without TLS has {options.only!r} in its name")

    with worktree(run.directory, options.base) as tree:
        base = meridian_from_tree("base", tree)
        products = [base, meridian_from_tree("change", ROOT)]
        if options.cluster:
            results = clusters.run(run.directory, products, cases, options.rounds)
        else:
            check_base(base, options.base, run.directory)
            results = rounds.run(run.directory, products, cases, options.rounds)

    print(format_table(results, cases))
    run.failures.extend(results.failures)


@contextmanager
def worktree(work_dir: Path, revision: str) -> Iterator[Path]:
    """Check out the revision into a temporary Git worktree. Exit if the revision does not exist."""
    with scratch_directory(work_dir) as directory:
        process = subprocess.run(
            ["git", "worktree", "add", "--detach", directory / "base", revision], cwd=ROOT, check=False
        )
        if process.returncode:
            sys.exit(process.returncode)
        try:
            yield directory / "base"
        finally:
            subprocess.run(["git", "worktree", "remove", "--force", directory / "base"], cwd=ROOT, check=True)


def meridian_from_tree(name: str, tree: Path) -> ServerSpec:
    """Return a Meridian server that runs the code in `tree` instead of the installed code."""
    return replace(
        MERIDIAN,
        name=name,
        program=sys.executable,
        serve_args=f"{CLI_ARGS} {MERIDIAN.serve_args}",
        version_arg=f"{CLI_ARGS} {MERIDIAN.version_arg}",
        environment={"PYTHONPATH": str(tree)},
    )


def check_base(base: ServerSpec, revision: str, work_dir: Path) -> None:
    """Check that the base accepts the command line and the configuration that the current harness starts it with.

    Raises:
        ServerFailed: the base is incompatible.
    """
    with scratch_directory(work_dir) as directory:
        config = directory / "config"
        config.write_text(Template(base.config).substitute(directory=directory, port=0, admin=0))
        command = [program(base.program), *CLI_ARGS.split(), "config", "check", "--config", str(config)]
        environment = {**os.environ, **base.environment}
        process = subprocess.run(
            command, env=environment, capture_output=True, text=True, timeout=START_SECONDS, check=False
        )

    if process.returncode:
        reason = process.stderr.strip().rpartition("\n")[2]
        raise ServerFailed(
            f"cannot compare with {revision}: it lacks the configuration keys or the entry point that the current "
            f"benchmark uses ({reason}). Choose a more recent base."
        )


def format_table(results: RoundResults, cases: Sequence[BenchmarkCase]) -> str:
    """Format one row per case. A case is shown as failed unless both versions completed it equally often."""
    lines = [f"{'':40}{'base':>10}{'change':>10} {'unit':7}{'ratio':>6}  {'interval':13}{'CPU time':>8}"]
    for case in cases:
        base = results.select(case.name, "base")
        change = results.select(case.name, "change")
        if not base or len(base) != len(change):
            lines.append(f"{case.name:40}failed")
            continue
        comparison = Comparison.from_ratios([new.value / old.value for old, new in zip(base, change, strict=True)])
        cpu_ratio = goals.cost(change) / goals.cost(base)
        lines.append(
            f"{case.name:40}{goals.median_speed(base):>10,.1f}{goals.median_speed(change):>10,.1f} {case.unit:7}"
            f"{comparison.median:>6.2f}  {comparison.low:.2f} to "
            f"{comparison.high:.2f} {cpu_ratio:>8.2f}  {comparison.verdict}"
        )
    return "\n".join(lines)

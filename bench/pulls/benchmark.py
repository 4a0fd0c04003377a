"""Replay the pull trace with each placement strategy, and write a results section and its plot."""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import replace

from bench.harness.run import BenchmarkRun
from bench.pulls.parameters import PARAMETERS, PullPattern
from bench.pulls.plot import render_svg
from bench.pulls.replay import STRATEGIES, Replay, ReplayTotals
from bench.pulls.statistics import print_statistics
from bench.pulls.trace import Trace, generate_trace

HEADING = "Placement strategies compared"
PLOT = "pulls.svg"
OTHER_SEEDS = range(11, 16)  # Seeds 1 to 3 are left out because they were used while the prefetch model was developed.

TotalsByPattern = Mapping[PullPattern, ReplayTotals]


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--statistics", action="store_true", help="only compare the trace with published statistics")


def main(run: BenchmarkRun) -> None:
    trace = generate_trace()
    if run.options.statistics:
        print_statistics(trace)
        return

    results = replay_all(trace)
    other_seeds = [replay_all(generate_trace(replace(PARAMETERS, seed=seed))) for seed in OTHER_SEEDS]
    run.report(HEADING, format_section(trace, results, other_seeds))
    run.page.with_name(PLOT).write_text(render_svg(results))


def replay_all(trace: Trace) -> dict[str, TotalsByPattern]:
    """Replay the trace with each strategy, and return the totals by strategy name."""
    results = dict[str, TotalsByPattern]()
    for name, make_strategy in STRATEGIES.items():
        results[name] = Replay(trace, make_strategy(trace)).run()
        print(f"seed {trace.parameters.seed}, {name}: {_total(results[name])}", flush=True)
    return results


def format_section(
    trace: Trace, results: Mapping[str, TotalsByPattern], other_seeds: Sequence[Mapping[str, TotalsByPattern]]
) -> str:
    """Format the results as a Markdown section, without its heading."""
    pulls = _total(results["pull-only"]).pulls
    regions = len(trace.parameters.regions)
    lines = [
        f"The benchmark replays {len(trace.images):,} pushes and {pulls:,} pulls over "
        f"{trace.parameters.days} days in {regions} regions. [bench/pulls](../pulls/README.md) describes the trace, "
        "its sources and the metrics. The trace was committed before the prefetch model was written. The prefetch "
        "strategy uses `replication.placement.pull_model`, the same code that runs in a node. The oracle strategy "
        "sends each image to exactly the regions that will pull it, so no strategy can do better.",
        "",
        f"![bytes transferred and cold pulls]({PLOT})",
        "",
        "| strategy | transferred (GB) | cold pulls | total wait (h) | median of 5 other seeds |",
        "| --- | ---: | ---: | ---: | --- |",
    ]
    for name in results:
        total = _total(results[name])
        relative = _relative_to_pull_only(
            [_total(seed_results[name]) for seed_results in other_seeds],
            [_total(seed_results["pull-only"]) for seed_results in other_seeds],
        )
        lines.append(
            f"| {name} | {total.moved_bytes / 1e9:,.0f} | {total.cold_pulls:,} | {total.waited_seconds / 3600:.1f} |"
            f" {relative} |"
        )

    lines += ["", "GB transferred / cold pulls, by the pull pattern of the repository:", ""]
    lines += [f"| pull pattern | pulls | {' | '.join(results)} |", f"| --- | ---: |{' ---: |' * len(results)}"]
    for pattern in PullPattern:
        cells = [
            f"{totals[pattern].moved_bytes / 1e9:,.0f} / {totals[pattern].cold_pulls:,}" for totals in results.values()
        ]
        lines.append(f"| {pattern} | {results['pull-only'][pattern].pulls:,} | {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"


def _relative_to_pull_only(results: Sequence[ReplayTotals], pull_only: Sequence[ReplayTotals]) -> str:
    """Describe the median bytes transferred and cold pulls, relative to the pull-only strategy."""
    pairs = list(zip(results, pull_only, strict=True))
    moved = statistics.median(result.moved_bytes / baseline.moved_bytes for result, baseline in pairs)
    cold = statistics.median(result.cold_pulls / baseline.cold_pulls for result, baseline in pairs)
    return f"{moved:.2f}x the bytes and {cold:.2f}x the cold pulls of pull-only"


def _total(totals: TotalsByPattern) -> ReplayTotals:
    return sum(totals.values(), ReplayTotals())

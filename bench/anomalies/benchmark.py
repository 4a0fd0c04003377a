"""Replay generated audit traces through the detector, and print its detection and false alarms as Markdown."""

from __future__ import annotations

import argparse

from bench.anomalies.replay import evaluate, format_results
from bench.anomalies.trace import generate
from bench.harness.run import BenchmarkRun


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seeds", type=int, nargs="+", default=[2, 3, 4, 5, 6], help="seed 1 was used for tuning")


def main(run: BenchmarkRun) -> None:
    results = [evaluate(generate(seed)) for seed in run.options.seeds]
    run.report("Detection and false alarms", format_results(results))

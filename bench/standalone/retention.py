"""Measure a retention preview over 100,000 tags, its effect on pulls, and the run that follows it.

The node and its content are those of `bench.standalone.console`. The policy keeps two tags in each repository.
"""

from __future__ import annotations

import argparse
import statistics
import threading
from pathlib import Path

from bench.harness import load
from bench.harness.pages import table
from bench.harness.run import BenchmarkRun
from bench.standalone.console import LAST, CatalogWorkload
from bench.standalone.events import fill
from chaos.harness import oci
from chaos.harness.node import NodeProcess
from consensus.system import clock
from node.features.lifecycle.retention.api import MAX_ROWS

HEADING = "Preview and run"
ROUNDS = 3
ROUND_SECONDS = 8
POLICY = {"repositories": ["**"], "keep_last": 2, "keep_pulled_within": "1s", "interval": "0s"}


def _preview_seconds(node: NodeProcess) -> float:
    return node.api(f"retention/preview?limit={MAX_ROWS}", timeout=600).raise_for_status().elapsed.total_seconds()


def _pull_rows(node: NodeProcess) -> list[list[str]]:
    """Pull a manifest as fast as possible, in rounds that alternate between no previews and continuous previews."""
    url = f"http://{node.address}{oci.manifest_path(LAST, 'v0')}"
    previews = []

    def keep_previewing(done: threading.Event) -> None:
        while not done.is_set():
            previews.append(_preview_seconds(node))

    idle = []
    busy = []
    for _ in range(ROUNDS):
        idle.append(load.get_during(lambda _: None, url, seconds=ROUND_SECONDS))
        busy.append(load.get_during(keep_previewing, url, seconds=ROUND_SECONDS))

    busy_label = f"continuous, {statistics.median(previews):.1f} s each"
    return [["none", *load.format_rate_and_p99(idle)], [busy_label, *load.format_rate_and_p99(busy)]]


def measure(directory: Path, repositories: int) -> str:
    """Fill a node in `directory`, measure it, and return the results as Markdown."""
    node = NodeProcess(directory, {"node.gateways": 1, "telemetry.access_log": False})
    try:
        node.start_and_wait()
        node.stop()
        fill(node.data_dir, CatalogWorkload(10 * repositories, clock.wall_ms()))
        node.start_and_wait()
        node.apply({"kind": "RetentionPolicy", "name": "all", "spec": POLICY})
        seconds = statistics.median(_preview_seconds(node) for _ in range(ROUNDS))
        pulls = _pull_rows(node)
        response = node.api("retention/runs", {"confirm": True}, timeout=3600).raise_for_status()
    finally:
        node.kill()

    lines = [
        f"The node has {repositories:,} repositories and {10 * repositories:,} tags. A preview with all of its rows "
        f"takes **{seconds:.1f} s** on an idle node, and the goal is 10 s. The run then removes "
        f"{response.json()['tags']:,} tags and their manifests in {response.elapsed.total_seconds():.0f} s.",
        "",
        f"Eight connections pull a manifest as fast as they can. The figures are the medians of {ROUNDS} rounds.",
        "",
        table(["previews", "pulls per second", "p99 (ms)"], pulls),
    ]
    return "\n".join(lines) + "\n"


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--repositories", type=int, default=10_000, help="number of repositories, with ten tags each")


def main(run: BenchmarkRun) -> None:
    run.report(HEADING, measure(run.directory, run.options.repositories))

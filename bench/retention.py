"""Measure a retention preview over 100,000 tags, its effect on pulls, and the run that follows it.

    python -m bench.retention [--repositories 10000]

The node and its content are those of `bench.console`. The policy keeps two tags in each repository.
"""

from __future__ import annotations

import argparse
import datetime
import os
import statistics
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench.console import LAST, CatalogWorkload
from bench.events import fill
from bench.harness import load
from bench.harness.report import add_page_option, replace_section
from chaos.harness.node import NodeProcess
from consensus.system import clock
from node.features.lifecycle.retention.api import MAX_ROWS

HEADING = "Preview and run"
ROUNDS = 3
ROUND_SECONDS = 8
POLICY = {"repositories": ["**"], "keep_last": 2, "keep_pulled_within_seconds": 1, "interval_seconds": 0}


def _preview_seconds(node: NodeProcess) -> float:
    return node.api(f"retention/preview?limit={MAX_ROWS}", timeout=600).raise_for_status().elapsed.total_seconds()


def _keep_previewing(node: NodeProcess, done: threading.Event) -> list[float]:
    seconds = []
    while not done.is_set():
        seconds.append(_preview_seconds(node))
    return seconds


def _pull_rows(node: NodeProcess) -> list[str]:
    """Pull a manifest as fast as possible, in rounds that alternate between no previews and continuous previews."""
    url = f"http://{node.setting('listen.address')}/v2/{LAST}/manifests/v0"
    results = {False: list[load.LoadResult](), True: list[load.LoadResult]()}
    previews = list[float]()
    for is_busy in (False, True) * ROUNDS:
        done = threading.Event()
        script = load.with_uncorrected_p99(8)
        with ThreadPoolExecutor() as pool:
            previewing = pool.submit(_keep_previewing, node, done) if is_busy else None
            try:
                results[is_busy].append(load.get(url, connections=8, seconds=ROUND_SECONDS, extra_script=script))
            finally:
                done.set()
        previews += previewing.result() if previewing else []
    return [
        f"| {f'continuous, {statistics.median(previews):.1f} s each' if is_busy else 'none'} "
        f"| {statistics.median(each.requests / each.seconds for each in rounds):,.0f} "
        f"| {statistics.median(each.uncorrected_p99_ms for each in rounds):.1f} |"
        for is_busy, rounds in results.items()
    ]


def run(directory: Path, repositories: int) -> str:
    """Fill a node in `directory`, measure it, and return the results as Markdown."""
    node = NodeProcess(directory, {"node.gateways": 1, "telemetry.access_log": False})
    try:
        node.start_and_wait()
        node.stop()
        fill(node.data_dir, CatalogWorkload(10 * repositories, clock.wall_ms()))
        node.start_and_wait()
        node.apply({"kind": "RetentionPolicy", "name": "all", "spec": POLICY})
        seconds, pulls = statistics.median(_preview_seconds(node) for _ in range(ROUNDS)), _pull_rows(node)
        response = node.api("retention/runs", {"confirm": True}, timeout=3600).raise_for_status()
    finally:
        node.kill()
    lines = [
        f"The node has {repositories:,} repositories and {10 * repositories:,} tags. A preview with all of its rows "
        f"takes **{seconds:.1f} s** on an idle node, and the goal is 10 s. The run then removes "
        f"{response.json()['tags']:,} tags and their manifests in {response.elapsed.total_seconds():.0f} s.",
        "",
        f"Eight connections pull a manifest as fast as they can. The figures are the medians of {ROUNDS} rounds.",
        *("", "| previews | pulls per second | p99 (ms) |", "| --- | ---: | ---: |", *pulls),
    ]
    return "\n".join(lines) + "\n"


def main() -> None:
    """Measure retention on a node with many tags, print the results and write them to the results page."""
    parser = argparse.ArgumentParser(description=main.__doc__)
    parser.add_argument("--repositories", type=int, default=10_000, help="number of repositories, with ten tags each")
    add_page_option(parser, "retention.md")
    options = parser.parse_args()
    command = " ".join(["python -m bench.retention", *sys.argv[1:]])
    today = datetime.datetime.now(datetime.UTC).date().isoformat()
    header = f"`{command}`, {today}, load average {os.getloadavg()[0]:.1f} before the run, {os.cpu_count()} cores."
    with tempfile.TemporaryDirectory() as temp_dir:
        markdown = f"{header}\n\n{run(Path(temp_dir), options.repositories)}"
    print(markdown)
    replace_section(options.page, HEADING, markdown)


if __name__ == "__main__":
    main()

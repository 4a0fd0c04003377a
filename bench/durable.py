"""Measure pushes that must be stored in two regions before they are acknowledged. Needs root.

    python -m bench.durable [--pushes 10] [--megabytes 100] [--kills 25]

Real nodes run in network namespaces, joined by an emulated WAN of 200 Mbit/s in each direction. First, a client in eu
pushes single-layer images at 100 Mbit/s, and each push is timed. Then the client pushes more images, and every process
in eu is killed as soon as each push is acknowledged. The image must still be complete in the other regions.
"""

from __future__ import annotations

import argparse
import asyncio
import datetime
import os
import statistics
import sys
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from bench.fetch import LINK_BYTES_PER_SECOND, MB, ROUND_TRIP_SECONDS, RegionClientProcess, lab_cluster
from bench.harness.load import LoadFailed
from bench.harness.region_client import REPOSITORY
from bench.harness.report import add_page_option, replace_section
from chaos.lab.cluster import Lab
from consensus.system import clock

HEADING = "Push latency and crash survival"
CLIENT_BYTES_PER_SECOND = 100e6 / 8  # The client's upload rate.
MAX_SLOWDOWN = 1.3
EXTRA_ROUND_TRIPS = 3
COPIES = 2
CRASH_LAYER_MB = 8
PULL_TIMEOUT_SECONDS = 60.0  # Long enough for the other regions to elect a leader and learn where the blobs are.


@dataclass(frozen=True, slots=True)
class PushTimings:
    """Timings for pushes of single-layer images of one size.

    `layer_seconds` holds the time until each layer was accepted, and `total_seconds` the time until each manifest was
    accepted. `wan_bytes` is the total that eu sent to other regions during all of the pushes.
    """

    size_bytes: int
    layer_seconds: Sequence[float]
    total_seconds: Sequence[float]
    wan_bytes: int

    @property
    def goal_seconds(self) -> float:
        """The longest time that a push may take and still meet the goal."""
        transfer_seconds = max(self.size_bytes / CLIENT_BYTES_PER_SECOND, self.size_bytes / LINK_BYTES_PER_SECOND)
        return MAX_SLOWDOWN * transfer_seconds + EXTRA_ROUND_TRIPS * ROUND_TRIP_SECONDS


@dataclass(frozen=True, slots=True)
class CrashSurvival:
    """The number of times eu was killed right after a push, and how many of those images survived."""

    rounds: int
    survived: int


def set_durability_policy(lab: Lab) -> None:
    """Set a replication policy that requires `COPIES` copies of every push to the repository."""
    lab.nodes["eu"].set_policy({"durability": [{"repositories": [REPOSITORY], "copies": COPIES}]})


def measure_pushes(lab: Lab, clients: dict[str, RegionClientProcess], size_bytes: int, count: int) -> PushTimings:
    """Push `count` images to eu, one at a time, and time each push."""
    uploads = []
    seconds = []
    before = _bytes_sent_by_eu(lab)
    for number in range(count):
        layer = {"seed": f"durable-{size_bytes}-{number}", "size_bytes": size_bytes}
        result = clients["eu"].call("push", **layer, bytes_per_second=CLIENT_BYTES_PER_SECOND)
        uploads.append(result["uploaded"] - result["began"])
        seconds.append(result["acknowledged"] - result["began"])
    return PushTimings(size_bytes, uploads, seconds, _bytes_sent_by_eu(lab) - before)


def measure_crashes(lab: Lab, clients: dict[str, RegionClientProcess], rounds: int) -> CrashSurvival:
    """Kill eu right after a push and check that us and ap can serve the image, `rounds` times.

    Each round ends by restarting eu.
    """
    survived = 0
    for number in range(rounds):
        seed = f"killed-{number}"
        node = lab.nodes["eu"]
        clients["eu"].call("push", seed=seed, size_bytes=CRASH_LAYER_MB * MB)
        node.kill()
        survived += all(_can_pull(clients[region], seed) for region in ("us", "ap"))
        node.start()
        asyncio.run(node.wait_ready(60))
    return CrashSurvival(rounds, survived)


def _can_pull(client: RegionClientProcess, seed: str) -> bool:
    """Return whether the client can pull and verify the image within `PULL_TIMEOUT_SECONDS`."""
    deadline = clock.monotonic() + PULL_TIMEOUT_SECONDS
    while clock.monotonic() < deadline:
        try:
            client.call("pull", seed=seed)
        except LoadFailed:
            continue
        return True
    return False


def _bytes_sent_by_eu(lab: Lab) -> int:
    return sum(count.bytes or 0 for (source, _), count in lab.counters().items() if source == "eu")


def format_section(command: str, pushes: Sequence[PushTimings], crashes: CrashSurvival | None) -> str:
    """Format the results as a Markdown section."""
    lines = [
        f"`{command}`, {datetime.datetime.now(datetime.UTC).date().isoformat()}, load average "
        f"{os.getloadavg()[0]:.1f}. Three real nodes run in network namespaces on one machine with {os.cpu_count()} "
        "cores. Links carry 200 Mbit/s each way, with round trips of 80 ms (eu-us), 150 ms (us-ap) and 220 ms (eu-ap).",
        "",
        f"A client in eu pushes single-layer images at 100 Mbit/s. Each image must be stored in {COPIES} regions "
        f"before its manifest is accepted. The goal is at most {MAX_SLOWDOWN} times the transfer time on the slower "
        f"link (client or WAN), plus {EXTRA_ROUND_TRIPS} round trips. WAN traffic is the number of bytes that eu "
        "sent to other regions per byte of layer.",
        "",
        "| images | layer accepted, p50 (s) | manifest accepted, p50 (s) | slowest push (s) | goal (s) | WAN traffic |",
        "| --- | ---: | ---: | ---: | ---: | ---: |",
    ]
    lines += [
        f"| {len(timings.total_seconds)} of {timings.size_bytes / MB:.0f} MB "
        f"| {statistics.median(timings.layer_seconds):.2f} "
        f"| {statistics.median(timings.total_seconds):.2f} "
        f"| **{max(timings.total_seconds):.2f}** | {timings.goal_seconds:.2f} "
        f"| {timings.wan_bytes / timings.size_bytes / len(timings.total_seconds):.2f}x |"
        for timings in pushes
    ]
    if crashes:
        lines += [
            "",
            f"In {crashes.rounds} further rounds, every process in eu was killed as soon as the push was acknowledged. "
            f"Afterwards, **{crashes.survived}** of those images were complete in both other regions.",
        ]
    return "\n".join(lines) + "\n"


def run(options: argparse.Namespace, directory: Path, log: Callable[[object], None]) -> str:
    """Run the measurements and return the Markdown section."""
    pushes = []
    crashes = None
    with lab_cluster("cubic", directory) as (lab, clients):
        set_durability_policy(lab)
        clients["eu"].call("push", seed="first", size_bytes=16 * MB)  # Warm up the connections between the nodes.
        if options.pushes:
            pushes.append(measure_pushes(lab, clients, round(options.megabytes * MB), options.pushes))
            log(pushes[-1])
        if options.kills:
            crashes = measure_crashes(lab, clients, options.kills)
            log(crashes)
    return format_section(" ".join(["python -m bench.durable", *sys.argv[1:]]), pushes, crashes)


def main() -> None:
    """Measure durable pushes, print the results and write them to the results page."""
    parser = argparse.ArgumentParser(description=main.__doc__)
    parser.add_argument("--pushes", type=int, default=10, help="number of pushes to time")
    parser.add_argument("--megabytes", type=float, default=100.0, help="layer size of the timed pushes, in MB")
    parser.add_argument("--kills", type=int, default=25, help="number of times to kill the region right after a push")
    add_page_option(parser, "durable.md")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as temp_dir:
        markdown = run(options, Path(temp_dir), lambda result: print(result, flush=True))
    print(markdown)
    replace_section(options.page, HEADING, markdown)


if __name__ == "__main__":
    main()

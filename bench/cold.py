"""Measure cold pulls of small images over idle links of the lab. Needs root and crane, and takes about two minutes.

    python -m bench.cold [--congestion-control cubic] [--pulls 5] [--idle-seconds 1] [--size-bytes 1000000]

Real nodes run in network namespaces with the kernel's own TCP and the host's TCP settings. Images are pushed in eu, and
each is pulled in only one other region, so that no cached copy is nearer. To compare releases, run this file in the
source tree of each. The results page has a section for each release and congestion control algorithm.
"""

from __future__ import annotations

import argparse
import asyncio
import datetime
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from pathlib import Path

from bench.fetch import LINK_BYTES_PER_SECOND, RegionClientProcess
from bench.harness.report import add_page_option, replace_section, table
from bench.harness.servers import program
from chaos.lab.cluster import create_lab
from chaos.lab.namespaces import SYSCTLS
from chaos.lab.topology import CONGESTION_CONTROLS, CongestionControl, load_topology
from consensus.version import RELEASE

ROUND_TRIP_SECONDS = {"us": 0.080, "ap": 0.220}  # From eu.
CASES = (("sequential", 1), ("sequential", 4), ("crane", 1))  # The client, and the number of layers.
GOAL_ROUND_TRIPS = 3
COLUMNS = (
    "client",
    "layers",
    "round trip (ms)",
    "cold p50 (ms)",
    "cold max (ms)",
    "goal (ms)",
    "round trips",
    "second pull p50 (ms)",
)


@contextmanager
def lab_clients(congestion_control: CongestionControl, directory: Path) -> Iterator[dict[str, RegionClientProcess]]:
    """Start a lab of three regions without its TCP tuning, and yield a client process in each region."""
    topology = load_topology()
    topology = replace(topology, congestion_control=dict.fromkeys(topology.regions, congestion_control))
    settings = [f"net.ipv4.{name}={Path('/proc/sys/net/ipv4', name).read_text().strip()}" for name in SYSCTLS]
    with create_lab(topology, directory, kind="namespaces") as lab, ExitStack() as stack:
        for region in topology.regions:
            lab.run(region, "sysctl", "--quiet", "--write", *settings)
        asyncio.run(lab.start())
        yield {region: stack.enter_context(closing(RegionClientProcess(lab, region))) for region in topology.regions}


def measure(
    clients: dict[str, RegionClientProcess], client: str, layers: int, options: argparse.Namespace
) -> list[list[str]]:
    """Push new images, pull each of them twice, and return a row of `COLUMNS` for each region."""
    command, arguments = ("pull_with_crane", {"crane": program("crane")}) if client == "crane" else ("pull", {})
    rows = []
    for region, round_trip in ROUND_TRIP_SECONDS.items():
        seeds = [f"{client}-{layers}-{region}-{number}" for number in range(options.pulls)]
        for seed in seeds:
            clients["eu"].call("push_layers", seed=seed, size_bytes=options.size_bytes, layers=layers)
        cold = []
        second = []
        for seed in seeds:
            time.sleep(options.idle_seconds)
            cold.append(clients[region].call(command, seed=seed, **arguments)["seconds"])
            second.append(clients[region].call(command, seed=seed, **arguments)["seconds"])
        transfer_seconds = options.size_bytes / LINK_BYTES_PER_SECOND
        median = statistics.median(cold)
        times = (round_trip, median, max(cold), GOAL_ROUND_TRIPS * round_trip + transfer_seconds)
        round_trips = f"**{(median - transfer_seconds) / round_trip:.1f}**"
        rows.append([client, str(layers), *map(_format_ms, times), round_trips, _format_ms(statistics.median(second))])
        print(*rows[-1], flush=True)
    return rows


def _format_ms(seconds: float) -> str:
    return f"{seconds * 1e3:,.0f}"


def main() -> None:
    """Measure cold pulls of small images, print the results and write them to the results page."""
    parser = argparse.ArgumentParser(description=main.__doc__)
    parser.add_argument("--congestion-control", choices=CONGESTION_CONTROLS, default="cubic", help="the TCP algorithm")
    parser.add_argument("--pulls", type=int, default=5, help="number of images for each client and region")
    parser.add_argument("--idle-seconds", type=float, default=1.0, help="idle time before each cold pull")
    parser.add_argument("--size-bytes", type=int, default=10**6, help="total size of the layers of an image")
    add_page_option(parser, "cold.md")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as temp_dir, lab_clients(options.congestion_control, Path(temp_dir)) as clients:
        rows = [row for client, layers in CASES for row in measure(clients, client, layers, options)]
    section = (
        f"`{' '.join(['python -m bench.cold', *sys.argv[1:]])}`, {datetime.datetime.now(datetime.UTC).date()}, "
        f"{os.cpu_count()} cores, load average {os.getloadavg()[0]:.1f}. Each row covers {options.pulls} images of "
        f"{options.size_bytes:,} bytes, each pulled after {options.idle_seconds:g} s of idle time.\n\n"
        f"{table(COLUMNS, rows)}"
    )
    print(section)
    replace_section(options.page, f"Release {RELEASE} with {options.congestion_control}", section)


if __name__ == "__main__":
    main()

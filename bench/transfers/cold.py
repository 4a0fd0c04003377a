"""Measure cold pulls of small images over idle links of the lab. Needs root and crane, and takes about two minutes.

Real nodes run in network namespaces with the kernel's own TCP and the host's TCP settings. Images are pushed in eu, and
each is pulled in only one other region, so that no cached copy is nearer. To compare releases, run it in the
source tree of each. The results page has a section for each congestion control algorithm.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from pathlib import Path

from bench.harness.pages import table
from bench.harness.run import BenchmarkRun
from bench.harness.servers import program
from bench.transfers.lab import LINK_BYTES_PER_SECOND, RegionClientProcess
from chaos.lab.cluster import create_lab
from chaos.lab.namespaces import SYSCTLS
from chaos.lab.topology import CONGESTION_CONTROLS, CongestionControl, load_topology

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
    command = "pull_with_crane" if client == "crane" else "pull"
    arguments = {"crane": program("crane")} if client == "crane" else {}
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


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--congestion-control", choices=CONGESTION_CONTROLS, default="cubic", help="the TCP algorithm")
    parser.add_argument("--pulls", type=int, default=5, help="number of images for each client and region")
    parser.add_argument("--idle-seconds", type=float, default=1.0, help="idle time before each cold pull")
    parser.add_argument("--size-bytes", type=int, default=10**6, help="total size of the layers of an image")


def main(run: BenchmarkRun) -> None:
    options = run.options
    rows = []
    with lab_clients(options.congestion_control, run.directory) as clients:
        for client, layers in CASES:
            rows += measure(clients, client, layers, options)

    setup = (
        f"Each row covers {options.pulls} images of {options.size_bytes:,} bytes, "
        f"each pulled after {options.idle_seconds:g} s of idle time."
    )
    run.report(f"Cold pulls with {options.congestion_control}", f"{setup}\n\n{table(COLUMNS, rows)}")

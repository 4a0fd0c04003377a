"""Check the goals of read leases on real nodes. The exit status is 1 if a goal is missed.

- frozen: a follower serves reads from its lease while both other regions are frozen.
- failover: when a follower or the leader crashes, reads continue and writes are delayed only once.
- pause: when the leader crashes, pushes stop for at most 4.5 s (the median of ten crashes).
"""

from __future__ import annotations

import argparse
import asyncio

from bench.harness.pages import replace_section
from bench.harness.run import BenchmarkRun, scratch_directory
from bench.leases import bounds, failover, frozen
from bench.leases.bounds import LeaseBenchmarkResult
from chaos.lab.cluster import Lab, create_lab
from chaos.lab.topology import load_topology
from chaos.lab.wan import WanKind, best_wan_kind
from consensus.leases import LEASE_SECONDS

SETUP = f"""\
Three real nodes run on one machine. Links carry 200 Mbit/s, with round trips of 80 ms (eu-us), 150 ms (us-ap) and
220 ms (eu-ap). Clients reach their region without WAN delay. The lease duration is {LEASE_SECONDS:g} s, and
the safety margin is {bounds.MARGIN_SECONDS * 1e3:g} ms.
"""
FAILOVER_ROUNDS = 25
HEADINGS = {
    "pause": "The pause of pushes after the leader crashes",
    "frozen": "Reads while the other regions are frozen",
    "failover": "Failover after a region crashes",
}


async def measure(cluster: Lab, name: str, rounds: int | None) -> LeaseBenchmarkResult:
    """Start the cluster, run one benchmark on it, and shut it down."""
    try:
        await cluster.start()
        if name == "frozen":
            return await frozen.measure_frozen(cluster)
        if name == "pause":
            return await failover.measure_pause(cluster, rounds or failover.PAUSE_ROUNDS)
        return await failover.measure_failover(cluster, rounds or FAILOVER_ROUNDS)
    finally:
        await cluster.close()


def format_section(kind: WanKind, results: LeaseBenchmarkResult) -> str:
    """Format the results of one benchmark as a Markdown section."""
    missed = "".join(f"- missed: {goal}\n" for goal in results.missed_goals()) or "All goals were met.\n"
    emulation = "network namespaces" if kind == "namespaces" else "TCP relays"
    return f"The WAN is emulated with {emulation}.\n\n{results.to_markdown()}\n{missed}"


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--only", action="append", choices=HEADINGS, help="run only this benchmark")
    parser.add_argument("--loopback", action="store_true", help="emulate the WAN with TCP relays, even as root")
    parser.add_argument(
        "--rounds",
        type=int,
        help=f"crashes of each kind (default: {FAILOVER_ROUNDS} for failover, {failover.PAUSE_ROUNDS} for pause)",
    )


def main(run: BenchmarkRun) -> None:
    kind: WanKind = "loopback" if run.options.loopback else best_wan_kind()[0]
    replace_section(run.page, "Setup", SETUP)
    for name in run.options.only or HEADINGS:
        with scratch_directory(run.directory) as directory, create_lab(load_topology(), directory, kind=kind) as lab:
            results = asyncio.run(measure(lab, name, run.options.rounds))
        run.report(HEADINGS[name], format_section(kind, results))
        run.failures.extend(results.missed_goals())

"""Measure how learners change the latency of writes.

Three real voters and nine real learners run on this machine. Their Raft connections pass through a relay that gives
every pair of members the same round-trip time. A client pushes manifests one at a time, to the leader and to a
follower. The baseline is a separate cluster of three voters on the same links.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import combinations
from pathlib import Path

from bench.harness.run import BenchmarkRun
from chaos.harness import oci
from chaos.harness.cluster import REGION_NAMES, ProcessCluster, loopback_cluster
from chaos.harness.node import NodeProcess
from consensus.system import clock, entropy

HEADING = "Write latency with learners"
MAX_RATIO = 1.5
WARM_UP_WRITES = 30  # These outlast a new leader's wait for old leases, and the granting of new ones.
LEADER, FOLLOWER = REGION_NAMES[:2]

Medians = tuple[float, float]  # The median seconds of a write at the leader and at a follower.


@contextmanager
def _cluster(directory: Path, learners: Sequence[str], round_trip_seconds: float) -> Iterator[ProcessCluster]:
    settings = {"node.gateways": 1, "telemetry.access_log": False}
    with loopback_cluster(directory, settings=settings, learners=learners, relayed=("raft",)) as cluster:
        for one, other in combinations(cluster.nodes, 2):
            cluster.relay.set_round_trip(one, other, round_trip_seconds)
        asyncio.run(cluster.start())
        yield cluster


def _measure(cluster: ProcessCluster, writes: int) -> Medians:
    asyncio.run(cluster.move_leader(LEADER))
    return _median_seconds(cluster[LEADER], writes), _median_seconds(cluster[FOLLOWER], writes)


def _median_seconds(node: NodeProcess, writes: int) -> float:
    return statistics.median(time_pushes(node, writes))


def time_pushes(node: NodeProcess, writes: int) -> list[float]:
    """Push manifests one at a time over HTTP, and return the seconds that each push took after a warm-up."""
    seconds = []
    with node.client() as client:
        for _ in range(WARM_UP_WRITES + writes):
            started = clock.monotonic()
            request = oci.put_manifest("bench", "v1", entropy.token_bytes(500), "application/vnd.example.bench")
            oci.send(client, request).raise_for_status()
            seconds.append(clock.monotonic() - started)
    return seconds[WARM_UP_WRITES:]


def measure_cases(directory: Path, learner_count: int, round_trip_seconds: float, writes: int) -> dict[str, Medians]:
    """Return the latencies without learners, with learners that hold read leases, and with learners that do not."""
    learners = [f"edge{number}" for number in range(learner_count)]
    with _cluster(directory / "voters", (), round_trip_seconds) as cluster:
        results = {"none": _measure(cluster, writes)}
    with _cluster(directory / "learners", learners, round_trip_seconds) as cluster:
        results[f"{learner_count} with read leases"] = _measure(cluster, writes)
        for name in learners:
            cluster[LEADER].api(f"/cluster/members/{name}", {"role": "edge"}).raise_for_status()
        results[f"{learner_count} without read leases"] = _measure(cluster, writes)
    return results


def format_table(results: dict[str, Medians]) -> str:
    """Format the latencies, and their ratios to those without learners, as a Markdown table."""
    lines = [
        "| learners | at the leader, p50 (ms) | ratio | at a follower, p50 (ms) | ratio | goal |",
        "| --- | ---: | ---: | ---: | ---: | ---: |",
    ]
    for name, medians in results.items():
        cells = [
            f"{1e3 * median:.1f} | {median / base:.2f}x" for median, base in zip(medians, results["none"], strict=True)
        ]
        lines.append(f"| {name} | {' | '.join(cells)} | ≤ {MAX_RATIO}x |")
    return "\n".join(lines)


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--learners", type=int, default=9, help="number of learners")
    parser.add_argument("--writes", type=int, default=40, help="number of writes to time in each case")
    parser.add_argument("--round-trip-ms", type=float, default=80.0, help="round-trip time between any two members")


def main(run: BenchmarkRun) -> None:
    options = run.options
    results = measure_cases(run.directory, options.learners, options.round_trip_ms / 1e3, options.writes)
    setup = (
        "Three voters and the learners run on one machine, with a round trip "
        f"of {options.round_trip_ms:g} ms between any two."
    )
    run.report(HEADING, f"{setup}\n\n{format_table(results)}")

"""Measure write latency, write throughput and leader stability in three regions at realistic distances.

Real nodes on this machine communicate through TCP relays that delay every byte. With `--lab` (needs root), they
exchange packets between network namespaces instead, so TCP slow start and congestion control also affect the results.
The latency is that of a retag over HTTP, as a client sees it. For the throughput, writes go directly to a node's
metadata server. Unlike real regions, all nodes share one disk and the same CPUs.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path

from bench.harness.load import percentile
from bench.harness.run import BenchmarkRun
from bench.harness.state import UNKNOWN_STORE, sha256
from chaos.harness import oci
from chaos.harness.cluster import REGION_NAMES, ProcessCluster, loopback_cluster
from chaos.harness.images import IMAGE_INDEX, build_index
from chaos.lab.cluster import create_lab
from chaos.lab.topology import load_topology
from consensus.errors import LogBusy, LogUnavailable
from consensus.model.names import RepositoryName
from consensus.state.commands.base import Command, ResultStatus
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from consensus.system import clock
from node.metadata.rpc import MetadataClient

ROUND_TRIPS = {("eu", "us"): 0.080, ("eu", "ap"): 0.220, ("us", "ap"): 0.150}
MAX_LATENCY_RATIO = 1.2
GOAL_RATE = 2000
IN_FLIGHT = 1000
RETRY_SECONDS = 30
HEADING = "Write latency, throughput and leader stability"


def round_trip(source: str, target: str) -> float:
    """Return the round-trip time between two regions, in seconds."""
    return ROUND_TRIPS.get((source, target)) or ROUND_TRIPS.get((target, source)) or 0.0


def latency_lower_bound(region: str, leader: str) -> float:
    """Return the lower bound on write latency in a region, in seconds.

    A write needs one round trip to the leader, and one from the leader to its nearest follower to be committed. It is
    acknowledged once every holder of a read lease has applied it, which takes a round trip to the furthest of them. The
    client's own region does not count as a holder, because it learns of the commit while the answer travels.
    """
    commit = min(round_trip(leader, other) for other in REGION_NAMES if other != leader)
    lease_holders = max(round_trip(leader, other) for other in REGION_NAMES if other != region)
    return round_trip(region, leader) + commit + lease_holders


@dataclass(frozen=True, slots=True)
class WriteLatency:
    """The durations of sequential writes in one region under one leader."""

    leader: str
    region: str
    seconds: tuple[float, ...]

    @property
    def median(self) -> float:
        """The median latency in seconds."""
        return statistics.median(self.seconds)

    @property
    def ratio(self) -> float:
        """The median latency divided by its lower bound."""
        return self.median / latency_lower_bound(self.region, self.leader)


@dataclass(frozen=True, slots=True)
class WriteThroughput:
    """The writes per second, and their latency in seconds, with many writes in flight."""

    leader: str
    origin: str
    rate: float
    median: float
    p99: float


@dataclass(frozen=True, slots=True)
class LeaderStability:
    """The Raft term before and after a period without faults, and the number of writes in that period."""

    scenario: str
    seconds: float
    term_before: int
    term_after: int
    writes: int


class MetadataWriter:
    """Proposes commands directly to one node's metadata server."""

    def __init__(self, client: MetadataClient, proposer: int) -> None:
        self._client = client
        self._proposer = proposer
        self._sequence = 0
        self._in_flight: set[int] = set()

    async def write(self) -> float:
        """Propose a small command that is new each time, and return its latency in seconds.

        Like a client, it tries again while the log is busy or the leader changes, and the latency includes that.

        Raises:
            LogBusy, LogUnavailable: the command did not succeed within `RETRY_SECONDS`.
        """
        digest = sha256(f"{self._proposer} {self._sequence}".encode())
        blobs = (BlobDescriptor(digest, self._sequence + 1),)
        started = clock.monotonic()
        while True:
            try:
                await self.propose(RecordBlobs(RepositoryName("bench/wan"), UNKNOWN_STORE, blobs))
            except LogBusy, LogUnavailable:
                if clock.monotonic() > started + RETRY_SECONDS:
                    raise
                await asyncio.sleep(0.25)
            else:
                return clock.monotonic() - started

    async def propose(self, command: Command) -> float:
        """Propose one command and return its latency in seconds.

        Raises:
            LogUnavailable: the command did not complete successfully.
        """
        self._sequence += 1
        sequence = self._sequence
        self._in_flight.add(sequence)
        started = clock.monotonic()
        try:
            result = await self._client.propose(self._proposer, sequence, min(self._in_flight) - 1, command)
        finally:
            self._in_flight.discard(sequence)
        if result.status is not ResultStatus.DONE:
            raise LogUnavailable(f"the write did not succeed: {result}")
        return clock.monotonic() - started


@asynccontextmanager
async def open_writers(
    cluster: ProcessCluster, names: Iterable[str] = REGION_NAMES
) -> AsyncIterator[dict[str, MetadataWriter]]:
    """Create one writer for each of the named regions."""
    clients = {name: MetadataClient(cluster.nodes[name].runtime_dir / "metadata.sock") for name in names}
    try:
        yield {name: MetadataWriter(client, await _register(client)) for name, client in clients.items()}
    finally:
        for client in clients.values():
            await client.close()


async def _register(client: MetadataClient) -> int:
    while True:
        try:
            return await client.register("bench")
        except LogUnavailable:
            await asyncio.sleep(0.1)


async def measure_latency(cluster: ProcessCluster, count: int) -> AsyncIterator[WriteLatency]:
    """Measure the latency of a retag in every region, with each region as the leader in turn."""
    for leader in REGION_NAMES:
        await cluster.move_leader(leader)
        for region in REGION_NAMES:
            tags = [f"{leader}-{region}-{number}" for number in range(count + 1)]
            _, *seconds = await asyncio.to_thread(_time_retags, cluster.nodes[region].address, tags)
            yield WriteLatency(leader, region, tuple(seconds))


def _time_retags(address: str, tags: Iterable[str]) -> list[float]:
    """Give the same manifest each of the tags, and return the seconds that each request took."""
    manifest = build_index([])
    seconds = []
    with closing(HTTPConnection(address, timeout=60)) as connection:
        for tag in tags:
            started = clock.monotonic()
            oci.call(connection, oci.put_manifest("bench/wan", tag, manifest, IMAGE_INDEX))
            seconds.append(clock.monotonic() - started)
    return seconds


async def measure_throughput(cluster: ProcessCluster, seconds: float) -> AsyncIterator[WriteThroughput]:
    """Measure throughput with `IN_FLIGHT` concurrent writes: all at the leader, then a third per region."""
    leader = await cluster.leader()
    async with open_writers(cluster) as region_writers:
        for origin, active_writers in (
            ("at the leader", [region_writers[leader]]),
            ("a third in each region", list(region_writers.values())),
        ):
            times = await _saturate(active_writers, seconds)
            yield WriteThroughput(leader, origin, len(times) / seconds, percentile(times, 0.5), percentile(times, 0.99))


async def _saturate(active_writers: Sequence[MetadataWriter], seconds: float) -> list[float]:
    """Return the latencies of the writes that finish within `seconds`, after a warm-up a tenth as long."""
    window_start = clock.monotonic() + seconds / 10
    deadline = window_start + seconds
    times: list[float] = []

    async def run(writer: MetadataWriter) -> None:
        while clock.monotonic() < deadline:
            latency = await writer.write()
            if window_start < clock.monotonic() < deadline:
                times.append(latency)

    async with asyncio.TaskGroup() as group:
        for number in range(IN_FLIGHT):
            group.create_task(run(active_writers[number % len(active_writers)]))
    return times


async def measure_stability(cluster: ProcessCluster, minutes: float) -> AsyncIterator[LeaderStability]:
    """Check for spurious elections in a healthy cluster, first while idle and then under steady load."""
    async with open_writers(cluster) as region_writers:
        for scenario in ("idle", "100 writes in flight"):
            started = clock.monotonic()
            before = await _term(cluster)
            writes = 0
            if scenario == "idle":
                await asyncio.sleep(60 * minutes)
            else:
                writes = await _keep_writing(list(region_writers.values()), started + 60 * minutes)
            yield LeaderStability(scenario, clock.monotonic() - started, before, await _term(cluster), writes)


async def _keep_writing(active_writers: Sequence[MetadataWriter], deadline: float) -> int:
    writes = 0

    async def run(writer: MetadataWriter) -> None:
        nonlocal writes
        while clock.monotonic() < deadline:
            await writer.write()
            writes += 1

    async with asyncio.TaskGroup() as group:
        for number in range(100):
            group.create_task(run(active_writers[number % len(active_writers)]))
    return writes


async def _term(cluster: ProcessCluster) -> int:
    statuses = [await cluster.raft_status(name) for name in REGION_NAMES]
    return max(status.term for status in statuses if status)


def format_section(
    latencies: Iterable[WriteLatency],
    throughputs: Iterable[WriteThroughput],
    stabilities: Iterable[LeaderStability],
    *,
    emulation: str = "TCP relays",
) -> str:
    """Format the results as a Markdown section."""
    distances = ", ".join(
        f"{source}-{target} {seconds * 1e3:.0f} ms" for (source, target), seconds in ROUND_TRIPS.items()
    )
    lines = [
        "Three real nodes run on one machine. Round trips "
        f"({distances}) are emulated with {emulation}. The latency is that of a retag over HTTP. The other tables "
        "count small writes that go directly to a node's metadata server.",
        "",
        "| leader | client region | p50 (ms) | lower bound (ms) | ratio | goal |",
        "| --- | --- | ---: | ---: | ---: | ---: |",
    ]
    lines += [
        f"| {result.leader} | {result.region} | {result.median * 1e3:.0f} "
        f"| {latency_lower_bound(result.region, result.leader) * 1e3:.0f} "
        f"| **{result.ratio:.2f}** | {MAX_LATENCY_RATIO} |"
        for result in latencies
    ]
    lines += [
        "",
        f"| {IN_FLIGHT} writes in flight (leader) | writes/s | p50 (ms) | p99 (ms) | goal (writes/s) |",
        "| --- | ---: | ---: | ---: | ---: |",
    ]
    lines += [
        f"| {result.origin} ({result.leader}) | **{result.rate:,.0f}** "
        f"| {result.median * 1e3:.0f} | {result.p99 * 1e3:.0f} "
        f"| {GOAL_RATE:,} |"
        for result in throughputs
    ]
    lines += ["", "| stability test | minutes | writes | elections | goal |", "| --- | ---: | ---: | ---: | ---: |"]
    lines += [
        f"| {result.scenario} | {round(result.seconds / 60, 1):g} "
        f"| {result.writes:,} | **{result.term_after - result.term_before}** | 0 |"
        for result in stabilities
    ]
    return "\n".join(lines) + "\n"


@contextmanager
def wan_cluster(directory: Path, *, in_lab: bool) -> Iterator[ProcessCluster]:
    """Create a cluster with the delays in `ROUND_TRIPS`, which match the lab's default topology."""
    if in_lab:
        with create_lab(load_topology(), directory, kind="namespaces") as cluster:
            yield cluster
        return
    with loopback_cluster(directory, settings={"node.gateways": 1, "telemetry.access_log": False}) as relayed:
        for (source, target), seconds in ROUND_TRIPS.items():
            relayed.relay.set_round_trip(source, target, seconds)
        yield relayed


async def measure(options: argparse.Namespace, directory: Path) -> str:
    """Run the measurements and return the Markdown section."""
    with wan_cluster(directory, in_lab=options.lab) as cluster:
        try:
            await cluster.start()
            latencies = []
            throughputs = []
            stabilities = []
            async for latency in measure_latency(cluster, options.count):
                print(f"{latency.region} with leader {latency.leader}: {latency.median * 1e3:.1f} ms", flush=True)
                latencies.append(latency)
            await cluster.move_leader("us")
            async for throughput in measure_throughput(cluster, options.seconds):
                print(throughput, flush=True)
                throughputs.append(throughput)
            async for stability in measure_stability(cluster, options.minutes):
                print(stability, flush=True)
                stabilities.append(stability)
        finally:
            await cluster.close()
    emulation = "network namespaces at 200 Mbit/s" if options.lab else "TCP relays"
    return format_section(latencies, throughputs, stabilities, emulation=emulation)


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--count", type=int, default=60, help="number of writes for each median")
    parser.add_argument("--seconds", type=float, default=15, help="duration of each throughput measurement")
    parser.add_argument("--minutes", type=float, default=10, help="duration of each of the two stability checks")
    parser.add_argument("--lab", action="store_true", help="use network namespaces instead of TCP relays (needs root)")


def main(run: BenchmarkRun) -> None:
    run.report(HEADING, asyncio.run(measure(run.options, run.directory)))

"""Benchmarks that show that reads under a lease do not involve other regions.

`reads-frozen` reads from a follower while the other regions are frozen. `reads-traffic` counts the WAN traffic that
reads cause.
"""

from __future__ import annotations

import asyncio
import math
import re
import statistics
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from random import Random

import httpx

from bench.fetch import RegionClientProcess
from bench.leases.bounds import BenchmarkScale, format_ms, percentile
from bench.leases.clients import (
    REPOSITORY,
    REQUEST_TIMEOUT_SECONDS,
    Action,
    RecordedResponse,
    RecordingClient,
    background_load,
    open_clients,
    seed_tags,
    wait_until_settled,
)
from chaos.harness.client import NO_TLS
from chaos.lab.cluster import Lab
from consensus.leases import LEASE_SECONDS
from consensus.system.clock import monotonic

MAX_READ_SECONDS = 0.020
# The lease is certain to be valid for this long after the freeze, because it was last renewed at most a third of its
# duration plus one round trip earlier.
LEASE_CERTAIN_SECONDS = 1.0
EXPIRY_SLACK_SECONDS = 0.1
FREEZES = 6
READ_RATE = 200.0
PUSH_RATE = 20.0
MAX_PACKETS_PER_READ = 0.02  # Packets per read. Even a ReadIndex round that many reads share would cost more than this.
MAX_NOISE = 0.1

Log = Callable[[object], None]


@dataclass(frozen=True, slots=True)
class FreezeResult:
    """The reads at one follower while the other regions were frozen.

    Each response is paired with the seconds from the freeze to its request.
    """

    region: str
    responses: tuple[tuple[float, RecordedResponse], ...]

    @property
    def under_lease(self) -> list[RecordedResponse]:
        """The responses to requests that began while the lease was certain to be valid."""
        return [response for elapsed, response in self.responses if elapsed < LEASE_CERTAIN_SECONDS]

    @property
    def served_seconds(self) -> float:
        """The seconds from the freeze to the first read that was slow, failed or was marked stale."""
        late = (
            elapsed
            for elapsed, response in self.responses
            if not response.is_ok or response.seconds >= MAX_READ_SECONDS
        )
        return next(late, 2 * LEASE_SECONDS)

    @property
    def fresh_after_expiry(self) -> list[RecordedResponse]:
        """The responses that were not marked stale although every lease must have expired."""
        return [
            response
            for elapsed, response in self.responses
            if response.is_ok and elapsed > LEASE_SECONDS + EXPIRY_SLACK_SECONDS
        ]


@dataclass(frozen=True, slots=True)
class FrozenReadResults:
    """The results of the `reads-frozen` benchmark."""

    freezes: tuple[FreezeResult, ...]

    @property
    def slowest(self) -> float:
        """The duration in seconds of the slowest read under a valid lease."""
        return max((response.seconds for freeze in self.freezes for response in freeze.under_lease), default=0.0)

    def missed_goals(self) -> list[str]:
        """Describe each goal that was not met."""
        messages = []
        for freeze in self.freezes:
            if bad := [
                response
                for response in freeze.under_lease
                if not response.is_ok or response.seconds >= MAX_READ_SECONDS
            ]:
                messages.append(
                    f"reads-frozen, {freeze.region}: {len(bad)} of {len(freeze.under_lease)} "
                    f"reads were slow, stale or failed; first: {bad[0]}"
                )
            messages += [
                f"reads-frozen, {freeze.region}: a read without a lease was not marked stale: {response}"
                for response in freeze.fresh_after_expiry[:1]
            ]
        return messages

    def to_markdown(self) -> str:
        """Format the results as Markdown."""
        count = sum(len(freeze.under_lease) for freeze in self.freezes)
        times = [response.seconds for freeze in self.freezes for response in freeze.under_lease]
        served_seconds = [freeze.served_seconds for freeze in self.freezes]
        return f"""\
The two other regions were frozen with SIGSTOP {len(self.freezes)} times. The follower served {count} tag reads within
{LEASE_CERTAIN_SECONDS:g} s of a freeze. Their median latency was {format_ms(percentile(times, 0.5))} ms, and the
slowest took **{format_ms(self.slowest)} ms** (goal: under {MAX_READ_SECONDS * 1e3:g} ms). The follower kept
serving fast, fresh reads for {min(served_seconds):.1f} to {max(served_seconds):.1f} s.
"""


async def measure_frozen(cluster: Lab, scale: BenchmarkScale, log: Log) -> FrozenReadResults:
    """Run the `reads-frozen` benchmark, alternating between the two followers."""
    freezes = []
    rng = Random(3)
    async with open_clients(cluster) as region_clients:
        tags = [f"{number}" for number in range(min(scale.tags, 100))]
        await seed_tags(region_clients, tags)
        for number in range(FREEZES):
            await wait_until_settled(cluster, region_clients)
            leader = await cluster.leader()
            region = sorted(name for name in cluster.nodes if name != leader)[number % 2]
            freezes.append(await _freeze(cluster, region, region_clients[region], lambda: rng.choice(tags)))
            log(f"reads-frozen, {region}: served fast, fresh reads for {freezes[-1].served_seconds:.2f} s")
    return FrozenReadResults(tuple(freezes))


async def _freeze(cluster: Lab, region: str, client: RecordingClient, choose_tag: Callable[[], str]) -> FreezeResult:
    """Freeze the other regions for two lease durations, and read tags from `region` meanwhile."""
    responses = []
    others = [node for name, node in cluster.nodes.items() if name != region]
    await client.get_tag(choose_tag())
    try:
        for node in others:
            node.freeze()
        frozen_at = monotonic()
        deadline = frozen_at + 2 * LEASE_SECONDS
        while (started := monotonic()) < deadline:
            response = RecordedResponse(region, "tag", "", started, deadline, 0)
            with suppress(TimeoutError):
                async with asyncio.timeout(deadline - started):
                    response = await client.get_tag(choose_tag())
            responses.append((started - frozen_at, response))
            await asyncio.sleep(0.01)
        return FreezeResult(region, tuple(responses))
    finally:
        for node in others:
            node.thaw()


@dataclass(frozen=True, slots=True)
class TrafficSample:
    """The WAN traffic during one interval.

    `wan_count` is in packets, or in bytes if the WAN emulation does not count packets. `reads` is the number of reads
    that clients completed. `non_lease_reads` is the number that, according to the nodes' metrics, were not served from
    a lease alone.
    """

    seconds: float
    wan_count: int
    non_lease_reads: int
    reads: int

    @property
    def rate(self) -> float:
        """The packets or bytes per second."""
        return self.wan_count / self.seconds


@dataclass(frozen=True, slots=True)
class TrafficComparison:
    """WAN traffic in alternating intervals with and without reads.

    `push_rate` images per second are pushed during both kinds of interval.
    """

    unit: str
    push_rate: float
    with_reads: tuple[TrafficSample, ...]
    without_reads: tuple[TrafficSample, ...]

    @property
    def read_rate(self) -> float:
        """The number of reads per second."""
        return sum(sample.reads for sample in self.with_reads) / sum(sample.seconds for sample in self.with_reads)

    @property
    def traffic_per_read(self) -> float:
        """The WAN packets or bytes that one read adds."""
        return statistics.mean(self._extra_rates) / self.read_rate

    @property
    def noise(self) -> float:
        """Three standard errors of `traffic_per_read`."""
        return 3 * statistics.stdev(self._extra_rates) / math.sqrt(len(self._extra_rates)) / self.read_rate

    @property
    def _extra_rates(self) -> list[float]:
        """The extra traffic per second in each interval with reads, over the preceding one without."""
        return [busy.rate - idle.rate for busy, idle in zip(self.with_reads, self.without_reads, strict=True)]

    def missed_goals(self) -> list[str]:
        """Describe each goal that was not met."""
        allowed = MAX_PACKETS_PER_READ if self.unit == "packets" else 100 * MAX_PACKETS_PER_READ
        max_noise = MAX_NOISE if self.unit == "packets" else 100 * MAX_NOISE
        prefix = (
            f"reads-traffic, {self.push_rate:g} pushes/s: "
            f"{self.traffic_per_read:.4f} {self.unit} per read, noise {self.noise:.4f}"
        )
        if self.traffic_per_read > max(allowed, self.noise):
            return [f"{prefix}: the goal is 0"]
        return [f"{prefix}: too noisy for a conclusion"] if self.noise > max_noise else []

    def to_markdown(self) -> str:
        """Format the results as one row of the Markdown table."""
        with_reads, without_reads = (
            statistics.mean(sample.rate for sample in samples) for samples in (self.with_reads, self.without_reads)
        )
        non_lease_reads = sum(sample.non_lease_reads for sample in self.with_reads)
        return (
            f"| {self.push_rate:g} | {self.unit} | {self.read_rate:,.0f} | {without_reads:,.1f} | {with_reads:,.1f} "
            f"| **{self.traffic_per_read:+.4f}** | {self.noise:.4f} | 0 | {non_lease_reads:,} |"
        )


@dataclass(frozen=True, slots=True)
class WanTrafficResults:
    """The results of the `reads-traffic` benchmark, without and with concurrent pushes."""

    comparisons: tuple[TrafficComparison, ...]

    def missed_goals(self) -> list[str]:
        """Describe each goal that was not met."""
        return [message for comparison in self.comparisons for message in comparison.missed_goals()]

    def to_markdown(self) -> str:
        """Format the results as Markdown."""
        head = """\
Total WAN traffic over all links, in intervals in which every region reads tags and in the intervals without reads
between them. Noise is three standard errors of the traffic added per read.

| pushes/s | unit | reads/s | traffic/s without reads | traffic/s with reads | added per read | noise | goal \
| reads not served from a lease |
| ---: | --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: |
"""
        return head + "\n".join(comparison.to_markdown() for comparison in self.comparisons) + "\n"


async def measure_wan_traffic(
    cluster: Lab, scale: BenchmarkScale, log: Log, *, rates: Sequence[float] = (0.0, PUSH_RATE)
) -> WanTrafficResults:
    """Run the `reads-traffic` benchmark once for each rate of pushes per second."""
    comparisons = []
    async with AsyncExitStack() as stack:
        region_clients = await stack.enter_async_context(open_clients(cluster))
        readers = {name: RegionClientProcess(cluster, name) for name in cluster.nodes}
        for reader in readers.values():
            stack.callback(reader.close)
        tags = [f"{number}" for number in range(scale.tags)]
        await seed_tags(region_clients, tags)
        for rate in rates:
            await wait_until_settled(cluster, region_clients)
            loads = push_loads(list(region_clients.values()), tags, rate)
            async with background_load(*loads):
                comparisons.append(await _compare_traffic(cluster, readers, scale, rate))
            log(f"reads-traffic: {comparisons[-1].to_markdown()}")
    return WanTrafficResults(tuple(comparisons))


def push_loads(pushers: Sequence[RecordingClient], tags: Sequence[str], rate: float) -> list[tuple[float, Action]]:
    """Return loads that push images under random `tags`, at `rate` per second across all clients."""
    rng = Random(4)

    def push_action(client: RecordingClient) -> Action:
        return lambda: client.push_image(rng.choice(tags))

    return [(rate / len(pushers), push_action(client)) for client in pushers] if rate else []


async def _compare_traffic(
    cluster: Lab, readers: Mapping[str, RegionClientProcess], scale: BenchmarkScale, rate: float
) -> TrafficComparison:
    with_reads = []
    without_reads = []
    for _ in range(max(2, scale.intervals) * (2 if rate else 1)):  # Pushes add noise, so take twice as many samples.
        without_reads.append(await _measure_interval(cluster, {}, scale))
        with_reads.append(await _measure_interval(cluster, readers, scale))
    unit = "packets" if cluster.wan.info.kind == "namespaces" else "bytes"
    return TrafficComparison(unit, rate, tuple(with_reads), tuple(without_reads))


async def _measure_interval(
    cluster: Lab, readers: Mapping[str, RegionClientProcess], scale: BenchmarkScale
) -> TrafficSample:
    arguments = {"repository": REPOSITORY, "tags": scale.tags, "rate": READ_RATE, "seconds": scale.seconds}
    wan_count = _wan_count(cluster)
    non_lease_reads = await _non_lease_reads(cluster)
    started = monotonic()
    results = await asyncio.gather(
        asyncio.sleep(scale.seconds),
        *(asyncio.to_thread(reader.call, "read", seed=name, **arguments) for name, reader in readers.items()),
    )
    reads = sum(len(result["times"]) for result in results[1:])
    return TrafficSample(
        monotonic() - started, _wan_count(cluster) - wan_count, await _non_lease_reads(cluster) - non_lease_reads, reads
    )


def _wan_count(cluster: Lab) -> int:
    return sum((count.bytes if count.packets is None else count.packets) or 0 for count in cluster.counters().values())


async def _non_lease_reads(cluster: Lab) -> int:
    """Return the number of reads that were not served from a lease, according to the nodes' metrics."""
    total = 0.0
    async with httpx.AsyncClient(timeout=REQUEST_TIMEOUT_SECONDS, trust_env=False, verify=NO_TLS) as client:
        for node in cluster.nodes.values():
            text = (await client.get(f"http://{node.admin_address}/metrics")).text
            total += sum(map(float, re.findall(r'^meridian_reads_total\{mode="(?!lease")\w+"\} (\S+)$', text, re.M)))
    return round(total)

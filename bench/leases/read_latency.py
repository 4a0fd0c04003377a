"""Benchmarks of read latency during concurrent writes.

`reads-latency` reads random tags while other regions push. `reads-hot-tag` reads one tag that every region overwrites.
"""

from __future__ import annotations

import asyncio
import statistics
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass

from bench.fetch import RegionClientProcess
from bench.leases.analysis import inconsistent_reads
from bench.leases.bounds import BenchmarkScale, format_ms, largest_round_trip, percentile
from bench.leases.clients import (
    REPOSITORY,
    Action,
    RecordingClient,
    RequestHistory,
    background_load,
    open_clients,
    seed_tags,
    wait_until_settled,
)
from bench.leases.local_reads import PUSH_RATE, READ_RATE, push_loads
from chaos.lab.cluster import Lab
from consensus.system.clock import monotonic

MAX_P50_RATIO = 1.25
MAX_P99_RATIO = 2.0
MAX_ROUND_TRIPS = 3
HOT_INTERVALS = 6
HOT_READ_RATE = 50.0  # Reads per second in each region.

_DRAIN_SECONDS = 3.0  # Long enough for the packets that were sent under the previous delay to arrive.
_HOT_TAG = "hot"

Log = Callable[[object], None]


@dataclass(frozen=True, slots=True)
class RegionReadLatency:
    """The duration in seconds of each read in one region, without and with WAN delay, while others push."""

    region: str
    without_delay: tuple[float, ...]
    with_delay: tuple[float, ...]

    def ratio(self, fraction: float) -> float:
        """Return a latency percentile with WAN delay, divided by the same percentile without it."""
        return percentile(self.with_delay, fraction) / percentile(self.without_delay, fraction)


@dataclass(frozen=True, slots=True)
class ReadLatencyResults:
    """The results of the `reads-latency` benchmark."""

    tags: int
    regions: tuple[RegionReadLatency, ...]

    def missed_goals(self) -> list[str]:
        """Describe each goal that was not met."""
        bounds = ((0.5, MAX_P50_RATIO), (0.99, MAX_P99_RATIO))
        return [
            f"reads-latency, {result.region}: p{fraction * 100:g} of tag reads is {result.ratio(fraction):.2f}x "
            f"that without WAN delay, the goal is at most {allowed:g}x"
            for result in self.regions
            for fraction, allowed in bounds
            if result.ratio(fraction) > allowed
        ]

    def to_markdown(self) -> str:
        """Format the results as Markdown."""
        lines = [
            f"One client reads {self.tags:,} tags, one at a time and at most {READ_RATE:g} per second, while the other "
            f"regions push {PUSH_RATE:g} images per second under the same tags. The WAN delay is switched off and on "
            "repeatedly.",
            "",
            "| region | reads | p50 without delay (ms) | p50 with delay (ms) | ratio | goal "
            "| p99 without delay (ms) | p99 with delay (ms) | ratio | goal |",
            "| --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: |",
        ]
        for result in self.regions:
            cells = " | ".join(
                f"{format_ms(percentile(result.without_delay, fraction))} "
                f"| {format_ms(percentile(result.with_delay, fraction))} "
                f"| **{result.ratio(fraction):.2f}** | {allowed:g}"
                for fraction, allowed in ((0.5, MAX_P50_RATIO), (0.99, MAX_P99_RATIO))
            )
            lines.append(f"| {result.region} | {len(result.without_delay) + len(result.with_delay):,} | {cells} |")
        return "\n".join(lines) + "\n"


async def measure_read_latency(cluster: Lab, scale: BenchmarkScale, log: Log) -> ReadLatencyResults:
    """Run the `reads-latency` benchmark in each region in turn."""
    results = []
    tags = [f"{number}" for number in range(scale.tags)]
    async with open_clients(cluster) as region_clients:
        await seed_tags(region_clients, tags)
        for region in cluster.nodes:
            await wait_until_settled(cluster, region_clients)
            others = [client for name, client in region_clients.items() if name != region]
            with closing(RegionClientProcess(cluster, region)) as reader:
                async with background_load(*push_loads(others, tags, PUSH_RATE)):
                    without_delay, with_delay = await _interleaved(cluster, reader, scale)
            results.append(RegionReadLatency(region, tuple(without_delay), tuple(with_delay)))
            log(f"reads-latency, {region}: p50 {results[-1].ratio(0.5):.2f}x, p99 {results[-1].ratio(0.99):.2f}x")
    return ReadLatencyResults(scale.tags, tuple(results))


async def _interleaved(
    cluster: Lab, reader: RegionClientProcess, scale: BenchmarkScale
) -> tuple[list[float], list[float]]:
    without_delay: list[float] = []
    with_delay: list[float] = []
    try:
        for number in range(2 * scale.intervals):
            # The order off, on, on, off ensures that neither setting always comes second.
            has_delay = number % 4 in {1, 2}
            _set_wan_delay(cluster, enabled=has_delay)
            await asyncio.sleep(_DRAIN_SECONDS)
            arguments = {"repository": REPOSITORY, "tags": scale.tags, "rate": READ_RATE, "seconds": scale.seconds}
            result = await asyncio.to_thread(reader.call, "read", seed=f"{number}", **arguments)
            (with_delay if has_delay else without_delay).extend(result["times"])
    finally:
        _set_wan_delay(cluster, enabled=True)
    return without_delay, with_delay


def _set_wan_delay(cluster: Lab, *, enabled: bool) -> None:
    for pair, link in cluster.topology.links.items():
        cluster.set(*pair, delay_ms=link.delay_ms if enabled else 0.0)


@dataclass(frozen=True, slots=True)
class HotTagResults:
    """The results of the `reads-hot-tag` benchmark, in which every region keeps overwriting one tag.

    `reads` maps each region to the durations of its reads, in seconds.
    """

    round_trip: float
    seconds: float
    overwrites: int
    reads: dict[str, tuple[float, ...]]
    failed: int
    violations: tuple[str, ...]

    @property
    def slowest(self) -> float:
        """The duration of the slowest read, in seconds."""
        return max((max(times, default=0.0) for times in self.reads.values()), default=0.0)

    def missed_goals(self) -> list[str]:
        """Describe each goal that was not met."""
        messages = [f"reads-hot-tag: {violation}" for violation in self.violations[:3]]
        if self.failed:
            messages.append(f"reads-hot-tag: {self.failed} requests failed or were stale")
        if self.slowest > MAX_ROUND_TRIPS * self.round_trip:
            messages.append(
                f"reads-hot-tag: a read took {self.slowest * 1e3:.0f} ms, "
                f"the goal is at most {MAX_ROUND_TRIPS} round trips of {self.round_trip * 1e3:.0f} ms"
            )
        return messages

    def to_markdown(self) -> str:
        """Format the results as Markdown."""
        lines = [
            f"All regions overwrote one tag continuously, {self.overwrites:,} times in {self.seconds:.0f} s. "
            f"{len(self.violations)} reads returned a wrong result, and {self.failed} requests failed or were stale.",
            "",
            "| region | reads | p50 (ms) | p99 (ms) | slowest (ms) | goal (ms) |",
            "| --- | ---: | ---: | ---: | ---: | ---: |",
        ]
        lines += [
            f"| {region} | {len(times):,} | {format_ms(statistics.median(times))} "
            f"| {format_ms(percentile(times, 0.99))} | **{format_ms(max(times))}** "
            f"| {MAX_ROUND_TRIPS * self.round_trip * 1e3:.0f} |"
            for region, times in self.reads.items()
            if times
        ]
        return "\n".join(lines) + "\n"


async def measure_hot_tag(cluster: Lab, scale: BenchmarkScale, log: Log) -> HotTagResults:
    """Run the `reads-hot-tag` benchmark."""
    history = RequestHistory()
    async with open_clients(cluster, history) as region_clients:
        await seed_tags(region_clients, [_HOT_TAG])
        await wait_until_settled(cluster, region_clients)
        started = monotonic()
        stop = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            for client in region_clients.values():
                group.create_task(_overwrite(client, stop))
            async with background_load(*((HOT_READ_RATE, _read_action(client)) for client in region_clients.values())):
                await asyncio.sleep(HOT_INTERVALS * scale.seconds)
            stop.set()
        ended = monotonic()
    results = _summarize_hot_tag(history, largest_round_trip(cluster.topology), (started, ended))
    log(f"reads-hot-tag: the slowest read took {results.slowest * 1e3:.0f} ms")
    return results


async def _overwrite(client: RecordingClient, stop: asyncio.Event) -> None:
    while not stop.is_set():
        await client.push(_HOT_TAG)


def _read_action(client: RecordingClient) -> Action:
    return lambda: client.get_tag(_HOT_TAG)


def _summarize_hot_tag(history: RequestHistory, round_trip: float, period: tuple[float, float]) -> HotTagResults:
    started, ended = period
    responses = [
        response for response in history.responses if response.name == _HOT_TAG and started <= response.started
    ]
    regions = sorted({response.region for response in responses})
    reads = {
        region: tuple(response.seconds for response in responses if response.region == region and not response.is_write)
        for region in regions
    }
    return HotTagResults(
        round_trip,
        ended - started,
        sum(response.is_write and response.is_ok for response in responses),
        reads,
        sum(not response.is_ok for response in responses),
        tuple(inconsistent_reads(history)),
    )

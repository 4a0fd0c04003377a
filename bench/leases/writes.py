"""The `writes` benchmark: write latency in every region, with every region as the leader.

A write waits for all lease holders. The goal is that it still takes no more than three round trips.
"""

from __future__ import annotations

import asyncio
import statistics
from collections.abc import Callable
from dataclasses import dataclass

from bench.leases.bounds import BenchmarkScale, format_ms, write_limit_seconds
from bench.leases.clients import RecordingClient, open_clients, wait_until_settled
from chaos.lab.cluster import Lab
from consensus.system.clock import monotonic

LARGE_BATCH = 10
SMALL_BATCH = 2
MAX_BATCH_RATIO = 2.0

_MIN_BATCHES = 3

Log = Callable[[object], None]


@dataclass(frozen=True, slots=True)
class RegionWriteLatency:
    """The write latencies in one region under one leader, in seconds.

    `manifests` and `blobs` hold the durations of sequential writes. `large_batches` and `small_batches` hold the time
    until the last of ten, or of two, concurrent blob uploads was acknowledged.
    """

    leader: str
    region: str
    manifests: tuple[float, ...]
    blobs: tuple[float, ...]
    large_batches: tuple[float, ...]
    small_batches: tuple[float, ...]
    failed: int

    @property
    def batch_ratio(self) -> float:
        """The duration of ten concurrent uploads, as a multiple of the duration of a single upload."""
        return statistics.median(self.large_batches) / statistics.median(self.blobs)


@dataclass(frozen=True, slots=True)
class WriteLatencyResults:
    """The results of the `writes` benchmark."""

    max_seconds: float
    regions: tuple[RegionWriteLatency, ...]

    def missed_goals(self) -> list[str]:
        """Describe each goal that was not met."""
        messages = []
        for result in self.regions:
            prefix = f"writes, {result.region} with leader {result.leader}"
            for kind, times in (("manifest", result.manifests), ("blob", result.blobs)):
                if (median := statistics.median(times)) > self.max_seconds:
                    goal = f"the goal is at most {self.max_seconds * 1e3:.0f} ms"
                    messages.append(f"{prefix}: the median {kind} write takes {median * 1e3:.0f} ms, {goal}")
            if result.batch_ratio > MAX_BATCH_RATIO:
                messages.append(
                    f"{prefix}: {LARGE_BATCH} concurrent uploads take {result.batch_ratio:.1f}x as long as one, "
                    "the goal is at most 2x"
                )
            if result.failed:
                messages.append(f"{prefix}: {result.failed} writes failed")
        return messages

    def to_markdown(self) -> str:
        """Format the results as Markdown."""
        lines = [
            "Each region times the PUT of a manifest, and the PUT of a 300-byte blob to an open upload session. "
            f"It then uploads batches of {LARGE_BATCH} and of {SMALL_BATCH} "
            "such blobs concurrently, and waits for the last "
            "acknowledgement. The goal for a single write is three of the longest round trips plus 50 ms, or "
            f"{self.max_seconds * 1e3:.0f} ms. A batch of {LARGE_BATCH} must take no longer than {SMALL_BATCH} "
            "sequential uploads.",
            "",
            f"| leader | client region | manifest p50 (ms) | blob p50 (ms) | batch of {LARGE_BATCH} (ms) "
            f"| batch of {SMALL_BATCH} (ms) | batch of {LARGE_BATCH} vs. one blob | goal |",
            "| --- | --- | ---: | ---: | ---: | ---: | ---: | ---: |",
        ]
        for result in self.regions:
            manifests, blobs, large_batches, small_batches = (
                format_ms(statistics.median(times))
                for times in (result.manifests, result.blobs, result.large_batches, result.small_batches)
            )
            lines.append(
                f"| {result.leader} | {result.region} "
                f"| **{manifests}** | **{blobs}** | {large_batches} | {small_batches} "
                f"| **{result.batch_ratio:.2f}** | {MAX_BATCH_RATIO:g} |"
            )
        return "\n".join(lines) + "\n"


async def measure_writes(cluster: Lab, scale: BenchmarkScale, log: Log) -> WriteLatencyResults:
    """Run the `writes` benchmark."""
    results = []
    for leader in cluster.nodes:
        await cluster.move_leader(leader)
        async with open_clients(cluster) as region_clients:
            await wait_until_settled(cluster, region_clients)
            for client in region_clients.values():
                results.append(await _measure_region(leader, client, scale.count))
                log(
                    f"writes, {client.region} with leader {leader}: "
                    f"{statistics.median(results[-1].manifests) * 1e3:.0f} ms"
                )
    return WriteLatencyResults(write_limit_seconds(cluster.topology), tuple(results))


async def _measure_region(leader: str, client: RecordingClient, count: int) -> RegionWriteLatency:
    batches = max(_MIN_BATCHES, count // 5)
    await _upload_batch(client, LARGE_BATCH)  # Open the connections before timing starts.
    before = len(client.history.responses)
    manifests = tuple([(await client.push("written")).seconds for _ in range(count)])
    blobs = tuple([(await client.push_blob())[0].seconds for _ in range(count)])
    batch_times = [
        (await _upload_batch(client, LARGE_BATCH), await _upload_batch(client, SMALL_BATCH)) for _ in range(batches)
    ]
    failed = sum(not response.is_ok for response in client.history.responses[before:])
    large_batches, small_batches = zip(*batch_times, strict=True)
    return RegionWriteLatency(leader, client.region, manifests, blobs, large_batches, small_batches, failed)


async def _upload_batch(client: RecordingClient, count: int) -> float:
    """Upload `count` blobs concurrently, and return the seconds until the last one is acknowledged."""
    sessions = await asyncio.gather(*(client.open_upload() for _ in range(count)))
    started = monotonic()
    await asyncio.gather(*(client.upload(session) for session in sessions))
    return monotonic() - started

"""Concurrent writes through the metadata servers of all nodes, and the write rate under overload.

The writers propose as gateways do: in the share of the repository's project, and with the same deadlines and retries.
After a refusal they wait for as long as `Retry-After` would tell a client to. An image takes two writes, one for its
blobs and one for its manifest.
"""

from __future__ import annotations

import asyncio
import itertools
import statistics
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from bench.harness.state import commands, repository_of
from chaos.harness.cluster import ProcessCluster
from consensus.errors import LogBusy, LogUnavailable
from consensus.model.projects import project_of
from consensus.model.shares import project_share
from consensus.proposer import Proposer, current_actor
from consensus.state.commands.base import Actor, Command, ResultStatus
from consensus.system import clock
from node.metadata.rpc import MetadataClient

IN_FLIGHT = 128
OVERLOAD_FACTOR = 4
OVERLOAD_STEPS = (32, 128, 512, 2048)  # Concurrent writers. Each step is OVERLOAD_FACTOR times the previous one.
SATURATED_FRACTION = 0.9  # The saturating load is the first step that reaches this fraction of the peak rate.
WARM_UP_SECONDS = 2.0
MAX_WRITE_SECONDS = 120.0  # The benchmark fails if one write takes longer, with all of its retries.

Figures = dict[str, Any]  # The results of one case. A name ends in its unit.


class Writers:
    """Pushes images, and records the latencies in seconds, the refusals, and the writes that got no result."""

    def __init__(self, proposers: Sequence[Proposer], images: Iterator[int]) -> None:
        self.latencies = list[float]()
        self.refused = 0
        self.failed = 0
        self._proposers = itertools.cycle(proposers)
        self._images = images

    async def push(self) -> None:
        """Push one image after another through the next node, until no images remain."""
        proposer = next(self._proposers)
        for image in self._images:
            project = project_of(repository_of(image).value)
            current_actor.set(Actor("bench", share=project_share(project)))
            for command in commands(image):
                sent_at = clock.monotonic()
                async with asyncio.timeout(MAX_WRITE_SECONDS):
                    await self._write(proposer, command)
                self.latencies.append(clock.monotonic() - sent_at)

    async def _write(self, proposer: Proposer, command: Command) -> None:
        while True:
            try:
                result = await proposer.propose(command)
            except LogBusy as error:
                self.refused += 1
                await asyncio.sleep(error.retry_seconds)
            except LogUnavailable:
                self.failed += 1
                await asyncio.sleep(1)
            else:
                assert result.status is ResultStatus.DONE, result
                return


@asynccontextmanager
async def open_writers(cluster: ProcessCluster, images: Iterator[int]) -> AsyncIterator[Writers]:
    """Connect to the metadata server of every running node, and wait until each one accepts writes."""
    async with AsyncExitStack() as stack:
        running = [node for node in cluster.nodes.values() if node.is_running]
        clients = [MetadataClient(node.runtime_dir / "metadata.sock") for node in running]
        for client in clients:
            stack.push_async_callback(client.close)

        first, _ = commands(0)
        patient = [Proposer(client, "bench", deadline_seconds=MAX_WRITE_SECONDS) for client in clients]
        await asyncio.gather(*(proposer.propose(first) for proposer in patient))  # This waits out any old leases.
        yield Writers([Proposer(client, "bench") for client in clients], images)


async def push_images(cluster: ProcessCluster, images: range) -> Figures:
    """Push the images with IN_FLIGHT writers, and return the rate and the latency."""
    async with open_writers(cluster, iter(images)) as writers:
        started_at = clock.monotonic()
        await asyncio.gather(*(writers.push() for _ in range(IN_FLIGHT)))
        rate = len(writers.latencies) / (clock.monotonic() - started_at)
    return {
        "writes_per_second": rate,
        **percentiles("saturated_write", writers.latencies),
        "writes_refused": writers.refused,
        "writes_timed_out": writers.failed,
    }


async def measure_overload(cluster: ProcessCluster, first_image: int, seconds: float) -> Figures:
    """Raise the number of writers in OVERLOAD_STEPS, and measure the write rate for `seconds` at each step."""
    rates: dict[int, float] = {}
    tasks: list[asyncio.Task[None]] = []
    async with open_writers(cluster, itertools.count(first_image)) as writers, asyncio.TaskGroup() as group:
        for step in OVERLOAD_STEPS:
            tasks += [group.create_task(writers.push()) for _ in range(step - len(tasks))]
            await asyncio.sleep(WARM_UP_SECONDS)

            writers.latencies.clear()
            started_at = clock.monotonic()
            await asyncio.sleep(seconds)
            rates[step] = len(writers.latencies) / (clock.monotonic() - started_at)

        for task in tasks:
            task.cancel()
    counts = {"overload_writes_refused": writers.refused, "overload_writes_timed_out": writers.failed}
    return summarize_overload(rates) | counts


def summarize_overload(rates: dict[int, float]) -> Figures:
    """Return the figures for the write rates at each number of writers.

    If only the last step saturates the cluster, there is no rate at OVERLOAD_FACTOR times that load.
    """
    peak = max(rates.values())
    saturating = min(step for step, rate in rates.items() if rate >= SATURATED_FRACTION * peak)
    overloaded_rate = rates.get(OVERLOAD_FACTOR * saturating)

    figures: Figures = {f"writes_per_second_with_{step}_writers": rate for step, rate in rates.items()}
    figures["saturating_writers"] = saturating
    percent = "not reached" if overloaded_rate is None else 100 * overloaded_rate / peak
    return figures | {"percent_of_peak_at_four_times_that_load": percent}


def percentiles(name: str, seconds: Sequence[float]) -> Figures:
    """Return the median and the 99th percentile in milliseconds."""
    cuts = statistics.quantiles(seconds, n=100, method="inclusive")
    return {f"{name}_p50_ms": 1e3 * cuts[49], f"{name}_p99_ms": 1e3 * cuts[98]}

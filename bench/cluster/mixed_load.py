"""Measure manifest reads in one region of a cluster while images are pushed in all regions.

The exit status is 1 if a goal is missed.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import sys
from collections.abc import Collection, Iterator, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench.harness import cpu_usage, load
from bench.harness.cpu_usage import Cores, CpuUsageMeter
from bench.harness.load import LoadResult, median_rate
from bench.harness.run import BenchmarkRun, InvalidOption
from bench.leases.clients import (
    REPOSITORY,
    RecordedResponse,
    RequestHistory,
    background_load,
    open_clients,
    push_loads,
    seed_tags,
    wait_until_settled,
)
from chaos.harness import oci, procfs
from chaos.harness.cluster import ProcessCluster, loopback_cluster
from chaos.lab.cluster import LabSettings, create_lab
from chaos.lab.topology import load_topology
from chaos.lab.wan import best_wan_kind

CONNECTIONS = 16
TAGS = 1000
PUSH_RATE = 20.0
MIN_THROUGHPUT_RATIO = 0.8
MAX_P99_MS = 20.0


@dataclass(frozen=True, slots=True)
class MixedLoadConfig:
    """The configuration of one run.

    Attributes:
        rate: the number of images pushed per second.
        other_tags: whether the pushes use different tags from the reads.
        own_core: whether the gateway under test has a core that no other process of the benchmark uses.
        loopback: whether to use a cluster like that of `make up`, with no WAN delay and one gateway per core,
            instead of the lab.
    """

    rate: float
    other_tags: bool
    own_core: bool
    loopback: bool

    @property
    def heading(self) -> str:
        """The heading on the results page, where each configuration has its own section."""
        tags = "other" if self.other_tags else "the same"
        parts = [f"{self.rate:g} pushes per second to {tags} tags"]
        if self.loopback:
            parts.append("no WAN delay")
        if self.own_core:
            parts.append("dedicated core")
        return ", ".join(parts)

    def cluster(self, work_dir: Path) -> AbstractContextManager[ProcessCluster]:
        """Return a context manager for the cluster. The nodes are not started yet."""
        if self.loopback:
            return loopback_cluster(work_dir, settings={}, relayed=())
        return create_lab(load_topology(), work_dir, kind=best_wan_kind()[0], settings=LabSettings(access_log=True))


@dataclass(frozen=True, slots=True)
class MixedLoadResult:
    """The results for one region, from alternating intervals of reads without and with pushes.

    `push_responses` holds the response to every request of those pushes.
    """

    region: str
    without_pushes: tuple[LoadResult, ...]
    with_pushes: tuple[LoadResult, ...]
    push_responses: tuple[RecordedResponse, ...]
    cpu_without_pushes: Sequence[Cores]
    cpu_with_pushes: Sequence[Cores]

    @property
    def throughput_ratio(self) -> float:
        """The median read rate with pushes, as a fraction of the median read rate without them."""
        return median_rate(self.with_pushes) / median_rate(self.without_pushes)

    @property
    def p99_ms(self) -> float:
        """The median of the p99 read latencies of the intervals with pushes."""
        return statistics.median(result.p99_ms for result in self.with_pushes)

    @property
    def goals_met(self) -> bool:
        """Whether the throughput and latency goals were both met, and no push failed."""
        return self.throughput_ratio >= MIN_THROUGHPUT_RATIO and self.p99_ms < MAX_P99_MS and not self.failed

    @property
    def failed(self) -> int:
        """The number of push requests that failed."""
        return sum(not response.is_ok for response in self.push_responses)

    def row(self) -> str:
        """Format the results as one row of the Markdown table."""
        idle_p99 = statistics.median(interval.p99_ms for interval in self.without_pushes)
        uncorrected_p99 = statistics.median(interval.uncorrected_p99_ms for interval in self.with_pushes)
        puts = [1e3 * response.seconds for response in self.push_responses if response.kind == "push"]
        return (
            f"| {self.region} | {median_rate(self.without_pushes):,.0f} "
            f"| {median_rate(self.with_pushes):,.0f} | **{self.throughput_ratio:.2f}** "
            f"| {MIN_THROUGHPUT_RATIO:g} | {idle_p99:.1f} "
            f"| **{self.p99_ms:.1f}** | {MAX_P99_MS:g} | {uncorrected_p99:.1f} "
            f"| {len(puts)} | {statistics.median(puts or [0]):.0f} | {self.failed} |"
        )


@contextmanager
def _dedicated_core(pids: Collection[int]) -> Iterator[None]:
    """Pin `pids` to one core for the duration of the block.

    This process and its other descendants, including those that start later, use the remaining cores.
    """
    first, *rest = cores = sorted(os.sched_getaffinity(0))
    try:
        for pid in procfs.process_tree(os.getpid()):
            _set_affinity(pid, [first] if pid in pids else rest)
        yield
    finally:
        for pid in procfs.process_tree(os.getpid()):
            _set_affinity(pid, cores)


def _set_affinity(pid: int, cores: Collection[int]) -> None:
    for thread in Path(f"/proc/{pid}/task").glob("*"):
        with suppress(ProcessLookupError):
            os.sched_setaffinity(int(thread.name), cores)


async def measure(
    cluster: ProcessCluster, seconds: float, rounds: int, config: MixedLoadConfig
) -> list[MixedLoadResult]:
    """Start the cluster and measure reads in each region in turn."""
    tags = [f"{number}" for number in range(TAGS)]
    push_tags = [f"other-{tag}" for tag in tags] if config.other_tags else tags
    paths = [oci.manifest_path(REPOSITORY, tag) for tag in tags]
    script = load.round_robin(paths) + load.with_uncorrected_p99(CONNECTIONS)
    read = partial(load.get, connections=CONNECTIONS, seconds=seconds, extra_script=script)

    results = []
    history = RequestHistory()
    async with AsyncExitStack() as stack:
        await cluster.start()
        stack.push_async_callback(cluster.close)
        region_clients = await stack.enter_async_context(open_clients(cluster, history))
        await seed_tags(region_clients, tags)
        await wait_until_settled(cluster, region_clients)
        for region, node in cluster.nodes.items():
            without_pushes = list[LoadResult]()
            with_pushes = list[LoadResult]()
            cpu_meter = CpuUsageMeter(cluster.nodes, region)
            cpu_without_pushes = list[Cores]()
            cpu_with_pushes = list[Cores]()
            history.responses.clear()

            with _dedicated_core(node.pids_of("gateway")) if config.own_core else nullcontext():
                for number in range(2 * rounds):
                    # This order ensures that neither kind of interval always comes second.
                    is_pushing = number % 4 in {1, 2}
                    intervals = with_pushes if is_pushing else without_pushes
                    cpu_samples = cpu_with_pushes if is_pushing else cpu_without_pushes
                    pushes = push_loads(list(region_clients.values()), push_tags, config.rate if is_pushing else 0)
                    async with background_load(*pushes):
                        with cpu_meter.measure(cpu_samples):
                            intervals.append(await asyncio.to_thread(read, f"http://{node.address}/"))

            responses = tuple(history.responses)
            result = MixedLoadResult(
                region, tuple(without_pushes), tuple(with_pushes), responses, cpu_without_pushes, cpu_with_pushes
            )
            print(result.row(), file=sys.stderr, flush=True)
            results.append(result)
    return results


def format_section(results: list[MixedLoadResult], config: MixedLoadConfig) -> str:
    """Format the results as a Markdown section."""
    rows = "\n".join(result.row() for result in results)
    which_tags = "other" if config.other_tags else "the same"
    core_note = " The gateway under test has its own core, and all other processes share the rest." * config.own_core
    topology_text = "configured as by `make up`" if config.loopback else "with round trips of 80, 150 and 220 ms"
    without_pushes = [cores for result in results for cores in result.cpu_without_pushes]
    with_pushes = [cores for result in results for cores in result.cpu_with_pushes]
    return f"""\
Three regions {topology_text} run on
one machine, and share its {os.cpu_count()} cores with the clients. {CONNECTIONS} connections read {TAGS:,} tags in
one region. In half of the intervals, a total of {config.rate:g} images per second are pushed under {which_tags} tags,
spread over all regions. The latency goal applies to the p99 that wrk reports. That value is corrected for coordinated
omission: it includes the requests that a connection could not send while it waited for a tag that was being updated.
The uncorrected p99 leaves those out.{core_note}

| region | req/s without pushes | req/s with pushes | ratio | goal | p99 without pushes (ms) | p99 with pushes (ms) \
| goal (ms) | uncorrected p99 (ms) | pushes | manifest PUT p50 (ms) | failed push requests |
| --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: |
{rows}

{cpu_usage.format_table({"without pushes": without_pushes, "with pushes": with_pushes})}
{"Both goals were met." if all(result.goals_met for result in results) else "At least one goal was missed."}
"""


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seconds", type=float, default=8.0, help="duration of each interval")
    parser.add_argument("--rounds", type=int, default=6, help="number of intervals of each kind in each region")
    parser.add_argument(
        "--other-tags", action="store_true", help="push under tags that are not read, so that no read has to wait"
    )
    parser.add_argument("--rate", type=float, default=PUSH_RATE, help="number of images to push per second")
    parser.add_argument("--own-core", action="store_true", help="reserve one core for the gateway under test")
    parser.add_argument("--local", action="store_true", help="use a cluster like that of `make up` instead of the lab")


def main(run: BenchmarkRun) -> None:
    options = run.options
    if options.own_core and len(os.sched_getaffinity(0)) < 2:
        raise InvalidOption("--own-core needs at least two cores, but only one is available")

    config = MixedLoadConfig(options.rate, options.other_tags, options.own_core, options.local)
    with config.cluster(run.directory) as cluster:
        results = asyncio.run(measure(cluster, options.seconds, options.rounds, config))

    run.report(config.heading, format_section(results, config))
    run.failures.extend(f"a goal was missed in {result.region}" for result in results if not result.goals_met)

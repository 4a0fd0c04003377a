"""Measure manifest reads in one region of a cluster while images are pushed in all regions.

The exit status is 1 if a goal is missed.
"""

from __future__ import annotations

import argparse
import asyncio
import datetime
import os
import shlex
import statistics
import sys
import tempfile
from collections.abc import Collection, Iterator, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench.harness import cpu_usage, load
from bench.harness.cpu_usage import Cores, CpuUsageMeter
from bench.harness.load import LoadResult
from bench.harness.report import add_page_option, replace_section
from bench.leases.clients import (
    REPOSITORY,
    RecordedResponse,
    RequestHistory,
    background_load,
    open_clients,
    seed_tags,
    wait_until_settled,
)
from bench.leases.local_reads import PUSH_RATE, push_loads
from chaos.harness import procfs
from chaos.harness.cluster import ProcessCluster, loopback_cluster
from chaos.lab.cluster import LabSettings, create_lab
from chaos.lab.topology import load_topology
from chaos.lab.wan import best_wan_kind

CONNECTIONS = 16
TAGS = 1000
MIN_THROUGHPUT_RATIO = 0.8
MAX_P99_MS = 20.0


@dataclass(frozen=True, slots=True)
class MixedLoadConfig:
    """The configuration of one run.

    Attributes:
        rate: the number of images pushed per second.
        other_tags: whether the pushes use different tags from the reads.
        own_core: whether the gateway under test has a core that no other process of the benchmark uses.
        local: whether to use a cluster like that of `make up`, with no WAN delay and one gateway per core, instead of
            the lab.
    """

    rate: float
    other_tags: bool
    own_core: bool
    local: bool

    @property
    def heading(self) -> str:
        """The heading on the results page, where each configuration has its own section."""
        tags = "other" if self.other_tags else "the same"
        suffix = ", no WAN delay" * self.local + ", dedicated core" * self.own_core
        return f"{self.rate:g} pushes per second to {tags} tags{suffix}"

    def cluster(self, work_dir: Path) -> AbstractContextManager[ProcessCluster]:
        """Return a context manager for the cluster. The nodes are not started yet."""
        if self.local:
            return loopback_cluster(work_dir, settings={}, relayed=())
        return create_lab(load_topology(), work_dir, kind=best_wan_kind()[0], settings=LabSettings(access_log=True))


@dataclass(frozen=True, slots=True)
class MixedLoadResult:
    """The results for one region, from alternating intervals of reads without and with pushes.

    `push_responses` holds the response to every request of those pushes. `cpu_samples` holds the CPU usage in the
    intervals without pushes and in those with pushes.
    """

    region: str
    without_pushes: tuple[LoadResult, ...]
    with_pushes: tuple[LoadResult, ...]
    push_responses: tuple[RecordedResponse, ...]
    cpu_samples: tuple[Sequence[Cores], Sequence[Cores]]

    @property
    def throughput_ratio(self) -> float:
        """The median read rate with pushes, as a fraction of the median read rate without them."""
        return _median_rate(self.with_pushes) / _median_rate(self.without_pushes)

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
        idle_p99 = statistics.median(item.p99_ms for item in self.without_pushes)
        uncorrected_p99 = statistics.median(item.uncorrected_p99_ms for item in self.with_pushes)
        puts = [1e3 * item.seconds for item in self.push_responses if item.kind == "push"]
        return (
            f"| {self.region} | {_median_rate(self.without_pushes):,.0f} "
            f"| {_median_rate(self.with_pushes):,.0f} | **{self.throughput_ratio:.2f}** "
            f"| {MIN_THROUGHPUT_RATIO:g} | {idle_p99:.1f} "
            f"| **{self.p99_ms:.1f}** | {MAX_P99_MS:g} | {uncorrected_p99:.1f} "
            f"| {len(puts)} | {statistics.median(puts or [0]):.0f} | {self.failed} |"
        )


def _median_rate(results: tuple[LoadResult, ...]) -> float:
    return statistics.median(result.requests / result.seconds for result in results)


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
    paths = load.round_robin([f"/v2/{REPOSITORY}/manifests/{tag}" for tag in tags]) + load.with_uncorrected_p99(
        CONNECTIONS
    )
    read = partial(load.get, connections=CONNECTIONS, seconds=seconds, extra_script=paths)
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
            cpu_samples = (list[Cores](), list[Cores]())
            history.responses.clear()
            with _dedicated_core(node.pids_of("gateway")) if config.own_core else nullcontext():
                for number in range(2 * rounds):
                    # This order ensures that neither kind of interval always comes second.
                    is_pushing = number % 4 in {1, 2}
                    async with background_load(
                        *push_loads(list(region_clients.values()), push_tags, config.rate * is_pushing)
                    ):
                        with cpu_meter.measure(cpu_samples[is_pushing]):
                            result = await asyncio.to_thread(read, f"http://{node.address}/")
                    (with_pushes if is_pushing else without_pushes).append(result)
            results.append(
                MixedLoadResult(
                    region, tuple(without_pushes), tuple(with_pushes), tuple(history.responses), cpu_samples
                )
            )
            print(results[-1].row(), file=sys.stderr, flush=True)
    return results


def format_section(results: list[MixedLoadResult], config: MixedLoadConfig) -> str:
    """Format the results as a Markdown section."""
    command = shlex.join(["python", "-m", "bench.mixed_load", *sys.argv[1:]])
    rows = "\n".join(result.row() for result in results)
    which_tags = "other" if config.other_tags else "the same"
    core_note = " The gateway under test has its own core, and all other processes share the rest." * config.own_core
    topology_text = "configured as by `make up`" if config.local else "with round trips of 80, 150 and 220 ms"
    today = datetime.datetime.now(datetime.UTC).date().isoformat()
    without_pushes, with_pushes = (
        [cores for result in results for cores in result.cpu_samples[kind]] for kind in (0, 1)
    )
    return f"""\
`{command}`, {today}, load average {os.getloadavg()[0]:.1f}. Three regions {topology_text} run on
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


def main() -> int:
    """Run the benchmark and write the results to the results page. Return 1 if a goal is missed."""
    parser = argparse.ArgumentParser(prog="python -m bench.mixed_load", description=__doc__)
    parser.add_argument("--seconds", type=float, default=8.0, help="duration of each interval")
    parser.add_argument("--rounds", type=int, default=6, help="number of intervals of each kind in each region")
    parser.add_argument(
        "--other-tags", action="store_true", help="push under tags that are not read, so that no read has to wait"
    )
    add_page_option(parser, "mixed_load.md")
    parser.add_argument("--rate", type=float, default=PUSH_RATE, help="number of images to push per second")
    parser.add_argument("--own-core", action="store_true", help="reserve one core for the gateway under test")
    parser.add_argument("--local", action="store_true", help="use a cluster like that of `make up` instead of the lab")
    options = parser.parse_args()
    if options.own_core and len(os.sched_getaffinity(0)) < 2:
        parser.error("--own-core needs at least two cores, but only one is available")
    config = MixedLoadConfig(options.rate, options.other_tags, options.own_core, options.local)
    with tempfile.TemporaryDirectory() as directory, config.cluster(Path(directory)) as cluster:
        results = asyncio.run(measure(cluster, options.seconds, options.rounds, config))
    section = format_section(results, config)
    print(section)
    replace_section(options.page, config.heading, section)
    return int(not all(result.goals_met for result in results))


if __name__ == "__main__":
    sys.exit(main())

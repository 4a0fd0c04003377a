"""Replay the traffic of a large company on a seeded cluster, while the cluster is operated and maintained.

The company has 200 projects, each with a robot and a retention policy, and a repository for every 100 images. Each
image has three small blobs of its own, two shared layers and a scan result. A rule replicates everything to all three
regions. The nodes eu-1 and eu-2 share a bucket on SeaweedFS, and us and ap use disks. All links are on loopback.

Clients log in for every push and pull, and one rollout requests the blobs of 20 images. Meanwhile eu-3 joins, a backup
is taken, retention removes 2% of the images, and garbage collection deletes their blobs. The load continues until all
of that is done. The exit status is 1 if a request fails, a read is stale, an image is lost or an operation fails.

The settings are the defaults, except that `gc_grace` and `rollback_window` are shortened while garbage is collected.
The cluster has no advisories, so it does not scan new images. The backup's destination already has the seeded blobs.
The logs of the nodes are kept in the work directory.

A run takes about half an hour, 9 GB of disk space and 6 GB of memory. It needs SeaweedFS, which `.ci/install-clients`
installs. The defaults are one push and 12 pulls a second for at least 360 s, and a rollout of 20,000 requests in 30 s.
"""

from __future__ import annotations

import argparse
import asyncio
import os
from collections.abc import Awaitable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

import aiohttp

from bench.company import operations, seeding
from bench.company.dataset import Company
from bench.company.traffic import ROLLOUT, TIMEOUT, Problems, RequestFailed, Series, Traffic, count_until
from bench.harness.load import MB, LoadFailed
from bench.harness.pages import table
from bench.harness.run import BenchmarkRun, require_space, scratch_directory
from bench.harness.s3_server import SeaweedServer, seaweed_server
from bench.harness.state import size_bytes
from bench.pushes.chart import render_svg
from chaos.harness import procfs
from chaos.harness.cluster import REGION_NAMES, ProcessCluster
from chaos.harness.node import NodeNotReady
from consensus.model.names import StoreId
from consensus.system import clock
from node.config.buckets import S3Config

NEW_MEMBER = "eu-3"
DISK_BYTES_PER_IMAGE = 90_000
METADATA_DISK_BYTES_PER_IMAGE = 20_000
MAX_LOAD_SECONDS = 1500.0
MEMORY_SAMPLE_SECONDS = 5.0
SAMPLED_IMAGES = 200
SAMPLED_REMOVALS = 20
SHOWN_PROBLEMS = 10  # Of each kind.
PLOT_TITLE = "Latency in milliseconds: p50 (dark) and p99 (light). Shorter is better."


@dataclass
class Result:
    """The result of one size. `figures` has the formatted cells of the table, by the label of their row."""

    figures: dict[str, str] = field(default_factory=dict)
    series: Mapping[str, Series] = field(default_factory=dict)
    failures: list[str] = field(default_factory=list)

    def add(self, label: str, value: float, decimals: int = 0) -> None:
        """Record a figure, and print it to show the progress."""
        self.figures[label] = f"{value:,.{decimals}f}"
        print(f"{label}: {self.figures[label]}", flush=True)

    async def timed[T](self, label: str, work: Awaitable[T]) -> T:
        """Await the work, and record its duration."""
        started = clock.monotonic()
        value = await work
        self.add(f"{label} (s)", clock.monotonic() - started)
        return value

    def add_traffic(self, series_by_name: Mapping[str, Series], problems: Problems) -> None:
        """Record the rates, the latencies and the problems."""
        self.series = series_by_name
        for name, series in series_by_name.items():
            self.add(f"{name}: offered per second", series.offered_rate, 1)
            self.add(f"{name}: achieved per second", len(series.latencies) / series.seconds, 1)
            self.add(f"{name}: p50 (ms)", series.percentile_ms(0.5))
            self.add(f"{name}: p99 (ms)", series.percentile_ms(0.99))
            if name != ROLLOUT:
                p99_ms = series.percentile_ms(0.99, outside=series_by_name.get(ROLLOUT))
                self.add(f"{name}: p99 outside the rollout (ms)", p99_ms)

        for name, descriptions in vars(problems).items():
            label = name.replace("_", " ")
            self.add(label, len(descriptions))
            self.failures += [f"{label}: {description}" for description in descriptions[:SHOWN_PROBLEMS]]


@dataclass(frozen=True)
class Scenario:
    """A seeded, running cluster and its clients."""

    company: Company
    cluster: ProcessCluster
    bucket: S3Config
    backups: Path
    traffic: Traffic
    options: argparse.Namespace
    result: Result

    async def run_load(self) -> None:
        """Replay the traffic for the chosen time, and until the rollout and the operations have finished."""
        traffic = self.traffic
        finished = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            group.create_task(traffic.replay("push", self.options.pushes, traffic.push, count_until(finished)))
            group.create_task(traffic.replay("pull", self.options.pulls, traffic.pull, count_until(finished)))
            await asyncio.gather(asyncio.sleep(self.options.seconds), self._roll_out(), self._operate_or_fail())
            finished.set()

    async def _roll_out(self) -> None:
        await asyncio.sleep(self.options.seconds / 6)
        await self.traffic.roll_out(self.options.rollout_requests, self.options.rollout_seconds)

    async def _operate_or_fail(self) -> None:
        try:
            async with asyncio.timeout(MAX_LOAD_SECONDS):
                await self._operate()
        except (LoadFailed, RequestFailed, NodeNotReady, TimeoutError) as error:
            self.result.failures.append(f"an operation failed: {error!r}")

    async def _operate(self) -> None:
        """Run the operations in turn. With short delays, garbage collection could delete blobs that a backup needs."""
        company = self.company
        result = self.result
        node = self.cluster.add(NEW_MEMBER, "learner")
        node.configure(seeding.bucket_settings(self.bucket))
        await result.timed("join", operations.join(node, company.images))
        self.traffic.addresses[NEW_MEMBER] = node.address

        seeded_blobs = company.images * len(company.image(0).own_blobs)
        backup = operations.back_up(self.cluster["us"], self.backups, seeded_blobs, list(self.traffic.pushed))
        result.add("backup: peak memory (MB)", await result.timed("backup", backup) / MB)

        expired = [company.image(number) for number in range(company.images) if company.is_expired(number)]
        await result.timed("retention", operations.run_retention(self.cluster["ap"], len(expired)))
        if await self.traffic.count_present(expired[:SAMPLED_REMOVALS]):
            raise LoadFailed("tags that retention has removed can still be pulled")
        result.add("retention: images removed", len(expired))

        disk_nodes = [self.cluster["us"], self.cluster["ap"]]
        collection = operations.collect_garbage(disk_nodes, self.bucket, expired, self.options.gc_grace_seconds)
        await result.timed("garbage collection", collection)


def _member_pids(cluster: ProcessCluster) -> dict[str, int]:
    return {name: node.process.pid for name, node in cluster.nodes.items() if node.process}


async def _with_peak_memory(cluster: ProcessCluster, result: Result, work: Awaitable[None]) -> None:
    """Await the work, and record the highest proportional set size (PSS) and the final state size of each member."""
    peaks: dict[str, int] = {}
    task = asyncio.ensure_future(work)
    while not task.done():
        await asyncio.wait([task], timeout=MEMORY_SAMPLE_SECONDS)
        for name, pid in _member_pids(cluster).items():
            memory_bytes = await asyncio.to_thread(procfs.memory_bytes, pid)
            peaks[name] = max(peaks.get(name, 0), memory_bytes)
    await task

    for name, memory_bytes in peaks.items():
        result.add(f"peak memory of {name} (MB)", memory_bytes / MB)
    sizes = [size_bytes(node.data_dir / "state") for node in cluster.nodes.values()]
    result.add("largest state of a member (MB)", max(sizes) / MB)


def _cpu_seconds(cluster: ProcessCluster, server: SeaweedServer) -> dict[str, float]:
    seconds = {name: procfs.cpu_seconds(pid) for name, pid in _member_pids(cluster).items()}
    seconds["SeaweedFS"] = procfs.cpu_seconds(server.pid)
    seconds["the clients"] = procfs.process_cpu_seconds(os.getpid())
    return seconds


async def _measure_load(scenario: Scenario, server: SeaweedServer) -> None:
    result = scenario.result
    before = _cpu_seconds(scenario.cluster, server)
    idle_before = procfs.idle_seconds()
    started = clock.monotonic()
    await _with_peak_memory(scenario.cluster, result, scenario.run_load())
    seconds = clock.monotonic() - started

    result.add("duration of the load (s)", seconds)
    for name, cpu_seconds in _cpu_seconds(scenario.cluster, server).items():
        result.add(f"CPU of {name} (% of a core)", 100 * (cpu_seconds - before.get(name, 0)) / seconds)
    result.add("idle CPU (% of a core)", 100 * (procfs.idle_seconds() - idle_before) / seconds)

    result.add("images checked in every region", await scenario.traffic.find_lost_images(SAMPLED_IMAGES))
    result.add_traffic(scenario.traffic.series, scenario.traffic.problems)


async def measure(directory: Path, company: Company, options: argparse.Namespace) -> Result:
    """Seed a cluster in `directory`, and run the scenario."""
    result = Result()
    backups = directory / "backups"
    with seaweed_server(directory / "s3") as server:
        bucket = seeding.create_bucket(server)
        async with (
            seeding.new_cluster(directory, options.engine, ["eu-1", "us", "ap"], ["eu-2"]) as cluster,
            aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=256), timeout=TIMEOUT) as pool,
        ):
            for name in ("eu-1", "eu-2"):
                cluster[name].configure(seeding.bucket_settings(bucket))
            accounts = await result.timed("seeding", seeding.seed(cluster, company, server, backups))
            await asyncio.sleep(options.settle_seconds)

            addresses = {name: node.address for name, node in cluster.nodes.items()}
            traffic = Traffic(company, accounts, addresses, pool)
            await _measure_load(Scenario(company, cluster, bucket, backups, traffic, options, result), server)
            _keep_logs(cluster, options.work_dir / f"company-{options.engine}-{company.images}-logs")
    return result


def _keep_logs(cluster: ProcessCluster, directory: Path) -> None:
    directory.mkdir(exist_ok=True)
    for name, node in cluster.nodes.items():
        node.log_file.replace(directory / f"{name}.log")


async def measure_metadata(directory: Path, company: Company, options: argparse.Namespace) -> Result:
    """Seed one node with the metadata of three regions, but without blobs, and let a second node join it."""
    result = Result()
    stores = {region: StoreId(str(number) * 32) for number, region in enumerate(REGION_NAMES)}
    async with seeding.new_cluster(directory, options.engine, ["eu-1"]) as cluster:
        await seeding.start_with_projects(cluster, company)
        await result.timed("seeding", seeding.seed_metadata(cluster, company, stores))
        await result.timed("restart", seeding.restart(cluster))

        async def join() -> None:
            await asyncio.sleep(options.settle_seconds)
            await result.timed("join", operations.join(cluster.add("eu-2", "learner"), company.images))
            await asyncio.sleep(options.settle_seconds)

        await _with_peak_memory(cluster, result, join())
    return result


def format_table(results: Mapping[str, Result]) -> str:
    """Format a Markdown table with a column for each size."""
    labels = dict.fromkeys(label for result in results.values() for label in result.figures)
    rows = [[label, *(result.figures.get(label, "") for result in results.values())] for label in labels]
    return table(["measurement", *results], rows)


def plot(results: Mapping[str, Result]) -> str:
    """Draw the latencies of pushes and pulls at each size as SVG."""
    groups: dict[str, dict[str, tuple[float, float]]] = {"push": {}, "pull": {}}
    for name, bars in groups.items():
        for size, result in results.items():
            p50_ms = result.series[name].percentile_ms(0.5)
            p99_ms = result.series[name].percentile_ms(0.99)
            bars[size] = p50_ms, p99_ms - p50_ms
    return render_svg(groups, PLOT_TITLE, "ms")


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--images", type=int, nargs="+", help="sizes (default: 10000 100000, or 1000000 as metadata)")
    parser.add_argument("--engine", choices=("raft", "etcd"), default="raft", help="the log engine")
    parser.add_argument(
        "--metadata-only", action="store_true", help="seed one node without blobs, and only let a second one join"
    )
    parser.add_argument("--seconds", type=float, default=360, help="minimum duration of the load")
    parser.add_argument("--pushes", type=float, default=1, help="pushes per second, with five new layers each")
    parser.add_argument("--pulls", type=float, default=12, help="pulls of whole images per second")
    parser.add_argument("--rollout-requests", type=int, default=20_000, help="blob requests of the rollout")
    parser.add_argument("--rollout-seconds", type=float, default=30, help="duration of the rollout")
    parser.add_argument("--settle-seconds", type=float, default=30, help="pause after the start of the seeded nodes")
    parser.add_argument("--gc-grace-seconds", type=int, default=30, help="gc_grace while garbage is collected")


def main(run: BenchmarkRun) -> None:
    options = run.options
    if options.metadata_only:
        sizes = options.images or [1_000_000]
        require_space(run.directory, max(sizes) * METADATA_DISK_BYTES_PER_IMAGE)
    else:
        sizes = options.images or [10_000, 100_000]
        require_space(run.directory, max(sizes) * DISK_BYTES_PER_IMAGE)

    results: dict[str, Result] = {}
    for images in sizes:
        size = f"{images:,} images"
        print(size, flush=True)
        with scratch_directory(run.directory) as directory:
            measure_size = measure_metadata if options.metadata_only else measure
            results[size] = asyncio.run(measure_size(directory, Company(images), options))
        run.failures.extend(f"{size}: {failure}" for failure in results[size].failures)
        _report(run, results)


def _report(run: BenchmarkRun, results: Mapping[str, Result]) -> None:
    engine = run.options.engine
    if run.options.metadata_only:
        run.report(f"Metadata only, engine: {engine}", format_table(results))
        return

    plot_file = run.page.with_name(f"company-{engine}.svg")
    plot_file.write_text(plot(results))
    verdict = "**The run failed.**" if run.failures else "The run passed."
    explanation = (
        "Latencies count from the scheduled start, and include the login. A push ends when another region has returned "
        "its tag. A pull fetches the manifest and then each blob in turn. Memory is the proportional set size."
    )
    figure = f"![Latency of pushes and pulls]({plot_file.name})"
    run.report(f"Engine: {engine}", f"{verdict} {explanation}\n\n{figure}\n\n{format_table(results)}")

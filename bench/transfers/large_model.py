"""Measure the push of one large layer, and its cold pull in another region by several clients at once.

Three regions run on loopback with disks and make no second copies, so the pull has to fetch the layer. The clients hash
the content and discard it. They share the CPUs with the nodes.
"""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

from bench.harness import load
from bench.harness.load import MB, LoadResult, SyntheticBlob
from bench.harness.pages import table
from bench.harness.run import BenchmarkRun, require_space
from bench.transfers.region_client import REPOSITORY, read_blob
from chaos.harness import procfs
from chaos.harness.cluster import ProcessCluster, loopback_cluster
from chaos.harness.node import KILL_ON_PARENT_EXIT

COLUMNS = ["transfer", "seconds", "MB/s per client", "CPU seconds of the nodes", "peak memory of a node (MB)"]


def _measure(cluster: ProcessCluster, name: str, transfer: Callable[[], LoadResult]) -> list[str]:
    """Run a transfer, and return its row of COLUMNS."""
    pids = [node.pids()[0] for node in cluster.nodes.values()]
    cpu_before = sum(map(procfs.cpu_seconds, pids))
    with ExitStack() as stack:
        samplers = [stack.enter_context(procfs.MemorySampler(pid)) for pid in pids]
        result = transfer()

    cpu_seconds = sum(map(procfs.cpu_seconds, pids)) - cpu_before
    rate = result.bytes / result.requests / result.seconds
    peak_bytes = max(sampler.peak_bytes for sampler in samplers)
    return [name, f"{result.seconds:.1f}", f"{rate / MB:.0f}", f"{cpu_seconds:.1f}", f"{peak_bytes / MB:.0f}"]


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--megabytes", type=int, default=5000, help="size of the layer")
    parser.add_argument("--clients", type=int, default=5, help="number of clients that pull at once")


def main(run: BenchmarkRun) -> None:
    clients = run.options.clients
    size_bytes = run.options.megabytes * MB
    require_space(run.directory, 2 * size_bytes)
    layer = SyntheticBlob.create("model", size_bytes)

    with loopback_cluster(run.directory, settings={}, relayed=(), prefix=KILL_ON_PARENT_EXIT) as cluster:
        asyncio.run(cluster.start())
        push = partial(
            load.run_concurrently,
            cluster["eu"].address,
            [layer],
            lambda connection, blob: load.upload(connection, REPOSITORY, blob),
            clients=1,
        )
        pull = partial(
            load.run_concurrently,
            cluster["us"].address,
            [layer] * clients,
            lambda connection, blob: read_blob(connection, blob.digest),
            clients=clients,
        )
        transfers = {"push in eu": push, "cold pull in us": pull, "second pull in us": pull}
        rows = [_measure(cluster, name, transfer) for name, transfer in transfers.items()]
        asyncio.run(cluster.close())

    run.report(f"A layer of {run.options.megabytes:,} MB, pulled by {clients} clients", table(COLUMNS, rows))

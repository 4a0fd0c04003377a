"""Measure how both log engines scale with the number of nodes and of manifests.

Each case has three voters, and its other nodes are learners. On etcd, there are also three etcd members. All processes
share one disk and the same CPUs, and the links have no delay. It needs wrk and `.ci/install-clients etcd`.

The last `--logged` manifests of a case are pushed through the log, which gives the write rate. Any earlier ones are
written directly to the members' databases by the production command handlers. Through the log, a manifest costs about
1 ms of CPU on each node, so that a million would take half an hour on two cores. `--case 3x1000000`
still takes up to 25 minutes for each engine, so it is not among the default cases.

The largest cases end with an overload, in which the number of concurrent writers rises from 32 to 2,048.

The layers of the images are recorded but not stored. The nodes report them as lost, which adds to the idle CPU. The
idle CPU is therefore also measured while the cluster is still empty.
"""

from __future__ import annotations

import argparse
import asyncio
import datetime
import json
import os
import statistics
from contextlib import ExitStack, closing
from itertools import chain
from pathlib import Path

from bench.cluster.learners import time_pushes
from bench.cluster.write_load import Figures, measure_overload, percentiles, push_images
from bench.harness import load
from bench.harness.pages import replace_section
from bench.harness.run import BenchmarkRun, scratch_directory
from bench.harness.state import commands, repository_of, size_bytes, stop_and_fill
from chaos.harness import oci, procfs
from chaos.harness.cluster import REGION_NAMES, ProcessCluster, loopback_cluster
from chaos.harness.etcd import EtcdCluster
from chaos.harness.node import KILL_ON_PARENT_EXIT, NodeProcess
from consensus.state.read.view import StateReader
from consensus.system import clock

CASES = ("3x500", "6x500", "12x500")
ENGINES = ("raft", "etcd")
PULLED_TAGS = 1000
CATCH_UP_TIMEOUT_SECONDS = 1800.0
SETTINGS = {"node.gateways": 1, "telemetry.access_log": False}
# A new node must not replay the log if that lacks the manifests that were written directly. It has to be trimmed,
# but not so far that a member which falls behind during the pushes needs a snapshot.
TRIMMED_LOG = {"wal.segment_bytes": 1 << 20, "wal.retain_bytes": 8 << 20}
ETCD_FLAGS = (f"--quota-backend-bytes={8 << 30}",)


async def _fill_directly(cluster: ProcessCluster, manifests: int) -> None:
    await stop_and_fill(cluster, chain.from_iterable(map(commands, range(manifests))))
    os.sync()
    for node in cluster.nodes.values():
        node.configure(TRIMMED_LOG)
    await cluster.start()


def _pull_rate(node: NodeProcess, manifests: int, seconds: float) -> float:
    images = range(0, manifests, max(1, manifests // PULLED_TAGS))
    paths = [oci.manifest_path(repository_of(image).value, f"v{image}") for image in images]
    result = load.get(f"http://{node.address}", connections=32, seconds=seconds, extra_script=load.round_robin(paths))
    return result.requests / result.seconds


def _processes(cluster: ProcessCluster, etcd: EtcdCluster | None) -> dict[str, list[int]]:
    pids = {"node": [node.pids()[0] for node in cluster.nodes.values()]}
    if etcd:
        pids["etcd"] = [member.process.pid for member in etcd.members if member.process]
    return pids


def _sizes(cluster: ProcessCluster, etcd: EtcdCluster | None) -> dict[str, float]:
    """Return the mean bytes of disk and memory (PSS) of a node and of an etcd member."""
    nodes = cluster.nodes.values()
    sizes = {
        "node_state": [size_bytes(node.data_dir / "state") for node in nodes],
        "node_disk": [size_bytes(node.data_dir) for node in nodes],
    }
    sizes |= {f"{kind}_memory": [*map(procfs.memory_bytes, pids)] for kind, pids in _processes(cluster, etcd).items()}
    if etcd:  # Its write-ahead log is preallocated in files of 64 MB, so only its database grows steadily.
        sizes["etcd_database"] = [size_bytes(member.directory / "data/member/snap") for member in etcd.members]
        sizes["etcd_disk"] = [size_bytes(member.directory / "data") for member in etcd.members]
    return {name: statistics.mean(values) for name, values in sizes.items()}


async def _idle_cpu(processes: dict[str, list[int]], seconds: float) -> Figures:
    """Return the mean share of a core that a node and an etcd member use, after a pause that is twice as long."""
    await asyncio.sleep(2 * seconds)  # The background jobs first have to process the new manifests.
    before = {kind: sum(map(procfs.cpu_seconds, pids)) for kind, pids in processes.items()}
    await asyncio.sleep(seconds)
    return {
        f"{kind}_idle_cpu_percent": 100 * (sum(map(procfs.cpu_seconds, pids)) - before[kind]) / len(pids) / seconds
        for kind, pids in processes.items()
    }


async def _catch_up(cluster: ProcessCluster, manifests: int) -> Figures:
    """Add a learner, and measure the time from its start until it is ready."""
    await cluster.wait_converged()
    node = cluster.add("new", "learner")
    started = clock.monotonic()
    node.start()
    await node.wait_ready(CATCH_UP_TIMEOUT_SECONDS)
    seconds = clock.monotonic() - started
    with closing(StateReader(node.data_dir / "state")) as reader:
        ((count,),) = reader.read_blocking(lambda txn: txn.unobserved_rows("SELECT sum(manifests) FROM repositories"))
    if count < manifests:
        raise SystemExit(f"the new node has only {count} of {manifests} manifests. Raise --logged to trim the log.")
    return {"catch_up_seconds": seconds, "catch_up_by_snapshot": bool(node.count_events("snapshot_installed"))}


async def measure(
    cluster: ProcessCluster,
    etcd: EtcdCluster | None,
    manifests: int,
    *,
    logged: int,
    seconds: float,
    overload_seconds: float,
) -> Figures:
    """Start the cluster, fill it, and return all figures.

    `seconds` is the duration of the timed measurements, and `overload_seconds` that of each step of the overload, or 0.
    """
    await cluster.start()
    idle = await _idle_cpu(_processes(cluster, etcd), seconds / 2)
    empty = _sizes(cluster, etcd)
    direct = max(0, manifests - logged)
    if direct:
        await _fill_directly(cluster, direct)

    figures = await push_images(cluster, range(direct, manifests))
    leader = await cluster.leader()
    follower = next(node for name, node in cluster.nodes.items() if name != leader)
    figures |= {f"empty_{name}": value for name, value in idle.items()}
    figures |= await _idle_cpu(_processes(cluster, etcd), seconds)
    for name, size in _sizes(cluster, etcd).items():
        # etcd holds only the log, so the manifests that were written directly do not count for it.
        count = manifests - direct if name.startswith("etcd") else manifests
        figures |= {f"{name}_mb": size / 1e6, f"{name}_bytes_per_manifest": (size - empty[name]) / count}
    figures |= percentiles("single_push", await asyncio.to_thread(time_pushes, follower, round(10 * seconds)))
    figures["pulls_per_second"] = await asyncio.to_thread(_pull_rate, follower, manifests, seconds)
    figures |= await _catch_up(cluster, manifests)
    if overload_seconds:
        await asyncio.to_thread(cluster["new"].stop)
        figures |= await measure_overload(cluster, manifests, overload_seconds)
    return figures


async def run_case(work_dir: Path, engine: str, case: str, options: argparse.Namespace) -> Figures:
    """Measure a case, which has the form NODESxMANIFESTS, in a temporary directory."""
    nodes, manifests = map(int, case.split("x"))
    learners = [f"edge{number}" for number in range(nodes - len(REGION_NAMES))]
    overload_seconds = options.overload_seconds if nodes >= options.overload_nodes else 0.0
    started = clock.monotonic()
    load_average = os.getloadavg()[0]
    with ExitStack() as stack:
        directory = stack.enter_context(scratch_directory(work_dir))
        etcd = stack.enter_context(EtcdCluster(directory, flags=ETCD_FLAGS)) if engine == "etcd" else None
        cluster = stack.enter_context(
            loopback_cluster(directory, settings=SETTINGS, learners=learners, relayed=(), prefix=KILL_ON_PARENT_EXIT)
        )
        if etcd:
            cluster.use_etcd(etcd.endpoints)
        try:
            figures = await measure(
                cluster,
                etcd,
                manifests,
                logged=options.logged,
                seconds=options.seconds,
                overload_seconds=overload_seconds,
            )
        except Exception as error:
            error.add_note(cluster.log_tails())
            raise
        finally:
            await cluster.close()
    figures |= {"run_seconds": clock.monotonic() - started, "load_average_before": load_average}
    figures |= {"cores": os.cpu_count(), "date": datetime.datetime.now(datetime.UTC).date().isoformat()}
    return {name: round(value, 1) if isinstance(value, float) else value for name, value in figures.items()}


def format_table(cases: dict[str, Figures]) -> str:
    """Format the results of one engine as a Markdown table, with a column for each case."""
    lines = [f"| nodes x manifests | {' | '.join(cases)} |", "| --- |" + " ---: |" * len(cases)]
    for name in dict.fromkeys(name for figures in cases.values() for name in figures):
        cells = " | ".join(str(figures.get(name, "")) for figures in cases.values())
        lines.append(f"| {name.replace('_', ' ')} | {cells} |")
    return "\n".join(lines) + "\n"


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--engine", action="append", choices=ENGINES, help="repeatable (default: both)")
    parser.add_argument("--case", action="append", metavar="NODESxMANIFESTS", help=f"repeatable (default: {CASES})")
    parser.add_argument("--logged", type=int, default=10_000, help="number of manifests to push through the log")
    parser.add_argument("--seconds", type=float, default=2.0, help="duration of the pull and idle measurements")
    parser.add_argument(
        "--overload-nodes", type=int, default=12, help="overload the cases with this many nodes or more"
    )
    parser.add_argument("--overload-seconds", type=float, default=8.0, help="duration of each step of the overload")


def main(run: BenchmarkRun) -> None:
    options = run.options
    results_file = run.page.with_suffix(".json")
    results = json.loads(results_file.read_text()) if results_file.exists() else {}
    for case in options.case or CASES:
        for engine in options.engine or ENGINES:
            figures = asyncio.run(run_case(run.directory, engine, case, options))
            print(engine, case, json.dumps(figures), flush=True)

            results.setdefault(engine, {})[case] = figures
            results_file.write_text(json.dumps(results, indent=2) + "\n")
            replace_section(run.page, f"Engine: {engine}", format_table(results[engine]))

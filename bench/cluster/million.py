"""Measure a cluster with a million manifests: restart time, memory, and the cost of adding a node.

Two of the three members get the same log and state, which are generated and written directly to
their files as their metadata servers would have written them. These two are started first. The third member is empty
and needs a snapshot; it is started under write load. Use `--data-cache DIR` to keep the generated files for another
run.

All processes share one disk and the same CPUs. The measuring process also has to wait for a CPU, so each reported gap
between acknowledgements is an upper bound.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from bench.cluster.wan import MetadataWriter, open_writers
from bench.harness.run import BenchmarkRun
from bench.harness.state import commands, size_bytes
from chaos.crash.outages import longest_gap
from chaos.harness.cluster import MEMBER_SETTINGS, ProcessCluster, loopback_cluster
from chaos.harness.node import Settings
from chaos.harness.procfs import peak_bytes, pss_bytes
from consensus.db import files
from consensus.errors import LogUnavailable
from consensus.log.port import Entry
from consensus.log.wal import DEFAULT_SEGMENT_BYTES
from consensus.raft.identity import FINGERPRINT_FILE, MEMBER_FILE
from consensus.raft.storage import REGULAR, RaftStorage
from consensus.replica import DEFAULT_KEEP_BYTES
from consensus.state.commands.base import Envelope
from consensus.state.commands.cluster import RegisterProposer
from consensus.state.commands.codec import encode
from consensus.state.machine import StateMachine
from consensus.system import clock

HEADING = "Restart time, memory and catch-up"
FILLED_MEMBERS = ("eu", "us")
EMPTY_MEMBER = "ap"
ENTRIES_PER_SYNC = 1000
ENTRIES_PER_TRANSACTION = 20_000
IN_FLIGHT = 20
BASELINE_SECONDS = 10.0


@dataclass(frozen=True, slots=True)
class ManifestWorkload:
    """The number of manifests to create, and the number of bytes of the log to retain."""

    manifests: int
    keep_bytes: int

    @property
    def is_default(self) -> bool:
        """Whether the log retention equals a node's default."""
        return self.keep_bytes == DEFAULT_KEEP_BYTES

    @property
    def settings(self) -> Settings:
        """The `[wal]` settings of a node."""
        return {"wal.segment_bytes": min(self.keep_bytes, DEFAULT_SEGMENT_BYTES), "wal.retain_bytes": self.keep_bytes}


@dataclass(frozen=True, slots=True)
class ResultRow:
    """One row of the results table. `goal` is an upper bound, or a lower bound if `higher_is_better`."""

    label: str
    unit: str
    value: float
    goal: float | None = None
    higher_is_better: bool = False

    @property
    def row(self) -> str:
        """The row as Markdown."""
        comparison = ">=" if self.higher_is_better else "<="
        goal = "" if self.goal is None else f"{comparison} {self.goal:,.0f}"
        formatted = f"{self.value:,.0f}" if self.value >= 20 else f"{self.value:.1f}"
        return f"| {self.label} | {self.unit} | **{formatted}** | {goal} |"


def fill(data: Path, cluster_id: str, workload: ManifestWorkload) -> None:
    """Write the workload directly into the log and state of a stopped member.

    The log is compacted and the state is checkpointed as a replica would do it. Each transaction holds more entries
    than a metadata server would use, which produces the same rows with less disk I/O.
    """
    with closing(StateMachine.open(data / "state", cluster_id)) as state:
        segment_bytes = min(workload.keep_bytes, DEFAULT_SEGMENT_BYTES)
        storage = RaftStorage.open(data / "wal", state.applied, segment_bytes=segment_bytes)
        try:
            term = storage.term(storage.last_index) or 0
            bytes_until_checkpoint = workload.keep_bytes // 4
            for batch in _batched(_entries(storage.last_index, workload.manifests), ENTRIES_PER_TRANSACTION):
                for chunk in _batched(batch, ENTRIES_PER_SYNC):
                    for entry in chunk:
                        storage.add(REGULAR + entry.payload, entry.index, term)
                    storage.flush()
                state.apply(batch)
                bytes_until_checkpoint -= sum(len(entry.payload) for entry in batch)
                if bytes_until_checkpoint <= 0:
                    bytes_until_checkpoint = workload.keep_bytes // 4
                    storage.wal.compact(state.checkpoint() - 1, keep_bytes=workload.keep_bytes)
        finally:
            storage.wal.close()


def _batched(entries: Iterable[Entry], count: int) -> Iterator[list[Entry]]:
    iterator = iter(entries)
    while batch := list(islice(iterator, count)):
        yield batch


def _entries(last: int, manifests: int) -> Iterator[Entry]:
    proposer = index = last + 1
    now_ms = clock.wall_ms()
    yield Entry(proposer, encode(Envelope(0, 0, 0, now_ms, RegisterProposer("bench"))))
    for image in range(manifests):
        for command in commands(image):
            index += 1
            sequence = index - proposer
            yield Entry(index, encode(Envelope(proposer, sequence, sequence - 1, now_ms, command)))


async def measure(cluster: ProcessCluster, workload: ManifestWorkload, cache_dir: Path | None) -> list[ResultRow]:
    """Run all measurements. Reuse the generated files in `cache_dir`, or save them there if it is new."""
    await cluster.start()
    await cluster.wait_converged()
    cluster.kill(cluster.nodes)
    rows = await asyncio.to_thread(_prepare, cluster, workload, cache_dir)
    started = clock.monotonic()
    for name in FILLED_MEMBERS:
        cluster.nodes[name].start()

    await cluster.wait_ready(*FILLED_MEMBERS)
    rows.append(ResultRow("time for two of three members to restart", "s", clock.monotonic() - started, 10))
    leader = await cluster.leader()
    leader_pid = await cluster.metadata_pid(leader)
    rows.append(ResultRow("metadata server memory after the restart", "MB", pss_bytes(leader_pid) / 1e6, 500))
    async with open_writers(cluster, FILLED_MEMBERS) as region_writers:
        rows += await _catch_up(cluster, region_writers[leader])

    wal_megabytes = size_bytes(cluster.nodes[leader].data_dir / "wal") / 1e6
    rows.append(ResultRow("final WAL size on the leader", "MB", wal_megabytes, 512 if workload.is_default else None))
    new_node_pid = await cluster.metadata_pid(EMPTY_MEMBER)
    rows.append(ResultRow("peak metadata server memory on the leader", "MB", peak_bytes(leader_pid) / 1e6, 500))
    rows.append(ResultRow("peak metadata server memory on the new node", "MB", peak_bytes(new_node_pid) / 1e6, 500))
    return rows


def _prepare(cluster: ProcessCluster, workload: ManifestWorkload, cache_dir: Path | None) -> list[ResultRow]:
    first, second = (cluster.nodes[name].data_dir for name in FILLED_MEMBERS)
    rows = [ResultRow("manifests", "", workload.manifests)]
    if cache_dir is not None and cache_dir.exists():
        for name, node in cluster.nodes.items():  # The cached log names the member ids, so all members are restored.
            copy_member_data(cache_dir / name, node.data_dir, cluster.cluster_id)
    else:
        started = clock.monotonic()
        fill(first, cluster.cluster_id, workload)
        rate = workload.manifests / (clock.monotonic() - started)
        rows.append(ResultRow("manifests logged, synced and applied, without a cluster", "1/s", rate))
        member_file = second / "wal" / MEMBER_FILE
        own_identity = member_file.read_bytes()
        copy_member_data(first, second)
        member_file.write_bytes(own_identity)
        if cache_dir is not None:
            for name, node in cluster.nodes.items():
                copy_member_data(node.data_dir, cache_dir / name)
    for data in (first, second):
        _drop_page_cache(data)
    return [*rows, ResultRow("state size", "MB", size_bytes(first / "state") / 1e6)]


def copy_member_data(source: Path, target: Path, cluster_id: str | None = None) -> None:
    """Copy the log and state of a stopped member. Pass `cluster_id` if the target is in another cluster.

    The fingerprint is left out, because a member halts if that file shows that its log is a copy.
    """
    for part in ("wal", "state"):
        shutil.rmtree(target / part, ignore_errors=True)
        shutil.copytree(source / part, target / part, ignore=shutil.ignore_patterns(FINGERPRINT_FILE))
    if cluster_id is not None:
        path = files.current(target / "state")
        assert path is not None
        with closing(sqlite3.connect(path)) as connection, connection:
            connection.execute("UPDATE meta SET cluster_id = ?", (cluster_id,))


def _drop_page_cache(directory: Path) -> None:
    """Flush the files in the directory and evict them from the page cache, as after a reboot."""
    os.sync()
    for path in directory.rglob("*"):
        if path.is_file():
            with path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


async def _catch_up(cluster: ProcessCluster, writer: MetadataWriter) -> list[ResultRow]:
    """Start the empty member and measure how it catches up while the leader handles writes."""
    stopping = asyncio.Event()
    acknowledged: list[float] = []

    async def write() -> None:
        while not stopping.is_set():
            try:
                await writer.write()
            except LogUnavailable:
                continue  # A failed write shows up as a gap between acknowledgements.
            acknowledged.append(clock.monotonic())

    async with asyncio.TaskGroup() as group:
        for _ in range(IN_FLIGHT):
            group.create_task(write())
        baseline_started = clock.monotonic()
        await asyncio.sleep(BASELINE_SECONDS)
        started = clock.monotonic()
        cluster.nodes[EMPTY_MEMBER].start()
        await cluster.nodes[EMPTY_MEMBER].wait_ready(3600)
        ended = clock.monotonic()
        stopping.set()

    if not cluster.snapshots_installed():
        raise SystemExit(
            "the new node needed no snapshot, because the whole log was retained. "
            "Lower --keep-megabytes or raise --manifests."
        )

    size = size_bytes(cluster.nodes[EMPTY_MEMBER].data_dir / "state")
    rate = sum(timestamp > started for timestamp in acknowledged) / (ended - started)
    return [
        ResultRow(
            "longest gap between acknowledged writes, baseline",
            "ms",
            1e3 * _longest_gap(acknowledged, baseline_started, started),
        ),
        ResultRow(
            "longest gap while a snapshot is taken and sent",
            "ms",
            1e3 * _longest_gap(acknowledged, started, ended),
            500,
        ),
        ResultRow("writes acknowledged during the catch-up", "1/s", rate),
        ResultRow("time until the new node is ready", "s", ended - started),
        ResultRow("catch-up rate of the new node", "MB/s", size / 1e6 / (ended - started), 30, higher_is_better=True),
    ]


def _longest_gap(times: Iterable[float], since: float, until: float) -> float:
    return longest_gap([timestamp for timestamp in times if since < timestamp < until], since, until)


async def measure_new_cluster(workload: ManifestWorkload, directory: Path, cache_dir: Path | None) -> list[ResultRow]:
    """Create a cluster in `directory`, run all measurements on it, and shut it down."""
    with loopback_cluster(directory, settings={**MEMBER_SETTINGS, **workload.settings}, relayed=()) as cluster:
        try:
            return await measure(cluster, workload, cache_dir)
        finally:
            await cluster.close()


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--manifests", type=int, default=1_000_000, help="number of manifests to create")
    parser.add_argument(
        "--keep-megabytes",
        type=int,
        default=256,
        help="MiB of the log to retain; must be less than the whole log, so that the new node needs a snapshot",
    )
    parser.add_argument(
        "--data-cache", type=Path, metavar="DIR", help="save the generated data in DIR, or reuse it if DIR exists"
    )


def main(run: BenchmarkRun) -> None:
    workload = ManifestWorkload(run.options.manifests, run.options.keep_megabytes * 1024 * 1024)
    results = asyncio.run(measure_new_cluster(workload, run.directory, run.options.data_cache))
    lines = ["| measurement | unit | result | goal |", "| --- | --- | ---: | ---: |"]
    lines += [result.row for result in results]
    run.report(HEADING, "\n".join(lines))

"""Measure the CPU use of every process in an idle cluster of three regions, empty and with many blobs.

Each blob is a small file in every member's store. It is recorded in the state with all three locations, and belongs to
one tagged image of ten blobs. The files and the state are written while the members are stopped.

The members have their default settings, with two gateways.
Some jobs run once in ten minutes, which a shorter measurement can miss.
"""

from __future__ import annotations

import argparse
import asyncio
import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from bench.harness.load import LoadFailed
from bench.harness.pages import table
from bench.harness.run import BenchmarkRun, scratch_directory
from bench.harness.state import repository_of, sha256, stop_and_fill
from chaos.harness import oci, procfs
from chaos.harness.cluster import ProcessCluster, loopback_cluster
from chaos.harness.images import CONFIG, LAYER, build_manifest, descriptor_of
from chaos.harness.node import KILL_ON_PARENT_EXIT, PRODUCTION_SETTINGS, NodeProcess
from consensus.model.manifest import OCI_MANIFEST, parse_manifest
from consensus.model.names import StoreId, Tag
from consensus.state.commands.base import Command
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from consensus.state.commands.manifests import PutManifest
from consensus.system import clock
from node.cluster.settings import ClusterSettings

BLOBS_PER_IMAGE = 10
GOAL_PERCENT = 3

CpuPercent = dict[str, float]  # The percentage of one core, by the name of the process.


class Process(NamedTuple):
    """One process of a member. `name` is, for example, "gateway-0"."""

    member: str
    name: str
    pid: int


def store_images(data_dirs: Sequence[Path], blobs: int) -> Iterator[Command]:
    """Write the blobs to every store, and yield the commands that record them and push their images."""
    identities = [json.loads((data_dir / "identity").read_text()) for data_dir in data_dirs]
    for image, first in enumerate(range(0, blobs, BLOBS_PER_IMAGE)):
        repository = repository_of(image)
        contents = [b'{"blob": %d}' % number for number in range(first, min(first + BLOBS_PER_IMAGE, blobs))]
        stored = tuple(_store_blob(data_dirs, content) for content in contents)
        for identity in identities:
            yield RecordBlobs(repository, StoreId(identity["store_id"]), stored)

        config, *layers = contents
        manifest = build_manifest(descriptor_of(config, CONFIG), [descriptor_of(layer, LAYER) for layer in layers])
        facts = parse_manifest(manifest, OCI_MANIFEST).facts
        yield PutManifest(repository, sha256(manifest), len(manifest), manifest, facts, (Tag(f"v{image}"),))


def _store_blob(data_dirs: Sequence[Path], content: bytes) -> BlobDescriptor:
    """Write a blob to the first store, and link it into the others, which saves time and disk space."""
    digest = sha256(content)
    first, *others = (data_dir / f"blobs/sha256/{digest.hex[:2]}/{digest.hex}" for data_dir in data_dirs)
    first.write_bytes(content)
    for other in others:
        other.hardlink_to(first)
    return BlobDescriptor(digest, len(content))


def _pull_first_image(node: NodeProcess) -> None:
    """Check that the node serves what was written to its files."""
    repository = repository_of(0).value
    with node.client() as client:
        manifest = oci.send(client, oci.get_manifest(repository, "v0")).raise_for_status().json()
        oci.send(client, oci.get_blob(repository, manifest["config"]["digest"])).raise_for_status()


def _cpu_seconds(cluster: ProcessCluster) -> dict[Process, float]:
    """Return the CPU time of each process, including that of its children that have exited."""
    seconds = {}
    for member, node in cluster.nodes.items():
        supervisor, *children = node.pids()
        names = {supervisor: "supervisor"}
        for pid in children:
            title = procfs.command_line(pid).decode()  # For example, "meridian: gateway-0 of eu".
            if title.startswith("meridian: "):
                names[pid] = title.split()[1]
        for pid, name in names.items():
            seconds[Process(member, name, pid)] = procfs.process_cpu_seconds(pid) + procfs.children_cpu_seconds(pid)
    return seconds


async def sample(cluster: ProcessCluster, seconds: float) -> dict[str, CpuPercent]:
    """Return the CPU use of each member. Raises LoadFailed if a process or the leader is replaced meanwhile."""
    leader = await cluster.leader()
    before = _cpu_seconds(cluster)
    started = clock.monotonic()
    await asyncio.sleep(seconds)
    after = _cpu_seconds(cluster)
    elapsed = clock.monotonic() - started
    if before.keys() != after.keys() or await cluster.leader() != leader:
        raise LoadFailed(f"a process or the leader was replaced during the measurement:\n{cluster.log_tails()}")

    members: dict[str, CpuPercent] = {}
    for process in after:
        label = f"{leader} (leader)" if process.member == leader else process.member
        members.setdefault(label, {})[process.name] = 100 * (after[process] - before[process]) / elapsed
    return members


async def measure(directory: Path, blobs: int, *, settle_seconds: float, seconds: float) -> dict[str, CpuPercent]:
    """Start a cluster with this many blobs in `directory`, and return the CPU use of each member."""
    started = clock.monotonic()
    with loopback_cluster(directory, settings=PRODUCTION_SETTINGS, relayed=(), prefix=KILL_ON_PARENT_EXIT) as cluster:
        cluster.default_copies = ClusterSettings().default_copies
        try:
            await cluster.start()
            if blobs:
                data_dirs = [node.data_dir for node in cluster.nodes.values()]
                await stop_and_fill(cluster, store_images(data_dirs, blobs))
                await cluster.start()
                for node in cluster.nodes.values():
                    await asyncio.to_thread(_pull_first_image, node)
            print(f"set up {blobs:,} blobs in {clock.monotonic() - started:.0f} s, in {directory}", flush=True)

            await asyncio.sleep(settle_seconds)
            members = await sample(cluster, seconds)
            print(describe_memory(cluster), flush=True)
            return members
        finally:
            await cluster.close()


def describe_memory(cluster: ProcessCluster) -> str:
    """Return the memory of each member's processes together (PSS)."""
    sizes = {member: sum(map(procfs.pss_bytes, node.pids())) for member, node in cluster.nodes.items()}
    return "memory: " + ", ".join(f"{member} {size_bytes / 2**20:.0f} MiB" for member, size_bytes in sizes.items())


def format_table(members: dict[str, CpuPercent]) -> str:
    """Format a Markdown table with a row for each member and a column for each process."""
    names = sorted(set[str]().union(*members.values()))
    rows = []
    for member, percent in members.items():
        cells = [f"{percent.get(name, 0):.2f}" for name in names]
        rows.append([member, *cells, f"**{sum(percent.values()):.2f}**"])
    return table(["member", *names, "total"], rows)


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--blobs", type=int, nargs="+", default=[0, 200_000], help="number of blobs in each case")
    parser.add_argument("--settle-seconds", type=float, default=90, help="time for the work that follows a start")
    parser.add_argument("--seconds", type=float, default=600, help="duration of each measurement")


def main(run: BenchmarkRun) -> None:
    options = run.options
    description = (
        f"The figures are percentages of one core over {options.seconds:g} s, beginning {options.settle_seconds:g} s "
        f"after the start. The goal for a member is {GOAL_PERCENT}%."
    )
    for blobs in options.blobs:
        with scratch_directory(run.directory) as directory:
            members = asyncio.run(
                measure(directory, blobs, settle_seconds=options.settle_seconds, seconds=options.seconds)
            )
            run.report(f"{blobs:,} blobs", f"{description}\n\n{format_table(members)}")

"""Measure the bytes and the time that a rule takes to copy a changed blob, compared with another revision.

Each revision runs two regions on loopback, and they take turns. A relay limits the link for blobs and counts its bytes.
Both regions have the old version, and an earlier copy has opened their connections. The time runs from the start of the
download until the blob is stored. It leaves out the wait for the next look at the rules, which is up to a second in
both revisions. The layers hold Python's standard library. zstd:chunked needs skopeo.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import sysconfig
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from bench.comparison.revisions import ROOT, worktree
from bench.harness.load import MB, LoadFailed
from bench.harness.pages import table
from bench.harness.run import BenchmarkRun, scratch_directory
from bench.transfers import changed_blobs
from bench.transfers.changed_blobs import Versions
from chaos.harness import oci
from chaos.harness.cluster import ProcessCluster, loopback_cluster
from chaos.harness.images import build_manifest, descriptor_of, digest_of
from chaos.harness.node import KILL_ON_PARENT_EXIT, NodeProcess

COLUMNS = ["blob", "MB", "sent", "sent by the base", "seconds", "seconds of the base", "speedup"]
RULE = {"kind": "ReplicationRule", "name": "all", "spec": {"repositories": ["**"], "regions": ["us"]}}
TIMEOUT_SECONDS = 300.0
SETTLE_SECONDS = 0.5
FIRST_COPY_BYTES = 50 * MB


class Copy(NamedTuple):
    """The cost of one copy. `sent_bytes` includes the chunk list, HTTP and TLS."""

    sent_bytes: int
    seconds: float


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--base", default="9a8a537f", help="the Git revision to compare with (default: %(default)s)")
    parser.add_argument(
        "--model",
        default="sentence-transformers/all-MiniLM-L6-v2",
        help="a safetensors file, or the name of a model on Hugging Face (default: %(default)s)",
    )
    parser.add_argument(
        "--files", nargs=3, action="append", default=[], metavar=("NAME", "OLD", "NEW"), help="measure these files too"
    )
    parser.add_argument("--only", default="", metavar="WORD", help="measure the blobs whose name contains WORD")
    parser.add_argument("--megabits", type=int, default=200, help="bandwidth of the link (default: %(default)s)")
    parser.add_argument("--round-trip-ms", type=int, default=150, help="of the link (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=3, help="number of copies of each blob (default: %(default)s)")


def _cases(run: BenchmarkRun) -> dict[str, Versions]:
    options = run.options
    stdlib = Path(sysconfig.get_path("stdlib"))
    rebuilt = partial(changed_blobs.archives, stdlib, is_rebuilt=True)

    def model(*, is_scattered: bool) -> Versions:
        return changed_blobs.fine_tune(changed_blobs.read_model(options.model), is_scattered=is_scattered)

    builders: dict[str, Callable[[], Versions]] = {
        "model, last tensors changed": partial(model, is_scattered=False),
        "model, scattered tensors changed": partial(model, is_scattered=True),
        "uncompressed, one file changed": partial(changed_blobs.archives, stdlib, is_rebuilt=False),
        "uncompressed, rebuilt": rebuilt,
        "zstd:chunked, rebuilt": lambda: changed_blobs.zstd_chunked(rebuilt(), run.directory),
        "plain gzip, rebuilt": lambda: changed_blobs.plain_gzip(rebuilt()),
    }
    cases = {name: build() for name, build in builders.items() if options.only in name}
    return cases | {name: Versions(Path(old).read_bytes(), Path(new).read_bytes()) for name, old, new in options.files}


@contextmanager
def _two_regions(run: BenchmarkRun, tree: Path) -> Iterator[ProcessCluster]:
    with (
        scratch_directory(run.directory) as directory,
        loopback_cluster(
            directory, ("eu", "us"), {"node.gateways": 1}, relayed=("peer_api",), prefix=KILL_ON_PARENT_EXIT
        ) as cluster,
    ):
        cluster.throttle(run.options.megabits * 1e6 / 8, delay_seconds=run.options.round_trip_ms / 2000)
        for node in cluster.nodes.values():
            node.use_source_root(tree)
        asyncio.run(cluster.start())
        cluster["eu"].apply(RULE)
        _copy(cluster, "team/first", Versions(b"old", os.urandom(FIRST_COPY_BYTES)))
        yield cluster
        asyncio.run(cluster.close())


def _push_blobs(node: NodeProcess, repository: str, *blobs: bytes) -> None:
    with node.client() as client:
        for blob in blobs:
            oci.send(client, oci.post_blob(repository, blob)).raise_for_status()


def _push_manifest(node: NodeProcess, repository: str, tag: str, layer: bytes) -> None:
    manifest = build_manifest(descriptor_of(b"{}"), [descriptor_of(layer)])
    with node.client() as client:
        oci.send(client, oci.put_manifest(repository, tag, manifest)).raise_for_status()


def _wait_for(condition: Callable[[], bool]) -> float:
    """Return the time at which the condition became true."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise LoadFailed(f"the new blob did not arrive within {TIMEOUT_SECONDS:.0f} s")
        time.sleep(0.005)
    return time.monotonic()


def _copy(cluster: ProcessCluster, repository: str, versions: Versions) -> Copy:
    eu, us = cluster["eu"], cluster["us"]
    for node in (eu, us):
        _push_blobs(node, repository, b"{}", versions.old)
    _push_manifest(eu, repository, "v1", versions.old)
    _push_blobs(eu, repository, versions.new)
    name = digest_of(versions.new).removeprefix("sha256:")
    stored = us.data_dir / "blobs" / "sha256" / name[:2] / name
    time.sleep(SETTLE_SECONDS)

    bytes_before = cluster.relay.total_delivered_bytes()
    _push_manifest(eu, repository, "v2", versions.new)
    started = _wait_for(lambda: any((us.data_dir / "downloads").glob("*/data")) or stored.exists())
    seconds = _wait_for(stored.exists) - started

    if stored.read_bytes() != versions.new:
        raise LoadFailed(f"the copy of the new blob of {repository} is wrong")
    return Copy(cluster.relay.total_delivered_bytes() - bytes_before, seconds)


def _row(name: str, size_bytes: int, copies: Mapping[str, list[Copy]]) -> list[str]:
    sides = [copies["change"], copies["base"]]
    shares = [f"{statistics.median(copy.sent_bytes for copy in side) / size_bytes:.1%}" for side in sides]
    seconds = [f"{statistics.median(copy.seconds for copy in side):.2f}" for side in sides]
    speedup = statistics.median(base.seconds / change.seconds for change, base in zip(*sides, strict=True))
    return [name, f"{size_bytes / MB:.0f}", *shares, *seconds, f"{speedup:.2f}"]


def main(run: BenchmarkRun) -> None:
    options = run.options
    cases = _cases(run)
    copies = {name: defaultdict[str, list[Copy]](list) for name in cases}
    with worktree(run.directory, options.base) as tree:
        for _ in range(options.rounds):
            with _two_regions(run, tree) as base, _two_regions(run, ROOT) as change:
                for number, (name, versions) in enumerate(cases.items()):
                    for side, cluster in (("base", base), ("change", change)):
                        copies[name][side].append(_copy(cluster, f"team/app-{number}", versions))

    rows = [_row(name, len(versions.new), copies[name]) for name, versions in cases.items()]
    heading = f"Copies at {options.megabits} Mbit/s with a round trip of {options.round_trip_ms} ms"
    run.report(heading, table(COLUMNS, rows))

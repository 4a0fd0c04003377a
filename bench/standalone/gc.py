"""Measure the speed of garbage collection and its effect on concurrent pushes and pulls.

One real node is filled with blobs that no manifest references. While the node deletes them, clients push, pull and
delete images. Like docker, the clients check whether a layer exists before they upload it.
"""

from __future__ import annotations

import argparse
import json
import re
import statistics
import threading
import time
import urllib.request
from collections import defaultdict
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from itertools import count
from pathlib import Path

from bench.harness import load
from bench.harness.load import SyntheticBlob
from bench.harness.run import BenchmarkRun
from bench.harness.servers import MERIDIAN, start
from chaos.harness import oci
from chaos.harness.images import build_manifest, descriptor, digest_of
from consensus.system import clock

HEADING = "Deletion rate and client latency"
REPOSITORY = "bench/unused"
BLOB_BYTES = 1000
FILL_CLIENTS = 8
CLIENTS = 4
IMAGES = 40
NO_ROLLBACK = {"rollback_window": "0s"}
GRACE_SECONDS = 8.0
BASELINE_SECONDS = 40.0
WINDOW_SECONDS = 5.0
POLL_SECONDS = 1.0
PAUSE_SECONDS = 0.02  # The pause between two operations of one client.
MAX_P99_RATIO = 1.5
GOAL_BLOBS_PER_SECOND = 1000


class BackgroundClients:
    """Background clients that each push, pull and delete their own images in a loop.

    Deleting an image leaves its layer unreferenced until the client pushes that image again.
    """

    def __init__(self, address: str) -> None:
        self.times: dict[str, defaultdict[int, list[float]]] = {"push": defaultdict(list), "pull": defaultdict(list)}
        self.failure: Exception | None = None
        self._address = address
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._run, args=(name,)) for name in range(CLIENTS)]

    def __enter__(self) -> BackgroundClients:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()
        if self.failure:
            raise self.failure

    def p99s(self) -> dict[str, float]:
        """Return the p99 latency in seconds of pushes and of pulls.

        Each value is the median of the p99s of consecutive windows of `WINDOW_SECONDS`.
        """
        return {
            kind: statistics.median(load.percentile(times, 0.99) for times in windows.values())
            for kind, windows in self.times.items()
        }

    def _run(self, client_id: int) -> None:
        try:
            with closing(load.connect(self._address)) as connection:
                for number in count():
                    if self._stop.is_set():
                        return
                    self._push_pull_delete(connection, f"{client_id}-{number % IMAGES}")
        except (OSError, HTTPException) as error:
            self.failure = error

    def _push_pull_delete(self, connection: HTTPConnection, tag: str) -> None:
        layer = SyntheticBlob.create(f"layer {tag}", BLOB_BYTES)
        blob = descriptor(layer.digest, layer.size_bytes)
        manifest = build_manifest(blob, [blob])
        started = clock.monotonic()
        if not load.has_blob(connection, REPOSITORY, layer):
            load.upload(connection, REPOSITORY, layer)

        oci.call(connection, oci.put_manifest(REPOSITORY, tag, manifest))
        self._record("push", started)

        started = clock.monotonic()
        oci.call(connection, oci.get_manifest(REPOSITORY, tag))
        load.download(connection, REPOSITORY, layer)
        self._record("pull", started)

        oci.call(connection, oci.delete_manifest(REPOSITORY, digest_of(manifest)))

    def _record(self, kind: str, started: float) -> None:
        self.times[kind][int(started / WINDOW_SECONDS)].append(clock.monotonic() - started)
        time.sleep(PAUSE_SECONDS)


@dataclass(frozen=True, slots=True)
class GcResult:
    """The result of the garbage collection benchmark.

    `seconds` runs from the node's restart to the last deletion, minus the grace period. `baseline_p99` and `gc_p99` map
    each client operation to its p99 latency in seconds, before and after that restart.
    """

    blobs: int
    seconds: float
    baseline_p99: dict[str, float]
    gc_p99: dict[str, float]

    @property
    def rows(self) -> list[str]:
        """The rows of the Markdown table."""
        return [
            f"| {kind} | {baseline * 1e3:.1f} | {self.gc_p99[kind] * 1e3:.1f} "
            f"| **{self.gc_p99[kind] / baseline:.2f}** |"
            for kind, baseline in self.baseline_p99.items()
        ]


def measure(directory: Path, blobs: int) -> GcResult:
    """Fill a node under the default grace period of a day, then restart it and shorten that period."""
    contents = [SyntheticBlob.create(f"unused {number}", BLOB_BYTES) for number in range(blobs)]
    with start(MERIDIAN, directory) as server:
        # Let garbage collection take the layers of deleted images, so that it competes with the clients' pushes.
        _put_settings(server.address, history=NO_ROLLBACK)
        load.run_concurrently(server.address, contents, _push, clients=FILL_CLIENTS)
        with BackgroundClients(server.address) as clients:
            deadline = clock.monotonic() + BASELINE_SECONDS
            while clock.monotonic() < deadline:
                # Scraping metrics costs the node some time, so the baseline does it too.
                _deleted_blob_count(directory)
                time.sleep(POLL_SECONDS)
        baseline_p99 = clients.p99s()

    with start(MERIDIAN, directory) as server:
        _put_settings(server.address, history=NO_ROLLBACK, gc_grace=f"{GRACE_SECONDS}s")
        started = clock.monotonic()
        with BackgroundClients(server.address) as clients:
            while _deleted_blob_count(directory) < blobs:
                time.sleep(POLL_SECONDS)
            seconds = clock.monotonic() - started - GRACE_SECONDS
        return GcResult(blobs, seconds, baseline_p99, clients.p99s())


def _put_settings(address: str, **spec: object) -> None:
    body = json.dumps({"spec": spec})
    with closing(load.connect(address)) as connection:
        connection.request(
            "PUT", "/api/v1/resources/ClusterSettings/default", body, {"Content-Type": "application/json"}
        )
        oci.read_body(connection.getresponse(), 200)


def _push(connection: HTTPConnection, content: SyntheticBlob) -> None:
    load.upload(connection, REPOSITORY, content, streamed=False)


def _deleted_blob_count(directory: Path) -> float:
    admin = re.search(r'admin = "(.*)"', (directory / "config").read_text())
    assert admin
    with urllib.request.urlopen(f"http://{admin[1]}/metrics", timeout=30) as response:
        match = re.search(rb"^meridian_gc_deleted_blobs_total(?:{[^}]*})? (\S+)", response.read(), re.MULTILINE)
    return float(match[1]) if match else 0.0


def format_section(result: GcResult) -> str:
    """Format the results as a Markdown section."""
    lines = [
        f"Garbage collection found and deleted {result.blobs:,} unreferenced blobs in {result.seconds:.0f} s, or "
        f"**{result.blobs / result.seconds:,.0f}** per second "
        f"(goal: {GOAL_BLOBS_PER_SECOND:,}). Meanwhile, {CLIENTS} clients "
        f"pushed, pulled and deleted images. Their p99 latency may be at most {MAX_P99_RATIO}x the baseline. "
        f"Each p99 below is the median over windows of {WINDOW_SECONDS:.0f} s.",
        "",
        "| operation | p99 before GC (ms) | p99 during GC (ms) | ratio |",
        "| --- | ---: | ---: | ---: |",
        *result.rows,
    ]
    return "\n".join(lines) + "\n"


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--blobs", type=int, default=100_000, help="number of unreferenced blobs to create")


def main(run: BenchmarkRun) -> None:
    run.report(HEADING, format_section(measure(run.directory, run.options.blobs)))

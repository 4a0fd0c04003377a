"""Measure the latency of the management API's listings on a node with a million events.

The pushes are written directly to the log and state of a stopped standalone node, as its metadata server would have
written them. Each push creates two events. Half of the pushes add a tag to one large repository, a tenth move a single
tag, a few go to a rarely used repository, and the rest are spread over many repositories. The node is then started, and
one client sends one request at a time over HTTP.
"""

from __future__ import annotations

import argparse
import json
import statistics
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import httpx

from bench.harness.load import LoadFailed
from bench.harness.run import BenchmarkRun, InvalidOption
from bench.harness.state import sha256, size_bytes
from chaos.harness.node import NodeProcess
from consensus.log.port import Entry
from consensus.log.wal import Wal
from consensus.model.manifest import OCI_MANIFEST, ManifestFacts
from consensus.model.names import RepositoryName, StoreId, Tag
from consensus.replica import DEFAULT_KEEP_BYTES
from consensus.state.commands.base import Command, Envelope, ResultStatus
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from consensus.state.commands.cluster import RegisterProposer
from consensus.state.commands.codec import encode
from consensus.state.commands.manifests import PutManifest
from consensus.state.machine import StateMachine
from consensus.system import clock
from node.telemetry.logs import timestamp

HEADING = "Listing latency"
LARGE = "ci/builds"
BUSY = "team/busy"
RARE = "team/rare"
OTHER_REPOSITORIES = 1000
RARE_PUSHES = 20
MIN_EVENTS = 2000
PUSH_INTERVAL_MS = 100
ROLLED_BACK_PUSHES = 500
ENTRIES_PER_TRANSACTION = 20_000
PAGE_SIZE = 100
PAGE_REQUESTS = 50  # The number of times that each page is timed.
SLOW_REQUESTS = 5  # The same for each slower operation.
GOAL_MS = 50

_LAYER = BlobDescriptor(sha256(b"layer"), 10**6)
_FACTS = ManifestFacts(OCI_MANIFEST, None, None, (_LAYER.digest,), (), ())


@dataclass(frozen=True, slots=True)
class EventWorkload:
    """A number of pushes at regular intervals, which end at `end_ms`."""

    pushes: int
    end_ms: int

    def time_ms(self, push: int) -> int:
        """Return the time of a push."""
        return self.end_ms - (self.pushes - push) * PUSH_INTERVAL_MS

    def target(self, push: int) -> tuple[str, str]:
        """Return the repository and the tag of a push."""
        if push % (self.pushes // RARE_PUSHES) == 1:
            return RARE, f"v{push}"
        if push % 2 == 0:
            return LARGE, f"build-{push:09}"
        if push % 10 == 5:
            return BUSY, "latest"
        number = push // 2 % OTHER_REPOSITORIES
        return f"team-{number % 20}/app-{number}", f"v{push}"

    def commands(self, store: StoreId) -> Iterator[tuple[int, Command]]:
        """Yield the commands of all pushes with their times. All manifests share one layer."""
        seen: set[str] = set()
        for push in range(self.pushes):
            name, tag = self.target(push)
            repository = RepositoryName(name)
            content = b"manifest %d" % push
            if name not in seen:
                seen.add(name)
                yield self.time_ms(push), RecordBlobs(repository, store, (_LAYER,))
            digest = sha256(content)
            yield self.time_ms(push), PutManifest(repository, digest, len(content), content, _FACTS, (Tag(tag),))


@dataclass(frozen=True, slots=True)
class Latency:
    """The times in seconds of one repeated operation, and the number of items that it returned."""

    label: str
    items: int
    seconds: list[float]

    @property
    def row(self) -> str:
        """The row as Markdown."""
        median = statistics.median(self.seconds)
        longest = max(self.seconds)
        return f"| {self.label} | {self.items:,} | **{median * 1e3:.1f}** | {longest * 1e3:.1f} |"


def fill(data: Path, workload: EventWorkload) -> None:
    """Write the workload directly into the log and state of a standalone node that has run once and is stopped.

    Raises:
        LoadFailed: the state machine rejected a command.
    """
    identity = json.loads((data / "identity").read_text())
    with (
        closing(StateMachine.open(data / "state", identity["cluster_id"])) as state,
        closing(Wal.open(data / "wal")) as wal,
    ):
        while unapplied := wal.read(state.applied):
            state.apply(unapplied)
        entries = _entries(wal.last_index + 1, workload, StoreId(identity["store_id"]))
        while batch := list(islice(entries, ENTRIES_PER_TRANSACTION)):
            wal.append([entry.payload for entry in batch])
            if failed := [result for result in state.apply(batch) if result.status is not ResultStatus.DONE]:
                raise LoadFailed(f"the state machine rejected a command: {failed[0]}")
        wal.compact(state.checkpoint() - 1, keep_bytes=DEFAULT_KEEP_BYTES)


def _entries(proposer: int, workload: EventWorkload, store: StoreId) -> Iterator[Entry]:
    yield Entry(proposer, encode(Envelope(0, 0, 0, workload.time_ms(0), RegisterProposer("bench"))))
    for sequence, (time_ms, command) in enumerate(workload.commands(store), start=1):
        yield Entry(proposer + sequence, encode(Envelope(proposer, sequence, sequence - 1, time_ms, command)))


def measure(client: httpx.Client, workload: EventWorkload) -> list[Latency]:
    """Time pages at the start, the middle and the end of the long listings, and then the slower operations."""
    events = int(_get(client, "/events", after="latest")["cursor"])
    pushes = workload.pushes
    pages: dict[str, tuple[str, dict[str, Any]]] = {}
    for position, cursor in (("start", 0), ("middle", events // 2), ("end", events - PAGE_SIZE)):
        pages[f"events, {position}"] = "/events", {"after": cursor}
        pages[f"events of a rare repository, {position}"] = "/events", {"after": cursor, "repositories": RARE}

    for position, push in (("start", 0), ("middle", pushes // 2), ("end", pushes - 2 * PAGE_SIZE)):
        pages[f"tags, {position}"] = f"/repositories/{LARGE}/tags", {"after": f"build-{push:09}"}
        # The cursor of this listing counts the manifests of all repositories, of which each push adds one.
        pages[f"manifests, {position}"] = f"/repositories/{LARGE}/manifests", {"after": push}

    pages["repositories, start (with the large one)"] = "/repositories", {}
    pages["repositories, middle"] = "/repositories", {"after": "team-2"}
    pages["tag history, newest"] = f"/repositories/{BUSY}/tags/latest/history", {}
    pages["tag history, middle"] = f"/repositories/{BUSY}/tags/latest/history", {"after": events // 2}
    at = timestamp(workload.time_ms(pushes - ROLLED_BACK_PUSHES - 1))
    return [
        *(
            _time(label, PAGE_REQUESTS, partial(_count_page, client, *pages[label]))
            for label in sorted(pages, key=lambda label: label.partition(",")[0])
        ),
        _time("all pages of the events of a rare repository", SLOW_REQUESTS, partial(_count_rare_events, client)),
        _time("dry-run rollback of `**:*`", SLOW_REQUESTS, partial(_count_rollback, client, at)),
    ]


def _time(label: str, repetitions: int, operation: Callable[[], int]) -> Latency:
    items = 0
    seconds = []
    for _ in range(repetitions):
        started = clock.monotonic()
        items = operation()
        seconds.append(clock.monotonic() - started)
    return Latency(label, items, seconds)


def _get(client: httpx.Client, path: str, **query: Any) -> Any:
    return client.get(f"/api/v1{path}", params={"limit": PAGE_SIZE, **query}).raise_for_status().json()


def _count_page(client: httpx.Client, path: str, query: dict[str, Any]) -> int:
    return len(_get(client, path, **query)["items"])


def _count_rare_events(client: httpx.Client) -> int:
    count = 0
    after = "0"
    while after:
        page = _get(client, "/events", after=after, repositories=RARE)
        count += len(page["items"])
        after = page["next"]
    return count


def _count_rollback(client: httpx.Client, at: str) -> int:
    request = {"repositories": "**", "tags": "*", "at": at, "dry_run": True}
    return len(client.post("/api/v1/rollbacks", json=request).raise_for_status().json()["changes"])


def measure_new_node(directory: Path, events: int) -> str:
    """Fill a node in `directory`, measure it, and return the results as Markdown."""
    node = NodeProcess(directory, {"node.region": "eu", "node.gateways": 1})
    workload = EventWorkload(events // 2, clock.wall_ms())
    try:
        node.start_and_wait()
        node.stop()
        started = clock.monotonic()
        fill(node.data_dir, workload)
        fill_seconds = clock.monotonic() - started
        state_bytes = size_bytes(node.data_dir / "state")

        node.start_and_wait()
        with node.client() as client:
            latencies = measure(client, workload)
    finally:
        node.kill()

    lines = [
        f"The node has {events:,} events and {state_bytes / 1e6:,.0f} MB of state, built in {fill_seconds:.0f} s. "
        f"Each page of up to {PAGE_SIZE} items is requested {PAGE_REQUESTS} times, and the goal for a page is "
        f"{GOAL_MS} ms. The rollback undoes the last {ROLLED_BACK_PUSHES} pushes.",
        "",
        "| request | items | median (ms) | maximum (ms) |",
        "| --- | ---: | ---: | ---: |",
        *(latency.row for latency in latencies),
    ]
    return "\n".join(lines) + "\n"


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--events", type=int, default=1_000_000, help="number of events to create")


def main(run: BenchmarkRun) -> None:
    if run.options.events < MIN_EVENTS:
        raise InvalidOption(f"--events must be at least {MIN_EVENTS}")
    run.report(HEADING, measure_new_node(run.directory, run.options.events))

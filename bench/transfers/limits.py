"""Check that bandwidth limits hold and that client pulls take priority over background work. Needs root.

Real nodes run in regions of the lab, joined by a 200 Mbit/s link with an 80 ms round trip. Each limit gets a new
cluster. Four kinds of traffic flow from eu to us: images that the replication policy places in us, repairs of blobs
that us has lost, prefetched uploads of durable pushes, and layers that clients pull.

Bytes are counted on the link. A client's latency is its time to first byte, which is compared with the time to first
byte under the same limit on an otherwise idle link.
"""

from __future__ import annotations

import argparse
import asyncio
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, nullcontext
from dataclasses import dataclass
from itertools import count
from typing import Any

from bench.harness.load import MB, LoadFailed, percentile
from bench.harness.run import BenchmarkRun, InvalidOption, scratch_directory
from bench.transfers.lab import LINK_BYTES_PER_SECOND, RegionClientProcess, lab_cluster, warm_up
from chaos.harness.policy import replace_policy_request
from chaos.lab.cluster import Lab
from consensus.system import clock

MIXED_HEADING = "Mixed background traffic"
REPAIR_HEADING = "Repair traffic only"
WINDOW_SECONDS = 10.0
POLL_SECONDS = 0.25
IMAGES = 12  # The number of images that the policy replicates, and also the number of images that are lost.
# The size of the backlog, as a multiple of what the link can carry before and during the measurement.
BACKLOG_FACTOR = 1.3
LEAD_SECONDS = 15.0  # The time from the start of the background transfers to the start of the measurement.
LAYER_BYTES = 200_000
PROBES = 40
DURABLE_REPOSITORY = "bench/durable"
UPLOAD_SECONDS = 5.0  # The duration of each upload.
UPLOAD_RATE_FACTOR = 1.5  # The upload rate, as a multiple of the limit.
READY_TIMEOUT_SECONDS = 120.0  # A node compares its blob store with the log once per minute.
MAX_OVERSHOOT = 0.05
MAX_ADDED_LATENCY = 0.1


@dataclass(frozen=True, slots=True)
class LimitResult:
    """The measurements for one bandwidth limit. `bytes_per_second` is 0 if there is no limit.

    `window_rates` holds the bytes per second on the link over each window of `WINDOW_SECONDS`. `idle_latencies` and
    `busy_latencies` hold the times to first byte in seconds, without and with background traffic.
    """

    bytes_per_second: int
    window_rates: Sequence[float]
    idle_latencies: Sequence[float]
    busy_latencies: Sequence[float]

    def added_latency(self, fraction: float) -> float:
        """Return the seconds that background traffic adds to the time to first byte, at this quantile."""
        return percentile(self.busy_latencies, fraction) - percentile(self.idle_latencies, fraction)

    @property
    def goal_met(self) -> bool:
        """Whether every window stayed within the limit, and the added latency was small at p50 and p95."""
        within_limit = (
            not self.bytes_per_second or max(self.window_rates) <= (1 + MAX_OVERSHOOT) * self.bytes_per_second
        )
        return within_limit and all(self.added_latency(fraction) < MAX_ADDED_LATENCY for fraction in (0.5, 0.95))

    @property
    def row(self) -> str:
        """The results as one row of the Markdown table."""
        limit = self.bytes_per_second
        rates = [rate * 8 / MB for rate in (min(self.window_rates), max(self.window_rates))]
        peak_ratio = f"**{max(self.window_rates) / limit:.3f}**" if limit else ""
        waits = [
            f"{percentile(times, fraction) * 1e3:.0f}"
            for times in (self.idle_latencies, self.busy_latencies)
            for fraction in (0.5, 0.95)
        ]
        added = [f"**{self.added_latency(fraction) * 1e3:+.0f}**" for fraction in (0.5, 0.95)]
        verdict = "yes" if self.goal_met else "**no**"
        cells = [f"{limit * 8 / MB:.0f}" if limit else "none", *(f"{rate:.1f}" for rate in rates), peak_ratio]
        return f"| {' | '.join([*cells, *waits, *added, verdict])} |"


def measure(
    lab: Lab, clients: dict[str, RegionClientProcess], bytes_per_second: int, seconds: float, *, mixed: bool
) -> LimitResult:
    """Measure one limit on a new cluster.

    Unless `mixed` is set, repairs of lost blobs are the only background traffic, and they use all of the bandwidth.
    """
    layers = (f"layer-{number}" for number in count())
    size_bytes = int((bytes_per_second or LINK_BYTES_PER_SECOND) * (seconds + LEAD_SECONDS) * BACKLOG_FACTOR / IMAGES)
    size_bytes //= 2 if mixed else 1
    for number in range(IMAGES):
        clients["us"].call("push", seed=f"lost-{number}", size_bytes=size_bytes)
        clients["eu"].call("pull", seed=f"lost-{number}")
        if mixed:
            clients["eu"].call("push", seed=f"wanted-{number}", size_bytes=size_bytes)

    warm_up(clients)
    limits = [{"bytes_per_second": bytes_per_second, "sources": ["eu"], "targets": ["us"]}] if bytes_per_second else []
    _set_policy(lab, {"limits": limits})
    time.sleep(2)  # Give the replicator in us time to read the policy.
    idle_latencies = [_time_to_first_byte(clients, next(layers)) for _ in range(PROBES)]
    _delete_blobs(lab)
    rule = {"name": "all", "repositories": ["**"], "tags": ["wanted-*"], "regions": ["us"]}
    durable = {"repositories": [DURABLE_REPOSITORY], "copies": 3, "wait_on_push": True}
    _set_policy(lab, {"rules": [rule], "limits": limits, "durability": [durable]})
    _wait_for_backlog(lab, mixed=mixed)
    with _uploading(lab, UPLOAD_RATE_FACTOR * (bytes_per_second or LINK_BYTES_PER_SECOND)) if mixed else nullcontext():
        window_rates, busy_latencies = _sample(lab, clients, layers, seconds)
    return LimitResult(bytes_per_second, window_rates, idle_latencies, busy_latencies)


def _sample(
    lab: Lab, clients: dict[str, RegionClientProcess], layers: Iterator[str], seconds: float
) -> tuple[list[float], list[float]]:
    """Return the link's bytes per second over each window, and the clients' times to first byte."""
    stop = threading.Event()
    busy_latencies = list[float]()

    def count_bytes() -> list[tuple[float, int]]:
        samples = [_sample_link(lab)]
        while not stop.wait(POLL_SECONDS):
            samples.append(_sample_link(lab))
        return samples

    with ThreadPoolExecutor(1) as pool:
        counter = pool.submit(count_bytes)
        try:
            deadline = clock.monotonic() + seconds
            while clock.monotonic() < deadline:
                busy_latencies.append(_time_to_first_byte(clients, next(layers)))
        finally:
            stop.set()
        return rates_per_window(counter.result()), busy_latencies


@contextmanager
def _uploading(lab: Lab, bytes_per_second: float) -> Iterator[None]:
    """Upload one layer after another in eu for the duration of the block."""
    stop = threading.Event()

    def upload() -> None:
        size_bytes = int(UPLOAD_SECONDS * bytes_per_second)
        with closing(RegionClientProcess(lab, "eu")) as client:
            for number in count():
                if stop.is_set():
                    return
                seed = f"durable-{number}"
                client.call(
                    "upload",
                    repository=DURABLE_REPOSITORY,
                    seed=seed,
                    size_bytes=size_bytes,
                    bytes_per_second=bytes_per_second,
                )

    with ThreadPoolExecutor(1) as pool:
        uploading = pool.submit(upload)
        try:
            yield
        finally:
            stop.set()
        uploading.result()


def _time_to_first_byte(clients: dict[str, RegionClientProcess], seed: str) -> float:
    """Push a layer in eu, pull it in us, and return the time to first byte in seconds."""
    clients["eu"].call("push", seed=seed, size_bytes=LAYER_BYTES)
    result = clients["us"].call("pull_concurrently", seed=seed, size_bytes=LAYER_BYTES, clients=1)
    seconds: float = result["first_byte"][0]
    return seconds


def _sample_link(lab: Lab) -> tuple[float, int]:
    return clock.monotonic(), lab.counters()["eu", "us"].bytes or 0


def rates_per_window(samples: Sequence[tuple[float, int]]) -> list[float]:
    """Return the bytes per second from each sample to the first sample at least one window later."""
    rates = []
    for start, before in samples:
        for end, after in samples:
            if end >= start + WINDOW_SECONDS:
                rates.append((after - before) / (end - start))
                break
    return rates


def _delete_blobs(lab: Lab) -> None:
    """Kill the node in us, delete all of its blobs, and restart it."""
    node = lab.nodes["us"]
    node.kill()
    for file in (node.data_dir / "blobs" / "sha256").glob("*/*"):
        file.unlink()
    asyncio.run(lab.start("us"))


def _wait_for_backlog(lab: Lab, *, mixed: bool) -> None:
    """Wait until us has found its lost blobs and, if `mixed` is set, has a replication backlog.

    Raises:
        LoadFailed: that did not happen within `READY_TIMEOUT_SECONDS`.
    """
    deadline = clock.monotonic() + READY_TIMEOUT_SECONDS
    with lab.nodes["us"].api_client() as client:
        while clock.monotonic() < deadline:
            status = client.get("/replication").json().get("replication") or {}
            backlog = status.get("backlog") or {}
            repair = status.get("repair") or {}
            if (backlog.get("blobs") or not mixed) and repair.get("missing", 0) > repair.get("lost", 0):
                return
            time.sleep(POLL_SECONDS)
    raise LoadFailed(f"region us found no blobs to replicate or repair in time. Last status: {status}")


def _set_policy(lab: Lab, policy: dict[str, Any]) -> None:
    """Set the replication policy, with retries because the cluster may have to elect a leader first.

    Raises:
        HTTPStatusError: every attempt was rejected.
    """
    with lab.nodes["eu"].api_client() as client:
        for _ in range(50):
            response = client.post("/apply", json=replace_policy_request(policy))
            if response.is_success:
                return
            time.sleep(0.2)
        response.raise_for_status()


def format_section(results: Sequence[LimitResult], *, mixed: bool = True) -> str:
    """Format the results as a Markdown section."""
    load = "Policy replication, blob repair, upload prefetching" if mixed else "Blob repair"
    lines = [
        "Two regions of the lab are joined by a 200 Mbit/s link with an 80 ms round trip. "
        f"{load} and client pulls share the link. "
        f"Traffic is counted on the link, including all headers, over windows of {WINDOW_SECONDS:.0f} s. "
        f"Time to first byte (TTFB) is measured with {LAYER_BYTES / 1e3:.0f} kB layers. The idle values are for the "
        "same limit with no other traffic. The goal is that no window exceeds the limit by more than "
        f"{MAX_OVERSHOOT:.0%}, and that TTFB rises by less than {MAX_ADDED_LATENCY * 1e3:.0f} ms at p50 and p95.",
        "",
        "| limit (Mbit/s) | lowest window (Mbit/s) | highest window (Mbit/s) | highest / limit | idle TTFB p50 (ms) "
        "| idle TTFB p95 (ms) | busy TTFB p50 (ms) | busy TTFB p95 (ms) | added p50 (ms) | added p95 (ms) | goal met |",
        "| ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | --- |",
        *(result.row for result in results),
    ]
    return "\n".join(lines) + "\n"


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seconds", type=float, default=40.0, help="duration for each limit; at least 11")
    parser.add_argument(
        "--mbit", type=int, nargs="+", default=[20, 50, 100, 0], help="limits to measure, in Mbit/s; 0 means no limit"
    )
    parser.add_argument(
        "--only-repair", dest="mixed", action="store_false", help="use blob repair as the only background traffic"
    )


def main(run: BenchmarkRun) -> None:
    options = run.options
    if options.seconds < WINDOW_SECONDS + 1:
        raise InvalidOption(f"--seconds must be at least {WINDOW_SECONDS + 1:g} to cover one measurement window")

    results = []
    for mbit in options.mbit:
        with scratch_directory(run.directory) as directory, lab_cluster("cubic", directory) as (lab, clients):
            results.append(measure(lab, clients, mbit * MB // 8, options.seconds, mixed=options.mixed))
        print(results[-1].row, flush=True)

    heading = MIXED_HEADING if options.mixed else REPAIR_HEADING
    run.report(heading, format_section(results, mixed=options.mixed))

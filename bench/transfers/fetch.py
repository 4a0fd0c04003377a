"""Measure on-demand blob fetches between regions of the lab. Needs root.

Real nodes run in network namespaces, joined by an emulated WAN of 200 Mbit/s in each direction. First, 16 clients in
one region pull the same layer, which is stored 80 ms away. This runs once with cubic and once with bbr congestion
control, which the nodes' configuration sets on their sockets. Second, images are pushed in eu and pulled in us and ap
as soon as each push is acknowledged.
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from bench.harness.load import MB, percentile
from bench.harness.run import BenchmarkRun
from bench.transfers.lab import CLIENTS, LINK_BYTES_PER_SECOND, RegionClientProcess, lab_cluster, warm_up
from chaos.harness.procfs import MemorySampler, memory_bytes
from chaos.lab.cluster import Lab
from chaos.lab.topology import CongestionControl

LAYERS_HEADING = "Concurrent pulls of a remote layer"
IMAGES_HEADING = "Pulls immediately after a push"
ROUND_TRIP_SECONDS = 0.080
PACKET_LOSS = 0.001
PLAIN_TCP_PORT = 7000
PLAIN_TCP_CONNECTIONS = 16
CONGESTION_CONTROLS: tuple[CongestionControl, ...] = ("cubic", "bbr")
GB = 10**9
SETUP = (
    "Three real nodes run in network namespaces on one machine. Links carry 200 Mbit/s each way, with round trips of "
    "80 ms (eu-us), 150 ms (us-ap) and 220 ms (eu-ap)."
)
MAX_FIRST_BYTE_SECONDS = 2 * ROUND_TRIP_SECONDS + 0.1


@dataclass(frozen=True, slots=True)
class ConcurrentPullResult:
    """The result of many clients pulling the same remote layer at once.

    `wan_bytes` is the traffic from the region that stores the layer to the region that pulls it. `idle_bytes` and
    `peak_bytes` are the PSS of the pulling region's node.
    """

    congestion_control: str
    loss: float
    size_bytes: int
    wan_bytes: int
    first_byte_seconds: Sequence[float]
    longest_pause: float
    seconds: float
    plain_tcp_seconds: float
    idle_bytes: int
    peak_bytes: int

    @property
    def link_utilization(self) -> float:
        """The layer's transfer rate, excluding protocol overhead, as a fraction of the link's bandwidth."""
        return self.size_bytes / self.seconds / LINK_BYTES_PER_SECOND

    @property
    def speed_vs_plain_tcp(self) -> float:
        """The layer's transfer rate relative to that of a plain TCP copy."""
        return self.plain_tcp_seconds / self.seconds


@dataclass(frozen=True, slots=True)
class ImagePullTimings:
    """Timings in seconds for images of one size, pulled in one region.

    `lags` runs from the acknowledgement of each push until the region has all of the bytes. `first_pulls` holds the
    duration of the first pull of each image, and `second_pulls` that of a repeated pull.
    """

    size_bytes: int
    region: str
    lags: list[float] = field(default_factory=list)
    first_pulls: list[float] = field(default_factory=list)
    second_pulls: list[float] = field(default_factory=list)


def measure_concurrent_pulls(
    lab: Lab, clients: dict[str, RegionClientProcess], congestion_control: str, loss: float, size_bytes: int
) -> ConcurrentPullResult:
    """Push one layer in eu, pull it with many clients in us, then time a plain TCP copy of equal size."""
    layer = {"seed": f"{congestion_control}-{loss}", "size_bytes": size_bytes}
    clients["eu"].call("push", **layer)
    lab.set("eu", "us", both=True, loss=loss)
    root_pid = lab.nodes["us"].pids()[0]
    idle = memory_bytes(root_pid)
    before = lab.counters()["eu", "us"].bytes or 0
    with MemorySampler(root_pid) as memory:
        result = clients["us"].call("pull_concurrently", **layer, clients=CLIENTS)

    wan_bytes = (lab.counters()["eu", "us"].bytes or 0) - before
    address = lab.nodes["eu"].address.rpartition(":")[0]
    plain = clients["us"].call(
        "copy_tcp", address=f"{address}:{PLAIN_TCP_PORT}", size_bytes=size_bytes, flows=PLAIN_TCP_CONNECTIONS
    )
    lab.set("eu", "us", both=True, loss=0.0)
    return ConcurrentPullResult(
        congestion_control=congestion_control,
        loss=loss,
        size_bytes=size_bytes,
        wan_bytes=wan_bytes,
        first_byte_seconds=result["first_byte"],
        longest_pause=max(result["longest_pause"]),
        seconds=max(result["last_byte"]),
        plain_tcp_seconds=plain["seconds"],
        idle_bytes=idle,
        peak_bytes=memory.peak_bytes,
    )


def measure_images(clients: dict[str, RegionClientProcess], size_bytes: int, count: int) -> list[ImagePullTimings]:
    """Push `count` images in eu, one at a time, and pull each one twice in both us and ap."""
    timings = {region: ImagePullTimings(size_bytes, region) for region in ("us", "ap")}
    with ThreadPoolExecutor(len(timings)) as pool:
        for number in range(count):
            seed = f"image-{size_bytes}-{number}"
            pushed = clients["eu"].call("push", seed=seed, size_bytes=size_bytes)
            pulls = {region: pool.submit(clients[region].call, "pull", seed=seed) for region in timings}
            for region, timing in timings.items():
                pulled = pulls[region].result()
                timing.lags.append(pulled["ended"] - pushed["acknowledged"])
                timing.first_pulls.append(pulled["seconds"])
            for region, timing in timings.items():
                timing.second_pulls.append(clients[region].call("pull", seed=seed)["seconds"])
    return list(timings.values())


def format_layers_section(layer_results: Sequence[ConcurrentPullResult]) -> str:
    """Format the results of the concurrent pulls as a Markdown section."""
    lines = [
        SETUP,
        "",
        f"{CLIENTS} clients in us pull one layer that is stored in eu, after a warm-up pull of 16 MB. The baseline "
        f"copies the same number of bytes over {PLAIN_TCP_CONNECTIONS} "
        "plain TCP connections. WAN traffic is relative to the "
        "size of the layer. Memory is the PSS of all processes of the node in us.",
        "",
        "| congestion control | packet loss | layer (GB) | WAN traffic | slowest first byte (ms) | goal (ms) "
        "| longest pause (ms) | link utilization | goal | speed vs. plain TCP | goal | memory above idle |",
        "| --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: |",
    ]
    lines += [
        f"| {result.congestion_control} | {result.loss:.1%} | {result.size_bytes / GB:.2f} "
        f"| {result.wan_bytes / result.size_bytes:.3f}x "
        f"| **{max(result.first_byte_seconds) * 1e3:.0f}** "
        f"| {MAX_FIRST_BYTE_SECONDS * 1e3:.0f} | {result.longest_pause * 1e3:.0f} "
        f"| **{result.link_utilization:.3f}** | {'' if result.loss else '0.9'} "
        f"| **{result.speed_vs_plain_tcp:.2f}** | {'0.9' if result.loss else ''} "
        f"| {(result.peak_bytes - result.idle_bytes) / MB:.0f} MB |"
        for result in layer_results
    ]
    return "\n".join(lines) + "\n"


def format_images_section(images: Sequence[ImagePullTimings]) -> str:
    """Format the results of the pulls that follow a push as a Markdown section."""
    lines = [
        SETUP,
        "",
        "Single-layer images are pushed in eu and pulled in the other regions as soon as the push is acknowledged "
        "(cubic, no packet loss). Lag is the time from the acknowledgement until the region has all of the bytes and "
        "they have been verified.",
        "",
        "| images | pulled in | lag p50 (ms) | lag p99 (ms) | first pull p50 (ms) | first pull p99 (ms) "
        "| second pull p50 (ms) | second pull p99 (ms) |",
        "| --- | --- | ---: | ---: | ---: | ---: | ---: | ---: |",
    ]
    for timings in images:
        cells = " | ".join(
            _format_percentiles(values) for values in (timings.lags, timings.first_pulls, timings.second_pulls)
        )
        lines.append(f"| {len(timings.lags)} of {timings.size_bytes / MB:.0f} MB | {timings.region} | {cells} |")
    return "\n".join(lines) + "\n"


def _format_percentiles(values: Sequence[float]) -> str:
    return f"{statistics.median(values) * 1e3:,.0f} | {percentile(values, 0.99) * 1e3:,.0f}"


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--gigabytes", type=float, default=1.0, help="size of the layer that many clients pull, in GB; 0 skips this"
    )
    parser.add_argument("--small", type=int, default=500, help="number of 1 MB images to push and pull")
    parser.add_argument("--large", type=int, default=50, help="number of 100 MB images to push and pull")


def main(run: BenchmarkRun) -> None:
    layer_bytes = round(run.options.gigabytes * GB)
    image_counts = {MB: run.options.small, 100 * MB: run.options.large}
    layers = []
    images = []
    for congestion_control in CONGESTION_CONTROLS:
        with lab_cluster(congestion_control, run.directory / congestion_control) as (lab, clients):
            clients["eu"].call("serve_tcp", port=PLAIN_TCP_PORT)
            warm_up(clients)
            if layer_bytes:
                for loss in (0.0, PACKET_LOSS):
                    layers.append(measure_concurrent_pulls(lab, clients, congestion_control, loss, layer_bytes))
                    print(layers[-1], flush=True)
            for size_bytes, count in image_counts.items():
                if count and congestion_control == "cubic":
                    images += measure_images(clients, size_bytes, count)

    if layers:
        run.report(LAYERS_HEADING, format_layers_section(layers))
    if images:
        run.report(IMAGES_HEADING, format_images_section(images))

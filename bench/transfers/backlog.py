"""Measure how long the background copies of small blobs take, and how much copies delay pulls. Needs root.

Real nodes run in the default lab, with the leader in eu. Each case pushes new images to eu under rules that copy
nothing, and then applies a rule that needs a copy of each blob. The time runs from the acknowledgement of that rule.

The case `pulls` copies large blobs to us instead, first alone, and then while a client in us pulls one layer after
another from eu. There is no bandwidth limit.

The case `pushes` pushes 60 images of 6 MB to eu, 20 at a time, each of which waits for its second copy in us.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from typing import Any

from bench.harness import load
from bench.harness.load import MB, LoadFailed, SyntheticBlob, percentile
from bench.harness.pages import table
from bench.harness.run import BenchmarkRun
from bench.transfers.lab import LINK_BYTES_PER_SECOND, RegionClientProcess, lab_cluster
from bench.transfers.region_client import REPOSITORY
from chaos.harness import oci
from chaos.harness.images import CONFIG, PLAIN_LAYER, build_manifest, descriptor
from chaos.lab.cluster import Lab
from consensus.model.names import Digest
from consensus.state.read.view import StateReader
from consensus.system import clock

BLOBS_PER_IMAGE = 15
BLOB_BYTES = 15_535  # 1,485 of these are 22 MiB.
REPOSITORIES = 9
PUSHERS = 25  # With many more, some would wait in the queue of uploads until they are refused.
GOAL_SECONDS = 4.0
TIMEOUT_SECONDS = 60.0
POLL_SECONDS = 0.05
CASES = {
    "second": "Second copies, until they are recorded",
    "us": "A replication rule for us (80 ms), until the blobs are stored",
    "ap": "A replication rule for ap (220 ms), until the blobs are stored",
}
COLUMNS = ("case", "blobs", "seconds", "blobs/s", "log entries", "goal met")

LARGE_BLOB_BYTES = 25 * MB
LARGE_BLOBS = 20  # These outlast the measurement.
LAYER_BYTES = 200_000
PULLS = 40  # On the idle link. The busy link gets as many as fit into PULLING_SECONDS.
LEAD_SECONDS = 3.0  # For the copies to reach their rate.
ALONE_SECONDS = 4.0
PULLING_SECONDS = 10.0
MAX_ADDED_SECONDS = 0.2
PUSHED_IMAGES = 60
PUSHED_IMAGE_BYTES = 6 * MB
PUSHED_LAYER_BYTES = (2 * MB, 500_000)  # Layers that are fetched, and layers that are sent.
CONCURRENT_PUSHES = 20
MAX_PUSH_FACTOR = 1.5  # Of the time that the link needs.
PULL_COLUMNS = (
    "copies alone (Mbit/s)",
    "copies during pulls (Mbit/s)",
    "idle p50 (ms)",
    "idle p95 (ms)",
    "busy p50 (ms)",
    "busy p95 (ms)",
    "added p95 (ms)",
    "goal met",
)


def push_backlog(lab: Lab, project: str, images: int) -> list[str]:
    """Push images to several repositories of a project in eu, and return the digests of their blobs."""

    def push_image(number: int) -> list[SyntheticBlob]:
        repository = f"{project}/app-{number % REPOSITORIES}"
        blobs = [SyntheticBlob.create(f"{project} {number} {index}", BLOB_BYTES) for index in range(BLOBS_PER_IMAGE)]
        layers = [descriptor(layer.digest, BLOB_BYTES, PLAIN_LAYER) for layer in blobs[1:]]
        manifest = build_manifest(descriptor(blobs[0].digest, BLOB_BYTES, CONFIG), layers)
        with closing(load.connect(lab.nodes["eu"].address)) as connection:
            for blob in blobs:
                load.upload(connection, repository, blob, streamed=False)
            oci.call(connection, oci.put_manifest(repository, f"v{number}", manifest))
        return blobs

    with ThreadPoolExecutor(PUSHERS) as pool:
        return [blob.digest for blobs in pool.map(push_image, range(images)) for blob in blobs]


def measure(lab: Lab, case: str, images: int) -> tuple[float, int]:
    """Return the seconds that the copies of a new backlog take, and the number of log entries in that time."""
    digests = push_backlog(lab, case, images)
    with closing(StateReader(lab.nodes["eu"].data_dir / "state")) as state:
        is_copied: Callable[[str], bool]
        if case == "second":
            _apply(lab, "DurabilityRule", case, {"repositories": [f"{case}/**"], "copies": 2})
            is_copied = partial(_has_two_locations, state)
        else:
            _apply(lab, "ReplicationRule", case, {"repositories": [f"{case}/**"], "regions": [case]})
            is_copied = partial(_is_stored, lab, case)

        started_at = clock.monotonic()
        first_index = state.read_blocking(lambda txn: txn.applied)
        for digest in digests:
            while not is_copied(digest):
                if clock.monotonic() > started_at + TIMEOUT_SECONDS:
                    raise LoadFailed(f"blob {digest} was not copied within {TIMEOUT_SECONDS:g} s")
                time.sleep(POLL_SECONDS)
        return clock.monotonic() - started_at, state.read_blocking(lambda txn: txn.applied) - first_index


def measure_pulls(lab: Lab, client: RegionClientProcess) -> list[str]:
    """Time the pulls of a client in us without and with second copies, and return a row of PULL_COLUMNS."""
    seeds = [f"layer {number}" for number in range(4 * PULLS)]
    _upload(lab, REPOSITORY, [SyntheticBlob.create(seed, LAYER_BYTES) for seed in seeds])
    _upload(
        lab, "large/app", [SyntheticBlob.create(f"large {number}", LARGE_BLOB_BYTES) for number in range(LARGE_BLOBS)]
    )
    _apply(lab, "ResidencyRule", "large", {"repositories": ["large/**"], "denied_regions": ["ap"]})

    def pull() -> float:
        result = client.call("pull_concurrently", seed=seeds.pop(), size_bytes=LAYER_BYTES, clients=1)
        return float(result["last_byte"][0])

    def link_bytes() -> int:
        return lab.counters()["eu", "us"].bytes or 0

    idle = [pull() for _ in range(PULLS)]
    _apply(lab, "DurabilityRule", "large", {"repositories": ["large/**"], "copies": 2})
    time.sleep(LEAD_SECONDS)
    before = link_bytes()
    time.sleep(ALONE_SECONDS)
    alone_rate = (link_bytes() - before) / ALONE_SECONDS

    before = link_bytes()
    started_at = clock.monotonic()
    busy = []
    while seeds and clock.monotonic() < started_at + PULLING_SECONDS:
        busy.append(pull())
    shared_rate = (link_bytes() - before - len(busy) * LAYER_BYTES) / (clock.monotonic() - started_at)

    added_seconds = percentile(busy, 0.95) - percentile(idle, 0.95)
    rates = [f"{rate * 8 / MB:.0f}" for rate in (alone_rate, shared_rate)]
    times = [f"{percentile(samples, fraction) * 1e3:.0f}" for samples in (idle, busy) for fraction in (0.5, 0.95)]
    return [*rates, *times, f"**{added_seconds * 1e3:+.0f}**", _verdict(added_seconds <= MAX_ADDED_SECONDS)]


def measure_pushes(lab: Lab, layer_bytes: int) -> float:
    """Return the seconds that the pushes take, with their second copies in us."""
    project = f"pushes-{layer_bytes}"
    _apply(lab, "DurabilityRule", project, {"repositories": [f"{project}/**"], "copies": 2})
    _apply(lab, "ResidencyRule", project, {"repositories": [f"{project}/**"], "denied_regions": ["ap"]})
    sizes = [1000] + [layer_bytes] * (PUSHED_IMAGE_BYTES // layer_bytes)
    images = [
        [SyntheticBlob.create(f"{project} {number} {index}", size_bytes) for index, size_bytes in enumerate(sizes)]
        for number in range(PUSHED_IMAGES)
    ]

    def push_image(number: int) -> None:
        repository = f"{project}/app-{number}"
        descriptors = [
            descriptor(blob.digest, size, PLAIN_LAYER) for blob, size in zip(images[number], sizes, strict=True)
        ]
        manifest = build_manifest(descriptor(images[number][0].digest, sizes[0], CONFIG), descriptors[1:])
        with closing(load.connect(lab.nodes["eu"].address)) as connection:
            for blob in images[number]:
                load.upload(connection, repository, blob, streamed=False)
            oci.call(connection, oci.put_manifest(repository, "v1", manifest))
        if not all(_is_stored(lab, "us", blob.digest) for blob in images[number]):
            raise LoadFailed(f"the push to {repository} has returned without its second copy")

    started_at = clock.monotonic()
    with ThreadPoolExecutor(CONCURRENT_PUSHES) as pool:
        list(pool.map(push_image, range(PUSHED_IMAGES)))
    return clock.monotonic() - started_at


def _upload(lab: Lab, repository: str, blobs: list[SyntheticBlob]) -> None:
    def upload(blob: SyntheticBlob) -> None:
        with closing(load.connect(lab.nodes["eu"].address)) as connection:
            load.upload(connection, repository, blob, streamed=False)

    with ThreadPoolExecutor(LARGE_BLOBS) as pool:
        list(pool.map(upload, blobs))


def _verdict(is_met: bool) -> str:
    return "yes" if is_met else "**no**"


def _has_two_locations(state: StateReader, digest: str) -> bool:
    return len(state.read_blocking(lambda txn: txn.blob_locations(Digest.parse(digest)))) >= 2


def _is_stored(lab: Lab, region: str, digest: str) -> bool:
    name = Digest.parse(digest).hex
    return (lab.nodes[region].data_dir / "blobs" / "sha256" / name[:2] / name).exists()


def _apply(lab: Lab, kind: str, name: str, spec: dict[str, Any]) -> None:
    with lab.nodes["eu"].api_client() as client:
        client.post("/apply", json={"resources": [{"kind": kind, "name": name, "spec": spec}]}).raise_for_status()


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--images", type=int, default=99, help=f"number of images, each of {BLOBS_PER_IMAGE} blobs")
    cases = [*CASES, "pushes", "pulls"]
    parser.add_argument("--cases", nargs="+", choices=cases, default=cases, help="the cases to measure")


def main(run: BenchmarkRun) -> None:
    with lab_cluster("cubic", run.directory) as (lab, clients):
        asyncio.run(lab.move_leader("eu"))
        if cases := [case for case in run.options.cases if case in CASES]:
            _report_backlogs(run, lab, cases)
        if "pushes" in run.options.cases:
            _report_pushes(run, lab)
        if "pulls" in run.options.cases:
            _report_pulls(run, lab, clients["us"])


def _report_backlogs(run: BenchmarkRun, lab: Lab, cases: list[str]) -> None:
    blobs = run.options.images * BLOBS_PER_IMAGE
    rows = []
    for case in cases:
        seconds, entries = measure(lab, case, run.options.images)
        figures = [f"{blobs:,}", f"**{seconds:.1f}**", f"{blobs / seconds:.0f}", str(entries)]
        rows.append([CASES[case], *figures, _verdict(seconds <= GOAL_SECONDS)])
        print(*rows[-1], flush=True)

    setup = (
        f"Each backlog has {blobs * BLOB_BYTES / 2**20:.0f} MiB in {REPOSITORIES} repositories, and starts in eu. "
        f"Second copies go to us and to ap. The goal is {GOAL_SECONDS:g} s."
    )
    run.report("Small blobs", f"{setup}\n\n{table(COLUMNS, rows)}")


def _report_pushes(run: BenchmarkRun, lab: Lab) -> None:
    link_seconds = PUSHED_IMAGES * PUSHED_IMAGE_BYTES / LINK_BYTES_PER_SECOND
    rows = []
    for layer_bytes in PUSHED_LAYER_BYTES:
        seconds = measure_pushes(lab, layer_bytes)
        factor = seconds / link_seconds
        rows.append(
            [f"{layer_bytes / MB:g}", f"{seconds:.1f}", f"**{factor:.2f}**", _verdict(factor <= MAX_PUSH_FACTOR)]
        )
        print(*rows[-1], flush=True)

    setup = f"The link needs {link_seconds:.1f} s for the second copies. The goal is {MAX_PUSH_FACTOR:g} times that."
    run.report("Pushes", f"{setup}\n\n{table(('layers (MB)', 'seconds', 'of the link', 'goal met'), rows)}")


def _report_pulls(run: BenchmarkRun, lab: Lab, client: RegionClientProcess) -> None:
    setup = (
        f"Second copies of {LARGE_BLOB_BYTES / MB:.0f} MB blobs share a link of {LINK_BYTES_PER_SECOND * 8 / MB:.0f} "
        f"Mbit/s and 80 ms with pulls of {LAYER_BYTES / 1e3:.0f} kB layers, which are timed to their last byte. "
        f"The goal is that the copies add at most {MAX_ADDED_SECONDS * 1e3:.0f} ms at p95."
    )
    run.report("Pulls during copies", f"{setup}\n\n{table(PULL_COLUMNS, [measure_pulls(lab, client)])}")

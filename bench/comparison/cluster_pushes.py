"""Compares the pushes per second of clusters of three regions, each of which `meridian local up` starts."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from bench.company.dataset import PUSHED_LAYER_BYTES, PUSHED_LAYERS, new_image
from bench.comparison import rounds
from bench.comparison.cases import BenchmarkCase
from bench.comparison.rounds import RoundResults
from bench.harness import load
from bench.harness.load import LoadResult
from bench.harness.servers import START_SECONDS, RunningServer, ServerFailed, ServerSpec, running
from chaos.harness import oci
from chaos.harness.images import digest_of
from chaos.harness.ports import free_base_port
from chaos.harness.procfs import cpu_seconds
from consensus.system import clock

REGIONS = ("eu", "us", "ap")
CLIENTS = 12
SECONDS = 10.0
QUIET_CORES = 0.5  # A cluster that uses less CPU than this has finished its second copies.
MAX_QUIET_WAIT_SECONDS = 60


def push_images(server: RunningServer, round_number: int) -> LoadResult:
    """Push images with five new layers to all regions for SECONDS, and then wait for the background work.

    That wait counts as CPU time, but not towards the rate. It keeps this cluster from slowing down the other one.
    """
    host, _, first_port = server.address.partition(":")
    started = clock.monotonic()

    def run_client(client: int) -> int:
        pushes = 0
        with closing(load.connect(f"{host}:{int(first_port) + client % len(REGIONS)}")) as connection:
            while clock.monotonic() < started + SECONDS:
                image = new_image(f"team-{client}/app", f"v{round_number}.{pushes}")
                for blob in image.blobs:
                    oci.upload_blob(connection, image.repository, digest_of(blob), blob, len(blob), streamed=False)
                oci.call(connection, oci.put_manifest(image.repository, image.tag, image.manifest))
                pushes += 1
        return pushes

    with ThreadPoolExecutor(CLIENTS) as pool:
        total = sum(pool.map(run_client, range(CLIENTS)))
    seconds = clock.monotonic() - started

    _wait_until_quiet(server)
    return LoadResult(total, total * PUSHED_LAYERS * PUSHED_LAYER_BYTES, seconds)


def _wait_until_quiet(server: RunningServer) -> None:
    for _ in range(MAX_QUIET_WAIT_SECONDS):
        before = cpu_seconds(server.pid)
        time.sleep(1)
        if cpu_seconds(server.pid) - before < QUIET_CORES:
            return


CASE = BenchmarkCase(f"cluster pushes x{CLIENTS}", "push/s", push_images, _wait_until_quiet, SECONDS)


@contextmanager
def local_cluster(product: ServerSpec, directory: Path) -> Iterator[RunningServer]:
    """Run the local cluster of a source tree. Its regions listen on consecutive ports, from the returned address on.

    Raises:
        ServerFailed: the cluster did not start, or exited early.
    """
    directory.mkdir()
    base_port = free_base_port()
    address = f"127.0.0.1:{base_port + 1}"
    variables = {"MERIDIAN_DATA": str(directory / "data"), "BASE_PORT": str(base_port), "REGIONS": ",".join(REGIONS)}
    environment = {**os.environ, **product.environment, **variables}
    command = [sys.executable, "-P", "-m", "node.cli", "local", "up"]

    with running(command, directory, f"http://{address}/v2/", environment) as pid:
        deadline = clock.monotonic() + START_SECONDS
        log = directory / "log"
        while "\nready" not in log.read_text():
            if clock.monotonic() > deadline:
                raise ServerFailed(log.read_text())
            time.sleep(0.1)
        yield RunningServer(product, "unknown", address, pid, directory)


def run(directory: Path, products: Sequence[ServerSpec], round_count: int) -> RoundResults:
    """Start a cluster of each product, and put them under load in turn, in the opposite order in each round."""
    results = RoundResults()
    with ExitStack() as stack:
        servers = [stack.enter_context(local_cluster(product, directory / product.name)) for product in products]
        for round_number in range(round_count):
            for server in servers:
                rounds.run_case(results, CASE, server, round_number)
            servers.reverse()
    return results

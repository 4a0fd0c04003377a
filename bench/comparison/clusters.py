"""The cases for clusters of three regions, each of which `meridian local up` starts: small pushes and cold pulls."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from bench.comparison import rounds, small_pushes
from bench.comparison.cases import BenchmarkCase
from bench.comparison.rounds import RoundResults
from bench.harness import load
from bench.harness.load import MB, LoadResult, SyntheticBlob
from bench.harness.servers import START_SECONDS, RunningServer, ServerFailed, ServerSpec, running
from chaos.harness.ports import free_base_port
from chaos.harness.procfs import cpu_seconds
from consensus.system import clock

REGIONS = ("eu", "us", "ap")
CLIENTS = 12
SECONDS = 10.0
QUIET_CORES = 0.5  # A cluster that uses less CPU than this has finished its second copies.
MAX_QUIET_WAIT_SECONDS = 60
LARGE_REPOSITORY = "large/model"
LARGE_BYTES = 1000 * MB

_CLI = (sys.executable, "-P", "-m", "node.cli")


def cluster_cases(round_count: int, *, waiting: Sequence[str] = ()) -> list[BenchmarkCase]:
    """Return the cases. The clusters named in `waiting` get a rule with `wait_on_push` for the small pushes."""

    def prepare_pushes(server: RunningServer) -> None:
        small_pushes.prepare(server)
        if server.name in waiting:
            _apply_durability_rule(server, "team-*/**", copies=2, wait_on_push=True)
        _wait_until_quiet(server)

    def prepare_pulls(server: RunningServer) -> None:
        _apply_durability_rule(server, LARGE_REPOSITORY, copies=1)
        with closing(load.connect(server.address)) as connection:
            for round_number in range(round_count):
                load.upload(connection, LARGE_REPOSITORY, _large_blob(round_number))
                load.download(connection, LARGE_REPOSITORY, _large_blob(round_number))
        _wait_until_quiet(server)

    return [
        BenchmarkCase(f"cluster pushes x{CLIENTS}", "push/s", push_images, prepare_pushes, SECONDS),
        BenchmarkCase("cold pull of 1 GB", "MB/s", pull_from_second_region, prepare_pulls),
        BenchmarkCase("second pull of 1 GB", "MB/s", pull_from_second_region),
        BenchmarkCase("warm pull of 1 GB", "MB/s", pull_from_second_region),
    ]


def push_images(server: RunningServer, _: int) -> LoadResult:
    """Push images with five new layers to all regions for SECONDS, and then wait for the background work.

    That wait counts as CPU time, but not towards the rate. It keeps this cluster from slowing down the other one.
    """
    repositories = [f"team-{client}/app" for client in range(CLIENTS)]
    urls = [f"http://{address}" for address in _addresses(server)]
    result = small_pushes.push_repeatedly(server, repositories, clients=CLIENTS, seconds=SECONDS, urls=urls)
    _wait_until_quiet(server)
    return result


def pull_from_second_region(server: RunningServer, round_number: int) -> LoadResult:
    """Pull the round's blob. The first pull fetches it, and the second one hashes the stored copy."""
    blob = _large_blob(round_number)
    with closing(load.connect(_addresses(server)[1])) as connection:
        started = clock.monotonic()
        load.download(connection, LARGE_REPOSITORY, blob)
    seconds = clock.monotonic() - started
    _wait_until_quiet(server)  # A fetched blob is hashed and stored after its readers have finished.
    return LoadResult(1, LARGE_BYTES, seconds)


def _large_blob(round_number: int) -> SyntheticBlob:
    return SyntheticBlob.create(f"large {round_number}", LARGE_BYTES)


def _addresses(server: RunningServer) -> list[str]:
    host, _, first_port = server.address.partition(":")
    return [f"{host}:{int(first_port) + number}" for number in range(len(REGIONS))]


def _apply_durability_rule(server: RunningServer, repositories: str, **spec: object) -> None:
    name = repositories.partition("/")[0].strip("-*")
    rule = server.directory / f"{name}.json"
    rule.write_text(
        json.dumps({"kind": "DurabilityRule", "name": name, "spec": {"repositories": [repositories], **spec}})
    )
    environment = {**os.environ, **server.product.environment, "MERIDIAN_DATA": str(server.directory / "data")}
    command = [*_CLI, "apply", "-f", str(rule), "--yes"]
    subprocess.run(command, env=environment, cwd=server.directory, check=True, stdout=subprocess.DEVNULL)


def _wait_until_quiet(server: RunningServer) -> None:
    for _ in range(MAX_QUIET_WAIT_SECONDS):
        before = cpu_seconds(server.pid)
        time.sleep(1)
        if cpu_seconds(server.pid) - before < QUIET_CORES:
            return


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
    command = [*_CLI, "local", "up"]

    with running(command, directory, f"http://{address}/v2/", environment) as pid:
        deadline = clock.monotonic() + START_SECONDS
        log = directory / "log"
        while "\nready" not in log.read_text():
            if clock.monotonic() > deadline:
                raise ServerFailed(log.read_text())
            time.sleep(0.1)
        yield RunningServer(product, "unknown", address, pid, directory)


def run(
    directory: Path, products: Sequence[ServerSpec], cases: Sequence[BenchmarkCase], round_count: int
) -> RoundResults:
    """Start a cluster of each product, and put them under load in turn, in the opposite order in each round."""
    results = RoundResults()
    with ExitStack() as stack:
        servers = [stack.enter_context(local_cluster(product, directory / product.name)) for product in products]
        for round_number in range(round_count):
            for server in servers:
                for case in cases:
                    rounds.run_case(results, case, server, round_number)
            servers.reverse()
    return results

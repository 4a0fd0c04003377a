"""Runs benchmark cases in rounds.

All servers run at the same time. They are put under load one at a time, in a different order in each round.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from http.client import HTTPException
from pathlib import Path
from subprocess import SubprocessError

from bench.comparison.cases import BenchmarkCase, Measurement, measure
from bench.harness.load import LoadFailed
from bench.harness.run import require_space, scratch_directory
from bench.harness.servers import RunningServer, ServerSpec, start

CASE_OVERHEAD_SECONDS = 0.3  # The overhead of each case: syncing the disk and starting the load.
PREPARE_SECONDS = 30  # The time to prepare one server, including the repository with many tags.
TLS_PREPARE_SECONDS = 5
DATASET_BYTES = 1_200_000_000  # The size of the data that each server stores for the read cases.


@dataclass(frozen=True)
class RoundResults:
    """The results of all rounds: each server's version, the measurements, and the loads that failed."""

    versions: dict[str, str] = field(default_factory=dict)
    measurements: list[Measurement] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)

    def select(self, case: str, server: str) -> list[Measurement]:
        """Return the measurements of one case on one server, one per completed round."""
        return [
            measurement
            for measurement in self.measurements
            if measurement.case == case and measurement.server == server
        ]


def expected_seconds(products: Sequence[ServerSpec], cases: Sequence[BenchmarkCase], rounds: int) -> float:
    """Estimate the duration of `run` in seconds."""
    round_seconds = sum(
        case.seconds + CASE_OVERHEAD_SECONDS for product in products for case in cases if case.supports(product)
    )
    prepare_seconds = sum(TLS_PREPARE_SECONDS if product.has_tls else PREPARE_SECONDS for product in products)
    return prepare_seconds + rounds * round_seconds


def run(work_dir: Path, products: Sequence[ServerSpec], cases: Sequence[BenchmarkCase], rounds: int) -> RoundResults:
    """Run every case on every server that supports it.

    A failed load is recorded in the results and does not stop the run.

    Raises:
        ServerMissing: a server is not installed.
        ServerFailed: a server did not start, or exited early.
    """
    registries = sum(product.is_registry and not product.has_tls for product in products)
    pushed_bytes = rounds * registries * sum(case.written_bytes for case in cases)
    require_space(work_dir, len(products) * DATASET_BYTES + pushed_bytes)

    results = RoundResults()
    with scratch_directory(work_dir) as directory, ExitStack() as stack:
        servers = []
        for product in products:
            own_directory = directory / f"{product.name}{'-tls' if product.has_tls else ''}"
            own_directory.mkdir()
            servers.append(stack.enter_context(start(product, own_directory)))
            results.versions[product.name] = servers[-1].version
        for round_number in range(rounds):
            for case in cases:
                eligible = [server for server in servers if case.supports(server.product)]
                offset = round_number % max(1, len(eligible))
                for server in eligible[offset:] + eligible[:offset]:
                    run_case(results, case, server, round_number)
    return results


def run_case(results: RoundResults, case: BenchmarkCase, server: RunningServer, round_number: int) -> None:
    """Measure one case once and record the result. In the first round, prepare the server first."""
    try:
        if round_number == 0:
            case.prepare(server)
        results.measurements.append(measure(case, server, round_number))
        summary = f"{results.measurements[-1].value:,.0f} {case.unit}"
    except (LoadFailed, OSError, HTTPException, SubprocessError) as error:
        summary = f"failed: {error}"
        results.failures.append(f"{case.name}, {server.name}: {error}")
    print(f"round {round_number + 1}: {case.name}: {server.name}: {summary}", flush=True)

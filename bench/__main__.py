"""Compare Meridian with other registries, and write the results page, its plot and the raw measurements."""

from __future__ import annotations

import argparse
import datetime
import os
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path

from bench.harness import goals, memory, plot, report, rounds
from bench.harness.cases import TLS, BenchmarkCase, all_cases
from bench.harness.load import MB, SyntheticBlob
from bench.harness.servers import (
    DOCKER_REGISTRY,
    MERIDIAN,
    PRODUCTS,
    TLS_PRODUCTS,
    ServerFailed,
    ServerMissing,
    ServerSpec,
    program,
    start,
)
from consensus.system import clock

ROUNDS = 5
BLOB_BYTES = 1 << 30  # The size of each blob in the memory test.
MEMORY_SECONDS = 60  # The approximate duration of the memory test for one registry.
DISK_BYTES = 1_000_000_000
CASES_WITH_GOALS = {goal.case for goal in goals.GOALS}


def main() -> int:
    """Run the benchmark and write the results.

    Return the exit status: 1 if a load failed, or 2 if a server is not installed or does not run.
    """
    options = parse_args(sys.argv[1:])
    cases = [
        case
        for case in all_cases()
        if options.only in case.name and (case.name in CASES_WITH_GOALS or not options.quick)
    ]
    work_dir = Path("build/bench").absolute()
    work_dir.mkdir(parents=True, exist_ok=True)
    try:
        installed = installed_products()
        has_memory_test = options.only in "memory" and not options.quick
        memory_products = [each for each in installed if has_memory_test and each.is_registry and not each.has_tls]
        products = [each for each in installed if each in memory_products or any(case.supports(each) for case in cases)]
        print(f"estimated time: {estimated_duration(products, cases, memory_products, options.rounds)}", flush=True)
        report_data = measure(work_dir, products, cases, memory_products, options.rounds)
    except (ServerMissing, ServerFailed) as error:
        print(error, file=sys.stderr)
        return 2
    page = report.TLS_PAGE if options.only == TLS else report.PAGE
    write_results(report_data, report.RESULTS_DIR if is_full_run(options) else work_dir, page)
    (work_dir / "results.json").write_text(report.format_json(report_data))
    return 1 if report_data.results.failures else 0


def parse_args(arguments: Sequence[str]) -> argparse.Namespace:
    """Parse the command line into the options `quick`, `only` and `rounds`."""
    full_duration = estimated_duration(PRODUCTS + TLS_PRODUCTS, all_cases(), PRODUCTS[:-1], ROUNDS)
    parser = argparse.ArgumentParser(prog="python -m bench", description=f"{__doc__} A full run takes {full_duration}.")
    parser.add_argument(
        "--quick", action="store_true", help="run one round of the cases that have a goal, and skip the memory test"
    )
    parser.add_argument(
        "--only",
        default="",
        metavar="WORD",
        help=f"run only the cases whose name contains WORD ('{TLS}' for the headline cases), or the 'memory' test",
    )
    parser.add_argument("--rounds", type=int, help=f"number of times to run each case (default {ROUNDS})")
    options = parser.parse_args(arguments)
    options.rounds = options.rounds or (1 if options.quick else ROUNDS)
    return options


def is_full_run(options: argparse.Namespace) -> bool:
    """Return whether this is a full run of all cases or of the TLS cases, whose results replace the committed ones.

    All other runs write their results to build/bench.
    """
    return not options.quick and options.only in ("", TLS) and options.rounds >= ROUNDS


def installed_products() -> list[ServerSpec]:
    """Return the servers that are installed on this machine.

    Raises:
        ServerMissing: one of the programs that every run needs is not installed.
    """
    for name in (MERIDIAN.program, DOCKER_REGISTRY.program, "wrk", "skopeo", "openssl"):
        program(name)
    return [product for product in PRODUCTS + TLS_PRODUCTS if product.installed]


def estimated_duration(
    products: Sequence[ServerSpec],
    cases: Sequence[BenchmarkCase],
    memory_products: Sequence[ServerSpec],
    round_count: int,
) -> str:
    """Return the estimated duration of the run as text."""
    seconds = rounds.expected_seconds(products, cases, round_count) + len(memory_products) * MEMORY_SECONDS
    return f"about {max(1, round(seconds / 60))} minutes"


def measure(
    work_dir: Path,
    products: Sequence[ServerSpec],
    cases: Sequence[BenchmarkCase],
    memory_products: Sequence[ServerSpec],
    round_count: int,
) -> report.ComparisonReport:
    """Run the cases for the given number of rounds, then run the memory test on `memory_products`."""
    load_average = os.getloadavg()[0]
    disk_bytes_per_second = measure_disk_speed(work_dir)
    results = rounds.run(work_dir, products, cases, round_count)
    return report.ComparisonReport(
        command=shlex.join(["python", "-m", "bench", *sys.argv[1:]]),
        date=datetime.datetime.now(datetime.UTC).date().isoformat(),
        machine=report.Machine.current(disk_bytes_per_second, load_average),
        rounds=round_count,
        cases=cases,
        results=results,
        memory=measure_memory(work_dir, memory_products),
    )


def measure_disk_speed(work_dir: Path) -> float:
    """Return the disk's raw speed in bytes per second, by writing and fsyncing a file directly."""
    content = SyntheticBlob.create("disk", DISK_BYTES)
    with rounds.scratch_directory(work_dir) as directory, (directory / "file").open("wb", buffering=0) as file:
        started = clock.monotonic()
        for block in content.blocks():
            file.write(block)
        os.fsync(file.fileno())
        return DISK_BYTES / (clock.monotonic() - started)


def measure_memory(work_dir: Path, products: Sequence[ServerSpec]) -> list[memory.MemoryUse]:
    """Run the memory test on a newly started server of each registry, one at a time."""
    if not products:
        return []
    rounds.require_space(work_dir, (memory.CLIENTS + 1) * BLOB_BYTES)
    pulled, pushed = memory.make_blobs(BLOB_BYTES)
    usages = []
    for product in products:
        with rounds.scratch_directory(work_dir) as directory, start(product, directory) as server:
            usages.append(memory.measure(server, pulled, pushed))
            print(f"memory: {product.name}: {usages[-1].grown_bytes / MB:.0f} MB above idle", flush=True)
    return usages


def write_results(report_data: report.ComparisonReport, directory: Path, name: str) -> None:
    """Write the comparison page and its plot to `directory`."""
    page = directory / f"{name}.md"
    page.write_text(report.format_page(report_data, name))
    page.with_suffix(".svg").write_text(plot.render_svg(report_data.results, report_data.cases))
    print(f"wrote {page}")


if __name__ == "__main__":
    sys.exit(main())

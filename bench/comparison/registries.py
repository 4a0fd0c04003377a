"""Compare Meridian with other registries, and write the results page, its plot and the raw measurements."""

from __future__ import annotations

import argparse
import os
import shutil
from collections.abc import Sequence
from pathlib import Path

from bench.comparison import goals, memory, plot, report, rounds
from bench.comparison.cases import TLS, BenchmarkCase, all_cases
from bench.harness.load import MB, SyntheticBlob
from bench.harness.run import BenchmarkRun, InvalidOption, require_space, scratch_directory
from bench.harness.servers import (
    DOCKER_REGISTRY,
    MERIDIAN,
    PATH,
    PRODUCTS,
    TLS_PRODUCTS,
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


def main(run: BenchmarkRun) -> None:
    options = run.options
    round_count = options.rounds or (1 if options.quick else ROUNDS)
    cases = [case for case in all_cases() if any(word in case.name for word in options.only.split("|"))]
    if not shutil.which("go", path=PATH):
        print("Go is not installed, so the whole pulls and the small images are left out", flush=True)
        cases = [case for case in cases if not case.needs_go]
    if options.quick:
        cases = [case for case in cases if case.name in CASES_WITH_GOALS]

    has_memory_test = options.only in "memory" and not options.quick
    if not cases and not has_memory_test:
        raise InvalidOption(f"no case has {options.only!r} in its name")

    products = []
    memory_products = []
    for product in installed_products():
        if has_memory_test and product.is_registry and not product.has_tls:
            memory_products.append(product)
        if product in memory_products or any(case.supports(product) for case in cases):
            products.append(product)

    print(f"estimated time: {estimated_duration(products, cases, memory_products, round_count)}", flush=True)
    report_data = measure(run, products, cases, memory_products, round_count)

    page = report.TLS_PAGE if options.only == TLS else report.PAGE
    write_results(report_data, run.page.parent, page)
    (options.work_dir / "results.json").write_text(report.format_json(report_data))
    run.failures.extend(report_data.results.failures)


def add_options(parser: argparse.ArgumentParser) -> None:
    full_duration = estimated_duration(PRODUCTS + TLS_PRODUCTS, all_cases(), PRODUCTS[:-1], ROUNDS)
    parser.epilog = f"A full run takes {full_duration}."
    parser.add_argument(
        "--quick", action="store_true", help="run one round of the cases that have a goal, and skip the memory test"
    )
    parser.add_argument(
        "--only",
        default="",
        metavar="WORD",
        help="run only the cases whose name contains WORD, or one of several that '|' separates, or the 'memory' test",
    )
    parser.add_argument("--rounds", type=int, help=f"number of times to run each case (default {ROUNDS})")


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
    run: BenchmarkRun,
    products: Sequence[ServerSpec],
    cases: Sequence[BenchmarkCase],
    memory_products: Sequence[ServerSpec],
    round_count: int,
) -> report.ComparisonReport:
    """Run the cases for the given number of rounds, then run the memory test on `memory_products`."""
    machine = report.Machine.current(measure_disk_speed(run.directory), run.load_average)
    results = rounds.run(run.directory, products, cases, round_count)
    memory_use = measure_memory(run.directory, memory_products)
    return report.ComparisonReport(run.command, run.date, machine, round_count, cases, results, memory_use)


def measure_disk_speed(work_dir: Path) -> float:
    """Return the disk's raw speed in bytes per second, by writing and fsyncing a file directly."""
    content = SyntheticBlob.create("disk", DISK_BYTES)
    with scratch_directory(work_dir) as directory, (directory / "file").open("wb", buffering=0) as file:
        started = clock.monotonic()
        for block in content.blocks():
            file.write(block)
        os.fsync(file.fileno())
        return DISK_BYTES / (clock.monotonic() - started)


def measure_memory(work_dir: Path, products: Sequence[ServerSpec]) -> list[memory.MemoryUse]:
    """Run the memory test on a newly started server of each registry, one at a time."""
    if not products:
        return []
    require_space(work_dir, (memory.CLIENTS + 1) * BLOB_BYTES)
    pulled, pushed = memory.make_blobs(BLOB_BYTES)
    usages = []
    for product in products:
        with scratch_directory(work_dir) as directory, start(product, directory) as server:
            usages.append(memory.measure(server, pulled, pushed))
            print(f"memory: {product.name}: {usages[-1].grown_bytes / MB:.0f} MB above idle", flush=True)
    return usages


def write_results(report_data: report.ComparisonReport, directory: Path, name: str) -> None:
    """Write the comparison page and its plot to `directory`."""
    page = directory / f"{name}.md"
    page.write_text(report.format_page(report_data, name))
    page.with_suffix(".svg").write_text(plot.render_svg(report_data.results, report_data.cases))
    print(f"wrote {page}")

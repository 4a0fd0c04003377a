"""Run a benchmark. `python -m bench NAME --help` describes a benchmark and its options.

The exit status is 1 if a load failed or a checked goal was missed, and 2 if an option is wrong or a server cannot run.
"""

from __future__ import annotations

import argparse
import importlib
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from bench.harness.load import LoadFailed
from bench.harness.run import PUBLISHED_DIR, BenchmarkRun, InvalidOption, scratch_directory
from bench.harness.servers import ServerFailed, ServerMissing
from chaos.harness.oci import UnexpectedStatus


class Benchmark(NamedTuple):
    """A module of this package with the functions `add_options(parser)` and `main(run)`."""

    module: str
    summary: str


BENCHMARKS = {
    "pushes": Benchmark("pushes.far_pushes", "Pushes by real clients far from the leader (needs root)"),
    "push-to-pull": Benchmark("pushes.push_to_pull", "A push in one region and a pull in another (needs root)"),
    "registries": Benchmark("comparison.registries", "Speed and memory compared with other registries (make bench)"),
    "compare": Benchmark("comparison.revisions", "Speed compared with another revision (make bench-compare)"),
    "console": Benchmark("standalone.console", "The console's pages with 100,000 tags"),
    "events": Benchmark("standalone.events", "Listings with a million events"),
    "import": Benchmark("standalone.imports", "Imports compared with skopeo and crane"),
    "projects": Benchmark("standalone.projects", "Pulls and pushes with 1,000 projects and with none"),
    "sweep": Benchmark("sweep.benchmark", "The CPU time of every operation at two sizes, beside its result"),
    "company": Benchmark("company.benchmark", "A large company's traffic during a join, a backup and a cleanup"),
    "idle": Benchmark("cluster.idle", "The CPU use of an idle cluster, empty and with many blobs"),
    "learners": Benchmark("cluster.learners", "Write latency with nine learners and with none"),
    "scale": Benchmark("cluster.scale", "Both log engines with up to 12 nodes, and under overload (make bench-scale)"),
    "overload": Benchmark("overload.benchmark", "Bursts, lasting overload and cold rollouts (needs root)"),
    "wan": Benchmark("cluster.wan", "Write latency, throughput and leader stability over a WAN"),
    "leases": Benchmark("leases.benchmark", "Reads and writes while other regions are frozen or crash"),
    "backlog": Benchmark("transfers.backlog", "Background copies: their rate, and the delay of pulls (needs root)"),
    "cold": Benchmark("transfers.cold", "Cold pulls of small images (needs root)"),
    "delta": Benchmark("transfers.delta", "The bytes and the time that a changed model or layer takes to copy"),
    "large-model": Benchmark("transfers.large_model", "The push of a 5 GB layer, and its cold pull by five clients"),
    "anomalies": Benchmark("anomalies.benchmark", "The detection of unusual activity in a generated audit trace"),
    "pulls": Benchmark("pulls.benchmark", "Placement strategies on a generated trace of pulls"),
}


def format_list() -> str:
    """Return the usage, with one line for each benchmark."""
    lines = "\n".join(f"  {name:14}{benchmark.summary}" for name, benchmark in BENCHMARKS.items())
    return f"usage: python -m bench NAME [OPTIONS]\n\n{__doc__}\nbenchmarks:\n{lines}"


def add_shared_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that every benchmark has."""
    shared = parser.add_argument_group("options of every benchmark")
    shared.add_argument(
        "--work-dir",
        type=Path,
        default=Path("build/bench"),
        metavar="DIR",
        help="directory for the results and, during the run, for the servers' data (default: %(default)s)",
    )
    shared.add_argument("--publish", action="store_true", help="write the results to bench/results instead")


def run_benchmark(name: str, arguments: Sequence[str]) -> int:
    """Run one benchmark with its command-line arguments, and return the exit status."""
    module = importlib.import_module(f"bench.{BENCHMARKS[name].module}")
    parser = argparse.ArgumentParser(
        prog=f"python -m bench {name}", description=module.__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    module.add_options(parser)
    add_shared_options(parser)
    options = parser.parse_args(arguments)

    options.work_dir.mkdir(parents=True, exist_ok=True)
    results_dir = PUBLISHED_DIR if options.publish else options.work_dir
    command = shlex.join(["python", "-m", "bench", name, *arguments])
    with scratch_directory(options.work_dir.absolute()) as directory:
        run = BenchmarkRun(command, options, directory, page=results_dir / f"{name}.md")
        try:
            module.main(run)
        except (InvalidOption, ServerMissing, ServerFailed) as error:
            print(error, file=sys.stderr)
            return 2
        except (LoadFailed, UnexpectedStatus) as error:
            run.failures.append(str(error))

    for failure in run.failures:
        print(f"failed: {failure}", file=sys.stderr)
    return 1 if run.failures else 0


def main(arguments: Sequence[str]) -> int:
    """List the benchmarks or run one, and return the exit status."""
    name = arguments[0] if arguments else "list"
    if name in ("list", "-h", "--help"):
        print(format_list())
        return 0
    if name not in BENCHMARKS:
        print(f"unknown benchmark {name!r}\n\n{format_list()}", file=sys.stderr)
        return 2
    return run_benchmark(name, arguments[1:])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

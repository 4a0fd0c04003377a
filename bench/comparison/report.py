"""Formats the registry comparison page."""

from __future__ import annotations

import functools
import json
import os
import platform
import statistics
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from bench.comparison.cases import WHOLE_PULL, BenchmarkCase, Measurement
from bench.comparison.goals import GB, GOALS, MERIDIAN_NAME, cost, median_speed, ratio, ratio_to_fastest
from bench.comparison.memory import MAX_GROWTH_BYTES, MemoryUse
from bench.comparison.rounds import RoundResults
from bench.harness.credentials import BINDINGS
from bench.harness.load import MB
from bench.harness.pages import table, wrap
from bench.harness.servers import PRODUCTS, TLS_PRODUCTS

# Each page is NAME.md, and its plot is NAME.svg.
PAGE = "comparison"
TLS_PAGE = "tls"
_TLS_NOTES = f"""The TLS cases use TLS 1.3 with AES-128-GCM, and a bearer token in every request. Meridian has
{BINDINGS:,} role bindings, a robot's token, and its audit and access logs turned on. zot and distribution use their own
token authentication, with an RS256 token that was signed in advance. olareg uses TLS without authentication.
"""
_WHOLE_PULL_NOTES = """A whole pull is what containerd does for a kubelet. It opens a new TLS connection (X25519, a
P-256 certificate and no session resumption), resolves the tag with HEAD, and gets the manifest by digest and three
blobs of 200 KB. The requests are sent one at a time over HTTP/1.1. The servers differ in the rest of their work:

| server | requests | work for authentication in each pull |
| --- | ---: | --- |
| meridian | 7 | It answers the first HEAD with 401. For `POST /token`, it checks the robot's key and signs an \
ES256 token once in two seconds. It checks each later request against the current role bindings, and writes \
audit records. |
| zot, distribution | 6 | They answer the first HEAD with 401, and verify the RS256 token in each later request. They \
hash no password. They need a separate token service, whose connection and work are left out in their favor. |
| olareg | 5 | None. |

The tag lists reuse their connections and their token. The page is requested with `n` and `last`.
"""
_PLAIN_NOTES = """In the cases without TLS, each server runs with its default settings and no authentication. nginx
serves the same bytes as static files, which shows the limit of the machine. Meridian fsyncs all pushed data before it
responds, but some registries do not. For every registry, the time of a push therefore includes syncing any remaining
data to disk.
"""


@dataclass(frozen=True)
class Machine:
    """The machine that ran the benchmark, including its raw speed at writing and fsyncing a large file."""

    processor: str
    cores: int
    memory_bytes: int
    kernel: str
    python: str
    disk_bytes_second: float
    load_average: float  # The one-minute load average before the run, which shows how busy the machine already was.

    @classmethod
    def current(cls, disk_bytes_second: float, load_average: float) -> Machine:
        """Describe the current machine."""
        lines = Path("/proc/cpuinfo").read_text().splitlines()
        processor = next((line.partition(":")[2].strip() for line in lines if line.startswith("model name")), "unknown")
        memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
        cores = os.cpu_count() or 1
        kernel = platform.release()
        python = platform.python_version()
        return cls(processor, cores, memory, kernel, python, disk_bytes_second, load_average)


@dataclass(frozen=True)
class ComparisonReport:
    """All results of one run of the registry comparison."""

    command: str
    date: str
    machine: Machine
    rounds: int
    cases: Sequence[BenchmarkCase]
    results: RoundResults
    memory: Sequence[MemoryUse]

    @property
    def servers(self) -> list[str]:
        """The names of the servers that were measured, with Meridian first."""
        return list(self.results.versions)

    @property
    def other_registries(self) -> list[str]:
        """The names of the measured registries other than Meridian."""
        return [
            product.name
            for product in PRODUCTS
            if product.is_registry and product.name in self.servers and product.name != MERIDIAN_NAME
        ]


def format_json(report: ComparisonReport) -> str:
    """Format every individual measurement as JSON."""
    document = {
        "command": report.command,
        "date": report.date,
        "machine": asdict(report.machine),
        "rounds": report.rounds,
        "goals": [asdict(goal) | {"found": ratio(report.results, goal)} for goal in GOALS],
        "units": {case.name: case.unit for case in report.cases},
        **asdict(report.results),
        "memory": [asdict(usage) | {"grown_bytes": usage.grown_bytes} for usage in report.memory],
    }
    return json.dumps(document, indent=1) + "\n"


def format_page(report: ComparisonReport, name: str = PAGE) -> str:
    """Format the results as the Markdown page with this name."""
    sections = (_goals, _whole_pulls, _speed, _latency, _cost, _memory, _failures)
    parts = [_introduction(report, name), *(section(report) for section in sections)]
    return wrap("\n".join(part for part in parts if part))


def _introduction(report: ComparisonReport, page: str) -> str:
    machine = report.machine
    kinds = {case.has_tls for case in report.cases}
    expected = TLS_PRODUCTS if kinds == {True} else PRODUCTS
    facts = [
        f"{machine.processor}, {machine.cores} cores, {machine.memory_bytes / GB:.0f} GB of memory",
        f"load average {machine.load_average:.1f} before the run",
        f"Linux {machine.kernel}, Python {machine.python}",
        f"raw disk speed (write and fsync 1 GB): {machine.disk_bytes_second / MB:.0f} MB/s",
        *(f"{name}: {version}" for name, version in report.results.versions.items()),
        *(f"{product.name}: not installed" for product in expected if product.name not in report.servers),
    ]
    notes = "\n".join(_TLS_NOTES if has_tls else _PLAIN_NOTES for has_tls in sorted(kinds, reverse=True))
    return f"""# Meridian compared with other registries

`{report.command}`, {report.date}. All servers run at the same time on one machine. They are put under load one at a
time, in a different order in each round. Results are medians of {report.rounds} rounds. The load generators (wrk,
skopeo, and clients in Go and Python) share the cores with the servers, so treat differences under 30% as ties. "x16"
means 16 concurrent clients.

{_bullet_list(facts)}
{notes}
![Speed compared with other registries]({page}.svg)
"""


def _bullet_list(lines: Sequence[str]) -> str:
    return "".join(f"- {line}\n" for line in lines)


def _goals(report: ComparisonReport) -> str:
    rows = [
        [
            f"{goal.case}{', CPU time per GB' if goal.cost else ''}",
            goal.against,
            f"**{measured:.2f}x**",
            f"{'at most' if goal.cost else 'at least'} {goal.ratio:g}x",
            "yes" if goal.is_met(measured) else "**no**",
        ]
        for goal in GOALS
        if (measured := ratio(report.results, goal)) is not None
    ]
    return "## Goals\n\n" + table(["case", "compared with", "ratio", "goal", "goal met"], rows, text_columns=2)


def _cells(
    report: ComparisonReport, case: BenchmarkCase, metric: Callable[[Sequence[Measurement]], float]
) -> list[str]:
    """Return one table cell per server for a case. A cell is empty if the server has no result."""
    cells = []
    for server in report.servers:
        rounds = report.results.select(case.name, server)
        value = metric(rounds) if rounds else 0
        cells.append(_format_number(value) if value else "")
    return cells


def _whole_pulls(report: ComparisonReport) -> str:
    rows = []
    for server in report.servers:
        if rounds := report.results.select(WHOLE_PULL, server):
            pulls = sum(measurement.requests for measurement in rounds)
            server_ms = 1000 * sum(measurement.cpu_seconds for measurement in rounds) / pulls
            generator_ms = 1000 * sum(measurement.generator_cpu_seconds for measurement in rounds) / pulls
            rows.append([server, _format_number(median_speed(rounds)), f"{server_ms:.2f}", f"{generator_ms:.2f}"])
    columns = ["server", "pulls/s", "server CPU per pull (ms)", "load generator CPU per pull (ms)"]
    return f"## Whole pulls\n\n{_WHOLE_PULL_NOTES}\n{table(columns, rows)}" if rows else ""


def _speed(report: ComparisonReport) -> str:
    rows = []
    for case in report.cases:
        speed_ratio = ratio_to_fastest(report.results, case.name, report.other_registries)
        ratio_cell = "" if speed_ratio is None else f"**{speed_ratio:.2f}x**"
        rows.append([case.name, case.unit, *_cells(report, case, median_speed), ratio_cell])
    columns = ["case", "unit", *report.servers, "Meridian / fastest other registry"]
    return "## Speed\n\n" + table(columns, rows, text_columns=2)


def _latency(report: ComparisonReport) -> str:
    def p99(rounds: Sequence[Measurement]) -> float:
        return statistics.median(measurement.p99_ms for measurement in rounds)

    rows = [[case.name, *_cells(report, case, p99)] for case in report.cases]
    description = (
        "Request latency in milliseconds, as the median of the rounds. An empty cell means that no request finished."
    )
    return f"## Latency, p99\n\n{description}\n\n" + table(["case", *report.servers], rows)


def _cost(report: ComparisonReport) -> str:
    rows = []
    for case in report.cases:
        metric = functools.partial(cost, unit=case.unit)
        rows.append([case.name, "GB" if case.unit == "MB/s" else "10,000", *_cells(report, case, metric)])
    description = "CPU seconds used by all of the server's processes, per GB or per 10,000 requests, lists or pulls."
    return f"## CPU time\n\n{description}\n\n" + table(["case", "per", *report.servers], rows, text_columns=2)


def _memory(report: ComparisonReport) -> str:
    if not report.memory:
        return ""
    first = report.memory[0]
    rows = [
        [
            usage.server,
            *(f"{value / MB:.0f}" for value in (usage.idle_bytes, usage.peak_bytes)),
            f"**{usage.grown_bytes / MB:.0f}**",
            f"{usage.seconds:.0f}",
            f"{usage.cpu_seconds / (2 * usage.clients * usage.blob_bytes / GB):.2f}",
        ]
        for usage in report.memory
    ]
    return f"""## Memory

{first.clients} clients each pull {first.blob_bytes / GB:.1f} GB while another {first.clients} each push the same
amount. Memory is the PSS of all of the server's processes, sampled every 100 ms. Idle memory is measured before the
first request. The goal is less than {MAX_GROWTH_BYTES / MB:.0f} MB above idle.

{table(["server", "idle (MB)", "peak (MB)", "above idle (MB)", "duration (s)", "CPU seconds per GB"], rows)}"""


def _failures(report: ComparisonReport) -> str:
    return f"## Failed loads\n\n{_bullet_list(report.results.failures)}" if report.results.failures else ""


def _format_number(value: float) -> str:
    return f"{value:,.0f}" if value >= 10 else f"{value:.2g}"

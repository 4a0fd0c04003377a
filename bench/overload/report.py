"""Formats the result of a scenario: its verdicts, a row for every five seconds, and the reasons of what went wrong."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from bench.harness.pages import table
from bench.overload.monitor import Observations, Usage
from bench.overload.traffic import Outcome, Traffic
from bench.overload.verdicts import Verdict, arrived_between, duration

ROW_SECONDS = 5
_MAX_REASONS = 12
_MAX_REASON_LENGTH = 220
_VARYING = re.compile(r"[0-9a-f-]{12,}|(?<!: )\b\d[\d.]*|(?<=: )\b(?![45]\d\d )\d[\d.]*")  # All but a status.


@dataclass(frozen=True)
class Result:
    """The result of a scenario. `description` and `details` are Markdown."""

    description: str
    verdicts: Sequence[Verdict]
    details: str = ""

    def __str__(self) -> str:
        verdicts = "\n".join(f"- {verdict}" for verdict in self.verdicts)
        return "\n\n".join(filter(None, (self.description, self.details, verdicts)))


def format_details(traffic: Traffic, seen: Observations) -> str:
    """Return the timeline of a measurement, and the reasons of its failures with their counts."""
    logged = (f"{event} {reason}" for event, reason in seen.logged.elements())
    parts = [
        "Each group has the clients that arrived in these seconds, the number of them that failed, and the median and "
        "the longest time of the others. `done` counts the clients that succeeded in these seconds. "
        f"The generator was at most {traffic.max_lateness_seconds:.2f} s behind its schedule.",
        _format_timeline(traffic.outcomes, seen.usage),
        format_reasons("Failures", (f"{one.group}: {one.error}" for one in traffic.outcomes if one.error)),
        format_reasons("Refused and failed attempts", map(str, traffic.bad_responses)),
        format_reasons("Warnings", (outcome.warning for outcome in traffic.outcomes if outcome.warning)),
        format_reasons("Failed probes", seen.unready),
        format_reasons("Reported faults", seen.faults),
        format_reasons("Logged by the nodes", logged),
    ]
    return "\n\n".join(filter(None, parts))


def format_reasons(title: str, reasons: Iterable[str]) -> str:
    """List the most frequent reasons, or return "". Reasons that differ only in numbers and digests count as one."""
    counts = Counter(_VARYING.sub("N", " ".join(reason.split()))[:_MAX_REASON_LENGTH] for reason in reasons)
    lines = [f"- {count} times `{reason}`" for reason, count in counts.most_common(_MAX_REASONS)]
    return f"{title}, {counts.total()} in all:\n\n" + "\n".join(lines) if counts else ""


def _format_timeline(outcomes: Sequence[Outcome], usage: Sequence[Usage]) -> str:
    groups: dict[str, list[Outcome]] = {}
    for outcome in sorted(outcomes, key=lambda outcome: outcome.group, reverse=True):
        groups.setdefault(outcome.group, []).append(outcome)
    columns = ["s"]
    for name in groups:
        columns += [name, "failed", "p50", "max", "done"]
    columns += ["cores", "generator", "MB"]

    rows = []
    for start in range(0, math.ceil(usage[-1].seconds), ROW_SECONDS):
        cells = [cell for group in groups.values() for cell in _group_cells(group, start)]
        rows.append([str(start), *cells, *_usage_cells(usage, start)])

    widths = [max(map(len, cells)) for cells in zip(columns, *rows, strict=True)]
    header, *padded = [list(map(str.rjust, row, widths, strict=True)) for row in (columns, *rows)]
    return table(header, padded, text_columns=0).strip()


def _group_cells(outcomes: Sequence[Outcome], start: float) -> list[str]:
    end = start + ROW_SECONDS
    arrived = arrived_between(outcomes, start, end)
    failed = sum(bool(outcome.error) for outcome in arrived)
    done = sum(outcome.is_completed and start <= outcome.arrived + outcome.seconds < end for outcome in outcomes)
    times = ["" if math.isnan(seconds) else f"{seconds:.2f}" for seconds in (duration(arrived), duration(arrived, 1))]
    return [str(len(arrived)), str(failed), *times, str(done)]


def _usage_cells(usage: Sequence[Usage], start: float) -> list[str]:
    first = min(usage, key=lambda sample: abs(sample.seconds - start))
    last = min(usage, key=lambda sample: abs(sample.seconds - start - ROW_SECONDS))
    if first is last:  # The samples are slightly further apart than the rows.
        return ["", "", f"{last.memory_bytes / 1e6:.0f}"]

    seconds = last.seconds - first.seconds
    registry_cores = (last.registry_cpu_seconds - first.registry_cpu_seconds) / seconds
    generator_cores = (last.generator_cpu_seconds - first.generator_cpu_seconds) / seconds
    return [f"{registry_cores:.2f}", f"{generator_cores:.2f}", f"{last.memory_bytes / 1e6:.0f}"]

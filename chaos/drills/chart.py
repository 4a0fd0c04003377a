"""Draws the timeline of a drill, with one panel for the client of each region."""

from __future__ import annotations

import io
from typing import Any

from matplotlib import rc_context
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from chaos.drills.analysis import DrillReport, RunRecord
from chaos.drills.probes import KINDS

MAX_POINTS = 1500  # Per series. A long drill is sampled, but keeps its slowest requests.
MILESTONE_LABELS = {"detection": "detected", "election": "elected", "lease_expiry": "leases ended", "dns": "rerouted"}

_COLORS = {"pull": "#0072b2", "push": "#e69f00"}  # From the palette of Okabe and Ito, which suits color-blind readers.
_FAILED = "#d55e00"
_REGION_COLORS = ("#b3e2cd", "#cbd5e8", "#f4cae4", "#e6f5c9", "#fff2ae", "#f1e2cc")
_STYLE: dict[Any, Any] = {"svg.fonttype": "none", "font.size": 9, "text.parse_math": False}


def timeline_svg(report: DrillReport, run: RunRecord) -> str:
    """Return an SVG image of the duration of every request over time, with the faults and the serving regions."""
    regions = sorted({region for moves in run.moves.values() for _, region in moves})
    colors = {name: _REGION_COLORS[position % len(_REGION_COLORS)] for position, name in enumerate(regions)}
    with rc_context(_STYLE):
        figure = Figure(figsize=(10, 1.1 + 1.6 * len(run.moves)), layout="constrained")
        panels = figure.subplots(len(run.moves), sharex=True, sharey=True, squeeze=False)[:, 0]
        for panel, client in zip(panels, run.moves, strict=True):
            _draw_requests(panel, run, client)
            _draw_regions(panel, run, client, colors)
            for fault in report.faults:
                panel.axvspan(fault.start, fault.end, color="#000000", alpha=0.06, linewidth=0, zorder=0)
                for seconds in fault.milestones.values():
                    panel.axvline(fault.start + seconds, color="#555555", linewidth=0.6, linestyle=":")
        _label_faults(panels[0], report)
        panels[-1].set(xlabel="seconds since the start of the drill", xlim=(0, max(1, report.seconds)))
        figure.legend(*panels[0].get_legend_handles_labels(), loc="outside lower right", ncols=4, frameon=False)
        output = io.StringIO()
        figure.savefig(output, format="svg", metadata=dict.fromkeys(("Creator", "Date", "Format", "Type")))
    return "<svg" + output.getvalue().partition("<svg")[2]


def _draw_requests(panel: Axes, run: RunRecord, client: str) -> None:
    own = [each for each in run.attempts if each.client == client]
    series = {
        kind: ([a for a in own if a.kind == kind and not (a.error or a.stale)], _COLORS[kind], ".") for kind in KINDS
    }
    others = {
        "stale pull": ([each for each in own if each.stale], "#009e73", "."),
        "failed": ([each for each in own if each.error], _FAILED, "x"),
    }
    for label, (attempts, color, marker) in (*series.items(), *others.items()):
        step = len(attempts) // MAX_POINTS + 1
        groups = (attempts[first : first + step] for first in range(0, len(attempts), step))
        shown = [max(group, key=lambda each: each.end - each.start) for group in groups]
        times = [each.start - run.start for each in shown]
        durations = [max(1e-3, a.end - a.start) for a in shown]
        panel.plot(times, durations, marker, color=color, markersize=4, label=label)
    panel.set(yscale="log", ylim=(7e-4, 400), ylabel=f"client {client}")
    panel.set_yticks([0.001, 0.01, 0.1, 1, 10], ["1 ms", "10 ms", "100 ms", "1 s", "10 s"])
    panel.minorticks_off()
    panel.spines[["top", "right"]].set_visible(False)


def _draw_regions(panel: Axes, run: RunRecord, client: str, colors: dict[str, str]) -> None:
    """Draw a band that shows the region to which the client was sent."""
    moves = run.moves[client]
    length = run.end - run.start
    for (time, region), until in zip(moves, [*(time for time, _ in moves[1:]), run.end], strict=True):
        start = max(0, time - run.start)
        end = min(length, until - run.start)
        if start < end:
            panel.axvspan(start, end, 0.87, 1, color=colors[region], linewidth=0)
            label = f"sent to {region}" if end - start > length / 10 else region if end - start > length / 30 else ""
            panel.text((start + end) / 2, 0.93, label, transform=panel.get_xaxis_transform(), ha="center", va="center")


def _label_faults(panel: Axes, report: DrillReport) -> None:
    for fault in report.faults:
        ordered = sorted(fault.milestones.items(), key=lambda each: each[1]) if len(report.faults) == 1 else []
        details = ", ".join(f"{MILESTONE_LABELS[name]} +{seconds:.1f} s" for name, seconds in ordered)
        text = f"{fault.title}{details and ': '}{details}"
        panel.text(fault.start, 1.05, text, transform=panel.get_xaxis_transform(), in_layout=False)
    panel.set_title(" ")  # Leave room for the labels.

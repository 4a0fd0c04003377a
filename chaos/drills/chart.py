"""Lays out the timeline of a drill, with one panel for the client of each region. `timeline.svg.j2` draws it.

Coordinates are SVG user units. They count from the top left corner of a panel.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import cycle
from pathlib import Path
from typing import NamedTuple

import jinja2

from chaos.drills.analysis import DrillReport, FaultResult, RunRecord
from chaos.drills.probes import Attempt
from node.plotting import Axis, Point, dots_path, round_step

MAX_POINTS = 1500  # Per series. A long drill is sampled, but keeps its slowest requests.
MILESTONE_LABELS = {"detection": "detected", "election": "elected", "lease_expiry": "leases ended", "dns": "rerouted"}
PANEL_WIDTH = 870
PANEL_HEIGHT = 148

# From the palette of Okabe and Ito, which suits color-blind readers.
_SERIES_COLORS = {"pull": "#0072b2", "push": "#e69f00", "stale pull": "#009e73", "failed": "#d55e00"}
_REGION_COLORS = ("#b3e2cd", "#cbd5e8", "#f4cae4", "#e6f5c9", "#fff2ae", "#f1e2cc")
_DURATION_TICKS = {"1 ms": 0.001, "10 ms": 0.01, "100 ms": 0.1, "1 s": 1, "10 s": 10}
_BOTTOM_SECONDS = 0.0007
_TOP_SECONDS = 400  # This leaves room for the bands above the slowest request.
_MAX_TIME_STEPS = 9
_CHARACTER_WIDTH = 7  # A generous average, because the viewer chooses the font.


class _Band(NamedTuple):
    """A time in which a client was sent to one region."""

    x: float
    width: float
    color: str
    label: str


class _Panel(NamedTuple):
    client: str
    series: dict[str, list[Point]]
    bands: list[_Band]


class _Label(NamedTuple):
    x: float
    text: str


def timeline_svg(report: DrillReport, run: RunRecord) -> str:
    """Return an SVG image of the duration of every request over time, with the faults and the serving regions."""
    axis = Axis(0, max(1, report.seconds), PANEL_WIDTH)
    colors = _region_colors(run)
    panels = [_Panel(client, _series(run, client, axis), _bands(run, client, axis, colors)) for client in run.moves]
    return render_template(
        "timeline.svg.j2",
        report=report,
        axis=axis,
        time_ticks=axis.ticks(round_step(axis.last / _MAX_TIME_STEPS)),
        dots_path=dots_path,
        panels=panels,
        panel_width=PANEL_WIDTH,
        panel_height=PANEL_HEIGHT,
        label_rows=_label_rows(report.faults, axis),
        duration_ticks={label: _duration_y(seconds) for label, seconds in _DURATION_TICKS.items()},
        colors=_SERIES_COLORS,
    )


def render_template(name: str, **values: object) -> str:
    """Render one of this package's templates. The values are escaped for HTML and XML."""
    loader = jinja2.FileSystemLoader(Path(__file__).parent)
    environment = jinja2.Environment(
        loader=loader, autoescape=True, undefined=jinja2.StrictUndefined, trim_blocks=True, lstrip_blocks=True
    )
    return environment.get_template(name).render(values) + "\n"


def _duration_y(seconds: float) -> float:
    """Return the position of a duration on the logarithmic axis. Shorter durations are drawn at 1 ms."""
    shown_seconds = min(max(seconds, 0.001), _TOP_SECONDS)
    share = math.log(_TOP_SECONDS / shown_seconds) / math.log(_TOP_SECONDS / _BOTTOM_SECONDS)
    return round(PANEL_HEIGHT * share, 1)


def _series(run: RunRecord, client: str, axis: Axis) -> dict[str, list[Point]]:
    own = [attempt for attempt in run.attempts if attempt.client == client]
    series = {}
    for name in _SERIES_COLORS:
        shown = _sample([attempt for attempt in own if _series_name(attempt) == name])
        series[name] = [
            Point(axis.position(attempt.start - run.start), _duration_y(attempt.seconds)) for attempt in shown
        ]
    return series


def _series_name(attempt: Attempt) -> str:
    if attempt.error:
        return "failed"
    return "stale pull" if attempt.stale else attempt.kind


def _sample(attempts: Sequence[Attempt]) -> list[Attempt]:
    """Return the slowest attempt in each of up to MAX_POINTS consecutive groups."""
    size = len(attempts) // MAX_POINTS + 1
    groups = (attempts[first : first + size] for first in range(0, len(attempts), size))
    return [max(group, key=lambda attempt: attempt.seconds) for group in groups]


def _region_colors(run: RunRecord) -> dict[str, str]:
    regions = set[str]()
    for moves in run.moves.values():
        regions.update(move.region for move in moves)
    return dict(zip(sorted(regions), cycle(_REGION_COLORS)))


def _bands(run: RunRecord, client: str, axis: Axis, colors: Mapping[str, str]) -> list[_Band]:
    moves = run.moves[client]
    ends = [move.time for move in moves[1:]] + [run.end]
    bands = []
    for move, end in zip(moves, ends, strict=False):
        left = axis.position(move.time - run.start)
        width = round(axis.position(end - run.start) - left, 1)
        if width > 0:
            fitting_labels = (text for text in (f"sent to {move.region}", move.region) if _text_width(text) < width)
            bands.append(_Band(left, width, colors[move.region], next(fitting_labels, "")))
    return bands


def _label_rows(faults: Sequence[FaultResult], axis: Axis) -> list[list[_Label]]:
    """Place the label of each fault above its start, in the first row in which it overlaps no other label."""
    rows: list[list[_Label]] = []
    for fault in faults:
        text = _title_with_milestones(fault) if len(faults) == 1 else fault.title
        rightmost = max(0, PANEL_WIDTH - _text_width(text))
        label = _Label(min(axis.position(fault.start), rightmost), text)
        for row in rows:
            if row[-1].x + _text_width(row[-1].text) < label.x:
                row.append(label)
                break
        else:
            rows.append([label])
    return rows


def _title_with_milestones(fault: FaultResult) -> str:
    names = sorted(fault.milestones, key=lambda name: fault.milestones[name])
    details = ", ".join(f"{MILESTONE_LABELS[name]} +{fault.milestones[name]:.1f} s" for name in names)
    return f"{fault.title}: {details}" if details else fault.title


def _text_width(text: str) -> int:
    return len(text) * _CHARACTER_WIDTH

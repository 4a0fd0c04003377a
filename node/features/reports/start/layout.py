"""Lays out a chart of the start page. Positions are percentages of the plot, so that it can have any size."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from node.features.reports.start.charts import Chart
from node.plotting import Axis, Point, dots_path, line_path, round_step
from node.units import format_duration

_MAX_STEPS = 3
_TIME_STEPS_SECONDS = (1800, 3600, 2 * 3600, 4 * 3600, 8 * 3600)
_MAX_DOTTED_SAMPLES = 25


class Line(NamedTuple):
    """The SVG path data of one region."""

    path: str
    dots: str


class Plot(NamedTuple):
    """The parts of a chart's image.

    Attributes:
        time_ticks: The position of each labeled Unix time. The browser formats these in its own time zone.
        value_ticks: The position of each label of the vertical axis.
        readouts: The values of the regions at each time of the chart, as text.
    """

    lines: list[Line]
    time_ticks: dict[float, float]
    value_ticks: dict[str, float]
    readouts: list[str]


def lay_out(chart: Chart) -> Plot:
    """Return the lines and the axes of a chart. The vertical axis starts at zero."""
    time_axis = Axis(chart.times[0], chart.times[-1], 100)
    span_seconds = chart.times[-1] - chart.times[0]
    time_step = min(step for step in _TIME_STEPS_SECONDS if step * _MAX_STEPS >= span_seconds)

    highest = max([2, *(value or 0 for values in chart.lines.values() for value in values)])
    value_step = _value_step(highest, chart.unit)
    value_axis = Axis(math.ceil(highest / value_step) * value_step, 0, 100)
    value_ticks = {_tick_label(value, chart.unit): y for value, y in value_axis.ticks(value_step).items()}

    lines = []
    for values in chart.lines.values():
        points = [
            None if value is None else Point(time_axis.position(time), value_axis.position(value))
            for time, value in zip(chart.times, values, strict=True)
        ]
        lines.append(Line(line_path(points), dots_path(_dotted(points))))

    readouts = [_readout(chart, index) for index in range(len(chart.times))]
    return Plot(lines, time_axis.ticks(time_step), value_ticks, readouts)


def _value_step(highest: float, unit: str) -> float:
    """Return the distance between ticks. That of a long duration is a round number of minutes or hours."""
    scale = 1
    if unit == "seconds":
        scale = max(seconds for seconds in (1, 60, 3600) if highest >= 2 * seconds)
    return scale * round_step(highest / scale / _MAX_STEPS)


def _tick_label(value: float, unit: str) -> str:
    if unit == "seconds":
        return format_duration(value).replace(".0 ", " ")
    for suffix, size in (("M", 1_000_000), ("K", 1000)):
        if value >= size:
            return f"{value / size:g}{suffix}"
    return f"{value:g}"


def _dotted(points: Sequence[Point | None]) -> list[Point]:
    """Return all points of a short chart. Of a long one, return those without a neighbor, which no line shows."""
    is_short = len(points) <= _MAX_DOTTED_SAMPLES
    neighbors = zip([None, *points], points, [*points[1:], None], strict=False)
    return [point for before, point, after in neighbors if point and (is_short or not (before or after))]


def _readout(chart: Chart, index: int) -> str:
    texts = []
    for region, values in chart.lines.items():
        value = values[index]
        if value is not None:
            amount = format_duration(value) if chart.unit == "seconds" else f"{value:,}"
            texts.append(f"{region} {amount}")
    return ", ".join(texts)

"""Axes and SVG paths for the charts of the console and of drill reports. Coordinates are SVG user units."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import NamedTuple


class Point(NamedTuple):
    """A position, counted from the top left corner of a plot."""

    x: float
    y: float


class Axis(NamedTuple):
    """A linear axis, with the value `first` at position 0 and the value `last` at position `length`.

    SVG counts downwards, so `first` is the highest value of a vertical axis.
    """

    first: float
    last: float
    length: float

    def position(self, value: float) -> float:
        """Return the position of a value, or the nearer end of the axis if the value is outside it."""
        share = (value - self.first) / (self.last - self.first)
        return round(self.length * min(max(0, share), 1), 1)

    def ticks(self, step: float) -> dict[float, float]:
        """Return the multiples of `step` on the axis in ascending order, each with its position."""
        lowest, highest = sorted((self.first, self.last))
        numbers = range(math.ceil(lowest / step), math.floor(highest / step) + 1)
        return {number * step: self.position(number * step) for number in numbers}


def round_step(least: float) -> float:
    """Return the smallest number that is 1, 2 or 5 times a power of ten, and at least `least`, which is positive."""
    magnitude: float = 10 ** math.floor(math.log10(least))
    return min(factor * magnitude for factor in (1, 2, 5, 10) if factor * magnitude >= least)


def dots_path(points: Iterable[Point]) -> str:
    """Return path data with a very short line at each point. Round line ends turn these into dots."""
    return "".join(f"M{x} {y}h.01" for x, y in points)


def line_path(points: Iterable[Point | None]) -> str:
    """Return path data that connects the points. None interrupts the line."""
    commands = []
    is_drawing = False
    for point in points:
        if point is not None:
            commands.append(f"{'L' if is_drawing else 'M'}{point.x} {point.y}")
        is_drawing = point is not None
    return "".join(commands)

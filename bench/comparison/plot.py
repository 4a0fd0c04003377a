"""The bar chart on the results page: one group for each case with a goal, and one bar for each server."""

from __future__ import annotations

from collections.abc import Sequence
from xml.etree import ElementTree
from xml.etree.ElementTree import Element, SubElement

from bench.comparison.cases import BenchmarkCase
from bench.comparison.goals import GOALS, MERIDIAN_NAME, median_speed
from bench.comparison.rounds import RoundResults

COLUMNS = 2
# All sizes are in pixels.
COLUMN_WIDTH = 440
MARGIN = 20
LINE_HEIGHT = 18
HEADING_HEIGHT = 24
GAP = 14
LABEL_WIDTH = 110  # The space to the left of the bars.
VALUE_WIDTH = 70  # The space to their right.
MERIDIAN_COLOR = "#d9480f"
COLOR = "#748ffc"
FILE_SERVER_COLOR = "#ced4da"


def render_svg(results: RoundResults, cases: Sequence[BenchmarkCase]) -> str:
    """Draw the median speeds as SVG. In each group, the fastest server has the longest bar."""
    cases_with_goals = {goal.case for goal in GOALS if not goal.cost}
    shown = [case for case in cases if case.name in cases_with_goals]
    height = HEADING_HEIGHT + LINE_HEIGHT * len(results.versions) + GAP
    rows = -(-len(shown) // COLUMNS)
    size = {"width": str(COLUMNS * COLUMN_WIDTH + MARGIN), "height": str(rows * height + MARGIN)}
    font = {"font-family": "sans-serif", "font-size": "12"}
    svg = Element("svg", {"xmlns": "http://www.w3.org/2000/svg", **size, **font})
    SubElement(svg, "rect", width="100%", height="100%", fill="white")
    for number, case in enumerate(shown):
        left = MARGIN + number % COLUMNS * COLUMN_WIDTH
        top = MARGIN + number // COLUMNS * height
        group = SubElement(svg, "g", transform=f"translate({left} {top})")
        _draw_group(
            group,
            case,
            {name: median_speed(rounds) for name in results.versions if (rounds := results.select(case.name, name))},
        )
    ElementTree.indent(svg)
    return ElementTree.tostring(svg, encoding="unicode") + "\n"


def _draw_group(group: Element, case: BenchmarkCase, values: dict[str, float]) -> None:
    _draw_text(group, 0, HEADING_HEIGHT // 2, f"{case.name}, {case.unit}", weight="bold")
    max_bar_width = COLUMN_WIDTH - MARGIN - LABEL_WIDTH - VALUE_WIDTH
    for number, (name, value) in enumerate(values.items()):
        top = HEADING_HEIGHT + number * LINE_HEIGHT
        length = max_bar_width * value / max(values.values())
        color = {MERIDIAN_NAME: MERIDIAN_COLOR, "nginx": FILE_SERVER_COLOR}.get(name, COLOR)
        bar = {
            "x": str(LABEL_WIDTH),
            "y": str(top),
            "width": f"{length:.1f}",
            "height": str(LINE_HEIGHT - 4),
            "fill": color,
        }
        SubElement(group, "rect", bar)
        _draw_text(group, 0, top + LINE_HEIGHT - 7, name)
        _draw_text(group, LABEL_WIDTH + length + 5, top + LINE_HEIGHT - 7, f"{value:,.0f}")


def _draw_text(parent: Element, x: float, y: float, text: str, weight: str = "normal") -> None:
    SubElement(parent, "text", {"x": f"{x:.1f}", "y": f"{y:.1f}", "font-weight": weight}).text = text

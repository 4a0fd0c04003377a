"""The bar chart of a replay: the bytes transferred and the cold pulls of each placement strategy."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from xml.etree import ElementTree
from xml.etree.ElementTree import Element, SubElement

from bench.pulls.parameters import PullPattern
from bench.pulls.replay import ReplayTotals

# All sizes are in pixels.
WIDTH = 900
LABEL_WIDTH = 110
VALUE_WIDTH = 70
LINE_HEIGHT = 22
GAP = 26
MARGIN = 20
COLORS = dict(
    zip(PullPattern, ("#d9480f", "#f59f00", "#fcc419", "#37b24d", "#1098ad", "#4263eb", "#adb5bd"), strict=True)
)

Metric = Callable[[ReplayTotals], float]


def render_svg(results: Mapping[str, Mapping[PullPattern, ReplayTotals]]) -> str:
    """Draw the results as SVG. Each bar is stacked, with one segment per pull pattern."""
    panels: dict[str, Metric] = {
        "GB transferred between regions": lambda totals: totals.moved_bytes / 1e9,
        "pulls that had to wait for a blob": lambda totals: totals.cold_pulls,
    }
    panel_height = GAP + LINE_HEIGHT * len(results) + MARGIN
    font = {"font-family": "sans-serif", "font-size": "12"}
    size = {"width": str(WIDTH), "height": str(len(panels) * panel_height + GAP + MARGIN)}
    svg = Element("svg", {"xmlns": "http://www.w3.org/2000/svg", **size, **font})
    SubElement(svg, "rect", width="100%", height="100%", fill="white")
    for number, (title, metric) in enumerate(panels.items()):
        group = SubElement(svg, "g", transform=f"translate({MARGIN} {MARGIN + number * panel_height})")
        _draw_text(group, 0, 10, title, weight="bold")
        _draw_bars(
            group,
            {
                name: {pattern: metric(totals) for pattern, totals in by_pattern.items()}
                for name, by_pattern in results.items()
            },
        )

    for number, (pattern, color) in enumerate(COLORS.items()):
        left = MARGIN + number * (WIDTH - 2 * MARGIN) / len(COLORS)
        top = MARGIN + len(panels) * panel_height
        SubElement(svg, "rect", x=f"{left:.1f}", y=str(top - 10), width="12", height="12", fill=color)
        _draw_text(svg, left + 17, top, pattern)
    ElementTree.indent(svg)
    return ElementTree.tostring(svg, encoding="unicode") + "\n"


def _draw_bars(group: Element, results: Mapping[str, Mapping[PullPattern, float]]) -> None:
    scale = (WIDTH - 2 * MARGIN - LABEL_WIDTH - VALUE_WIDTH) / max(sum(parts.values()) for parts in results.values())
    for number, (name, parts) in enumerate(results.items()):
        top = GAP - 8 + number * LINE_HEIGHT
        left = float(LABEL_WIDTH)
        for pattern in PullPattern:
            width = parts.get(pattern, 0) * scale
            bar = {"x": f"{left:.1f}", "y": str(top), "width": f"{width:.1f}", "height": str(LINE_HEIGHT - 4)}
            SubElement(group, "rect", {**bar, "fill": COLORS[pattern]})
            left += width
        _draw_text(group, 0, top + LINE_HEIGHT - 9, name)
        _draw_text(group, left + 5, top + LINE_HEIGHT - 9, f"{sum(parts.values()):,.0f}")


def _draw_text(parent: Element, x: float, y: float, text: str, weight: str = "normal") -> None:
    SubElement(parent, "text", {"x": f"{x:.1f}", "y": f"{y:.1f}", "font-weight": weight}).text = text

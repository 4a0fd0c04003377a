"""A chart with groups of bars in two parts, such as the time of a push and of a pull for each route and registry."""

from __future__ import annotations

from collections.abc import Mapping
from xml.etree import ElementTree
from xml.etree.ElementTree import Element, SubElement

TITLE = "Seconds from the start of a push (dark) to the end of a pull (light). Shorter is better."
# All sizes are in pixels.
WIDTH = 720
MARGIN = 20
LINE_HEIGHT = 20
BAR_HEIGHT = 15
BAR_LEFT = 190
MAX_BAR_WIDTH = 460
MERIDIAN_COLORS = ("#d9480f", "#ffc078")  # For the push and for the pull.
COLORS = ("#4263eb", "#bac8ff")


def render_svg(routes: Mapping[str, Mapping[str, tuple[float, float]]], title: str = TITLE, unit: str = "s") -> str:
    """Draw the two durations of each bar, by group and label, as SVG. All bars have the same scale."""
    longest = max(sum(durations) for registries in routes.values() for durations in registries.values())
    lines = 1 + sum(2 + len(registries) for registries in routes.values())
    size = {"width": str(WIDTH), "height": str(lines * LINE_HEIGHT + 2 * MARGIN)}
    svg = Element(
        "svg", {"xmlns": "http://www.w3.org/2000/svg", **size, "font-family": "sans-serif", "font-size": "13"}
    )
    SubElement(svg, "rect", width="100%", height="100%", fill="white")
    _draw_text(svg, MARGIN, MARGIN, title)

    top = MARGIN
    for route, registries in routes.items():
        top += 2 * LINE_HEIGHT
        _draw_text(svg, MARGIN, top, route, weight="bold")
        for name, durations in registries.items():
            top += LINE_HEIGHT
            _draw_bar(svg, top, name, durations, MAX_BAR_WIDTH / longest, unit=unit)
    ElementTree.indent(svg)
    return ElementTree.tostring(svg, encoding="unicode") + "\n"


def _draw_bar(svg: Element, top: int, name: str, durations: tuple[float, float], scale: float, *, unit: str) -> None:
    _draw_text(svg, MARGIN, top, name)
    left = float(BAR_LEFT)
    for duration, color in zip(durations, MERIDIAN_COLORS if name == "Meridian" else COLORS, strict=True):
        width = duration * scale
        SubElement(svg, "rect", x=f"{left:.1f}", y=str(top), width=f"{width:.1f}", height=str(BAR_HEIGHT), fill=color)
        left += width
    _draw_text(svg, left + 5, top, f"{sum(durations):.1f} {unit}")


def _draw_text(svg: Element, left: float, top: int, text: str, weight: str = "normal") -> None:
    baseline = top + BAR_HEIGHT - 3
    SubElement(svg, "text", {"x": f"{left:.1f}", "y": str(baseline), "font-weight": weight}).text = text

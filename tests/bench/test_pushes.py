"""Tests for the tables and the chart of `bench.pushes`."""

from __future__ import annotations

from pathlib import Path
from xml.etree import ElementTree

import pytest

from bench.pushes.far_pushes import ONE_WRITE, format_table
from bench.pushes.push_to_pull import format_results


def test_pushes_are_counted_in_retags_and_compared_only_at_the_same_size() -> None:
    meridian = {12: {"push": 1.0, ONE_WRITE: 0.4}, 40: {"push": 2.0, ONE_WRITE: 0.5}}
    lines = format_table(meridian, {"zot": {"push": 3.0, ONE_WRITE: 1.5}}).splitlines()
    assert lines[2] == "| `crane tag` | 12 | **0.40** | **1.0** |  | 1.50 |"
    assert lines[3] == "| push | 12 | **1.00** | **2.5** | ≤ 3 | 3.00 |"
    assert lines[5] == "| push | 40 | **2.00** | **5.0** |  |  |"


def test_table_and_chart_show_the_round_with_the_median_total(tmp_path: Path) -> None:
    rounds = {"near": {"Meridian": [(1.0, 9.0), (3.0, 1.0), (2.0, 1.0)]}, "far": {"zot": [(6.0, 2.0)]}}
    text = format_results(rounds, tmp_path / "chart.svg")
    assert "| near | Meridian | 3.00 | 1.00 | **4.00** | 3.00 and 10.00 |" in text

    _background, *bars = ElementTree.parse(tmp_path / "chart.svg").findall("{*}rect")
    widths = [float(bar.attrib["width"]) for bar in bars]
    assert [width / widths[1] for width in widths] == pytest.approx([3, 1, 6, 2])

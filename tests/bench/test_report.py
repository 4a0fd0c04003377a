"""Tests for the results page, JSON file and plot of the registry comparison."""

import dataclasses
import json
from pathlib import Path
from xml.etree import ElementTree

import pytest

from bench.comparison import plot, report
from bench.comparison.cases import WHOLE_PULL, BenchmarkCase, all_cases
from bench.comparison.memory import MemoryUse
from bench.comparison.report import ComparisonReport, Machine
from bench.harness.load import LoadResult
from bench.harness.pages import replace_section
from tests.support.bench_results import round_results

MACHINE = Machine("a processor", 2, 8_000_000_000, "6.1", "3.11", 1e9, 0.1)
NAME = "1 MB blob x16"  # The goal for this case is 4 times the speed of docker-registry.
CASE = BenchmarkCase(NAME, "MB/s", lambda server, number: LoadResult(0, 0, 1.0))


def comparison_report(ours: list[float], theirs: list[float]) -> ComparisonReport:
    memory = MemoryUse("meridian", 16, 1 << 30, 50_000_000, 120_000_000, 10, 1.0, 1.0)
    results = round_results(NAME, {"meridian": ours, "docker-registry": theirs})
    return ComparisonReport("make bench", "2026-01-01", MACHINE, len(ours), [CASE], results, [memory])


@pytest.mark.parametrize(("speed", "ratio", "goal_met"), [(400.0, "4.00", "yes"), (390.0, "3.90", "**no**")])
def test_page_shows_each_goal_next_to_its_result(speed: float, ratio: str, goal_met: str) -> None:
    page = report.format_page(comparison_report([speed], [100.0]))
    assert f"| {NAME} | docker-registry | **{ratio}x** | at least 4x | {goal_met} |" in page
    assert f"| {NAME} | MB/s | {speed:.0f} | 100 | **{ratio}x** |" in page


def test_page_lists_missing_servers_and_failed_loads() -> None:
    results = comparison_report([1.0], [1.0])
    results.results.failures.append("pulls, zot: 500")
    page = report.format_page(results)
    assert "- zot: not installed" in page
    assert "- pulls, zot: 500" in page


def test_page_shows_cpu_time_per_whole_pull_and_chart_starts_with_it() -> None:
    results = round_results(WHOLE_PULL, {"meridian": [500.0]})
    results.measurements[0] = dataclasses.replace(
        results.measurements[0], requests=1000, cpu_seconds=2.5, generator_cpu_seconds=1.25
    )
    page = report.format_page(dataclasses.replace(comparison_report([1.0], [1.0]), results=results))
    assert "| meridian | 500 | 2.50 | 1.25 |" in page
    svg = ElementTree.fromstring(plot.render_svg(results, all_cases()))
    assert svg.findtext("{*}g/{*}text") == f"{WHOLE_PULL}, pulls/s"


def test_page_shows_memory_above_idle() -> None:
    assert "| meridian | 50 | 120 | **70** |" in report.format_page(comparison_report([1.0], [1.0]))


def test_json_contains_all_measurements() -> None:
    results = comparison_report([1.0], [2.0])
    document = json.loads(report.format_json(results))
    assert document["measurements"] == [dataclasses.asdict(item) for item in results.results.measurements]
    assert document["memory"][0]["grown_bytes"] == 70_000_000


def test_bar_lengths_are_proportional_to_values() -> None:
    results = round_results(NAME, {"meridian": [300.0], "docker-registry": [100.0]})
    svg = ElementTree.fromstring(plot.render_svg(results, all_cases()))
    (group,) = (item for item in svg.iterfind("{*}g") if NAME in str(item.findtext("{*}text")))
    ours, theirs = (float(bar.attrib["width"]) for bar in group.iterfind("{*}rect"))
    assert ours == pytest.approx(3 * theirs, abs=0.2)


def test_replace_section_updates_in_place_and_keeps_other_sections(tmp_path: Path) -> None:
    page = tmp_path / "wan.md"
    page.write_text("# Title\n\n## Latency\n\nold\n\n## Notes\n\nkept\n")
    replace_section(page, "Latency", "new\n")
    assert page.read_text() == "# Title\n\n## Latency\n\nnew\n\n## Notes\n\nkept\n"
    replace_section(page, "Throughput", "added\n")
    assert page.read_text() == "# Title\n\n## Latency\n\nnew\n\n## Notes\n\nkept\n\n## Throughput\n\nadded\n"


def test_replace_section_creates_the_page_and_wraps_only_paragraphs(tmp_path: Path) -> None:
    page, line, rows = tmp_path / "new.md", " ".join(["word"] * 24), f"| {'cell ' * 30}|\n| --- |\n"
    replace_section(page, "Latency", f"{line} {line}\n\n{rows}\n- one\n- two\n")
    assert page.read_text() == f"## Latency\n\n{line}\n{line}\n\n{rows}\n- one\n- two\n"

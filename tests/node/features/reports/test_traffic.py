"""The history of a node's counters, and the charts that combine the histories of all members."""

from __future__ import annotations

import pytest
from prometheus_client.samples import Sample

from node.features.reports.start.charts import Chart, build_charts
from node.features.reports.start.layout import lay_out
from node.features.reports.start.traffic import (
    HISTORY_MS,
    INTERVAL_MS,
    MemberTraffic,
    Reading,
    TrafficInterval,
    intervals_between,
    summarize,
)

NOW_MS = 6_000_000 * INTERVAL_MS


def requests(method: str, route: str, status: int, count: int) -> Sample:
    return Sample("meridian_http_requests_total", {"method": method, "route": route, "status": str(status)}, count)


def member(name: str, *intervals: TrafficInterval) -> MemberTraffic:
    return MemberTraffic(name, name.partition("-")[0], intervals, None, None)


def test_only_the_requests_of_registry_clients_count() -> None:
    samples = [
        requests("GET", "manifest", 200, 5),
        requests("GET", "manifest", 404, 100),
        requests("GET", "blob", 200, 100),
        requests("PUT", "manifest", 201, 2),
        requests("PUT", "manifest", 503, 3),
        requests("GET", "blob", 500, 4),
        requests("GET", "health", 503, 100),  # A drained region responds like this.
    ]
    reading = summarize(samples, NOW_MS)
    assert (reading.pulls, reading.pushes, reading.errors) == (5, 2, 7)


def test_lag_is_the_mean_of_the_fetches_or_the_age_of_a_backlog_that_is_stuck() -> None:
    readings = [
        Reading(NOW_MS + 7000, 10, 0, 0, fetched_blobs=1, total_lag_seconds=50, backlog_seconds=0),
        Reading(NOW_MS + INTERVAL_MS, 13, 0, 0, fetched_blobs=3, total_lag_seconds=56, backlog_seconds=1),
        Reading(NOW_MS + 2 * INTERVAL_MS, 0, 0, 0, fetched_blobs=3, total_lag_seconds=56, backlog_seconds=301),
    ]
    assert intervals_between(readings) == (
        TrafficInterval(NOW_MS, pulls=3, pushes=0, errors=0, lag_seconds=3),
        TrafficInterval(NOW_MS + INTERVAL_MS, pulls=0, pushes=0, errors=0, lag_seconds=301),
    )


def test_region_adds_up_counts_and_has_the_highest_lag_of_its_members() -> None:
    members = [
        member("eu-1", TrafficInterval(NOW_MS - INTERVAL_MS, 1, 0, 0, 9), TrafficInterval(NOW_MS, 2, 0, 0, 4)),
        member("eu-2", TrafficInterval(NOW_MS, 3, 0, 0, 5)),
        member("us-1", TrafficInterval(NOW_MS, 7, 0, 0, 0)),
    ]
    pulls, _, _, lag = build_charts(members, NOW_MS + 1000)
    assert {region: line[-3:] for region, line in pulls.lines.items()} == {"eu": [None, 1, 5], "us": [None, None, 7]}
    assert (pulls.by_region, pulls.overall) == ({"eu": 6, "us": 7}, 13)
    assert (lag.lines["eu"][-2:], lag.overall) == ([9, 5], 9)


def test_chart_covers_one_hour_to_one_day() -> None:
    young, *_ = build_charts([member("eu-1")], NOW_MS)
    assert young.times[-1] - young.times[0] == 3600

    old, *_ = build_charts([member("eu-1", TrafficInterval(NOW_MS - HISTORY_MS, 1, 0, 0, 0))], NOW_MS)
    assert (len(old.times), old.overall) == (288, 0)


def chart_of(values, unit="count"):
    times = [300 * number for number in range(len(values))]
    return Chart("Pulls", unit, times, {"eu": values}, {}, 0)


@pytest.mark.parametrize(
    ("unit", "highest", "labels"),
    [
        ("count", None, ["0", "1", "2"]),
        ("count", 130, ["0", "50", "100", "150"]),
        ("count", 1400, ["0", "500", "1K", "1.5K"]),
        ("count", 3_100_000, ["0", "2M", "4M"]),
        ("seconds", 0.4, ["0 s", "1 s", "2 s"]),
        ("seconds", 500, ["0 s", "5 min", "10 min"]),
        ("seconds", 9000, ["0 s", "1 h", "2 h", "3 h"]),
    ],
)
def test_value_axis_has_round_labels_up_to_the_highest_value(unit, highest, labels):
    ticks = lay_out(chart_of([None, highest], unit)).value_ticks
    assert list(ticks) == labels
    assert (ticks[labels[0]], ticks[labels[-1]]) == (100, 0)


def test_missing_samples_interrupt_a_line_and_a_single_sample_stays_visible():
    plot = lay_out(chart_of([0, 1, None, 2, *[None] * 97]))
    (line,) = plot.lines
    assert (line.path, line.dots) == ("M0 100.0L1.0 50.0M3.0 0", "M3.0 0h.01")
    assert plot.readouts[:4] == ["eu 0", "eu 1", "", "eu 2"]


def test_a_whole_day_has_three_time_labels():
    assert list(lay_out(chart_of([1] * 288)).time_ticks) == [0, 8 * 3600, 16 * 3600]

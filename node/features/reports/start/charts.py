"""Combines the traffic of the members into charts with one line for each region."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import NamedTuple

from node.features.reports.start.traffic import HISTORY_MS, INTERVAL_MS, MemberTraffic, TrafficInterval

MIN_SPAN_MS = 3600_000


class Chart(NamedTuple):
    """One figure over time.

    Attributes:
        unit: "count", or "seconds".
        times: The Unix times in seconds at which the intervals start.
        lines: The value of each region at each time. It is None if no member of the region has a sample.
        by_region: The sum of each line, or its highest value if the unit is seconds. `overall` combines these.
    """

    title: str
    unit: str
    times: list[int]
    lines: dict[str, list[float | None]]
    by_region: dict[str, float]
    overall: float


def build_charts(members: Sequence[MemberTraffic], now_ms: int) -> list[Chart]:
    """Return the four charts. They cover 24 hours, or the time since the oldest sample, but at least one hour."""
    newest_ms = now_ms - now_ms % INTERVAL_MS
    sampled_ms = [interval.start_ms for member in members for interval in member.intervals]
    oldest_ms = min([newest_ms - MIN_SPAN_MS, *sampled_ms])
    first_ms = max(oldest_ms, newest_ms - HISTORY_MS + INTERVAL_MS)
    times_ms = range(first_ms, newest_ms + 1, INTERVAL_MS)

    return [
        _chart("Pulls", "count", attrgetter("pulls"), members, times_ms),
        _chart("Pushes", "count", attrgetter("pushes"), members, times_ms),
        _chart("Server errors", "count", attrgetter("errors"), members, times_ms),
        _chart("Replication lag", "seconds", attrgetter("lag_seconds"), members, times_ms),
    ]


def _chart(
    title: str,
    unit: str,
    value_of: Callable[[TrafficInterval], float],
    members: Sequence[MemberTraffic],
    times_ms: range,
) -> Chart:
    def combine(values: Sequence[float]) -> float:
        return max(values, default=0) if unit == "seconds" else sum(values)

    samples = defaultdict[tuple[str, int], list[float]](list)
    for member in members:
        for interval in member.intervals:
            samples[member.region, interval.start_ms].append(value_of(interval))

    lines = {}
    by_region = {}
    for region in sorted({member.region for member in members}):
        values = [samples[region, time_ms] for time_ms in times_ms]
        lines[region] = [combine(of_members) if of_members else None for of_members in values]
        by_region[region] = combine([value for value in lines[region] if value is not None])

    times = [time_ms // 1000 for time_ms in times_ms]
    return Chart(title, unit, times, lines, by_region, combine(list(by_region.values())))

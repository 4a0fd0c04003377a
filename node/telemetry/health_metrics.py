"""The metrics of the health checks.

A gateway computes them for each scrape, and does not store them in the shared files. They therefore cannot be left
over from a hung process, and they work with a full disk and with a wrong clock.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, get_args

from consensus.system import clock
from node.schemas.status import CheckResult, CheckState
from node.telemetry import metric_files

if TYPE_CHECKING:
    from prometheus_client.core import GaugeMetricFamily


class ComputedGauge:
    """The declaration of a gauge whose values are computed for each scrape."""

    def __init__(self, name: str, help_text: str, *labels: str) -> None:
        self._name = name
        self._help_text = help_text
        self._labelnames = labels  # The library's collectors have the same attribute.

    def describe(self) -> list[GaugeMetricFamily]:
        """Return a list with one new family, which has no samples."""
        metric_files.open_files()  # This must precede the import.
        from prometheus_client.core import GaugeMetricFamily

        return [GaugeMetricFamily(self._name, self._help_text, labels=self._labelnames)]


HEALTH_CHECK = ComputedGauge(
    "meridian_health_check",
    "1 for the current state of each health check (ok, warning, degraded or failed), and 0 for its other states.",
    "check",
    "state",
)
CLOCK_SKEW = ComputedGauge(
    "meridian_clock_skew_seconds", "Seconds by which this node's clock is ahead of the majority of the members."
)
CLOCK_TIME = ComputedGauge("meridian_clock_timestamp_seconds", "Unix time by this node's clock.")
COMPUTED_GAUGES = (HEALTH_CHECK, CLOCK_SKEW, CLOCK_TIME)


class _Families:
    def __init__(self, *families: GaugeMetricFamily) -> None:
        self._families = families

    def collect(self) -> Iterable[GaugeMetricFamily]:
        return self._families


def render_health_metrics(results: Sequence[CheckResult], skew_seconds: float | None) -> bytes:
    """Return these metrics in the text format of Prometheus. The skew has no series while it is unknown."""
    [checks] = HEALTH_CHECK.describe()
    for result in results:
        for state in get_args(CheckState):
            checks.add_metric([result.name, state], result.state == state)

    [skew] = CLOCK_SKEW.describe()
    if skew_seconds is not None:
        skew.add_metric([], skew_seconds)

    [time] = CLOCK_TIME.describe()
    time.add_metric([], clock.wall_ms() / 1000)

    from prometheus_client import generate_latest

    return generate_latest(_Families(checks, skew, time))

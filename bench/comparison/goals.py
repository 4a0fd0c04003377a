"""Meridian's performance goals, expressed as ratios of its median results to those of other registries."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import dataclass

from bench.comparison.cases import Measurement
from bench.comparison.rounds import RoundResults
from bench.harness.load import MB

MERIDIAN_NAME = "meridian"
GB = 1000 * MB


@dataclass(frozen=True)
class Goal:
    """The goal for one case.

    Meridian must be at least `ratio` times as fast as the registry `against`. If `cost` is set, Meridian must instead
    use at most `ratio` times that registry's CPU time.
    """

    case: str
    against: str
    ratio: float
    cost: bool = False

    def is_met(self, ratio: float) -> bool:
        """Return whether the measured ratio meets the goal."""
        return ratio <= self.ratio if self.cost else ratio >= self.ratio


GOALS = (
    Goal("TLS whole pull x16", "olareg", 0.8),
    Goal("TLS whole pull x16", "zot", 1.5),
    Goal("TLS whole pull x16", "distribution", 1),
    Goal("TLS list of 100 tags x16", "olareg", 0.5),
    Goal("TLS page of 100 of 1,000 tags x16", "olareg", 0.5),
    Goal("TLS manifest by tag x16", "olareg", 1),
    Goal("TLS manifest by tag x16", "zot", 2),
    Goal("TLS manifest by tag x16", "distribution", 2),
    *(
        Goal(f"TLS {size} blob x16", registry, 1)
        for size in ("200 KB", "100 MB")
        for registry in ("olareg", "zot", "distribution")
    ),
    *(Goal(f"{prefix}small images x8", "distribution", 1.5) for prefix in ("", "TLS ")),
    *(Goal("1 GB blob x4", registry, 1) for registry in ("olareg", "zot", "distribution")),
    Goal("manifest by tag x16", "docker-registry", 15),
    Goal("manifest by digest x16", "docker-registry", 15),
    Goal("4 KB blob x16", "docker-registry", 20),
    Goal("1 MB blob x16", "docker-registry", 4),
    Goal("100 MB blob x16", "docker-registry", 1.5),
    Goal("1 MB range of a 100 MB blob x16", "docker-registry", 3),
    Goal("push of 1 MB blobs x8", "docker-registry", 2.5),
    Goal("push of a 1 GB blob x1", "docker-registry", 1.2),
    Goal("100 MB blob x16", "docker-registry", 0.7, cost=True),
    Goal("manifest by tag x16", "olareg", 0.8),
    Goal("manifest by digest x16", "olareg", 0.8),
    Goal("200 KB blob x16", "olareg", 0.8),
)


def median_speed(rounds: Sequence[Measurement]) -> float:
    """Return the median speed of the rounds."""
    return statistics.median(measurement.value for measurement in rounds)


def cost(rounds: Sequence[Measurement], unit: str = "MB/s") -> float:
    """Return the CPU seconds per GB over all rounds, or per 10,000 requests if the unit is not MB/s."""
    amount = sum(measurement.bytes / GB if unit == "MB/s" else measurement.requests / 10_000 for measurement in rounds)
    return sum(measurement.cpu_seconds for measurement in rounds) / amount


def ratio(results: RoundResults, goal: Goal) -> float | None:
    """Return Meridian's result divided by the other registry's, or None if either was not measured."""
    ours = results.select(goal.case, MERIDIAN_NAME)
    theirs = results.select(goal.case, goal.against)
    metric = cost if goal.cost else median_speed
    return metric(ours) / metric(theirs) if ours and theirs else None


def ratio_to_fastest(results: RoundResults, case: str, registries: Sequence[str]) -> float | None:
    """Return Meridian's speed divided by that of the fastest of `registries`, or None without data."""
    ours = results.select(case, MERIDIAN_NAME)
    others = [results.select(case, name) for name in registries]
    speeds = [median_speed(rounds) for rounds in others if rounds]
    return median_speed(ours) / max(speeds) if ours and speeds else None

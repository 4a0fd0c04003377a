"""Builds benchmark results for the tests of goals and reports."""

from __future__ import annotations

from bench.comparison.cases import Measurement
from bench.comparison.rounds import RoundResults


def round_results(case: str, values: dict[str, list[float]]) -> RoundResults:
    """Return one round for each server's value. A round has 10,000 requests for 1 GB and uses 0.5 s of server CPU."""
    measurements = [
        Measurement(case, name, number, value, 1.0, 2.0, 10_000, 1_000_000_000, 0.5)
        for name, rounds in values.items()
        for number, value in enumerate(rounds)
    ]
    return RoundResults(dict.fromkeys(values, "1"), measurements)

"""The detection of a lack of CPU time, and the limit on concurrent operations."""

import pytest

from consensus.system.overload import (
    CALM_SECONDS,
    DECREASE_FACTOR,
    INITIAL_CONCURRENCY,
    ConcurrencyLimit,
    OverloadDetector,
)


def test_overload_lasts_while_the_process_waits_for_the_cpu_and_a_few_seconds_more() -> None:
    waited_seconds = 100.0
    detector = OverloadDetector(0.0, lambda: waited_seconds)
    overloaded = []
    for now in range(1, 30):
        waited_seconds += 0.6 if 5 <= now <= 10 else 0.05
        if detector.is_overloaded(now):
            overloaded.append(now)
    assert overloaded == list(range(5, 10 + int(CALM_SECONDS)))


def test_limit_shrinks_once_for_each_round_of_slow_operations_and_recovers() -> None:
    limit = ConcurrencyLimit(maximum=100)
    for _ in range(INITIAL_CONCURRENCY):
        limit.record(started_at=0.0, now=1.5, concurrency=limit.value)
    assert limit.value == int(DECREASE_FACTOR * INITIAL_CONCURRENCY)

    for _ in range(200):
        limit.record(started_at=4.0, now=4.1, concurrency=limit.value)
    assert limit.value == 100


def test_very_slow_operation_shrinks_the_limit_further() -> None:
    limit = ConcurrencyLimit(maximum=100)
    limit.record(started_at=0.0, now=60.0, concurrency=limit.value)
    assert limit.value == INITIAL_CONCURRENCY // 4


@pytest.mark.parametrize(
    ("unloaded_seconds", "seconds", "shrinks"),
    [([1.3] * 20, 1.5, False), ([1.3] * 20, 2.5, True), ([6.0] * 20, 3.5, True), ([1.3] * 20 + [0.1], 1.5, True)],
    ids=["as slow as without load", "much slower", "close to the timeouts", "the link has recovered"],
)
def test_latency_is_compared_with_that_without_load(
    unloaded_seconds: list[float], seconds: float, shrinks: bool
) -> None:
    limit = ConcurrencyLimit(maximum=100)
    for sample_seconds in unloaded_seconds:
        limit.record(started_at=0.0, now=sample_seconds, concurrency=1)

    limit.record(started_at=10.0, now=10.0 + seconds, concurrency=limit.value)
    assert (limit.value < INITIAL_CONCURRENCY) == shrinks


def test_latency_under_the_load_of_other_members_does_not_count_as_that_of_a_slow_link() -> None:
    limit = ConcurrencyLimit(maximum=100)
    for _ in range(20):
        limit.record(started_at=0.0, now=2.0, concurrency=1, is_overloaded=True)

    limit.record(started_at=10.0, now=12.0, concurrency=limit.value)
    assert limit.value < INITIAL_CONCURRENCY


@pytest.mark.parametrize("seconds", [0.01, 6.0])
def test_limit_that_is_not_in_use_does_not_change(seconds: float) -> None:
    limit = ConcurrencyLimit(maximum=100)
    limit.record(started_at=0.0, now=seconds, concurrency=1)
    assert limit.value == INITIAL_CONCURRENCY


def test_distance_to_the_leader_does_not_shrink_the_limit() -> None:
    limit = ConcurrencyLimit(maximum=100)
    limit.record(started_at=0.0, now=2.0, concurrency=limit.value, is_overloaded=True, wan_seconds=1.8)
    assert limit.value >= INITIAL_CONCURRENCY

    limit.record(started_at=10.0, now=14.0, concurrency=limit.value, is_overloaded=True, wan_seconds=1.8)
    assert limit.value < INITIAL_CONCURRENCY

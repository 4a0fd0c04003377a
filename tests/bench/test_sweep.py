"""Tests for `python -m bench sweep`."""

from pathlib import Path

import pytest

from bench.sweep import benchmark
from bench.sweep.benchmark import Growth, Sample
from bench.sweep.dataset import Size


def test_every_operation_succeeds_or_is_skipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(benchmark, "ROUNDS", 1)
    monkeypatch.setattr(benchmark, "DECLARED", (*benchmark.DECLARED, "api new"))
    failures: list[str] = []
    samples = benchmark.measure(
        tmp_path, Size().scaled(0.02), "", failures, usual={"api list_tags": Sample(0.01, 100, calls=2)}
    )

    assert failures == ["api new is neither measured nor skipped"]
    assert {name.partition(" ")[0] for name in samples} == {"api", "oci", "page", "cli"}
    assert all(sample.cpu_seconds > 0 for sample in samples.values())
    assert {name for name, sample in samples.items() if sample.calls != 1} == {"api list_tags"}
    assert not benchmark.SKIPPED.keys() & samples.keys()
    assert {name for name in benchmark.SKIPPED if not name.startswith("page ")} <= set(benchmark.DECLARED)


@pytest.mark.parametrize(
    ("name", "large", "is_too_fast"),
    [
        ("api list_tags", Sample(0.019, 100), False),
        ("api list_tags", Sample(0.021, 100), True),
        ("api list_tags", Sample(0.19, 1000), False),
        ("api list_tags", Sample(0.21, 1000), True),
        ("api delete_repository", Sample(0.19, 100), False),
        ("api delete_repository", Sample(0.21, 100), True),
    ],
)
def test_cpu_time_may_grow_twice_as_fast_as_the_result(name: str, large: Sample, is_too_fast: bool) -> None:
    row = Growth(name, Sample(0.01, 100), large)
    assert row.is_too_fast is is_too_fast
    assert ("| **" in benchmark.format_results(Size(), [row])) is is_too_fast


@pytest.mark.parametrize(("large_seconds", "is_too_fast"), [(0.001, False), (0.1, True)])
def test_step_without_measurable_cpu_time_at_the_usual_size_is_judged(large_seconds, is_too_fast) -> None:
    row = Growth("oci GET health", Sample(0.0, 100), Sample(large_seconds, 100))
    assert (row.cpu > 1, row.is_too_fast) == (True, is_too_fast)

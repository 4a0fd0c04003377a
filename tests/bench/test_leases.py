"""Tests for the way that the lease benchmarks check and summarize recorded responses."""

from __future__ import annotations

import dataclasses

import pytest

from bench.harness.load import percentile
from bench.harness.run import PUBLISHED_DIR
from bench.leases import bounds, failover, frozen
from bench.leases.analysis import (
    inconsistent_reads,
    slow_periods,
)
from bench.leases.benchmark import HEADINGS, format_section
from bench.leases.clients import RecordedResponse, RequestHistory, RequestKind
from chaos.harness.history import Write
from chaos.lab.topology import load_topology

OLD, NEW = "sha256:old", "sha256:new"


def read_response(
    started: float,
    digest: str | None,
    *,
    kind: RequestKind = "tag",
    name: str = "t",
    age: float | None = None,
    index: int = 0,
) -> RecordedResponse:
    return RecordedResponse(
        "ap", kind, name, started, started + 0.1, 200 if digest else 404, digest, age, index or None
    )


def write_response(started: float, seconds: float, *, status: int = 201, region: str = "eu") -> RecordedResponse:
    return RecordedResponse(region, "push", "t", started, started + seconds, status)


def history_of(*responses: RecordedResponse) -> RequestHistory:
    history = RequestHistory(list(responses))
    history.writes["t"] = [Write(OLD, 0, 1), Write(NEW, 100, 101)]
    return history


@pytest.mark.parametrize(
    "response",
    [
        read_response(50, OLD),
        read_response(100.5, OLD),
        read_response(100.5, NEW),
        read_response(102, NEW),
        read_response(110, OLD, age=9),
        read_response(110, NEW, age=9),
        read_response(110, OLD, kind="digest", name=OLD),
    ],
)
def test_read_explained_by_the_writes_is_consistent(response: RecordedResponse) -> None:
    assert not inconsistent_reads(history_of(response))


@pytest.mark.parametrize(
    "response",
    [
        read_response(50, NEW),
        read_response(50, None),
        read_response(102, OLD),
        read_response(110, OLD, age=8),
        read_response(110, OLD, kind="blob", name=NEW),
        read_response(110, None, kind="digest", name=OLD),
    ],
)
def test_read_not_explained_by_the_writes_is_inconsistent(response: RecordedResponse) -> None:
    assert len(inconsistent_reads(history_of(response))) == 1


def test_rejected_or_unanswered_read_is_consistent() -> None:
    assert not inconsistent_reads(
        history_of(RecordedResponse("ap", "tag", "t", 102, 103, 503), RecordedResponse("ap", "tag", "t", 102, 122, 0))
    )


def test_overlapping_slow_writes_form_one_period() -> None:
    writes = [
        write_response(1, 4),
        write_response(2, 0.1),
        write_response(2, 4),
        write_response(5.5, 2),
        write_response(9, 1),
    ]
    assert slow_periods(writes, 0.7) == [(1, 7.5), (9, 10)]


def crash_result(**fields: object) -> failover.CrashResult:
    result = failover.CrashResult("leader", "eu", 0.2, 6.0, 1, (), 1000, 7, (), 3.0, ())
    return dataclasses.replace(result, **fields)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("fields", "missed"),
    [
        ({}, ""),
        ({"slowest_write": 9.0}, "delayed by 8.8 s"),
        ({"delay_periods": 2}, "delayed 2 times"),
        ({"failed_reads": ("a read",)}, "1 of 1000 reads in other regions failed; first: a read"),
        ({"failed_writes": ("a write",)}, "1 writes in other regions failed; first: a write"),
        ({"violations": ("a violation",)}, "a violation"),
    ],
)
def test_failover_reports_each_missed_goal(fields: dict[str, object], missed: str) -> None:
    result = failover.FailoverResults(8.5, 5.0, (crash_result(**fields),)).missed_goals()
    assert (missed in result[0] and len(result) == 1) if missed else not result


def test_pause_goal_applies_to_the_median_of_the_slowest_writes() -> None:
    fast = crash_result(slowest_write=4.0)
    slow = crash_result(slowest_write=4.6)
    assert not failover.PauseResults((fast, slow, fast)).missed_goals()
    assert "| 3 | **4.00** | 4.5 | 4.00 | 4.60 | 0 |" in failover.PauseResults((fast, slow, fast)).to_markdown()
    assert "the median is 4.60 s" in failover.PauseResults((slow, fast, slow)).missed_goals()[0]
    failed = crash_result(slowest_write=0.1, failed_writes=("a write",))
    assert "a write" in failover.PauseResults((failed,)).missed_goals()[0]


def test_failover_summary_covers_only_surviving_regions() -> None:
    history = RequestHistory(
        [write_response(1, 0.2), write_response(5, 4), write_response(6, 3), read_response(5, None)]
    )
    history.responses[-1] = dataclasses.replace(history.responses[-1], region="eu", status=503)
    history.responses.append(write_response(5, 9, region="us", status=0))
    result = failover.summarize(history, 0, 4, limit=0.7, victim="follower", region="us")
    assert result.baseline_write == pytest.approx(0.2)
    assert (result.slowest_write, result.delay_periods) == (4, 1)
    assert (result.reads, len(result.failed_reads), len(result.failed_writes)) == (1, 1, 0)


def test_frozen_reads_report_slow_reads_and_fresh_reads_without_a_lease() -> None:
    early = (0.5, dataclasses.replace(read_response(10.5, OLD), ended=10.51))
    late = (3.5, read_response(13.5, OLD))
    assert not frozen.FrozenReadResults((frozen.FreezeResult("ap", (early,)),)).missed_goals()
    assert "without a lease" in frozen.FrozenReadResults((frozen.FreezeResult("ap", (early, late)),)).missed_goals()[0]
    slow = (0.5, read_response(10.5, OLD))
    assert "1 of 2" in frozen.FrozenReadResults((frozen.FreezeResult("ap", (early, slow)),)).missed_goals()[0]


def test_time_limits_are_derived_from_the_topology() -> None:
    assert bounds.largest_round_trip(load_topology()) == pytest.approx(0.22)
    assert bounds.write_limit_seconds(load_topology()) == pytest.approx(0.71)
    assert bounds.election_limit_seconds(load_topology()) == pytest.approx(4.4 + 0.66)
    assert bounds.failover_limit_seconds(load_topology()) == pytest.approx(5.06 + 3.5)
    assert (percentile([1, 2, 3, 4], 0.5), percentile([], 0.5)) == (3, 0)


def test_section_lists_results_and_missed_goals() -> None:
    results = failover.FailoverResults(8.5, 5.0, (crash_result(), crash_result(delay_periods=2, victim="follower")))
    text = format_section("loopback", results)
    assert "| a leader's region | 1 | 1,000 | 7 | **0** | 3.00 | 3.00 | 5.80 | **5.80** | 8.5 | **0** | **0** |" in text
    assert "- missed: failover, crash 2, eu (follower): writes were delayed 2 times, the goal is once" in text


def test_committed_page_has_a_section_for_every_benchmark() -> None:
    lines = (PUBLISHED_DIR / "leases.md").read_text().splitlines()
    assert [line.removeprefix("## ") for line in lines if line.startswith("## ")] == ["Setup", *HEADINGS.values()]

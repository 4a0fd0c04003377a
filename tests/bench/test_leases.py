"""Tests for the way that the lease benchmarks check and summarize recorded responses."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import msgspec
import pytest

from bench.leases import bounds, failover, local_reads, partition, read_latency, slow_member
from bench.leases.__main__ import BENCHMARKS, HEADINGS, PAGE, format_section
from bench.leases.analysis import (
    age_errors,
    checker_violations,
    false_acknowledgements,
    inconsistent_reads,
    outside_windows,
    slow_periods,
    worst_windows,
)
from bench.leases.bounds import percentile
from bench.leases.clients import RecordedResponse, RequestHistory, RequestKind
from chaos.harness.history import Write
from chaos.lab.topology import load_topology
from node.features.operations.members.api import ClusterLeases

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
        read_response(110, OLD, age=9, kind="strict"),
        read_response(110, OLD, kind="blob", name=NEW),
        read_response(110, None, kind="digest", name=OLD),
    ],
)
def test_read_not_explained_by_the_writes_is_inconsistent(response: RecordedResponse) -> None:
    assert len(inconsistent_reads(history_of(response))) == 1


def test_rejected_or_unanswered_read_is_consistent() -> None:
    assert not inconsistent_reads(
        history_of(
            RecordedResponse("ap", "tag", "t", 102, 103, 503), RecordedResponse("ap", "strict", "t", 102, 122, 0)
        )
    )


def test_push_acknowledged_during_a_partition_is_reported() -> None:
    opened = RecordedResponse("ap", "open", "", 1, 2, 202)
    assert not false_acknowledgements([write_response(1, 1, status=503), opened, read_response(1, OLD)])
    assert len(false_acknowledgements([write_response(1, 1)])) == 1


def test_history_checkers_find_stale_and_non_monotonic_reads() -> None:
    writes = [
        dataclasses.replace(write_response(0, 1), digest=OLD),
        dataclasses.replace(write_response(100, 1), digest=NEW),
    ]
    consistent = [
        read_response(50, OLD),
        read_response(102, NEW),
        read_response(110, OLD, age=9, index=5),
        read_response(120, NEW, age=9, index=6),
    ]
    assert not checker_violations(
        RequestHistory([*writes, *consistent, RecordedResponse("ap", "strict", "t", 110, 111, 503)])
    )
    assert "stale-read: tag" in checker_violations(RequestHistory([*writes, read_response(102, OLD)]))[0]
    non_monotonic = [read_response(110, NEW, age=9, index=6), read_response(112, NEW, age=9, index=5)]
    assert "non-monotonic-read: node in ap" in checker_violations(RequestHistory([*writes, *non_monotonic]))[0]


def test_reported_age_is_compared_with_the_partition_start() -> None:
    ((above_minimum, above_elapsed),) = age_errors([read_response(20, OLD, age=10), read_response(20, OLD)], 9.0, 9.5)
    assert above_minimum == pytest.approx(-0.5)
    assert above_elapsed == pytest.approx(-1.1)


def test_overlapping_slow_writes_form_one_period() -> None:
    writes = [
        write_response(1, 4),
        write_response(2, 0.1),
        write_response(2, 4),
        write_response(5.5, 2),
        write_response(9, 1),
    ]
    assert slow_periods(writes, 0.7) == [(1, 7.5), (9, 10)]


def test_worst_windows_cover_the_most_slow_writes() -> None:
    late = [1, 1.5, 2, 10, 20, 20.1, 20.2, 30, 33.5]
    assert worst_windows(late, 2, 3.0) == [1, 20]
    assert worst_windows(late, 9, 3.0) == [1, 10, 20, 30, 33.5]
    assert worst_windows([], 4, 3.0) == []
    writes = [write_response(timestamp, 1) for timestamp in (0.9, 1, 3.9, 4)]
    assert [item.started for item in outside_windows(writes, [1], 3.0)] == [0.9, 4]


def test_slow_member_goals_allow_four_slow_windows_and_require_a_reason() -> None:
    baseline = [write_response(number / 10, 0.2) for number in range(100)]
    run = slow_member.FaultRun("stalls", "", 10, 1.0, ("ap is behind",))

    def summarize_with(late: list[float]) -> slow_member.FaultResult:
        fast_writes = [write_response(number / 10, 0.2) for number in range(6000)]
        return slow_member.summarize(baseline, fast_writes + [write_response(timestamp, 3) for timestamp in late], run)

    four_windows = [start + step / 50 for start in (10, 100, 200, 300) for step in range(140)]
    assert not summarize_with(four_windows).missed_goals()
    assert summarize_with(four_windows).windows == 4
    assert (
        "p99 of writes in other regions"
        in summarize_with([*four_windows, *(400 + step / 50 for step in range(140))]).missed_goals()[0]
    )
    without_reason = dataclasses.replace(summarize_with(four_windows), run=dataclasses.replace(run, reasons=()))
    assert without_reason.missed_goals() == ["slow-member, stalls in ap: `meridian lease status` gave no reason"]


def test_no_lease_reason_comes_from_the_leader() -> None:
    holder = {
        "in_roster": True,
        "applied": 4,
        "last_request_seconds_ago": 0.1,
        "suspended_seconds": 9,
        "delays_writes": False,
    }
    holders = [
        {"member": "us", "lease_seconds": 2, "reason": "", **holder},
        {"member": "ap", "lease_seconds": 0, "reason": "too slow", **holder},
    ]
    report: dict[str, object] = {"term": 3, "lease_seconds": 2, "stable": 7, "applied": 7, "confirmed_seconds_ago": 0.1}
    report |= {"leader": "us", "reason": "", "partitioned": False, "draining": False}
    leadership = {"confirmed_seconds_ago": 0.1, "commit": 7, "awaiting_old_leases": False, "holders": holders}
    members = [
        {
            "member": "ap",
            "region": "ap",
            "state": "ok",
            "leases": {**report, "reason": "lease released", "leadership": None},
        },
        {"member": "us", "region": "us", "state": "ok", "leases": {**report, "leadership": leadership}},
        {"member": "eu", "region": "eu", "state": "unresponsive", "reason": "no response"},
    ]
    status = msgspec.convert({"members": members}, ClusterLeases)
    assert [slow_member.no_lease_reason(status, name) for name in ("us", "ap", "eu")] == ["", "too slow", ""]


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


def test_failover_summary_covers_only_surviving_regions() -> None:
    history = RequestHistory(
        [write_response(1, 0.2), write_response(5, 4), write_response(6, 3), read_response(5, None)]
    )
    history.responses[-1] = dataclasses.replace(history.responses[-1], region="eu", status=503)
    history.responses.append(write_response(5, 9, region="us", status=0))
    result = failover.summarize(history, (0, 4), limit=0.7, victim="follower", region="us")
    assert result.baseline_write == pytest.approx(0.2)
    assert (result.slowest_write, result.delay_periods) == (4, 1)
    assert (result.reads, len(result.failed_reads), len(result.failed_writes)) == (1, 1, 0)


def partition_result(*extra_responses: RecordedResponse) -> partition.PartitionResult:
    """Summarize a partition of ap from 100 s to 120 s. The lease and its margin expire before 104 s."""
    put = dataclasses.replace(write_response(0, 1), digest=OLD)
    history = RequestHistory([put, read_response(102, OLD), read_response(105, OLD, age=6), *extra_responses])
    history.writes["t"] = [Write(OLD, 0, 1)]
    return partition.summarize(history, "ap", was_leader=False, timestamps=(99.9, 100, 120))


def test_correct_partition_misses_no_goal() -> None:
    rejected = [
        dataclasses.replace(write_response(101, 2.9, status=503, region="ap"), retry_after="2"),
        RecordedResponse("ap", "strict", "t", 105, 105.1, 503, retry_after="2"),
        RecordedResponse("ap", "strict", "t", 119, 121, 503),
        write_response(119, 2, region="ap"),
    ]
    result = partition_result(*rejected)
    assert not result.missed_goals()
    assert (result.stale_pulls, result.recovery_seconds) == (1, 0)


@pytest.mark.parametrize(
    ("response", "missed"),
    [
        (read_response(106, OLD), "not marked stale after the lease expired"),
        (read_response(106, OLD, age=3), "1 of 2 ages"),
        (read_response(106, OLD, age=12), "1 of 2 ages"),
        (RecordedResponse("ap", "tag", "t", 106, 107, 503), "1 of 3 pulls failed"),
        (RecordedResponse("ap", "strict", "t", 106, 107, 503), "1 of 1 strict reads were not rejected"),
        (
            RecordedResponse("ap", "strict", "t", 106, 109.1, 503, retry_after="2"),
            "1 of 1 strict reads were not rejected",
        ),
        (write_response(101, 0.1, region="ap"), "push t in ap at 101.00: 201 after 0.10 s"),
        (RecordedResponse("ap", "tag", "t", 124, 125.5, 503), "recovered 5.5 s after the partition healed"),
        (
            dataclasses.replace(read_response(106, OLD, age=6), region="eu"),
            "1 responses from other regions were marked stale",
        ),
    ],
)
def test_partition_reports_each_missed_goal(response: RecordedResponse, missed: str) -> None:
    assert any(missed in item for item in partition_result(response).missed_goals()), partition_result(
        response
    ).missed_goals()


def traffic_comparison(
    rate_with_reads: float, rates_without_reads: tuple[float, ...] = (100, 101, 99)
) -> local_reads.TrafficComparison:
    with_reads = tuple(
        local_reads.TrafficSample(10, round(10 * (rate_with_reads + change)), 0, 6000) for change in (-1, 0, 1)
    )
    return local_reads.TrafficComparison(
        "packets",
        0,
        with_reads,
        tuple(local_reads.TrafficSample(10, round(10 * rate), 0, 0) for rate in rates_without_reads),
    )


def test_traffic_comparison_separates_reads_from_background_traffic() -> None:
    assert traffic_comparison(100.5).missed_goals() == []
    assert "the goal is 0" in traffic_comparison(700).missed_goals()[0]
    assert traffic_comparison(700).traffic_per_read == pytest.approx(1.0)
    assert "too noisy" in traffic_comparison(100, (10, 100, 190)).missed_goals()[0]


def test_frozen_reads_report_slow_reads_and_fresh_reads_without_a_lease() -> None:
    early = (0.5, dataclasses.replace(read_response(10.5, OLD), ended=10.51))
    late = (3.5, read_response(13.5, OLD))
    assert not local_reads.FrozenReadResults((local_reads.FreezeResult("ap", (early,)),)).missed_goals()
    assert (
        "without a lease"
        in local_reads.FrozenReadResults((local_reads.FreezeResult("ap", (early, late)),)).missed_goals()[0]
    )
    slow = (0.5, read_response(10.5, OLD))
    assert "1 of 2" in local_reads.FrozenReadResults((local_reads.FreezeResult("ap", (early, slow)),)).missed_goals()[0]


def test_read_latency_ratio_compares_with_and_without_wan_delay() -> None:
    result = read_latency.ReadLatencyResults(
        10, (read_latency.RegionReadLatency("ap", (0.001,) * 100, (0.001,) * 98 + (0.2,) * 2),)
    )
    assert result.missed_goals() == [
        "reads-latency, ap: p99 of tag reads is 200.00x that without WAN delay, the goal is at most 2x"
    ]


def test_time_limits_are_derived_from_the_topology() -> None:
    assert bounds.largest_round_trip(load_topology()) == pytest.approx(0.22)
    assert bounds.write_limit_seconds(load_topology()) == pytest.approx(0.71)
    assert bounds.election_limit_seconds(load_topology()) == pytest.approx(4.4 + 0.66)
    assert bounds.failover_limit_seconds(load_topology()) == pytest.approx(5.06 + 3.5)
    assert (percentile([1, 2, 3, 4], 0.5), percentile([], 0.5)) == (3, 0)


def test_section_lists_results_and_missed_goals() -> None:
    results = failover.FailoverResults(8.5, 5.0, (crash_result(), crash_result(delay_periods=2, victim="follower")))
    text = format_section("python -m bench.leases", "loopback", results)
    assert "| a leader's region | 1 | 1,000 | 7 | **0** | 3.00 | 3.00 | 5.80 | **5.80** | 8.5 | **0** | **0** |" in text
    assert "- missed: failover, crash 2, eu (follower): writes were delayed 2 times, the goal is once" in text
    reads = ["reads-frozen", "reads-traffic", "reads-latency", "reads-hot-tag"]
    assert list(BENCHMARKS) == list(HEADINGS) == [*reads, "writes", "failover", "slow-member", "partition"]


def test_committed_page_has_a_section_for_every_benchmark() -> None:
    lines = (Path(__file__).parents[2] / PAGE).read_text().splitlines()
    assert [line.removeprefix("## ") for line in lines if line.startswith("## ")] == ["Setup", *HEADINGS.values()]

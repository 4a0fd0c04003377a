"""Tests the whole-system test's checks of logs and leaks, and its schedule of faults."""

from __future__ import annotations

import json
from itertools import islice

import pytest

from chaos.system.faults import TARGETS, draw_schedule
from chaos.system.growth import Resource, measure_growth
from chaos.system.history import FaultPeriod
from chaos.system.monitor import check_log_line
from chaos.system.scenario import LONG_LIVED_MEMBERS

pytestmark = pytest.mark.e2e

MIB = 1 << 20
STEPS = range(300)
BUCKET_ERROR = "Traceback\nnode.storage.bucket.client.BucketErrorResponse: get_object:"


@pytest.mark.parametrize(
    ("resource", "samples", "is_level"),
    [
        pytest.param("memory", [min(step, 90) * MIB for step in STEPS], True, id="warm-up"),
        pytest.param("memory", [80 * MIB + step * MIB // 10 for step in STEPS], False, id="steady-leak"),
        pytest.param("memory", [max(step, 200) * MIB for step in STEPS], False, id="late-leak"),
        pytest.param("memory", [(120 if step > 200 else 80) * MIB for step in STEPS], True, id="one-step"),
        pytest.param("memory", [step // 80 * 20 * MIB for step in STEPS], False, id="repeated-steps"),
        pytest.param("descriptors", [500 if step > 280 else 40 for step in STEPS], True, id="peak"),
        pytest.param("descriptors", [40 + step // 5 for step in STEPS], False, id="descriptor-leak"),
        pytest.param("disk", [step % 20 * MIB for step in STEPS], True, id="collected"),
        pytest.param("disk", [(step % 20 + step // 15) * MIB for step in STEPS], False, id="partly-collected"),
    ],
)
def test_growth(resource: Resource, samples: list[int], is_level: bool) -> None:
    assert measure_growth(resource, "eu-1", samples).is_level == is_level


@pytest.mark.parametrize(
    ("record", "fault", "anomaly"),
    [
        ({"event": "lease_ended"}, "", None),
        ({"event": "process_hung", "child": "metadata"}, "hang", None),
        ({"event": "process_hung", "child": "metadata"}, "partition", "process-exit"),
        ({"event": "process_died", "child": "metadata"}, "disk-full", None),
        ({"event": "process_died", "child": "gateway-0"}, "disk-full", "process-exit"),
        ({"event": "request_failed", "exception": "Traceback\nreplication.stores.StoreFailed"}, "store-outage", None),
        ({"event": "request_failed", "exception": "Traceback\nreplication.stores.StoreFailed"}, "", "traceback"),
        ({"event": "request_failed", "exception": "Traceback\nKeyError"}, "store-outage", "traceback"),
        ({"event": "request_failed", "exception": f"{BUCKET_ERROR} RequestTimeTooSkewed"}, "clock-jump", None),
        ({"event": "request_failed", "exception": f"{BUCKET_ERROR} RequestTimeTooSkewed"}, "kill", "traceback"),
        ({"event": "request_failed", "exception": f"{BUCKET_ERROR} InvalidRange"}, "clock-jump", "traceback"),
        ({"event": "member_halted"}, "kill", "alarm"),
        ({"event": "job_failed", "exception": "Traceback: No space left"}, "disk-full", None),
        ({"event": "job_failed", "exception": "Traceback: KeyError"}, "disk-full", "traceback"),
    ],
)
def test_only_the_fault_explains_an_exit_or_a_traceback(
    record: dict[str, str], fault: str, anomaly: str | None
) -> None:
    finding = check_log_line("eu-2", json.dumps(record), [FaultPeriod(fault, "eu-2", 0)] if fault else [])
    assert (finding and finding.anomaly) == anomaly


def test_traceback_outside_the_json_log_is_a_finding() -> None:
    assert check_log_line("eu-2", "Traceback (most recent call last):", ())


def test_schedule_is_seeded_and_restarts_no_long_lived_member() -> None:
    first, again, other = (list(islice(draw_schedule(seed, list(TARGETS)), 200)) for seed in (1, 1, 2))
    assert first == again != other
    assert {fault.kind for fault in first[: len(TARGETS)]} == set(TARGETS)

    restarted = {fault.member for fault in first if fault.kind in ("kill", "hang", "disk-full", "replace")}
    restarted |= {fault.also_killed for fault in first}
    assert restarted.isdisjoint(LONG_LIVED_MEMBERS)

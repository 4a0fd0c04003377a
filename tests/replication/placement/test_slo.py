"""Tests that each image counts as on time or late once per rule, and for the resulting burn rate."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from consensus.model.names import Digest
from consensus.model.policy import ReplicationPolicy, ReplicationRule
from replication.placement import slo
from replication.placement.slo import BUCKET_MS, SloTracker
from replication.reports import SloReport, SloWindowReport
from tests.support.content import numbered_digest

DIGESTS = [numbered_digest(number) for number in range(12)]

SOON = ReplicationRule(name="soon", repositories=("**",), regions=("eu", "us"), deadline_seconds=1, slo=0.9)
LATER = ReplicationRule(name="later", repositories=("**",), regions=("us",), deadline_seconds=5)
OTHERS = (
    ReplicationRule(name="elsewhere", repositories=("**",), regions=("eu",), deadline_seconds=1),
    ReplicationRule(name="whenever", repositories=("**",), regions=("us",)),
)
POLICY = ReplicationPolicy(rules=(SOON, LATER, *OTHERS))
ALL = tuple(rule.name for rule in POLICY.rules)


def hourly_counts(tracker: SloTracker, now_ms: int) -> dict[str, tuple[int, int]]:
    return {each.rule: (each.hour.images, each.hour.late) for each in tracker.report(now_ms)}


def test_image_is_on_time_when_all_blobs_arrive_by_deadline() -> None:
    tracker = SloTracker(POLICY, "us")
    tracker.record_push(ALL, DIGESTS[:2], 0, 10)
    tracker.record_stored(DIGESTS[0], 500)
    tracker.check_deadlines(1000)
    assert hourly_counts(tracker, 1000) == {"soon": (0, 0), "later": (0, 0)}
    tracker.check_deadlines(1001)
    assert hourly_counts(tracker, 1001) == {"soon": (1, 1), "later": (0, 0)}
    tracker.record_stored(DIGESTS[1], 5000)
    assert hourly_counts(tracker, 5000) == {"soon": (1, 1), "later": (1, 0)}
    tracker.record_push(ALL, (), 5000, 5001)
    assert hourly_counts(tracker, 9999) == {"soon": (2, 1), "later": (2, 0)}


def test_burn_rate_is_late_share_over_error_budget() -> None:
    tracker = SloTracker(ReplicationPolicy(rules=(SOON,)), "us")
    for number in range(20):
        tracker.record_push(["soon"], DIGESTS[:1] if number < 4 else (), 0, 10)
    tracker.check_deadlines(2000)
    late = SloWindowReport(images=20, late=4, burn_rate=2.0)
    assert tracker.report(2000) == (SloReport(rule="soon", deadline_seconds=1, slo=0.9, hour=late, day=late),)
    later = tracker.report(2000 + 13 * BUCKET_MS)[0]
    assert (later.hour, later.day) == (SloWindowReport(images=0, late=0, burn_rate=None), late)
    assert not tracker.report(2000 + 300 * BUCKET_MS)[0].day.images


def test_policy_change_keeps_history_of_unchanged_rules() -> None:
    tracker = SloTracker(POLICY, "us")
    tracker.record_push(ALL, DIGESTS[:1], 0, 10)
    tracker.check_deadlines(1001)
    changed = replace(LATER, deadline_seconds=6)
    tracker.set_policy(ReplicationPolicy(rules=(SOON, changed)))
    assert hourly_counts(tracker, 1001) == {"soon": (1, 1), "later": (0, 0)}
    tracker.record_push(ALL, DIGESTS[1:2], 1001, 1001)
    tracker.set_policy(ReplicationPolicy(rules=(SOON,)))
    tracker.check_deadlines(9000)
    assert hourly_counts(tracker, 9000) == {"soon": (2, 2)}


def test_pending_images_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slo, "MAX_PENDING_IMAGES", 3)
    tracker = SloTracker(POLICY, "us")
    for digest in DIGESTS[:5]:
        tracker.record_push(ALL, [digest], 0, 10)
    assert hourly_counts(tracker, 10) == {"soon": (2, 2), "later": (2, 2)}


STEPS = st.lists(
    st.tuples(st.booleans(), st.lists(st.sampled_from(DIGESTS[:4]), max_size=3), st.integers(0, 3000)), max_size=20
)


@given(STEPS)
def test_each_image_counts_once_per_rule(steps: list[tuple[bool, list[Digest], int]]) -> None:
    tracker, now_ms, pushed = SloTracker(POLICY, "us"), 0, 0
    for is_push, digests, pause_ms in steps:
        if is_push:
            tracker.record_push(ALL, digests, now_ms, now_ms)
            pushed += 1
        else:
            for digest in digests:
                tracker.record_stored(digest, now_ms)
        now_ms += pause_ms
        tracker.check_deadlines(now_ms)
    tracker.check_deadlines(now_ms + 10_000)
    assert {name: images for name, (images, _) in hourly_counts(tracker, now_ms + 10_000).items()} == {
        "soon": pushed,
        "later": pushed,
    }
    assert not tracker._pending
    assert not tracker._images_by_blob

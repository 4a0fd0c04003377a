"""Tests for the order in which the backlog plans fetches, and that it eventually plans all of them."""

from __future__ import annotations

from collections import deque
from dataclasses import replace
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from consensus.model.names import Digest
from replication.placement.backlog import BATCH_SIZE, MAX_BACKOFF_SECONDS, Backlog, PlannedFetch, merge_fetches, plan
from tests.support.content import numbered_digest, typed_digest

pytestmark = pytest.mark.e2e

NOW_MS = 1000
DIGESTS = [numbered_digest(number) for number in range(12)]
TIMES = st.integers(0, 2 * NOW_MS)
FETCHES = st.builds(
    PlannedFetch,
    st.sampled_from(DIGESTS),
    st.just(1),
    st.integers(-2, 2),
    TIMES,
    st.none() | TIMES,
    st.sampled_from(["team/one", "team/other"]),
)


def may_precede(one: PlannedFetch, other: PlannedFetch) -> bool:
    """Return whether `one` may precede `other` in the order that `plan` documents."""
    if one.priority != other.priority:
        return one.priority > other.priority
    in_time = [fetch.due_ms is not None and fetch.due_ms >= NOW_MS for fetch in (one, other)]
    if in_time[0] != in_time[1]:
        return in_time[0]
    if in_time[0]:
        return (one.due_ms or 0) <= (other.due_ms or 0)
    return one.repository != other.repository or one.pushed_ms >= other.pushed_ms


@given(st.lists(FETCHES), st.sets(st.sampled_from(DIGESTS)), st.integers(0, 14), st.data())
def test_plan_lists_missing_blobs_in_documented_order(
    fetches: list[PlannedFetch], present: set[Digest], limit: int, data: st.DataObject
) -> None:
    whole = plan(fetches, present, NOW_MS)
    assert sorted(fetch.digest for fetch in whole) == sorted({fetch.digest for fetch in fetches} - present)
    assert all(may_precede(one, other) for one, other in pairwise(whole))
    assert plan(fetches, present, NOW_MS, limit) == whole[:limit]
    assert plan(data.draw(st.permutations(fetches)), present, NOW_MS) == whole


@given(st.lists(FETCHES, min_size=1))
def test_merge_keeps_most_urgent_values_per_blob(fetches: list[PlannedFetch]) -> None:
    for fetch in merge_fetches(fetches):
        same = [each for each in fetches if each.digest == fetch.digest]
        assert fetch.priority == max(each.priority for each in same)
        assert fetch.due_ms == min((each.due_ms for each in same if each.due_ms is not None), default=None)
        assert fetch.pushed_ms == max(each.pushed_ms for each in same)


def test_recent_pushes_are_planned_before_old_ones() -> None:
    old = [PlannedFetch(digest, 1, pushed_ms=number) for number, digest in enumerate(DIGESTS[:9])]
    late = PlannedFetch(DIGESTS[9], 1, pushed_ms=50, due_ms=60)
    soon = PlannedFetch(DIGESTS[10], 1, pushed_ms=NOW_MS, due_ms=NOW_MS + 5)
    assert plan([*old, late, soon], (), NOW_MS) == [soon, late, *reversed(old)]


def test_large_repository_does_not_starve_small_one() -> None:
    """This holds even if all the blobs of the large repository are newer."""
    large = [
        PlannedFetch(digest, 10, pushed_ms=500 - number, repository="large")
        for number, digest in enumerate(DIGESTS[:8])
    ]
    small = [
        PlannedFetch(digest, 20, pushed_ms=50 - number, repository="small") for number, digest in enumerate(DIGESTS[8:])
    ]
    planned = plan([*small, *large], (), NOW_MS)
    assert [fetch.repository for fetch in planned] == [
        *("large", "small", "large"),
        *("large", "small", "large"),
        *("large", "small", "large"),
        *("large", "small", "large"),
    ]


@given(st.lists(st.lists(FETCHES, max_size=5), max_size=8), st.data())
def test_every_blob_is_eventually_fetched_exactly_once(pushes: list[list[PlannedFetch]], data: st.DataObject) -> None:
    """Some fetches fail at first, and some take a long time."""
    backlog, now, in_flight = Backlog(), 0.0, set[Digest]()
    fetched: list[Digest] = []
    for pushed in [*pushes, [], []]:
        is_draining = now >= MAX_BACKOFF_SECONDS * len(pushes)
        backlog.add((fetch for fetch in pushed if fetch.digest not in fetched), now)
        batch = [fetch.digest for fetch in backlog.next(now, NOW_MS)]
        assert not in_flight & {*batch}
        in_flight |= {*batch}
        for digest in sorted(in_flight):
            if is_draining or data.draw(st.booleans()):
                stored = is_draining or data.draw(st.booleans())
                backlog.on_finished(digest, stored=stored, now=now)
                in_flight.discard(digest)
                fetched += [digest] * stored
        now += MAX_BACKOFF_SECONDS
    assert sorted(fetched) == sorted({fetch.digest for pushed in pushes for fetch in pushed})
    assert len(backlog) == 0


def test_failing_blob_backs_off_without_blocking_others() -> None:
    backlog, now, tries = Backlog(), 0.0, list[float]()
    broken, *available = (PlannedFetch(digest, 1, pushed_ms=99 - number) for number, digest in enumerate(DIGESTS))
    backlog.add([broken, *available], now)
    while len(tries) < 10:
        for fetch in backlog.next(now, NOW_MS):
            backlog.on_finished(fetch.digest, stored=fetch != broken, now=now)
            if fetch == broken:
                tries.append(now)
        now += 0.5
    assert [later - sooner for sooner, later in pairwise(tries)] == [1, 2, 4, 8, 16, 32, 60, 60, 60]
    assert len(backlog) == 1
    assert (backlog.age_seconds(now), backlog.fetched_bytes) == (now, len(available))


def test_retain_drops_obsolete_prefetches() -> None:
    backlog = Backlog(capacity=10)
    rule, both, *expected = (PlannedFetch(digest, 5, priority=-1000, pushed_ms=9) for digest in DIGESTS[:6])
    backlog.add([rule := replace(rule, priority=-100), both, *expected, replace(both, priority=0)], 0.0)
    backlog.retain(-1000, expected)
    assert len(backlog) == 6
    backlog.retain(-1000, expected[:1])
    assert (len(backlog), backlog.free_capacity) == (3, 7)
    assert {fetch.digest for fetch in backlog.next(0.0, NOW_MS)} == {rule.digest, both.digest, expected[0].digest}
    backlog.retain(-1000, [])
    assert len(backlog) == 3  # A fetch in progress is kept.
    backlog.on_finished(expected[0].digest, stored=False, now=1.0)
    backlog.retain(-1000, [])
    assert len(backlog) == 2


def make_fetches(count: int, *, pushed_ms: int, priority: int = 0) -> list[PlannedFetch]:
    """Return `count` planned fetches, newest first."""
    digests = [typed_digest(b"%d %d" % (pushed_ms, at)) for at in range(count)]
    return [PlannedFetch(digest, 1, priority, pushed_ms - at) for at, digest in enumerate(digests)]


@pytest.mark.parametrize("count", [64, 300])
def test_unavailable_blobs_do_not_starve_others(count: int) -> None:
    """There are many unavailable blobs. They have a higher priority, and each attempt takes a second."""
    backlog, now = Backlog(capacity=1024), 0.0
    unavailable, available = make_fetches(count, pushed_ms=900, priority=1), make_fetches(500, pushed_ms=500)
    backlog.add([*unavailable, *available], now)
    while len(backlog) > count:
        for fetch in backlog.next(now, NOW_MS):
            now += fetch.priority
            backlog.on_finished(fetch.digest, stored=not fetch.priority, now=now)
        now += 0.1
        assert now < 600, "the available blobs were not fetched in time"
    assert backlog.free_capacity == 1024
    assert {fetch.digest for _ in range(10) for fetch in backlog.next(now + 60, NOW_MS)} == {
        fetch.digest for fetch in unavailable
    }


def test_skipped_blobs_keep_their_priority() -> None:
    """A node that has just started needs a few round trips before it knows of any reachable peer."""
    backlog = Backlog()
    urgent, available = make_fetches(200, pushed_ms=900, priority=1), make_fetches(500, pushed_ms=500)
    backlog.add([*available, *urgent], 0.0)
    for now in (0.0, 0.1, 0.2):
        for fetch in backlog.next(now, NOW_MS):
            backlog.on_finished(fetch.digest, stored=False, now=now, tried=False)
    assert backlog.next(5.0, NOW_MS) == urgent[:BATCH_SIZE]


def test_unreachable_region_does_not_starve_other_blobs() -> None:
    """The region's blobs have a higher priority and exceed the backlog's capacity. They are retried at the end."""
    backlog, now, steps = Backlog(capacity=2048), 0.0, 0
    unreachable, available = make_fetches(4096, pushed_ms=900, priority=1), make_fetches(1000, pushed_ms=500)
    remaining, fetched = deque([*unreachable, *available]), set[Digest]()
    while not fetched >= {fetch.digest for fetch in available}:
        backlog.add([remaining.popleft() for _ in range(min(backlog.backfill_capacity, len(remaining)))], now)
        for fetch in backlog.next(now, NOW_MS):
            backlog.on_finished(fetch.digest, stored=not fetch.priority, now=now, tried=not fetch.priority)
            fetched |= {fetch.digest} if not fetch.priority else set()
        now, steps = now + 0.3, steps + 1
        assert steps < 1000
    assert {fetch.digest for fetch in backlog.next(now + 60, NOW_MS)} <= {fetch.digest for fetch in unreachable}


def test_fetches_in_progress_count_towards_repository_share() -> None:
    backlog = Backlog()
    large = [
        PlannedFetch(digest, 1000, pushed_ms=900 + at, repository="large") for at, digest in enumerate(DIGESTS[:2])
    ]
    small = [PlannedFetch(digest, 10, pushed_ms=at, repository="small") for at, digest in enumerate(DIGESTS[2:6])]
    backlog.add(large[:1], 0.0)
    assert backlog.next(0.0, NOW_MS) == large[:1]
    backlog.add([*small, *large[1:]], 0.0)
    assert backlog.next(0.0, NOW_MS) == [*reversed(small), large[1]]


def test_full_backlog_drops_least_urgent_and_requests_rescan() -> None:
    backlog = Backlog(capacity=10)
    backlog.add((PlannedFetch(digest, 5) for digest in DIGESTS[:8]), 0.0)
    assert (backlog.free_capacity, backlog.backfill_capacity, len(backlog), backlog.size_bytes) == (2, 0, 8, 40)
    backlog.add(make_fetches(4, pushed_ms=9), 0.0)
    assert (backlog.free_capacity, len(backlog), backlog.complete, backlog.take_rescan_request()) == (
        0,
        10,
        False,
        False,
    )
    urgent = make_fetches(3, pushed_ms=5, priority=7)
    backlog.add(urgent, 0.0)
    batch = backlog.next(0.0, NOW_MS)
    assert batch[:7] == [*urgent, *make_fetches(4, pushed_ms=9)]
    assert backlog.next(0.0, NOW_MS) == []
    for fetch in batch[:6]:
        assert not backlog.take_rescan_request()
        backlog.on_finished(fetch.digest, stored=True, now=1.0)
    # The rescan is requested only once.
    assert [backlog.take_rescan_request(), backlog.take_rescan_request(), backlog.complete] == [True, False, True]


def test_failed_fetches_are_dropped_first_and_rescanned_later() -> None:
    backlog, unavailable = Backlog(capacity=8), make_fetches(8, pushed_ms=900, priority=1)
    backlog.add(unavailable, 0.0)
    for fetch in backlog.next(0.0, NOW_MS):
        backlog.on_finished(fetch.digest, stored=False, now=0.0)
    assert (backlog.free_capacity, backlog.backfill_capacity) == (8, 4)
    backlog.add(available := make_fetches(4, pushed_ms=9), 0.0)
    assert backlog.next(0.0, NOW_MS) == available
    for fetch in available:
        backlog.on_finished(fetch.digest, stored=True, now=0.0)
    assert (len(backlog), backlog.take_rescan_request(), backlog.complete) == (4, True, True)


def test_full_backlog_drops_the_fetches_of_the_largest_project() -> None:
    backlog = Backlog(capacity=4)
    backlog.add([PlannedFetch(DIGESTS[0], 1, pushed_ms=1, repository="quiet/app")], now=0)
    backlog.add([PlannedFetch(digest, 1, pushed_ms=2, repository="flood/app") for digest in DIGESTS[1:]], now=0)
    assert DIGESTS[0] in [fetch.digest for fetch in backlog.next(0, NOW_MS)]


@pytest.mark.parametrize(("size_bytes", "expected"), [(1, 512), (10, 199), (1000, BATCH_SIZE)])
def test_more_blobs_are_planned_at_once_if_they_are_small(size_bytes: int, expected: int) -> None:
    backlog = Backlog()
    backlog.add([PlannedFetch(Digest.parse(f"sha256:{number:064x}"), size_bytes) for number in range(600)], 0.0)
    assert len(backlog.next(0.0, NOW_MS, min_bytes=2000)) == expected

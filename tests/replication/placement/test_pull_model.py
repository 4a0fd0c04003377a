"""Tests for the model that learns from a region's pulls which images are worth prefetching."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from consensus.model.names import Digest
from replication.placement import pull_model
from replication.placement.pull_model import (
    HISTORY_LENGTH,
    PullModel,
    PullPrediction,
    PushRecord,
    TagPattern,
    predict,
    tag_pattern_of,
)
from tests.support.content import typed_digest

MINUTE, HOUR = 60_000, 3_600_000
RELEASES = tag_pattern_of("team/app", "v1.0.0")


def digest(value: object) -> Digest:
    return typed_digest(str(value).encode())


def push(model: PullModel, number: int, at_ms: int, pattern: TagPattern = RELEASES) -> None:
    model.record_push(pattern, digest(number), digest(("config", number)), at_ms)


def due(model: PullModel, now_ms: int) -> list[str]:
    """Return the digests that are due for prefetch, and mark them as done."""
    prefetches = model.due(now_ms)
    assert model.due(now_ms) == prefetches, "a prefetch must stay due until it is started"
    for each in prefetches:
        model.mark_started(each)
        model.mark_done(each)
    assert not model.due(now_ms)
    return [each.digest for each in prefetches]


def pull(model: PullModel, number: int, at_ms: int) -> None:
    model.record_read("team/app", digest(("config", number)), at_ms)


@pytest.mark.parametrize(
    ("one", "other", "same"),
    [
        ("v1.4.0", "v1.12.3", True),
        ("main", "main", True),
        ("main-3f9a2c1b", "main-0c55e1f", True),
        ("pr-117", "v117", False),
        ("v1.4.0", "v1.4.0-rc1", False),
        ("latest", "stable", False),
    ],
)
def test_tag_pattern_ignores_numbers_and_commit_hashes(one: str, other: str, same: bool) -> None:
    assert (tag_pattern_of("team/app", one) == tag_pattern_of("team/app", other)) is same
    assert tag_pattern_of("team/app", one) != tag_pattern_of("team/other", one)
    assert tag_pattern_of("team/app", one, "linux/amd64") != tag_pattern_of("team/app", one, "linux/arm64")


def test_promptly_pulled_pattern_is_prefetched_immediately() -> None:
    model = PullModel()
    push(model, 1, 0)
    assert not model.due(HOUR)
    pull(model, 1, 4 * MINUTE)
    pull(model, 1, 50 * MINUTE)
    push(model, 2, HOUR)
    assert due(model, HOUR) == [str(digest(2))]
    assert (model.useful, model.wasted) == (0, 0)
    pull(model, 2, HOUR + MINUTE)
    assert (model.useful, model.wasted) == (1, 0)
    assert model.prediction(RELEASES) == PullPrediction(pushes=1, pulled=1, median_delay_ms=4 * MINUTE, wait_ms=0)


def test_nightly_pull_prefetches_only_last_build_of_day() -> None:
    model, number = PullModel(), 0
    for day in range(4):
        for hour in (9, 11, 14, 17):
            number += 1
            push(model, number, (24 * day + hour) * HOUR)
        assert due(model, (24 * day + 25) * HOUR) == ([str(digest(number))] if day else [])
        pull(model, number, (24 * day + 26) * HOUR)
    assert model.prediction(RELEASES).wait_ms == 3 * HOUR


def test_prefetch_stops_when_pulls_stop() -> None:
    model = PullModel()
    for number in range(10):
        push(model, number, number * HOUR)
        pull(model, number, number * HOUR + MINUTE)
    wasted = 0
    for number in range(10, 40):
        push(model, number, number * HOUR)
        wasted += len(due(model, (number + 1) * HOUR - 1))
    assert 1 <= wasted == model.wasted <= HISTORY_LENGTH


def test_image_pulled_before_due_is_not_prefetched() -> None:
    model = PullModel()
    push(model, 1, 0)
    pull(model, 1, MINUTE)
    push(model, 2, HOUR)
    pull(model, 2, HOUR)
    assert not due(model, 2 * HOUR)


def test_unpulled_patterns_do_not_evict_pulled_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pull_model, "MAX_PATTERNS", 8)
    model = PullModel()
    for number in range(4):
        push(model, number, number * MINUTE)
        pull(model, number, number * MINUTE + 1)
    for number in range(100, 200):
        push(model, number, HOUR, tag_pattern_of(f"builds/{number}", "latest"))
    assert len(model) == 8
    assert model.prediction(RELEASES).pulled == 3
    assert len(encoded := model.encode()) < 10_000, len(encoded)


HISTORIES = st.lists(
    st.builds(PushRecord, st.just("d"), st.just("w"), st.just(0), st.none() | st.integers(0, 20), st.integers(0, 20)),
    max_size=HISTORY_LENGTH,
)


@given(HISTORIES)
def test_prediction_chooses_delay_with_best_net_benefit(history: list[PushRecord]) -> None:
    def outcomes(wait: int) -> tuple[int, int]:
        prefetched = [push for push in history if push.replaced_after_ms is not None and push.replaced_after_ms > wait]
        return sum(push.pulled_after_ms is not None and push.pulled_after_ms > wait for push in prefetched), sum(
            push.pulled_after_ms is None for push in prefetched
        )

    prediction = predict(history)
    useful, wasted = outcomes(prediction.wait_ms or 0)
    assert prediction.wait_ms is None or useful > wasted
    gains = [each[0] - each[1] for each in map(outcomes, range(21))]
    assert (max(gains) > 0) == (prediction.wait_ms is not None)
    if prediction.wait_ms is not None:
        assert gains.index(max(gains)) == prediction.wait_ms
    assert (
        prediction.pulled
        == sum(push.pulled_after_ms is not None for push in history)
        <= prediction.pushes
        == len(history)
    )


EVENTS = st.lists(st.tuples(st.sampled_from(["push", "pull", "due"]), st.integers(0, 5), st.integers(0, 3)))


@given(EVENTS, EVENTS)
def test_decoded_model_behaves_like_original(
    before: list[tuple[str, int, int]], after: list[tuple[str, int, int]]
) -> None:
    def play(model: PullModel, events: list[tuple[str, int, int]], start: int) -> list[object]:
        prefetched: list[object] = []
        for at, (value, number, tag) in enumerate(events, start):
            if value == "push":
                push(model, number, at, tag_pattern_of("team/app", "abcd"[tag]))
            elif value == "pull":
                pull(model, number, at)
            else:
                prefetched += due(model, at)
        return prefetched

    model = PullModel()
    play(model, before, 0)
    restored = PullModel.decode(model.encode())
    assert restored.encode() == model.encode()
    assert play(restored, after, len(before)) == play(model, after, len(before))
    assert restored.encode() == model.encode()


@pytest.mark.parametrize("invalid", [b"", b"\x90", b"nonsense", b"\x92\x01\x02"])
def test_decode_rejects_invalid_data(invalid: bytes) -> None:
    with pytest.raises(ValueError, match="invalid pull model"):
        PullModel.decode(invalid)


def test_patterns_of_one_project_do_not_evict_those_of_another(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pull_model, "MAX_PATTERNS", 4)
    model = PullModel()
    push(model, 0, 0)
    for number in range(1, 20):
        push(model, number, number, tag_pattern_of(f"flood/app{number}", "v1"))
    assert (model.patterns_of("team/app"), len(model)) == ([RELEASES], 4)

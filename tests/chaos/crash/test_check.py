"""Tests that the crash checker finds every kind of violation and accepts every allowed outcome."""

import math

import pytest

from chaos.crash.check import find_violations, reset_history
from chaos.crash.observe import Observations, ObservedRead
from chaos.harness.history import PendingUpload, RegisterKey, Swap, Write, WriteHistory, lost_updates, possible_values

pytestmark = pytest.mark.e2e

TAG = RegisterKey("tag", "library/one", "latest")
A, B, C = (f"sha256:{letter * 64}" for letter in "abc")
BLOB = RegisterKey("blob", "library/one", A)


def _present(digest: str, *references: RegisterKey) -> ObservedRead:
    return ObservedRead(200, 200, digest, digest, references)


_ABSENT = ObservedRead(404, 404)


@pytest.mark.parametrize(
    ("writes", "allowed"),
    [
        ([], {None}),
        ([Write(A, 1, 2)], {A}),
        ([Write(A, 1)], {None, A}),
        ([Write(A, 1, 2), Write(B, 3, 4)], {B}),
        ([Write(A, 1, 3), Write(B, 2, 4)], {A, B}),  # The writes are concurrent, so either may be last.
        ([Write(A, 1), Write(B, 2, 3)], {A, B}),  # A is in doubt, so it may take effect after B.
        ([Write(A, 1, 2), Write(B, 3)], {A, B}),
        ([Write(A, 1, 2), Write(None, 3, 4)], {None}),
        ([Write(A, 1, 2), Write(B, 3, 4), Write(C, 5)], {B, C}),
        ([Write(A, 1, 2), Write(B, 11, 12)], {A}),  # B started after the read had ended.
    ],
)
def test_possible_values_follow_write_order(writes: list[Write], allowed: set[str | None]) -> None:
    assert possible_values(writes, 9, 10) == allowed


def test_read_concurrent_with_write_allows_either_value() -> None:
    assert possible_values([Write(A, 1, 2), Write(B, 3, 6)], 5, 7) == {A, B}


def test_two_swaps_from_same_value_are_lost_update() -> None:
    valid = [Swap(TAG, None, A), Swap(TAG, A, B)]
    assert lost_updates(valid) == []
    assert len(lost_updates([*valid, Swap(TAG, A, C)])) == 1
    assert len(lost_updates([*valid, Swap(TAG, None, C)])) == 1


def _history(*writes: tuple[RegisterKey, Write]) -> WriteHistory:
    history = WriteHistory()
    for key, write in writes:
        history.writes[key].append(write)
        history.touched.add(key)
    return history


def _kinds(history: WriteHistory, observations: Observations) -> list[str]:
    return [violation.kind for violation in find_violations(history, observations)]


def _observations(reads: dict[RegisterKey, ObservedRead]) -> Observations:
    tags = tuple(sorted(key.name for key, read in reads.items() if key.kind == "tag" and read.status == 200))
    return Observations(reads=reads, repositories=(TAG.repository,), tags={TAG.repository: tags})


def test_correct_recovery_has_no_violations() -> None:
    history = _history((TAG, Write(A, 1, 2)), (BLOB, Write(A, 1, 2)))
    assert _kinds(history, _observations({TAG: _present(A, BLOB), BLOB: _present(A)})) == []


def test_missing_or_reverted_write_is_reported_as_lost() -> None:
    history = _history((BLOB, Write(A, 1, 2)), (TAG, Write(A, 1, 2)), (TAG, Write(B, 3, 4)))
    assert _kinds(history, _observations({BLOB: _ABSENT})) == ["lost"]
    assert _kinds(history, _observations({TAG: _present(A)})) == ["lost"]


def test_deleted_or_unwritten_object_is_reported_as_phantom() -> None:
    history = _history((BLOB, Write(A, 1, 2)), (BLOB, Write(None, 3, 4)))
    assert _kinds(history, _observations({BLOB: _present(A)})) == ["phantom"]
    assert _kinds(history, _observations({TAG: _present(C)})) == ["phantom"]


@pytest.mark.parametrize(
    "read", [ObservedRead(200, 200, B, A), ObservedRead(200, 200, B, B), ObservedRead(200, 200, A, B)]
)
def test_digest_mismatch_is_reported_as_corrupt(read: ObservedRead) -> None:
    assert _kinds(_history((BLOB, Write(A, 1, 2))), _observations({BLOB: read})) == ["corrupt"]


def test_inconsistent_reads_are_reported_as_partially_visible() -> None:
    blob, tag = (BLOB, Write(A, 1)), (TAG, Write(A, 1))
    assert _kinds(_history(blob, tag), _observations({TAG: _present(A, BLOB), BLOB: _ABSENT})) == ["partially-visible"]
    assert _kinds(_history(blob), _observations({BLOB: ObservedRead(404, 200)})) == ["partially-visible"]
    unlisted = Observations(reads={TAG: _present(A)}, tags={TAG.repository: ()})
    assert _kinds(_history(tag), unlisted) == ["partially-visible"]
    unordered = Observations(tags={TAG.repository: ("b", "a")})
    assert _kinds(WriteHistory(), unordered) == ["partially-visible"]


def test_server_errors_and_failed_uploads_are_reported() -> None:
    history = _history((BLOB, Write(A, 1)))
    assert _kinds(history, _observations({BLOB: ObservedRead(500, 500)})) == ["unexpected-response"]
    upload = PendingUpload("library/one", "/v2/x", A, b"")
    for outcome, kinds in (("resumed", []), ("gone", []), ("GET /v2/x: 500", ["upload"])):
        assert _kinds(history, Observations(uploads=[(upload, outcome)])) == kinds


def test_reset_history_resolves_writes_in_doubt() -> None:
    history = _history((TAG, Write(A, 1)), (TAG, Write(B, 2)))
    reset_history(history, _observations({TAG: _present(A)}))
    assert possible_values(history.writes[TAG], math.inf) == {A}
    assert history.touched == set()
    assert _kinds(history, _observations({TAG: _present(B)})) == ["lost"]

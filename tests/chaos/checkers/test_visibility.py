"""Tests that the visibility check names each anomaly correctly and reports no false positives."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chaos.checkers.operations import Operation
from chaos.checkers.search import Verdict
from chaos.checkers.suite import linearizability_verdicts, operations_by_tag
from chaos.checkers.visibility import check_visibility
from tests.support.histories import delete, digest, get, put, valid_history, with_altered_response
from tests.support.seeds import examples

pytestmark = pytest.mark.e2e


@pytest.mark.parametrize(
    ("anomaly", "history"),
    [
        ("stale-read", [put(1, 0, 1, 1), put(2, 2, 3, 2), get(3, 4, 5, 1, region="us")]),
        ("stale-read", [put(1, 0, 1, 1), put(2, 2, 9, 2), get(3, 3, 4, 2), get(4, 5, 6, 1)]),
        ("stale-read", [put(1, 0, None, 1), get(2, 1, 2, 1), put(3, 3, 4, 3), get(4, 5, 6, 1)]),
        ("resurrection", [put(1, 0, 1, 1), delete(2, 2, 3), get(3, 4, 5, 1)]),
        ("resurrection", [put(1, 0, 1, 1), delete(2, 2, 3, kind="manifest", name=digest(1)), get(3, 4, 5, 1)]),
        ("lost-write", [put(1, 0, 1, 1), get(2, 2, 3, None)]),
        ("lost-write", [put(1, 0, 1, 1), delete(2, 2, 3, status=404)]),
        ("unwritten-value", [get(1, 0, 1, 1)]),
        (
            "unwritten-value",
            [put(1, 0, 1, 1), put(2, 2, 3, 2, if_absent=True, status=412, response_digest=digest(1)), get(3, 4, 5, 2)],
        ),
        ("unwritten-value", [get(1, 0, 1, 1), put(2, 2, 3, 1)]),
    ],
)
def test_anomaly_is_classified_with_few_operations(anomaly: str, history: list[Operation]) -> None:
    (finding,) = check_visibility("tag app:a", history)
    assert finding.anomaly == anomaly
    assert len(finding.operations) <= 5


@pytest.mark.parametrize(
    "history",
    [
        [put(1, 0, 5, 1), get(2, 1, 2, 1), get(3, 3, 4, 1)],
        [put(1, 0, None, 1), put(2, 1, 2, 2), get(3, 3, 4, 1)],
        [put(1, 0, 1, 1), delete(2, 0, None), get(3, 2, 3, None)],
        [put(1, 0, 1, 1), put(2, 2, 3, 2), delete(3, 4, 5, kind="manifest", name=digest(1)), get(4, 6, 7, 2)],
        [put(1, 0, 1, 1), put(2, 2, 3, 2), get(3, 4, 5, 1, stale=3)],
    ],
)
def test_valid_history_has_no_findings(history: list[Operation]) -> None:
    assert check_visibility("tag app:a", history) == []


@given(st.integers(0, 2**32), st.integers(5, 40))
@settings(max_examples=examples(200))
def test_every_finding_is_confirmed_by_linearizability_checker(seed: int, count: int) -> None:
    rng = Random(seed)
    history = with_altered_response(rng, valid_history(rng, count=count))
    verdicts = linearizability_verdicts(history)
    for (repository, name), operations in operations_by_tag(history).items():
        subject = f"tag {repository}:{name}"
        if check_visibility(subject, operations):
            assert verdicts[subject] is Verdict.INVALID

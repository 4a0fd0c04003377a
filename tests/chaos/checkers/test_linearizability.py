"""Tests the linearizability checker on tags and tag lists, and compares its verdicts with Porcupine's."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from chaos.checkers.operations import History, Operation
from chaos.checkers.search import Verdict
from chaos.checkers.suite import check_history, linearizability_verdicts
from tests.chaos.conftest import PorcupineCheck
from tests.support.histories import delete, digest, get, page, put, valid_history, with_altered_response
from tests.support.seeds import examples

TAG, LIST = "tag app:a", "list of app"
VALID_TAG_HISTORIES: dict[str, list[Operation]] = {
    "empty repository": [get(1, 0, 1, None)],
    "read after put": [put(1, 0, 1, 1), get(2, 2, 3, 1)],
    "either concurrent put may win": [put(1, 0, 5, 1), put(2, 0, 5, 2), get(3, 6, 7, 1)],
    "read concurrent with put": [put(1, 0, 1, 1), put(2, 2, 9, 2), get(3, 3, 4, 2), get(4, 5, 6, 2)],
    "indeterminate put takes effect late": [put(1, 0, None, 1), put(2, 1, 2, 2), get(3, 3, 4, 2), get(4, 5, 6, 1)],
    "indeterminate put never takes effect": [put(1, 0, None, 1), get(2, 1, 2, None), delete(3, 3, 4, status=404)],
    "delete observes indeterminate put": [put(1, 0, None, 1), delete(2, 1, 2), get(3, 3, 4, None)],
    "compare-and-swap succeeds": [put(1, 0, 1, 1), put(2, 2, 3, 2, if_match=digest(1)), get(3, 4, 5, 2)],
    "concurrent compare-and-swap fails": [
        put(1, 0, 1, 1),
        put(2, 2, 4, 2, if_match=digest(1)),
        put(3, 2, 4, 3, if_match=digest(1), status=412, response_digest=digest(2)),
    ],
    "chain of indeterminate compare-and-swaps": [
        put(1, 0, 1, 1),
        put(2, 2, None, 2, if_match=digest(1)),
        put(3, 3, None, 3, if_match=digest(2)),
        get(4, 9, 10, 3),
    ],
    "indeterminate delete between two creates": [
        put(1, 0, 1, 1, if_absent=True),
        delete(2, 2, None),
        put(3, 3, 4, 3, if_absent=True),
    ],
    "manifest delete removes tag of indeterminate put": [
        put(1, 0, 1, 1),
        put(2, 2, None, 2),
        delete(3, 3, 4, kind="manifest", name=digest(2)),
        get(4, 5, 6, None),
    ],
    "manifest delete keeps tag moved by indeterminate put": [
        put(1, 0, 1, 1),
        put(2, 2, None, 2, if_match=digest(1)),
        delete(3, 3, 4, kind="manifest", name=digest(1)),
        get(4, 5, 6, 2),
    ],
    "manifest delete keeps moved tag": [
        put(1, 0, 1, 1),
        put(2, 2, 3, 2),
        delete(3, 4, 5, kind="manifest", name=digest(1)),
        get(4, 6, 7, 2),
    ],
    "stale read within reported staleness": [put(1, 0, 1, 1), put(2, 2, 3, 2), get(3, 5, 6, 1, stale=2.5)],
}
INVALID_TAG_HISTORIES: dict[str, list[Operation]] = {
    "unreported stale read": [put(1, 0, 1, 1), put(2, 2, 3, 2), get(3, 4, 5, 1)],
    "stale read older than reported": [put(1, 0, 1, 1), put(2, 2, 3, 2), get(3, 5, 6, 1, stale=1.5)],
    "reads go backwards": [put(1, 0, 1, 1), put(2, 2, 9, 2), get(3, 3, 4, 2), get(4, 5, 6, 1)],
    "reads alternate between two puts": [
        put(1, 0, 9, 1),
        put(2, 0, 9, 2),
        get(3, 1, 2, 1),
        get(4, 3, 4, 2),
        get(5, 5, 6, 1),
    ],
    "lost put": [put(1, 0, 1, 1), get(2, 2, 3, None)],
    "deleted tag reappears": [put(1, 0, 1, 1), delete(2, 2, 3), get(3, 4, 5, 1)],
    "deleted twice": [put(1, 0, 1, 1), delete(2, 2, 3), delete(3, 4, 5)],
    "two compare-and-swaps from same value succeed": [
        put(1, 0, 1, 1),
        put(2, 2, 9, 2, if_match=digest(1)),
        put(3, 2, 9, 3, if_match=digest(1)),
    ],
    "conflict reports expected value": [
        put(1, 0, 1, 1),
        put(2, 2, 3, 2, if_match=digest(1), status=412, response_digest=digest(1)),
    ],
    "conflict reports overwritten value": [
        put(1, 0, 1, 1),
        put(2, 2, 3, 2),
        put(3, 4, 5, 3, if_absent=True, status=412, response_digest=digest(1)),
    ],
    "created twice": [put(1, 0, 1, 1, if_absent=True), put(2, 2, 3, 2, if_absent=True)],
    "indeterminate put takes effect twice": [
        put(1, 0, None, 1),
        get(2, 1, 2, 1),
        put(3, 3, 4, 3),
        get(4, 5, 6, 1),
    ],
    "tag outlives its manifest": [
        put(1, 0, 1, 1),
        delete(2, 2, 3, kind="manifest", name=digest(1)),
        get(3, 4, 5, 1),
    ],
}
VALID_LIST_HISTORIES: dict[str, list[Operation]] = {
    "empty repository": [page(1, 0, 1, ""), page(2, 2, 3, "", status=404)],
    "all tags listed": [put(1, 0, 1, 1), put(2, 0, 1, 2, name="b"), page(3, 2, 3, "ab")],
    "each page is a separate read": [
        *(put(number, 0, 1, number, name=name) for number, name in enumerate("abc")),
        page(4, 2, 3, "ab", limit=2, has_more=True),
        delete(5, 4, 5),
        page(6, 6, 7, "c", after="b", limit=2),
    ],
    "indeterminate put appears": [put(1, 0, None, 1), page(2, 1, 2, ""), page(3, 3, 4, "a"), page(4, 5, 6, "a")],
    "concurrent overwrite and delete": [
        put(1, 0, 1, 1),
        put(2, 2, 9, 2),
        delete(3, 2, 9),
        page(4, 3, 4, ""),
        page(5, 10, 11, "a"),
    ],
    "manifest delete removes tag": [
        put(1, 0, 1, 1),
        delete(2, 2, 3, kind="manifest", name=digest(1)),
        page(3, 4, 5, ""),
    ],
}
INVALID_LIST_HISTORIES: dict[str, list[Operation]] = {
    "tag is missing": [put(1, 0, 1, 1), put(2, 0, 1, 2, name="b"), page(3, 2, 3, "a")],
    "deleted tag reappears": [put(1, 0, 1, 1), delete(2, 2, 3), page(3, 4, 5, "a")],
    "list omits tag that was already read": [put(1, 0, None, 1), get(2, 1, 2, 1), page(3, 3, 4, "")],
    "lists disagree on order of puts": [
        put(1, 0, 9, 1),
        put(2, 0, 9, 2, name="b"),
        page(3, 1, 2, "a"),
        page(4, 1, 2, "b"),
    ],
    "page skips tag": [
        *(put(number, 0, 1, number, name=name) for number, name in enumerate("abc")),
        page(4, 2, 3, "ac", limit=2, has_more=True),
    ],
    "indeterminate put takes effect twice": [
        put(1, 0, None, 1),
        page(2, 1, 2, "a"),
        delete(3, 3, 4),
        page(4, 5, 6, "a"),
    ],
}


@pytest.mark.parametrize("name", VALID_TAG_HISTORIES)
@pytest.mark.e2e
def test_valid_tag_history_is_accepted(name: str) -> None:
    assert linearizability_verdicts(VALID_TAG_HISTORIES[name])[TAG] is Verdict.VALID
    assert check_history(VALID_TAG_HISTORIES[name]) == []


@pytest.mark.parametrize("name", INVALID_TAG_HISTORIES)
@pytest.mark.e2e
def test_invalid_tag_history_is_reported(name: str) -> None:
    assert linearizability_verdicts(INVALID_TAG_HISTORIES[name])[TAG] is Verdict.INVALID
    (finding,) = (each for each in check_history(INVALID_TAG_HISTORIES[name]) if each.subject == TAG)
    assert 1 <= len(finding.operations) <= len(INVALID_TAG_HISTORIES[name])


@pytest.mark.parametrize("name", VALID_LIST_HISTORIES)
@pytest.mark.e2e
def test_valid_list_history_is_accepted(name: str) -> None:
    assert linearizability_verdicts(VALID_LIST_HISTORIES[name])[LIST] is Verdict.VALID
    assert check_history(VALID_LIST_HISTORIES[name]) == []


@pytest.mark.parametrize("name", INVALID_LIST_HISTORIES)
@pytest.mark.e2e
def test_invalid_list_history_is_reported(name: str) -> None:
    assert linearizability_verdicts(INVALID_LIST_HISTORIES[name])[LIST] is Verdict.INVALID
    (finding,) = check_history(INVALID_LIST_HISTORIES[name])
    assert (finding.anomaly, finding.subject) == ("non-linearizable", LIST)


@pytest.mark.e2e
def test_undecided_search_is_reported_as_finding() -> None:
    history = [put(number, 0, 100, number) for number in range(12)]
    history += [get(20 + number, 101 + 2 * number, 102 + 2 * number, number % 2) for number in range(3)]
    (finding,) = check_history(history, max_configurations=50)
    assert finding.anomaly in {"undecided", "stale-read"}
    assert linearizability_verdicts(history, max_configurations=50)[TAG] is Verdict.UNDECIDED
    assert linearizability_verdicts(history)[TAG] is Verdict.INVALID


@pytest.mark.e2e
def test_counterexample_contains_only_conflicting_operations() -> None:
    history = list(valid_history(Random(5), count=150, indeterminate_probability=0.05, tags=("a",)))
    end = max(each.end or 0 for each in history)
    bad = [put(1000, end + 1, end + 2, 1000), put(1001, end + 3, end + 4, 1001, if_match=digest(1000))]
    bad.append(put(1002, end + 5, end + 6, 1002, if_match=digest(1000)))
    (finding,) = check_history([*history, *bad])
    assert finding.anomaly == "non-linearizable"
    assert {each.number for each in finding.operations} <= {1000, 1001, 1002}


@pytest.mark.e2e
@given(st.integers(0, 2**32), st.integers(1, 60), st.floats(0, 0.5))
@settings(max_examples=examples(200))
def test_generated_valid_histories_are_accepted(seed: int, count: int, indeterminate_probability: float) -> None:
    assert (
        check_history(
            valid_history(
                Random(seed), count=count, indeterminate_probability=indeterminate_probability, stale_probability=0.1
            )
        )
        == []
    )


@given(st.integers(0, 2**32))
@settings(max_examples=examples(5))
def test_long_histories_are_decided(seed: int) -> None:
    history = valid_history(Random(seed), count=3000, clients=10, indeterminate_probability=0.03)
    assert check_history(history) == []


def _disagreements(
    histories: Sequence[History], porcupine_verdicts: Sequence[dict[str, str]]
) -> list[tuple[History, str]]:
    verdict_names = {Verdict.VALID: "valid", Verdict.INVALID: "invalid"}
    disagreements = []
    for history, verdicts in zip(histories, porcupine_verdicts, strict=True):
        ours = {
            subject: verdict_names.get(verdict, "undecided")
            for subject, verdict in linearizability_verdicts(history).items()
        }
        # Porcupine omits a tag if none of its operations received a response.
        differing = {subject for subject in ours if ours[subject] != verdicts.get(subject, "valid")} | (
            verdicts.keys() - ours
        )
        disagreements += [(history, subject) for subject in differing]
    return disagreements


def test_porcupine_agrees_on_handwritten_histories(check_with_porcupine: PorcupineCheck) -> None:
    handwritten = [
        *VALID_TAG_HISTORIES.values(),
        *INVALID_TAG_HISTORIES.values(),
        *VALID_LIST_HISTORIES.values(),
        *INVALID_LIST_HISTORIES.values(),
    ]
    histories = [tuple(each) for each in handwritten]
    assert _disagreements(histories, check_with_porcupine(histories)) == []


@given(st.integers(0, 2**32), st.floats(0, 0.4), st.integers(3, 40))
@settings(max_examples=15, suppress_health_check=[HealthCheck.function_scoped_fixture])
def test_porcupine_agrees_on_generated_histories(
    check_with_porcupine: PorcupineCheck, seed: int, indeterminate_probability: float, count: int
) -> None:
    rng = Random(seed)
    histories = []
    for _ in range(20):
        history = valid_history(
            rng,
            count=count,
            clients=rng.randint(2, 6),
            indeterminate_probability=indeterminate_probability,
            stale_probability=0.1,
        )
        histories += [history, with_altered_response(rng, history)]
    porcupine_verdicts = check_with_porcupine(histories)
    assert _disagreements(histories, porcupine_verdicts) == []
    assert all(set(verdicts.values()) <= {"valid"} for verdicts in porcupine_verdicts[::2])


def test_altered_histories_are_often_invalid(check_with_porcupine: PorcupineCheck) -> None:
    """The comparison with Porcupine would prove little if almost all generated histories were valid."""
    rng = Random(1)
    histories = [with_altered_response(rng, valid_history(rng, count=25)) for _ in range(60)]
    is_invalid = ["invalid" in verdicts.values() for verdicts in check_with_porcupine(histories)]
    assert 15 < sum(is_invalid) < 60

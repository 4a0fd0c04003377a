"""Tests of the verdicts and the schedule of the overload benchmark."""

from collections import Counter

import pytest

from bench.overload import verdicts
from bench.overload.monitor import Observations, Usage
from bench.overload.report import format_reasons
from bench.overload.traffic import Outcome, arrival_times
from chaos.drills.load_clients import BadResponse

COMPLETED = Outcome("pushes", 0, 1)


def failed(results: list[verdicts.Verdict]) -> list[str]:
    return [verdict.statement for verdict in results if verdict.is_failure]


def test_phases_follow_each_other_at_their_own_rates() -> None:
    assert list(arrival_times([(2, 1), (1, 4), (2, 0.5)])) == [0, 1, 2, 2.25, 2.5, 2.75, 3]


def test_failed_unfinished_and_absent_clients_fail_the_run() -> None:
    assert verdicts.none_fails("push", [COMPLETED]).is_met
    for outcomes in ([COMPLETED, Outcome("pushes", 0, 1, error="503")], [Outcome("pushes", 0)], []):
        assert verdicts.none_fails("push", outcomes).is_failure


def test_missed_target_does_not_fail_the_run() -> None:
    assert not verdicts.Verdict("it is fast", False, "2 s", is_target=True).is_failure


@pytest.mark.parametrize(
    ("response", "word"),
    [
        (BadResponse("containerd", "POST", "upload", 429, "", 20, True), None),
        (BadResponse("docker", "POST", "upload", 503, "", 20, True), None),
        (BadResponse("containerd", "POST", "upload", 503, "", 20, True), "Retry-After"),
        (BadResponse("docker", "POST", "upload", 429, "", 20, True), "Retry-After"),
        (BadResponse("containerd", "POST", "upload", 429, "", 20, False), "Retry-After"),
        (BadResponse("containerd", "PUT", "upload", 0, "no headers"), "Retry-After"),
        (BadResponse("containerd", "POST", "upload", 429, "", 26, True), "within 25 s"),
        (BadResponse("containerd", "PUT", "manifest", 429, "", 20, True), "manifest"),
    ],
)
def test_refusal_must_be_one_that_its_client_repeats(response: BadResponse, word: str | None) -> None:
    statements = failed(verdicts.refuses_in_order([response]))
    assert [word in statement for statement in statements] == ([True] if word else [])


@pytest.mark.parametrize(
    ("push", "seen", "word"),
    [
        (COMPLETED, Observations(), None),
        (Outcome("pushes", 0, 1, warning="299"), Observations(), "one copy"),
        (COMPLETED, Observations(logged=Counter([("push_has_one_copy", "")])), "one copy"),
        (COMPLETED, Observations(faults=["eu: store failed"]), "failing"),
        (COMPLETED, Observations(logged=Counter([("process_hung", "")])), "failing"),
        (COMPLETED, Observations(logged=Counter([("lease_ended", "expired")])), "lease"),
        (COMPLETED, Observations(unready=["eu: timeout"]), "/readyz"),
    ],
)
def test_each_sign_of_a_fault_fails_its_condition(push: Outcome, seen: Observations, word: str | None) -> None:
    statements = failed(verdicts.stays_healthy([push], seen))
    assert [word in statement for statement in statements] == ([True] if word else [])


@pytest.mark.parametrize(("sizes", "is_level"), [([100, 300, 400, 410], True), ([100, 200, 300, 400], False)])
def test_memory_may_grow_only_while_the_queues_fill(sizes: list[int], is_level: bool) -> None:
    usage = [Usage(60 * number, size, 0, 0) for number, size in enumerate(sizes)]
    assert verdicts.memory_is_level(usage, 180).is_met is is_level


def test_reasons_are_merged_across_numbers_but_not_across_statuses() -> None:
    reasons = ["POST: 503 wait 12 s", "POST: 503 wait 7.5 s", "POST: 429 wait 7 s"]
    lines = format_reasons("Refusals", reasons).splitlines()
    assert lines[2:] == ["- 2 times `POST: 503 wait N s`", "- 1 times `POST: 429 wait N s`"]

"""Tests for the write quorum of a push.

A push is durable only when each of its blobs is stored in enough regions. If a member fails, another is added.
"""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from consensus.model.names import Digest
from replication.copies.quorum import (
    UNRESPONSIVE_REASON,
    MissingCopies,
    QuorumCandidate,
    WriteQuorum,
)
from replication.timing import LATE_SECONDS

BASE, LAYER = (Digest("sha256", number * 64) for number in "12")
EU, US, AP = (QuorumCandidate(name, name, (float(at),)) for at, name in enumerate(("eu", "us", "ap")))


def make_quorum(copies: int, *candidates: QuorumCandidate, **locations: str) -> WriteQuorum:
    """Return a quorum for two blobs that are both recorded in eu.

    The base is also recorded in the `holders` regions.
    """
    quorum = WriteQuorum(copies, {BASE: {"eu", *locations.values()}, LAYER: {"eu"}})
    for candidate in candidates or (EU, US, AP):
        quorum.add_candidate(candidate)
    return quorum


def test_recorded_locations_are_chosen_before_nearest_members() -> None:
    quorum = make_quorum(2, base="ap")
    assert quorum.next(0) == {"eu": [BASE, LAYER], "ap": [BASE], "us": [LAYER]}
    assert quorum.next(0) == {}
    for name, stored in {"eu": [BASE, LAYER], "ap": [BASE]}.items():
        quorum.on_response(name, stored, stored, 1, progressed=True, reason="")
    assert not quorum.is_complete(1)
    assert [(each.member, each.missing) for each in quorum.missing_copies(1)] == [("ap", (LAYER,)), ("us", (LAYER,))]
    quorum.on_response("us", [LAYER], [LAYER], 1, progressed=True, reason="")
    assert quorum.is_complete(1)
    assert not quorum.missing_copies(1)


def test_members_of_one_region_count_as_one_copy() -> None:
    quorum = make_quorum(2, EU, QuorumCandidate("eu-2", "eu", (0.5,)))
    assert quorum.next(0) == {"eu": [BASE, LAYER]}
    quorum.on_response("eu", [BASE, LAYER], [BASE, LAYER], 0, progressed=True, reason="")
    assert quorum.is_impossible(0)
    assert quorum.next(0) == {}


def test_member_without_progress_is_hedged_and_retried() -> None:
    quorum = make_quorum(2)
    assert set(quorum.next(0)) == {"eu", "us"}
    quorum.on_response("eu", [BASE, LAYER], [BASE, LAYER], 0, progressed=True, reason="")
    quorum.on_response("us", [BASE, LAYER], [], 10, progressed=True, reason="")
    assert quorum.next(10) == {"us": [BASE, LAYER]}  # The fetch is making progress.
    quorum.on_response("us", [BASE, LAYER], [], 20, progressed=False, reason="StoreFull")
    assert quorum.next(20) == {"ap": [BASE, LAYER]}
    assert quorum.next(20.1) == {}
    assert quorum.next(quorum.next_wakeup(20)) == {"us": [BASE, LAYER]}  # The blob may have arrived in the meantime.
    quorum.on_response("us", [BASE, LAYER], [], 21, progressed=False, reason="StoreFull")
    assert not quorum.is_impossible(100)
    quorum.on_failure("ap", [BASE, LAYER], 30, "connection refused")
    assert quorum.next(30) == {"us": [BASE, LAYER]}
    assert {each.region: each.reason for each in quorum.missing_copies(30)} == {
        "ap": "connection refused",
        "us": "StoreFull",
    }


def test_late_response_is_hedged_with_another_member() -> None:
    """A partitioned region drops requests. Waiting for the timeout would leave no time to try another region."""
    quorum = WriteQuorum(2, {LAYER: {"eu"}}, response_seconds=5)
    for candidate in (EU, US, AP):
        quorum.add_candidate(candidate)
    assert quorum.next(0) == {"eu": [LAYER], "us": [LAYER]}
    quorum.on_response("eu", [LAYER], [LAYER], 1, progressed=True, reason="")
    assert quorum.next(4) == {}
    assert quorum.next_wakeup(4) == 5
    assert quorum.next(5) == {"ap": [LAYER]}
    quorum.on_response("us", [LAYER], [LAYER], 6, progressed=True, reason="")
    assert quorum.next(6) == {"eu": []}  # The last response from eu is five seconds old.
    assert quorum.next(6) == {}
    quorum.on_response("eu", [], [], 7, progressed=False, reason="")
    assert quorum.is_complete(7)


def test_failed_member_does_not_count_until_it_confirms_again() -> None:
    quorum = make_quorum(2)
    assert quorum.next(0) == {"eu": [BASE, LAYER], "us": [BASE, LAYER]}
    quorum.on_response("eu", [BASE, LAYER], [BASE, LAYER], 0, progressed=True, reason="")
    quorum.on_response("us", [BASE, LAYER], [BASE], 1, progressed=True, reason="")
    assert quorum.next(1) == {"us": [LAYER]}
    quorum.on_failure("us", [LAYER], 2, "connection refused")
    assert quorum.next(2) == {"ap": [BASE, LAYER]}
    quorum.on_response("ap", [BASE, LAYER], [LAYER], 2, progressed=True, reason="")
    assert not quorum.is_complete(2)
    assert quorum.next(2.5) == {"us": [BASE], "ap": [BASE]}
    quorum.on_response("us", [BASE], [BASE], 2.5, progressed=True, reason="")
    assert quorum.is_complete(2.5)


def test_stale_confirmation_triggers_liveness_check() -> None:
    quorum = make_quorum(2, base="ap")
    assert quorum.next(0) == {"eu": [BASE, LAYER], "ap": [BASE], "us": [LAYER]}
    quorum.on_response("ap", [BASE], [BASE], 0, progressed=True, reason="")
    for name, stored in {"eu": [BASE, LAYER], "us": [LAYER]}.items():
        quorum.on_response(name, stored, stored, LATE_SECONDS, progressed=True, reason="")
    assert not quorum.is_complete(LATE_SECONDS)
    assert quorum.next(LATE_SECONDS) == {"ap": []}
    quorum.on_failure("ap", [], LATE_SECONDS + 1, "connection refused")
    assert quorum.next(LATE_SECONDS + 1) == {"us": [BASE]}
    quorum.on_response("us", [BASE], [BASE], LATE_SECONDS + 1, progressed=True, reason="")
    assert quorum.is_complete(LATE_SECONDS + 1)


def test_unresponsive_member_is_reported_as_missing_copies() -> None:
    quorum = make_quorum(2, EU, US)
    quorum.next(0)
    quorum.on_response("us", [BASE, LAYER], [BASE, LAYER], 0, progressed=True, reason="")
    quorum.on_response("eu", [BASE, LAYER], [BASE, LAYER], LATE_SECONDS, progressed=True, reason="")
    assert not quorum.is_complete(LATE_SECONDS)
    assert quorum.missing_copies(LATE_SECONDS) == [MissingCopies("us", "us", (BASE, LAYER), UNRESPONSIVE_REASON)]


def test_unresponsive_surplus_member_does_not_delay_quorum() -> None:
    quorum = make_quorum(2)
    assert quorum.next(0) == {"eu": [BASE, LAYER], "us": [BASE, LAYER]}
    quorum.on_response("us", [BASE, LAYER], [], 0, progressed=False, reason="too slow")
    assert quorum.next(0) == {"ap": [BASE, LAYER]}
    quorum.on_response("ap", [BASE, LAYER], [BASE], 0, progressed=True, reason="")
    assert quorum.next(1) == {"us": [BASE, LAYER], "ap": [LAYER]}
    for name in ("eu", "us"):
        quorum.on_response(name, [BASE, LAYER], [BASE, LAYER], LATE_SECONDS, progressed=True, reason="")
    assert quorum.is_complete(LATE_SECONDS)


def test_unreachable_member_is_chosen_last_despite_recorded_copy() -> None:
    quorum = make_quorum(2, EU, QuorumCandidate("us", "us", (0.0,), is_unreachable=True), AP, base="us")
    assert quorum.next(0) == {"eu": [BASE, LAYER], "ap": [BASE, LAYER]}


def test_quorum_is_impossible_with_too_few_usable_regions() -> None:
    quorum = make_quorum(3)
    quorum.next(0)
    assert not quorum.is_impossible(0)
    quorum.on_failure("ap", [BASE, LAYER], 0, "unreachable")
    assert not quorum.is_impossible(LATE_SECONDS - 1)
    assert quorum.next(1) == {"ap": [BASE, LAYER]}
    quorum.on_failure("ap", [BASE, LAYER], 2, "unreachable")
    assert quorum.next_wakeup(2.9) == LATE_SECONDS
    assert quorum.is_impossible(LATE_SECONDS)
    quorum = make_quorum(3, EU, US)
    quorum.add_candidate(AP, "denied")
    assert quorum.is_impossible(0)
    quorum = make_quorum(2)
    quorum.next(0)
    quorum.on_failure("us", [BASE, LAYER], 0, "denied", excluded=True)
    assert quorum.next(0) == {"ap": [BASE, LAYER]}


@given(
    st.integers(2, 3),
    st.lists(st.tuples(st.sampled_from([EU, US, AP]), st.sets(st.sampled_from([BASE, LAYER])), st.booleans())),
)
def test_quorum_is_complete_iff_enough_responsive_regions_store_each_blob(
    copies: int, responses: list[tuple[QuorumCandidate, set[Digest], bool]]
) -> None:
    quorum, stored, responded_at = make_quorum(copies), dict[str, set[Digest]](), dict[str, int]()
    for now, (candidate, present, is_unresponsive) in enumerate(responses):
        member = candidate.member
        requested = quorum.next(now).get(member, [])
        if is_unresponsive:
            quorum.on_failure(member, requested, now, "unresponsive")
            stored.pop(member, None)
        else:
            quorum.on_response(member, requested, present & {*requested}, now, progressed=bool(present), reason="")
            stored[member], responded_at[member] = stored.get(member, set()) | present & {*requested}, now
        responsive = [stored[each] for each in stored if now - responded_at[each] < LATE_SECONDS]
        assert quorum.is_complete(now) == all(
            sum(digest in each for each in responsive) >= copies for digest in (BASE, LAYER)
        )


def test_member_that_responds_to_one_request_after_another_is_not_late() -> None:
    quorum = WriteQuorum(2, {BASE: {"eu"}, LAYER: {"eu"}}, response_seconds=5)
    for candidate in (EU, US, AP):
        quorum.add_candidate(candidate)
    assert set(quorum.next(0)) == {"eu", "us"}
    quorum.on_response("eu", [BASE, LAYER], [BASE, LAYER], 0, progressed=True, reason="")
    quorum.on_response("us", [BASE], [BASE], 4, progressed=True, reason="")
    assert quorum.next(8) == {}
    assert quorum.next(9) == {"ap": [LAYER]}

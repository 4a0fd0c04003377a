"""Tests of `Grantor`: granting leases, publishing the stable index, and penalizing slow members."""

from dataclasses import dataclass, replace
from typing import Any

import pytest

from consensus.leases.grantor import Grantor, Roster
from consensus.leases.messages import LeaseRequest
from consensus.leases.slow_members import DISTANT_REASON
from consensus.transport.connectivity import Connectivity

NAMES = frozenset({"ap", "eu", "us"})
WAIT = 3.5


@dataclass(frozen=True)
class Proof:
    """A stand-in for the log's `LeaderProof`, with default values."""

    term: int = 5
    term_start_index: int = 100
    confirmed_at: float = 1000.0
    commit: int = 100


def _request(node: str, nonce: int = 1, applied: int = 100, **fields: object) -> LeaseRequest:
    request = LeaseRequest(
        node, incarnation=1, nonce=nonce, term=5, applied=applied, wants_lease=True, releases_lease=False
    )
    return replace(request, **fields)  # type: ignore[arg-type]


@pytest.fixture
def grantor() -> Grantor:
    """A grantor that became the leader at time 1000, with a roster that has long been unchanged."""
    grantor = Grantor("eu", 5, 1000.0)
    grantor.on_leader_proof(1000.1, Proof())
    grantor.on_applied(1000.1, 100, Roster(NAMES, 50, 10.0))
    return grantor


def _grant_all(grantor: Grantor, now: float = 1000.2, applied: int = 100) -> None:
    for name in NAMES:
        assert grantor.on_request(now, _request(name, applied=applied)).lease_seconds is not None


def _grant_all_except_us(grantor: Grantor) -> None:
    for name in ("ap", "eu"):
        grantor.on_request(1000.2, _request(name))
    grantor.on_request(1000.2, _request("us", wants_lease=False))


def _commit(grantor: Grantor, now: float, commit: int) -> None:
    """Commit up to `commit`, and apply it on the leader."""
    grantor.on_leader_proof(now, Proof(commit=commit))
    grantor.on_applied(now, commit, Roster(NAMES, 50, 10.0))


def test_lease_is_bounded_by_the_leadership_confirmation(grantor: Grantor) -> None:
    assert grantor.on_request(1001.0, _request("ap")).lease_seconds == pytest.approx(2.0)
    assert grantor.on_request(1003.0, _request("us")).lease_seconds is None
    grantor.on_leader_proof(1003.1, Proof(confirmed_at=1003.0))
    assert grantor.on_request(1003.2, _request("us", 2)).lease_seconds == pytest.approx(2.8)


def test_lagging_leader_grants_leases_from_an_older_confirmation(grantor: Grantor) -> None:
    for number in range(1000):
        now = 1000.2 + number / 200
        grantor.on_leader_proof(now, Proof(confirmed_at=now, commit=100 + number))
        grantor.on_applied(now, max(100, number - 200), Roster(NAMES, 50, 10.0))
    lease_seconds = grantor.on_request(now, _request("ap", applied=100 + number)).lease_seconds
    assert lease_seconds is not None
    assert 1 < lease_seconds < 2  # The leader's lag shortens the lease.


def test_grantor_counts_a_lease_longer_than_the_holder(grantor: Grantor) -> None:
    _grant_all(grantor)
    grantor.on_leader_proof(1000.3, Proof(commit=120))
    grantor.on_applied(1000.3, 120, Roster(NAMES, 50, 10.0))
    grantor.on_request(1000.4, _request("us", 2, 120))
    assert grantor.stable_index(1003.2) == 100
    assert grantor.next_event(1000.4) == pytest.approx(1003.25)
    assert grantor.stable_index(1003.26) == 120


def test_stable_index_is_the_lowest_applied_index_of_holders(grantor: Grantor) -> None:
    _grant_all(grantor)
    assert grantor.stable_index(1000.3) == 100
    grantor.on_leader_proof(1000.4, Proof(commit=130))
    grantor.on_applied(1000.4, 130, Roster(NAMES, 50, 10.0))
    grantor.on_request(1000.5, _request("ap", 2, 110))
    assert grantor.on_request(1000.5, _request("us", 2, 120)).stable == 110
    assert grantor.on_request(1000.6, _request("ap", 3, 125)).stable == 120


def test_others_applied_excludes_the_node_itself(grantor: Grantor) -> None:
    assert grantor.others_applied(1000.2, "ap") == 0, "leases from earlier leaders may still be valid"
    _grant_all(grantor)
    _commit(grantor, 1000.3, 130)
    grantor.on_request(1000.4, _request("us", 2, 120))
    assert [grantor.others_applied(1000.4, name) for name in ("ap", "us", "eu")] == [120, 100, 100]
    assert grantor.on_request(1000.5, _request("ap", 2, 110)).others_applied == 120, (
        "ap's own lower index must not count"
    )
    assert grantor.stable_index(1000.5) == 110


def test_node_behind_a_published_others_applied_gets_no_lease(grantor: Grantor) -> None:
    _grant_all_except_us(grantor)
    _commit(grantor, 1000.3, 130)
    assert grantor.others_applied(1000.4, "ap") == 130
    assert grantor.stable_index(1000.4) == 100
    assert grantor.on_request(1000.5, _request("us", 2, 129)).reason == "not caught up"
    assert grantor.on_request(1000.5, _request("us", 3, 130)).lease_seconds is not None


def test_slightly_lagging_node_gets_a_lease_under_write_load(grantor: Grantor) -> None:
    _grant_all_except_us(grantor)
    for iteration in range(1, 3):
        commit = 100 + 10 * iteration
        _commit(grantor, 1000.2 + iteration / 10, commit)
        grantor.others_applied(1000.2 + iteration / 10, "ap")
        grant = grantor.on_request(1000.25 + iteration / 10, _request("us", 1 + iteration, commit - 5))
        assert (grant.lease_seconds is None, grant.reason) == (
            (True, "not caught up") if iteration == 1 else (False, "")
        )
        assert grantor.others_applied(1000.25 + iteration / 10, "ap") == commit - 5, "us must already count as a holder"


def test_node_far_behind_a_new_leader_does_not_delay_writes(grantor: Grantor) -> None:
    for name in ("ap", "eu"):
        grantor.on_request(1000.2, _request(name))
    assert grantor.on_request(1000.2, _request("us", applied=5)).reason == "not caught up"
    assert grantor.stable_index(1000.2) == 100
    assert not {each.node: each.lease_until for each in grantor.member_statuses(1000.2)}["us"]


def test_node_that_vanishes_while_catching_up_delays_writes_only_briefly(grantor: Grantor) -> None:
    _grant_all_except_us(grantor)
    _commit(grantor, 1000.3, 120)
    grantor.on_request(1000.3, _request("ap", 2, 120))
    grantor.on_request(1000.3, _request("eu", 2, 120))
    assert grantor.stable_index(1000.3) == 120
    assert grantor.on_request(1000.4, _request("us", 2, 115)).reason == "not caught up"
    _commit(grantor, 1000.5, 130)
    grantor.on_request(1000.5, _request("ap", 3, 130))
    grantor.on_request(1000.5, _request("eu", 3, 130))
    assert [grantor.stable_index(at) for at in (1000.6, 1001.5)] == [120, 130]


def test_stable_index_never_exceeds_the_confirmed_commit_index(grantor: Grantor) -> None:
    for name in NAMES:
        grantor.on_request(1000.2, _request(name, applied=500))
    assert grantor.stable_index(1000.3) == 100


@pytest.mark.parametrize(
    ("lease_request", "reason"),
    [
        (_request("us", wants_lease=False), "no lease requested"),
        (_request("us", wants_lease=False, is_distant=True), DISTANT_REASON),
        (_request("us", applied=99), "not caught up"),
        (_request("moon"), "not eligible"),
        (_request("us", term=4), "the request is from another term"),
        (_request("us", term=6), "the request is from another term"),
    ],
)
def test_denied_request_reports_the_reason(grantor: Grantor, lease_request: LeaseRequest, reason: str) -> None:
    grant = grantor.on_request(1000.2, lease_request)
    assert (grant.lease_seconds, grant.reason) == (None, reason)


def test_lease_requires_applying_the_stable_index(grantor: Grantor) -> None:
    grantor.on_leader_proof(1000.2, Proof(commit=120))
    for name in NAMES - {"us"}:
        grantor.on_request(1000.2, _request(name, applied=120, incarnation=1))
    assert grantor.stable_index(1003.6) == 120
    grantor.on_applied(1003.6, 120, Roster(NAMES, 50, 10.0))
    grantor.on_leader_proof(1003.6, Proof(confirmed_at=1003.5, commit=120))
    assert grantor.on_request(1003.6, _request("us", applied=119)).reason == "not caught up"
    assert grantor.on_request(1003.7, _request("us", 2, applied=120)).lease_seconds is not None


def test_reordered_requests_are_ignored(grantor: Grantor) -> None:
    _grant_all(grantor)
    assert grantor.on_request(1000.3, _request("us", 3)).lease_seconds is not None
    assert grantor.on_request(1000.4, _request("us", 2, releases_lease=True)).reason == "superseded by a newer request"
    assert grantor.on_request(1000.4, _request("us", 3)).reason == "superseded by a newer request"
    grantor.on_leader_proof(1000.4, Proof(commit=120))
    assert grantor.stable_index(1000.5) == 100


def test_new_incarnation_starts_without_a_lease(grantor: Grantor) -> None:
    _grant_all(grantor)
    grantor.on_leader_proof(1000.3, Proof(commit=120))
    for name in ("ap", "eu"):
        grantor.on_request(1000.3, _request(name, 2, 120))
    assert grantor.on_request(1000.4, _request("us", incarnation=2, nonce=1, applied=90)).lease_seconds is None
    assert grantor.stable_index(1000.4) == 120
    assert grantor.on_request(1000.5, _request("us", 9, 120)).reason == "superseded by a newer request"
    assert grantor.on_request(1000.6, _request("us", incarnation=2, nonce=2, applied=100)).reason == "not caught up"
    assert grantor.on_request(1000.7, _request("us", incarnation=2, nonce=3, applied=119)).reason == "not caught up"
    assert grantor.on_request(1000.8, _request("us", incarnation=2, nonce=4, applied=120)).lease_seconds is not None


def test_released_lease_does_not_hold_back_the_stable_index(grantor: Grantor) -> None:
    _grant_all(grantor)
    grantor.on_leader_proof(1000.3, Proof(commit=120))
    for name in ("ap", "eu"):
        grantor.on_request(1000.3, _request(name, 2, 120))
    assert grantor.stable_index(1000.4) == 100
    grantor.on_request(1000.4, _request("us", 2, 100, releases_lease=True, wants_lease=False))
    assert grantor.stable_index(1000.4) == 120


def test_new_leader_waits_for_all_nodes_or_for_lease_expiry(grantor: Grantor) -> None:
    for name in ("eu", "us"):
        grantor.on_request(1000.2, _request(name))
    assert grantor.stable_index(1000.3) is None
    assert grantor.on_request(1000.3, _request("ap", wants_lease=False)).stable == 100
    without_requests = Grantor("eu", 5, 1000.0)
    without_requests.on_leader_proof(1000.1, Proof())
    assert without_requests.next_event(1000.2) == 1000.0 + WAIT
    assert without_requests.stable_index(1003.4) is None
    assert without_requests.stable_index(1000.0 + WAIT) == 100


def test_new_leader_waits_for_lease_expiry_after_a_recent_roster_change() -> None:
    grantor = Grantor("eu", 5, 1000.0)
    grantor.on_leader_proof(1000.1, Proof())
    grantor.on_applied(1000.1, 100, Roster(NAMES, 99, 998.0))
    _grant_all(grantor)
    assert grantor.is_waiting_for_old_leases(1001.4)
    assert not grantor.is_waiting_for_old_leases(998.0 + WAIT)


def test_new_leader_does_not_trust_a_roster_from_before_its_term() -> None:
    grantor = Grantor("eu", 5, 1000.0)
    grantor.on_leader_proof(1000.1, Proof())
    grantor.on_applied(1000.1, 99, Roster(frozenset({"eu"}), 50, 10.0))
    grant = grantor.on_request(1000.2, _request("eu"))
    assert (grant.lease_seconds, grant.reason) == (None, "the leader has not applied the committed entries")
    assert grantor.is_waiting_for_old_leases(1000.2)


def test_roster_change_takes_effect_after_the_next_confirmation(grantor: Grantor) -> None:
    grantor.on_applied(1000.2, 110, Roster(NAMES | {"sa"}, 110, 1000.2))
    assert grantor.on_request(1000.3, _request("sa", applied=110)).reason == "not eligible"
    grantor.on_leader_proof(1000.4, Proof(confirmed_at=1000.3, commit=110))
    assert grantor.on_request(1000.5, _request("sa", 2, applied=110)).lease_seconds is not None


def test_lease_uses_the_latest_applied_confirmation(grantor: Grantor) -> None:
    grantor.on_leader_proof(1002.0, Proof(confirmed_at=1002.0, commit=150))
    assert grantor.on_request(1002.5, _request("us")).lease_seconds == pytest.approx(0.5)
    grantor.on_applied(1002.5, 150, Roster(NAMES, 50, 10.0))
    assert grantor.on_request(1002.5, _request("us", 2)).lease_seconds == pytest.approx(2.5)


def test_writes_wait_for_a_removed_node_until_its_lease_expires(grantor: Grantor) -> None:
    _grant_all(grantor)
    assert grantor.stable_index(1000.2) == 100
    grantor.on_leader_proof(1000.3, Proof(confirmed_at=1000.3, commit=101))
    grantor.on_applied(1000.3, 101, Roster(NAMES - {"us"}, 101, 1000.3))
    for name in ("ap", "eu", "us"):
        grantor.on_request(1000.4, _request(name, 2, 101))
    assert grantor.stable_index(1000.4) == 101, "the removal itself does not wait for the lease to end"

    grantor.on_leader_proof(1000.5, Proof(confirmed_at=1000.5, commit=102))
    grantor.on_applied(1000.5, 102, Roster(NAMES - {"us"}, 101, 1000.3))
    for name in ("ap", "eu"):
        grantor.on_request(1000.6, _request(name, 3, 102))
    assert grantor.stable_index(1003.2) == 101
    assert grantor.stable_index(1003.3) == 102


def test_writes_do_not_wait_for_a_removed_node_that_has_released_its_lease(grantor: Grantor) -> None:
    _grant_all(grantor)
    grantor.on_leader_proof(1000.3, Proof(confirmed_at=1000.3, commit=101))
    grantor.on_applied(1000.3, 101, Roster(NAMES - {"us"}, 101, 1000.3))
    for name in ("ap", "eu"):
        grantor.on_request(1000.4, _request(name, 2, 101))
    grantor.on_request(1000.5, _request("us", 2, 100, releases_lease=True, wants_lease=False))
    assert grantor.stable_index(1000.5) == 101


def test_slow_node_must_release_its_lease_and_is_suspended(grantor: Grantor) -> None:
    _grant_all(grantor)
    grantor.on_leader_proof(1000.5, Proof(confirmed_at=1000.5, commit=120))
    grantor.on_applied(1000.5, 120, Roster(NAMES, 50, 10.0))
    grantor.on_request(1000.6, _request("ap", 2, 120))
    assert grantor.on_request(1000.9, _request("us", 2, 119)).lease_seconds is not None
    slow = grantor.on_request(1001.2, _request("us", 3, 119))
    assert (slow.lease_seconds, slow.must_release) == (None, True)
    (status,) = (each for each in grantor.member_statuses(1001.2) if each.node == "us")
    assert status.delays_writes
    assert status.suspended_until == pytest.approx(1011.2)
    released = grantor.on_request(1001.3, _request("us", 4, 119, releases_lease=True, wants_lease=False))
    assert (released.stable, released.must_release) == (120, False)
    grantor.on_leader_proof(1011.2, Proof(confirmed_at=1011.1, commit=120))
    assert "suspended" in grantor.on_request(1011.1, _request("us", 5, 120)).reason
    assert grantor.on_request(1011.3, _request("us", 6, 120)).lease_seconds is not None


def test_lagging_leader_picks_the_nearest_caught_up_successor(grantor: Grantor) -> None:
    _grant_all(grantor)
    grantor.on_leader_proof(1000.5, Proof(confirmed_at=1000.5, commit=120))
    for name in ("ap", "us"):
        grantor.on_request(1000.7, _request(name, 2, 120))
    grantor.on_request(1001.9, _request("ap", 3, 120, round_trip=0.2))
    grantor.on_request(1001.9, _request("us", 3, 120, wants_lease=False))
    assert grantor.successor(1001.9) is None, "a short pause must not cause a transfer"
    assert grantor.successor(1002.1) == "ap"
    grantor.on_request(1002.1, _request("us", 4, 120, round_trip=0.1))
    assert grantor.successor(1002.1) == "us"
    grantor.on_request(1002.2, _request("us", 5, 120, wants_lease=False))
    assert grantor.successor(1002.2) == "ap", "a draining node must not become the leader"
    assert grantor.successor(1004.0) is None, "no node has sent a recent request"
    grantor.on_leader_proof(1004.0, Proof(confirmed_at=1004.0, commit=120))
    denied = grantor.on_request(1004.1, _request("ap", 4, 120))
    assert (denied.lease_seconds, denied.reason) == (None, "the leader has not applied the committed entries")
    grantor.on_applied(1004.2, 120, Roster(NAMES, 50, 10.0))
    assert grantor.successor(1004.2) is None


@pytest.mark.parametrize(("is_overloaded", "stable_index"), [(True, 100), (False, 120)])
def test_writes_wait_for_an_overloaded_leader_without_a_lease(
    grantor: Grantor, is_overloaded: bool, stable_index: int
) -> None:
    for name in NAMES:
        grantor.on_request(1000.2, _request(name, wants_lease=False, is_overloaded=is_overloaded))
    grantor.on_leader_proof(1000.5, Proof(confirmed_at=1000.5, commit=120))

    assert grantor.stable_index(1000.6) == stable_index
    assert grantor.others_applied(1000.6, "us") == stable_index
    grantor.on_applied(1000.7, 120, Roster(NAMES, 50, 10.0))
    assert grantor.stable_index(1000.7) == 120


def test_lagging_leader_hands_over_to_an_overloaded_voter_only_when_it_is_far_behind(grantor: Grantor) -> None:
    _grant_all(grantor)
    grantor.on_leader_proof(1000.5, Proof(confirmed_at=1000.5, commit=120))
    grantor.on_request(1000.7, _request("us", 2, 120, is_overloaded=True))

    grantor.on_request(1004.9, _request("us", 3, 120, is_overloaded=True))
    assert grantor.successor(1004.9) is None
    assert grantor.successor(1005.1) == "us"


@pytest.mark.parametrize(
    ("fields", "interrupted_at", "hands_over_at"),
    [
        ({}, None, 11),
        ({"wants_lease": False, "is_distant": True}, None, 11),
        ({}, 8, 19),
        ({"wants_lease": False}, None, None),
        ({"is_fit_to_lead": False}, None, None),
        ({"applied": 99}, None, None),
    ],
)
def test_leader_hands_over_to_a_fit_voter_that_stays_better_connected(
    grantor: Grantor, fields: dict[str, Any], interrupted_at: int | None, hands_over_at: int | None
) -> None:
    far = Connectivity(3, 0.9)
    near = Connectivity(3, 0.08)
    seconds = []
    for second in range(30):
        now = 1001.0 + second
        grantor.on_request(now, _request("eu", second + 1, connectivity=far))
        links = far if second == interrupted_at else near
        grantor.on_request(now, _request("us", second + 1, connectivity=links, **fields))
        if grantor.successor(now) == "us":
            seconds.append(second)
        assert grantor.successor(now, excluded=["us"]) is None
    assert min(seconds, default=None) == hands_over_at


def test_lag_is_counted_beyond_the_round_trip(grantor: Grantor) -> None:
    _grant_all(grantor)
    grantor.on_leader_proof(1000.5, Proof(confirmed_at=1000.5, commit=120))
    assert grantor.on_request(1001.5, _request("us", 2, 119, round_trip=0.4)).lease_seconds is not None
    assert grantor.on_request(1001.8, _request("us", 3, 119, round_trip=0.4)).must_release


@pytest.mark.parametrize(("seconds", "is_slow"), [(0.04, False), (0.2, False), (0.5, True)])
def test_releasing_node_is_penalized_only_if_it_was_lagging(grantor: Grantor, seconds: float, is_slow: bool) -> None:
    _grant_all(grantor)
    grantor.on_leader_proof(1000.5, Proof(confirmed_at=1000.5, commit=120))
    grantor.on_request(
        1000.58 + seconds, _request("us", 2, 119, releases_lease=True, wants_lease=False, round_trip=0.08)
    )
    started = _request("us", incarnation=2, applied=120, round_trip=0.08)
    assert ("slow" in grantor.on_request(1001.5, started).reason) == is_slow


@pytest.mark.parametrize(("overloaded", "is_forgiven"), [("us", True), ("eu", True), ("ap", False)])
def test_suspension_ends_with_an_overload_of_the_node_or_the_grantor(
    grantor: Grantor, overloaded: str, is_forgiven: bool
) -> None:
    def tick(second: int, *, lag: int = 0, is_loaded: bool) -> float | None:
        """Commit one entry, and return the lease of `us`."""
        now = 1001.0 + second
        commit = 101 + second
        grantor.on_leader_proof(now, Proof(confirmed_at=now, commit=commit))
        grantor.on_applied(now, commit, Roster(NAMES, 50, 10.0))
        for name, applied in (("eu", commit), ("ap", commit), ("us", commit - lag)):
            request = _request(name, second + 1, applied, is_overloaded=is_loaded and name == overloaded)
            grant = grantor.on_request(now + 0.9, request)
        return grant.lease_seconds

    for second in range(100):  # The node stalls whenever it has had a lease for a few seconds.
        tick(second, lag=int(second % 5 == 4), is_loaded=True)
    assert tick(100, is_loaded=True) is None
    assert (tick(101, is_loaded=False) is not None) == is_forgiven


def test_node_that_blocked_writes_until_expiry_is_suspended(grantor: Grantor) -> None:
    _grant_all(grantor)
    grantor.on_leader_proof(1000.5, Proof(commit=120))
    grantor.on_applied(1000.5, 120, Roster(NAMES, 50, 10.0))
    grantor.on_request(1000.6, _request("ap", 2, 120))
    assert grantor.stable_index(1003.26) == 120
    by_name = {each.node: each for each in grantor.member_statuses(1003.3)}
    assert by_name["us"].suspended_until == pytest.approx(1013.26)
    assert by_name["ap"].suspended_until == 0.0


@pytest.mark.parametrize(("seconds", "is_late"), [(0.9, False), (1.6, True)])
def test_stalled_node_is_suspended_even_after_catching_up(grantor: Grantor, seconds: float, is_late: bool) -> None:
    _grant_all(grantor)
    grantor.on_leader_proof(1000.5, Proof(confirmed_at=1000.5, commit=120))
    for at in (1000.9, 1001.3, 1001.7):
        grantor.on_leader_proof(at, Proof(confirmed_at=at, commit=120))  # The leader itself is not paused.
    caught_up = grantor.on_request(1000.52 + seconds, _request("us", 2, 120))
    assert ("slow" in caught_up.reason) == is_late


def test_paused_leader_does_not_penalize_late_requests(grantor: Grantor) -> None:
    _grant_all(grantor)
    grantor.on_leader_proof(1000.5, Proof(confirmed_at=1000.5, commit=120))
    grantor.on_leader_proof(1002.3, Proof(confirmed_at=1000.5, commit=120))
    assert "slow" not in grantor.on_request(1002.3, _request("us", 2, 120)).reason
    assert "slow" not in grantor.on_request(1002.4, _request("ap", 2, 120)).reason


def test_lease_expiry_in_an_idle_cluster_carries_no_penalty(grantor: Grantor) -> None:
    _grant_all(grantor)
    for status in grantor.member_statuses(1000.3 + WAIT):
        assert (status.lease_until, status.suspended_until, status.reason) == (
            0.0,
            0.0,
            "lease expired without renewal",
        )


def test_node_delays_writes_only_when_its_lag_exceeds_the_round_trip(grantor: Grantor) -> None:
    for name in NAMES:
        grantor.on_request(1000.2, _request(name, round_trip=0.2))
    grantor.on_leader_proof(1000.5, Proof(confirmed_at=1000.5, commit=120))
    behind = {
        now: [each.node for each in grantor.member_statuses(now) if each.delays_writes] for now in (1000.7, 1001.1)
    }
    assert behind == {1000.7: [], 1001.1: sorted(NAMES)}


def test_paused_leader_does_not_penalize_expired_leases(grantor: Grantor) -> None:
    _grant_all(grantor)
    grantor.on_leader_proof(1000.5, Proof(commit=120))
    assert grantor.stable_index(1010.0) == 120
    assert all(each.suspended_until == 0.0 for each in grantor.member_statuses(1010.0))


def test_wait_for_old_leases_counts_from_the_silence_of_earlier_leaders() -> None:
    grantor = Grantor("eu", 5, 1000.0, predecessors_silent_since=998.0)
    grantor.on_leader_proof(1000.1, Proof())
    grantor.on_applied(1000.1, 100, Roster(NAMES, 50, 10.0))
    assert grantor.next_event(1000.1) == 998.0 + WAIT
    assert grantor.stable_index(997.99 + WAIT) is None
    assert grantor.stable_index(998.0 + WAIT) == 100

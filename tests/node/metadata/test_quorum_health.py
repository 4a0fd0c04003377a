"""The timing of `/healthz`: what makes it fail, and how long it takes to pass again."""

from __future__ import annotations

from consensus.raft.base import RaftTiming
from node.metadata.quorum_health import QuorumHealth
from node.metadata.service import CAUGHT_UP_TTL_SECONDS, CHECK_SECONDS

STEP = 0.125


class Member:
    def __init__(self) -> None:
        self.health, self.now, self.confirmed_at = QuorumHealth(), 0.0, float("-inf")

    def run(self, seconds: float, *, connected: bool = True, led: bool = True) -> float:
        """Let time pass, and return for how much of it the check failed."""
        failed = 0.0
        for _ in range(round(seconds / STEP)):
            self.now += STEP
            self.confirmed_at = self.now if connected and led else self.confirmed_at
            caught_up = self.now - self.confirmed_at < CAUGHT_UP_TTL_SECONDS
            update = self.health.update
            if update(self.now, is_connected=connected, caught_up=caught_up, confirmed_at=self.confirmed_at):
                failed += STEP
        return failed


def test_new_member_passes_as_soon_as_it_has_caught_up() -> None:
    member = Member()
    assert [member.run(5, connected=False), member.run(5, led=False), member.run(5)] == [5, 5, 0]


def test_two_rounds_of_a_distant_election_and_a_short_disconnection_pass() -> None:
    member, round_trip = Member(), 0.22
    election = RaftTiming.for_round_trip(round_trip).election_max + 4 * round_trip
    member.run(1)
    assert member.run(CHECK_SECONDS + 2 * election, led=False) + member.run(1) + member.run(1.5, connected=False) == 0


def test_member_that_is_connected_but_has_no_leader_fails_eventually() -> None:
    member = Member()
    member.run(1)
    assert [member.run(20, led=False), member.run(10)] == [5 + STEP, 3]


def test_hold_doubles_with_each_relapse_up_to_a_limit_and_then_resets() -> None:
    member, holds = Member(), []
    member.run(1)
    for seconds in (30, 30, 30, 30, 100, 30):
        assert member.run(3, connected=False) == 1 + STEP
        holds.append(member.run(seconds))
    assert holds == [3, 6, 12, 24, 24, 3]


def test_hold_needs_a_leader_and_restarts_after_any_disconnection() -> None:
    member = Member()
    member.run(1)
    member.run(2, connected=False)
    assert [member.run(3.5, led=False), member.run(2), member.run(STEP, connected=False)] == [3.5, 2, STEP]
    assert member.run(10) == 3

"""Tests membership changes in the Raft simulator: the invariants hold, and disabling any guard violates one."""

import os
from dataclasses import replace
from itertools import chain
from unittest.mock import Mock

import pytest

from chaos.simulation.campaign import run, run_seeds
from chaos.simulation.checker import InvariantViolation, RaftChecker
from chaos.simulation.mutations.membership import MEMBERSHIP_GUARDS, disable_membership_guard
from chaos.simulation.nemesis import Nemesis
from chaos.simulation.observer import LogObserver
from chaos.simulation.plan import draw
from chaos.simulation.world import open_world
from consensus.model.members import Member, Membership
from consensus.raft.core import RaftTiming
from consensus.raft.storage import MEMBERSHIP, NO_OP
from tests.support.seeds import SEED

MAX_SEEDS = 150  # A disabled guard must be detected within this many seeds.
KNOWN_DETECTING_SEEDS = {  # Seeds to try first, for mutations that few seeds detect.
    "a change adds or removes at most one voter": 19,
    "learners do not count towards votes": 10,
    "truncation reverts the membership": 39,
}
_SMOKE_GUARDS = {"one membership change at a time", "learners do not count towards commit"}


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("first_seed", "seed_count", "leases", "jobs"),
    [
        pytest.param(1, 5, False, 1, id="smoke", marks=pytest.mark.e2e),
        pytest.param(3, 10, True, 1, id="leases"),
        pytest.param(1_000 * (1 + SEED), 100, False, os.cpu_count() or 1, id="campaign"),
    ],
)
def test_invariants_hold_while_members_change(first_seed: int, seed_count: int, leases: bool, jobs: int) -> None:
    outcomes = list(run_seeds(first_seed, seed_count, jobs, leases=leases, membership=True))
    failed = [each for each in outcomes if each.invariant is not None]
    assert not failed, (
        f"{failed[0].trace_text}\nseed {failed[0].seed}: {failed[0].invariant}: {failed[0].detail}\nTo reproduce: "
        f"python -m chaos simulate --membership --{'' if leases else 'no-'}leases --trace --from {failed[0].seed}"
    )
    assert sum(each.membership_changes for each in outcomes) > 4 * seed_count
    assert sum(each.wipes for each in outcomes) > seed_count
    assert sum(each.lost_quorums for each in outcomes) <= seed_count / 2


@pytest.mark.e2e
def test_idle_leader_does_not_miss_heartbeats_after_the_faults() -> None:
    """A step just before a heartbeat is due postpones that heartbeat until the next step."""
    timing = RaftTiming(0.1, 0.4, 0.8)
    plan = draw(1, None, leases=False, membership=True)
    plan = replace(plan, timing=timing, idle_intervals=(0.3,) * len(plan.names))
    leader = Mock(is_leader=True, timing=timing)

    with open_world(plan) as world:

        def longest_silence() -> float:
            return timing.heartbeat + max(world.machines["a"]._idle_seconds(leader) for _ in range(100))

        world.start_machines()
        assert longest_silence() > timing.check_quorum_timeout
        Nemesis(world).start_recovery()
        assert longest_silence() < timing.check_quorum_timeout


@pytest.mark.e2e
def test_learner_that_caught_up_from_a_snapshot_may_be_promoted() -> None:
    """The learner has acknowledged no entry, but its snapshot covers the last change of the membership."""
    voter = Member("a", "id-a", voter=True)
    with_learner = Membership("cluster", 1, (voter, Member("b", "id-b")))
    promoted = Membership("cluster", 2, (voter, Member("b", "id-b", voter=True)))
    promotion = (MEMBERSHIP + promoted.encode(), 4, 1)

    checker = RaftChecker("ab")
    checker.members.on_start("b", "id-b")
    checker.members.on_new_entry((MEMBERSHIP + with_learner.encode(), 2, 0), prev_term=0)
    checker.members.on_new_entry((NO_OP, 3, 1), prev_term=0)
    checker.members.on_commit(3, 1)
    with pytest.raises(InvariantViolation, match="new voters have caught up"):
        checker.members.on_new_entry(promotion, prev_term=1)

    LogObserver("b", Mock(checker=checker)).after_snapshot_install(3)
    checker.members.on_new_entry(promotion, prev_term=1)


@pytest.mark.e2e
def test_mutations_apply_to_the_current_source() -> None:
    for guard in MEMBERSHIP_GUARDS:
        with disable_membership_guard(guard):
            pass


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "guard",
    [pytest.param(name, marks=pytest.mark.e2e if name in _SMOKE_GUARDS else ()) for name in MEMBERSHIP_GUARDS],
)
def test_disabled_guard_is_detected(guard: str) -> None:
    seeds = chain([KNOWN_DETECTING_SEEDS[guard]] if guard in KNOWN_DETECTING_SEEDS else [], range(1, MAX_SEEDS))
    invariants = (run(seed, removed=guard).invariant for seed in seeds)
    # An exception would mean that the mutation itself is broken.
    assert next(filter(None, invariants), None) not in {None, "members fail only on disk errors"}

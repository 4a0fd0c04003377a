"""Tests membership changes in the Raft simulator: the invariants hold, and disabling any guard violates one."""

import os
from itertools import chain

import pytest

from chaos.simulation.campaign import run, run_seeds
from chaos.simulation.mutations.membership import MEMBERSHIP_GUARDS, disable_membership_guard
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
        pytest.param(1, 5, False, 1, id="smoke", marks=pytest.mark.smoke),
        pytest.param(1, 4, True, 1, id="leases"),
        pytest.param(1_000 * (1 + SEED), 100, False, os.cpu_count() or 1, id="campaign"),
    ],
)
def test_invariants_hold_while_members_change(first_seed: int, seed_count: int, leases: bool, jobs: int) -> None:
    outcomes = list(run_seeds(first_seed, seed_count, jobs, leases=leases, membership=True))
    failed = [each for each in outcomes if each.invariant is not None]
    assert not failed, (
        f"{failed[0].trace_text}\nseed {failed[0].seed}: {failed[0].invariant}: {failed[0].detail}\nTo reproduce: "
        f"meridian chaos simulate --membership --{'' if leases else 'no-'}leases --trace --from {failed[0].seed}"
    )
    assert sum(each.membership_changes for each in outcomes) > 4 * seed_count
    assert sum(each.wipes for each in outcomes) > seed_count
    assert sum(each.lost_quorums for each in outcomes) <= seed_count / 2


def test_idle_leader_does_not_miss_heartbeats_after_the_faults() -> None:
    """In this seed, the simulator once delayed a heartbeat so long that the leader stepped down at the very end."""
    assert run(1968).invariant is None


def test_learner_that_caught_up_from_a_snapshot_may_be_promoted() -> None:
    """In this seed, the only entry that a learner acknowledges before its promotion is covered by its snapshot."""
    assert run(7703).invariant is None


@pytest.mark.fast
def test_mutations_apply_to_the_current_source() -> None:
    for guard in MEMBERSHIP_GUARDS:
        with disable_membership_guard(guard):
            pass


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "guard",
    [pytest.param(name, marks=pytest.mark.smoke if name in _SMOKE_GUARDS else ()) for name in MEMBERSHIP_GUARDS],
)
def test_disabled_guard_is_detected(guard: str) -> None:
    seeds = chain([KNOWN_DETECTING_SEEDS[guard]] if guard in KNOWN_DETECTING_SEEDS else [], range(1, MAX_SEEDS))
    invariants = (run(seed, removed=guard).invariant for seed in seeds)
    # An exception would mean that the mutation itself is broken.
    assert next(filter(None, invariants), None) not in {None, "members fail only on disk errors"}

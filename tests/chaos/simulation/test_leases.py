"""Tests leases in the simulation, on both engines: the invariants hold, and disabling any lease rule violates one."""

import os
import subprocess
import sys
from itertools import count
from pathlib import Path

import pytest
from click.testing import CliRunner

from chaos.simulation import plan
from chaos.simulation.campaign import run, run_mutation, run_seeds
from chaos.simulation.command import simulate_command
from chaos.simulation.leased.failover_scenarios import FAILOVER_SCENARIOS
from chaos.simulation.leased.faults import LEASE_FAULTS
from chaos.simulation.leased.scenarios import LEASE_SCENARIOS
from chaos.simulation.leased.wan_scenarios import WAN_SCENARIOS
from chaos.simulation.mutations.leases import RULES
from chaos.simulation.plan import ENGINES, ETCD, draw
from chaos.simulation.world import simulate
from tests.support.seeds import SEED

ROOT = Path(__file__).parents[3]
SEEDS = int(os.environ.get("MERIDIAN_LEASE_SEEDS", "30"))
MAX_SEEDS = 60  # If its recorded seed no longer detects a disabled rule, one of this many others must.
_SMOKE_RULES = {
    "rule 1: results wait for the stable index",
    "rule 2: reads wait for the stable index",
    "rule 4: a lease is shortened by the age of the confirmation",
    "rule 6: only confirmed indexes are published",
    "rule 6: the stable index waits for all holders",
    "rule 7: a new grantor waits for old leases",
    "rule 8: a stall counts even after the member has caught up",
}
# Of the mutations that need a failover scenario, only these run without the slow tests.
_FAILOVER_SAMPLE = {"rule 7: the wait counts from the shortest silence", "rule 7: leading ends a silence"}
_SLOW_RULES = {rule for rule in RULES if RULES[rule].scenario in FAILOVER_SCENARIOS} - _FAILOVER_SAMPLE


def first_migrating_seed() -> int:
    return next(seed for seed in count(1) if draw(seed, engine=ETCD).migration_seconds)


@pytest.mark.e2e
def test_plan_lists_all_lease_scenarios_and_faults() -> None:
    assert set(plan.LEASE_SCENARIOS) == set(LEASE_SCENARIOS)
    assert set(plan.FAILOVER_SCENARIOS) == set(FAILOVER_SCENARIOS)
    assert set(plan.WAN_SCENARIOS) == set(WAN_SCENARIOS)
    assert set(plan.LEASE_FAULTS) <= set(LEASE_FAULTS) <= {*plan.LEASE_FAULTS, *plan.ETCD_FAULTS}


@pytest.mark.e2e
def test_one_seed_in_four_uses_leases_on_either_engine() -> None:
    plans = [each for seed in range(400) if (each := draw(seed)).leases]
    assert len(plans) == 100
    assert {each.engine for each in plans} == set(ENGINES)


@pytest.mark.e2e
@pytest.mark.parametrize("engine", ENGINES)
def test_invariants_hold_for_fixed_seed_with_leases(engine: str) -> None:
    outcome = run(2, leases=True, engine=engine)
    assert outcome.invariant is None, f"{outcome.invariant}: {outcome.detail}"
    assert outcome.lease_reads


@pytest.mark.e2e
def test_invariants_hold_across_a_migration() -> None:
    outcome = run(first_migrating_seed(), engine=ETCD)
    assert outcome.invariant is None, f"{outcome.invariant}: {outcome.detail}"
    assert outcome.messages  # Only Raft's messages are counted.


@pytest.mark.timeout(600)
@pytest.mark.parametrize("engine", ENGINES)
def test_reads_are_served_correctly_under_faults(engine: str) -> None:
    outcomes = list(run_seeds(20_000 * (1 + SEED), SEEDS, os.cpu_count() or 1, leases=True, engine=engine))
    failed = [each for each in outcomes if each.invariant is not None]
    assert not failed, (
        f"seed {failed[0].seed}: {failed[0].invariant}: {failed[0].detail}\n"
        f"To reproduce: python -m chaos simulate --leases --engine {engine} --trace --from {failed[0].seed}"
    )
    assert sum(each.reads for each in outcomes) > 200 * SEEDS
    assert sum(each.acknowledged for each in outcomes) > 50 * SEEDS
    assert sum(each.lease_reads for each in outcomes) > 0.3 * sum(each.reads for each in outcomes)
    assert sum(each.stale_reads for each in outcomes)
    assert engine == ETCD or any(each.snapshot_installs for each in outcomes)


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("scenario", [*LEASE_SCENARIOS, *WAN_SCENARIOS])
def test_invariants_hold_in_scenario(scenario: str, engine: str) -> None:
    outcome = run(1, engine=engine, scenario=scenario)
    assert outcome.invariant is None, f"{outcome.invariant}: {outcome.detail}"


def test_votes_shorten_the_wait_in_a_run_with_membership_changes() -> None:
    outcome = run(2, membership=True, scenario="failed_leader")
    assert outcome.invariant is None, f"{outcome.invariant}: {outcome.detail}"
    assert outcome.shortened_waits
    assert outcome.membership_changes


@pytest.mark.e2e
@pytest.mark.parametrize("rule", sorted(_SMOKE_RULES))
def test_sample_of_disabled_lease_rules_is_detected(rule: str) -> None:
    assert run_mutation(1, MAX_SEEDS, rule).outcome.invariant is not None


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "rule", [pytest.param(rule, marks=[pytest.mark.slow] if rule in _SLOW_RULES else []) for rule in RULES]
)
def test_disabled_lease_rule_fails_a_seed_that_otherwise_passes(rule: str) -> None:
    outcome = run_mutation(1, MAX_SEEDS, rule).outcome
    assert outcome.invariant is not None
    assert run(outcome.seed, engine=RULES[rule].engine, scenario=RULES[rule].scenario).invariant is None


def test_stability_check_leaves_a_quorum_during_a_slow_restart() -> None:
    """In this seed, one of two followers is still reconnecting when the check cuts off a follower."""
    assert run(9124).invariant is None


def test_trace_of_a_migration_is_independent_of_hash_seed() -> None:
    seed = first_migrating_seed()
    script = "from chaos.simulation.plan import draw\nfrom chaos.simulation.world import simulate\n"
    script += f"print(simulate(draw({seed}, engine='etcd'), with_digest=True).digest)"
    digests = {simulate(draw(seed, engine=ETCD), with_digest=True).digest}
    for hash_seed in ("1", "2"):
        env = os.environ | {"PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(ROOT)}
        process = subprocess.run([sys.executable, "-c", script], env=env, capture_output=True, check=True)
        digests.add(process.stdout.decode().strip())
    assert len(digests) == 1


@pytest.mark.parametrize("engine", ENGINES)
def test_command_measures_a_cluster_with_many_regions(engine: str) -> None:
    result = CliRunner().invoke(simulate_command, ["--regions", "8", "--engine", engine, "--write-rate", "2"])
    assert result.exit_code == 0, result.output
    rate, p50, *_, lost_leases, _ = result.output.splitlines()[-1].strip("| ").split(" | ")
    assert (rate, lost_leases) == ("2", "0")
    assert 100 < int(p50.removesuffix(" ms")) < 1000

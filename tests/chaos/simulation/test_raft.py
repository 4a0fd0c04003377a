"""Tests the Raft simulator: the invariants hold, runs are deterministic, and mutations are detected."""

import json
import os
import re
import subprocess
import sys
from itertools import count, islice
from pathlib import Path

import pytest
from click.testing import CliRunner

from chaos.simulation.campaign import CampaignProgress, run, run_seeds
from chaos.simulation.command import simulate_command
from chaos.simulation.mutations.guards import GUARDS
from chaos.simulation.mutations.skip_fsync import log_fsyncs, skip_fsync
from chaos.simulation.plan import draw
from chaos.simulation.world import simulate
from tests.support.seeds import SEED

ROOT = Path(__file__).parents[3]
SEEDS = int(os.environ.get("MERIDIAN_SIMULATION_SEEDS", "200"))
FIRST_CAMPAIGN_SEED = 1_000 * (1 + SEED)


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("first_seed", "seed_count", "jobs"),
    [
        pytest.param(1, 8, 1, id="smoke", marks=pytest.mark.e2e),
        pytest.param(FIRST_CAMPAIGN_SEED, SEEDS, os.cpu_count() or 1, id="campaign"),
    ],
)
def test_invariants_hold_under_random_faults(first_seed: int, seed_count: int, jobs: int) -> None:
    print(f"first seed: {first_seed}")
    outcomes = list(run_seeds(first_seed, seed_count, jobs, membership=False))
    failed = [each for each in outcomes if each.invariant is not None]
    assert not failed, (
        f"{failed[0].trace_text}\nseed {failed[0].seed}: {failed[0].invariant}: {failed[0].detail}\n"
        f"To reproduce: python -m chaos simulate --no-membership --trace --from {failed[0].seed}"
    )
    assert sum(each.commits for each in outcomes) > 50 * seed_count
    assert sum(each.crashes for each in outcomes) > 3 * seed_count
    assert sum(each.terms for each in outcomes) > 2 * seed_count


@pytest.mark.parametrize("seed", [pytest.param(3, marks=pytest.mark.e2e), 2, 8])  # 3 and 8 change members.
def test_trace_is_independent_of_hash_seed(seed: int) -> None:
    script = "from chaos.simulation.plan import draw\nfrom chaos.simulation.world import simulate\n"
    script += f"print(simulate(draw({seed}), with_digest=True).digest)"
    digests = {simulate(draw(seed), with_digest=True).digest}
    for hash_seed in ("1", "2"):
        env = os.environ | {"PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(ROOT)}
        process = subprocess.run([sys.executable, "-c", script], env=env, capture_output=True, check=True)
        digests.add(process.stdout.decode().strip())
    assert len(digests) == 1


def _seeds_needed(removed: str, max_seeds: int) -> int:
    return next(number for number in range(1, max_seeds + 1) if run(number, removed=removed).invariant is not None)


@pytest.mark.parametrize(
    "guard",
    [
        "only conflicting entries are truncated",
        "term and vote are persisted",
        pytest.param("pre-vote", marks=pytest.mark.e2e),
        "a leader without a quorum steps down",
    ],
)
def test_disabled_guard_is_detected(guard: str) -> None:
    assert guard in GUARDS
    assert _seeds_needed(guard, 20)


@pytest.mark.parametrize(
    ("scenario", "removed"),
    [
        pytest.param(
            "figure_eight", "only entries of the current term are committed by counting", marks=pytest.mark.e2e
        ),
        ("two_leaders", "queued acknowledgements of older terms are dropped"),
        pytest.param("stale_round", "the confirmation round starts after the read", marks=pytest.mark.e2e),
        ("interrupted_truncation", "consensus/log/wal.py: Wal.truncate: disk.sync_data(self._active_fd)"),
        ("full_disk", "consensus/log/wal.py: Wal._undo_failed_write: disk.sync_data(self._active_fd)"),
    ],
)
def test_scenario_detects_its_target_mutation(scenario: str, removed: str) -> None:
    seeds = islice((seed for seed in count(1) if draw(seed, membership=False).scenario == scenario), 20)
    detecting_seed = next(seed for seed in seeds if run(seed, removed=removed).invariant is not None)
    assert run(detecting_seed, membership=False).invariant is None


def test_every_fsync_can_be_skipped() -> None:
    for removal in log_fsyncs():
        with skip_fsync(removal):
            pass


def test_skipped_wal_fsync_is_detected() -> None:
    (removed,) = (str(each) for each in log_fsyncs() if "Wal._write:" in each.description)
    assert _seeds_needed(removed, 20)


@pytest.mark.e2e
def test_guard_is_restored_after_mutated_run() -> None:
    removed = "only conflicting entries are truncated"
    seed = next(seed for seed in range(1, 40) if run(seed, removed=removed).invariant is not None)
    assert run(seed, membership=False).invariant is None


def test_command_resumes_campaign_and_reports_violations(tmp_path: Path) -> None:
    state = tmp_path / "progress"
    arguments = ["--jobs", "1", "--state", str(state), "--from", "1"]
    assert CliRunner().invoke(simulate_command, [*arguments, "--seeds", "2"]).exit_code == 0
    resumed = CliRunner().invoke(simulate_command, [*arguments, "--seeds", "3"])
    assert resumed.exit_code == 0
    assert "3 seeds from 1 on" in resumed.output
    assert json.loads(state.read_text())["done"] == 3
    state.write_text(state.read_text().replace('"sources": "', '"sources": "other '))
    assert CampaignProgress(state, 1).done == 0
    failed = CliRunner().invoke(
        simulate_command, ["--jobs", "1", "--seeds", "40", "--without", "only conflicting entries are truncated"]
    )
    assert failed.exit_code == 1
    assert re.search(r"^seed \d+: acknowledged entries are not truncated", failed.output, re.MULTILINE)

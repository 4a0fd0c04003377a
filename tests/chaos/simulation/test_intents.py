"""Tests write intents in the simulation: the invariants hold, and removing any guard violates one."""

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from click.testing import CliRunner

from chaos.simulation.checker import InvariantViolation
from chaos.simulation.command import simulate_command
from chaos.simulation.intents.campaign import run, run_mutation
from chaos.simulation.intents.checker import FOUND, STAYS_DELETED, Addition, BlobChecker, BlobKey
from chaos.simulation.mutations.intents import INTENT_GUARDS
from consensus.model.names import Digest, RepositoryName
from tests.support.seeds import SEED

ROOT = Path(__file__).parents[3]
SEEDS = 20
MAX_SEEDS = 2000  # If its recorded seed no longer detects a removed guard, one of this many others must.


def test_invariants_hold_under_faults() -> None:
    """A rare event may be absent from SEEDS random seeds, so further ones run until each has occurred."""
    rare_events = ("crashes", "membership_changes", "leader_changes")
    totals = Counter[str]()
    for runs in range(1, 10 * SEEDS + 1):
        seed = SEED * SEEDS + runs
        outcome = run(seed)
        assert outcome.invariant is None, (
            f"{outcome.invariant}: {outcome.detail}\n"
            f"To reproduce: python -m chaos simulate --intents --trace --from {seed}"
        )
        totals += outcome.counts
        if runs >= SEEDS and all(totals[name] for name in rare_events):
            break

    for name in ("pending_blobs", "peer_calls", "manifests", "deletions", "faults"):
        assert totals[name] > runs / 2, name
    for name in rare_events:
        assert totals[name], name


@pytest.mark.timeout(900)
@pytest.mark.parametrize("guard", INTENT_GUARDS)
def test_removed_guard_fails_a_seed_that_otherwise_passes(guard: str) -> None:
    outcome = run_mutation(1, MAX_SEEDS, guard).outcome
    assert outcome.invariant is not None
    assert run(outcome.seed).invariant is None


def test_deletion_may_miss_only_the_blob_of_a_removed_member() -> None:
    key = BlobKey(RepositoryName("team/app"), Digest("sha256", "0" * 64))
    checker = BlobChecker(lambda _: True)
    checker.additions[key].append(Addition("b", "b1", 0, acknowledged_at=1.0, answered_at=1.0))
    with pytest.raises(InvariantViolation, match=FOUND):
        checker.check_missing(key, 2.0)

    checker.on_member_removed("b1")
    checker.check_missing(key, 2.0)
    checker.on_deletion_missed(key, 2.0, 3.0)
    checker.check_found(key, 4.0)

    checker.on_deleted(key, 5.0, 6.0)
    with pytest.raises(InvariantViolation, match=STAYS_DELETED):
        checker.check_found(key, 7.0)


def test_seed_determines_the_trace() -> None:
    script = "from chaos.simulation.intents.campaign import run\n"
    script += "print(*(run(seed, with_trace=True).digest for seed in (3, 2, 1)))"
    env = os.environ | {"PYTHONHASHSEED": "1", "PYTHONPATH": str(ROOT)}
    process = subprocess.run([sys.executable, "-c", script], env=env, capture_output=True, check=True, text=True)
    digests = [run(seed, with_trace=True).digest for seed in (1, 2, 3)]
    assert len(set(digests)) == 3
    assert process.stdout.split() == digests[::-1]


def test_command_reports_a_pass_and_a_violation() -> None:
    guard = "intents 3: a lookup asks the holders"
    arguments = ["--intents", "--seeds", "1", "--jobs", "1", "--from", str(INTENT_GUARDS[guard].seed)]
    passed = CliRunner().invoke(simulate_command, arguments)
    assert passed.exit_code == 0, passed.output
    assert "without an invariant violation" in passed.output

    failed = CliRunner().invoke(simulate_command, [*arguments, "--seeds", "200", "--without", guard])
    assert failed.exit_code == 1
    assert "acknowledged blobs are found" in failed.output

"""Runs the whole-system test briefly, with and without bugs. `make whole-system` runs it for three hours."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.node import KILL_ON_PARENT_EXIT
from chaos.histories.mutations import FEATURE_MUTATIONS
from chaos.lab.namespaces import namespaces_unavailable_reason

pytestmark = pytest.mark.timeout(900)

EXPECTED_ANOMALIES = {
    "retention-keeps-oldest": "retention",
    "quota-off-by-one": "quota",
    "promotion-skips-admission": "admission",
    "backup-ignores-residency": "residency",
    "webhook-never-retries": "webhook",
}


def run_system(directory: Path, options: str) -> Any:
    """Run one round of faults, and return the report. pytest captures the progress."""
    if reason := namespaces_unavailable_reason():
        pytest.skip(reason)
    command = [*KILL_ON_PARENT_EXIT, sys.executable, "-m", "chaos", "system", "--json", "--duration", "1s"]
    result = subprocess.run([*command, "--work", str(directory), *options.split()], stdout=subprocess.PIPE, check=False)
    report = json.loads(result.stdout)
    assert result.returncode == bool(report["findings"])
    return report


@pytest.mark.exclusive  # Background work has a low priority, so other tests would make this one several times longer.
def test_short_seed(tmp_path: Path) -> None:
    report = run_system(tmp_path, "--fault kill --fault partition")
    assert report["findings"] == []
    assert report["effects"]["restored image"]


@pytest.mark.parametrize("engine", ["raft", "etcd"])
def test_every_kind_of_fault(tmp_path: Path, engine: str) -> None:
    assert run_system(tmp_path, f"--engine {engine}")["findings"] == []


@pytest.mark.parametrize("mutation", FEATURE_MUTATIONS)
def test_bug_is_caught_by_the_expected_check(tmp_path: Path, mutation: str) -> None:
    report = run_system(tmp_path, f"--fault store-outage --mutation {mutation}")
    assert EXPECTED_ANOMALIES[mutation] in {finding["anomaly"] for finding in report["findings"]}

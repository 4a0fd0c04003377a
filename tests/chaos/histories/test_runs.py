"""Records and checks histories of real clusters under injected faults. `make soak` does many more runs."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path

import pytest
from click.testing import CliRunner

from chaos.checkers import operations
from chaos.checkers.suite import check_history, linearizability_verdicts
from chaos.disk.control import fuse_unavailable_reason
from chaos.histories.command import histories_command
from chaos.histories.faults import ETCD_FAULTS, NETWORK_FAULTS, PROCESS_FAULTS
from chaos.histories.run import HistoryPlan, HistoryReport, run, save_report
from chaos.histories.workload import HistoryWorkload
from tests.chaos.conftest import PorcupineCheck
from tests.support.histories import get, put
from tests.support.seeds import SEED

pytestmark = pytest.mark.timeout(300)

ATTEMPTS = 5
ONE_TAG = HistoryWorkload(
    repositories=("app",), tags=("a",), home_probability=1.0, weights=(("overwrite", 1), ("get", 8))
)


@pytest.mark.parametrize(
    "plan",
    [
        pytest.param(HistoryPlan(SEED + 1, seconds=15, fault_kinds=NETWORK_FAULTS), id="network"),
        pytest.param(HistoryPlan(SEED + 2, seconds=15, fault_kinds=PROCESS_FAULTS), id="processes"),
        pytest.param(HistoryPlan(SEED + 5, seconds=20, fault_kinds=ETCD_FAULTS, engine="etcd"), id="etcd"),
        # With the fixed seed, this partitions the leader, drains one node and kills the metadata server of another.
        pytest.param(
            HistoryPlan(SEED + 4, seconds=10, fault_kinds=(*NETWORK_FAULTS, *PROCESS_FAULTS)),
            id="network-and-processes",
            marks=pytest.mark.e2e,
        ),
        pytest.param(
            HistoryPlan(SEED + 3, seconds=15, fault_kinds=("disk-full",)),
            id="disks",
            marks=pytest.mark.skipif(bool(fuse_unavailable_reason()), reason=f"FUSE: {fuse_unavailable_reason()}"),
        ),
    ],
)
async def test_history_is_linearizable_under_faults(tmp_path: Path, plan: HistoryPlan) -> None:
    report = await run(plan, tmp_path)
    assert report.findings == ()
    assert report.faults
    completed = Counter(each.verb for each in report.history if not each.is_indeterminate)
    assert all(completed[verb] > 0 for verb in ("put", "delete", "get", "list"))
    assert {each.region for each in report.history} == {"eu", "us", "ap"}


@pytest.fixture(scope="module")
def mutated_report(tmp_path_factory: pytest.TempPathFactory) -> HistoryReport:
    """The first run that has findings, on nodes that are mutated to serve reads without confirming them."""
    for seed in range(SEED, SEED + ATTEMPTS):
        plan = HistoryPlan(seed, seconds=8, fault_kinds=("latency",), mutation="unconfirmed-reads", workload=ONE_TAG)
        report = asyncio.run(run(plan, tmp_path_factory.mktemp(f"broken-{seed}")))
        if report.findings:
            break
    return report


def test_checker_detects_unconfirmed_reads(mutated_report: HistoryReport, tmp_path: Path) -> None:
    anomalies = {finding.anomaly for finding in mutated_report.findings}
    assert anomalies & {"stale-read", "resurrection", "lost-write", "non-linearizable", "missing-blob"}
    path = save_report(mutated_report, tmp_path)
    assert set(mutated_report.findings) >= set(check_history(operations.read(path)))
    result = CliRunner().invoke(histories_command, ["--check", str(path)])
    assert result.exit_code == 1
    assert str(mutated_report.findings[0]) in result.output


def test_porcupine_agrees_on_history_with_anomalies(
    mutated_report: HistoryReport, check_with_porcupine: PorcupineCheck
) -> None:
    verdicts = {
        subject: verdict.name.lower() for subject, verdict in linearizability_verdicts(mutated_report.history).items()
    }
    (porcupine_verdicts,) = check_with_porcupine([mutated_report.history])
    assert porcupine_verdicts.items() <= verdicts.items()


@pytest.mark.e2e
@pytest.mark.parametrize(("value", "status"), [(1, 0), (2, 1)], ids=["valid", "unwritten-value"])
def test_check_option_rechecks_saved_history(tmp_path: Path, value: int, status: int) -> None:
    path = tmp_path / "history.jsonl"
    operations.write(path, [put(1, 0, 1, 1), get(2, 2, 3, value)])
    result = CliRunner().invoke(histories_command, ["--check", str(path)])
    assert result.exit_code == status
    assert ("unwritten-value: tag app:a" in result.output) == bool(status)


@pytest.mark.e2e
def test_check_option_rejects_malformed_history(tmp_path: Path) -> None:
    (tmp_path / "history.jsonl").write_text("no")
    result = CliRunner().invoke(histories_command, ["--check", str(tmp_path / "history.jsonl")])
    assert result.exit_code == 1
    assert "line 1" in result.output

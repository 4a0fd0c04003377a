"""Tests the `meridian chaos soak` command and the checks in its report."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
from click.testing import CliRunner

from chaos.cli import chaos
from chaos.soak.run import SoakPlan, SoakReport


def test_short_soak_run_has_no_errors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The run is too short to measure resource growth, so only the error counts are checked."""
    monkeypatch.setattr("chaos.soak.command.SoakPlan", partial(SoakPlan, calibration_seconds=2.0))
    monkeypatch.setattr("chaos.soak.run.SETTLE_SECONDS", 0.1)
    result = CliRunner().invoke(chaos, ["soak", "--duration", "3s", "--clients", "2", "--work", str(tmp_path)])
    assert "PASS: failed requests: 0" in result.output
    assert "PASS: errors in the node's log: 0" in result.output


@pytest.mark.fast
@pytest.mark.parametrize(
    ("report", "expected"),
    [
        (SoakReport(memory=[50, *[100] * 99]), [True] * 4),
        (SoakReport(memory=[100] * 100, descriptors=(60, 61)), [True] * 4),
        (SoakReport(memory=[*range(100, 200)]), [False, True, True, True]),
        (SoakReport(memory=[100], descriptors=(60, 90)), [True, False, True, True]),
        (SoakReport(memory=[100], errors=["GET /v2/: 500"], errors_logged=1), [True, True, False, False]),
    ],
    ids=["growth-during-warm-up", "one-extra-descriptor", "memory-leak", "descriptor-leak", "errors"],
)
def test_report_fails_on_leaks_and_errors(report: SoakReport, expected: list[bool]) -> None:
    assert [passed for passed, _ in report.checks] == expected

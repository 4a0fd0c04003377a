"""Tests that a chaos command which has checked nothing does not report success."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from chaos.cli import chaos
from chaos.powercut.fsyncs import _run_power_cuts


@pytest.mark.parametrize("command", ["dos", "fsyncs --no-control", "simulate --prove --jobs 1"])
def test_filter_that_selects_nothing_is_refused(command: str) -> None:
    result = CliRunner().invoke(chaos, [*command.split(), "--only", "misspelled"])
    assert result.exit_code == 2
    assert "has 'misspelled' in its" in result.output


def test_power_cut_test_that_cannot_start_does_not_pass(tmp_path: Path) -> None:
    (tmp_path / "consensus.py").write_text("raise ImportError('broken')")
    with pytest.raises(RuntimeError, match="broken"):
        _run_power_cuts(tmp_path, Path(__file__).parents[2], "")

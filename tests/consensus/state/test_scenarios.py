"""Replays the scenario scripts. tests/support/consensus/scenario.py describes their language."""

from pathlib import Path

import pytest

from tests.support.consensus.scenario import DIRECTORY, replay

SCRIPTS = sorted(DIRECTORY.glob("*.txt"))


@pytest.mark.e2e
@pytest.mark.parametrize("path", SCRIPTS, ids=[path.stem for path in SCRIPTS])
def test_scenario_produces_its_recorded_output(path: Path, tmp_path: Path) -> None:
    script = path.read_text()
    assert replay(script, tmp_path / "state") == script


def test_scenario_scripts_are_found() -> None:
    assert len(SCRIPTS) >= 7

"""Runs small denial-of-service attacks against real nodes, and checks how the results are reported."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

import pytest
from click.testing import CliRunner

from chaos.cli import chaos
from chaos.dos import hostile, projects, run
from chaos.dos.attackers import Attackers
from chaos.dos.attacks import Attack, SustainAttack, all_attacks


@pytest.fixture(autouse=True)
def short_settle_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run, "SETTLE_SECONDS", 0.1)


@pytest.mark.parametrize("attack", all_attacks(0.005, 1_000_000), ids=lambda attack: attack.name)
def test_node_withstands_attack(attack: Attack, tmp_path: Path) -> None:
    result = run.run_attack(attack, tmp_path, 0.1)
    assert result.passed, (str(result), result.errors)


def test_hostile_project_does_not_stop_another_project(tmp_path: Path) -> None:
    result = projects.run_hostile_project(tmp_path, scale=0.1, seconds=3)
    assert result.passed, (str(result), result.errors)
    assert all(statuses.keys() - {hostile.NO_RESPONSE, 401, 404} for statuses in result.statuses.values()), str(result)
    assert "times the idle" in str(result)


def test_command_reports_pass_and_removes_work_directory(tmp_path: Path) -> None:
    options = ["--scale", "0.001", "--duration", "0.1", "--only", "idle", "--work", str(tmp_path)]
    result = CliRunner().invoke(chaos, ["dos", *options])
    assert result.exit_code == 0, result.output
    assert result.output.startswith("PASS: 10 idle connections: ")
    assert not list(tmp_path.iterdir())


def test_leaked_descriptors_fail_the_attack(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run, "RELEASE_TIMEOUT_SECONDS", 0.1)
    with ExitStack() as connections:

        def open_connections(attackers: Attackers, count: int, _: ExitStack) -> SustainAttack:
            for number in range(count):
                connections.enter_context(attackers.connect(number))
            return lambda: None

        result = run.run_attack(Attack("unclosed connections", 100, open_connections), tmp_path, 0.1)
    assert not result.passed
    assert result.leaked_descriptors >= 100
    assert str(result).startswith("FAIL: 100 unclosed connections")

"""Runs every built-in drill on both engines in the default lab, whose round trips take 80, 150 and 220 ms."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.drills.spec import built_in_files
from tests.support.cli import MERIDIAN, clean_environment, meridian
from tests.support.waiting import eventually

pytestmark = [pytest.mark.exclusive, pytest.mark.timeout(600)]

# What another member must report about each partial failure.
DIAGNOSES = {
    "store-outage": "the store check",
    "disk-full": "the disk check",
    "hung-process": "the metadata check",
    "clock-jump": "the clock check",
    "silent-region": "is down",
}


@pytest.fixture(scope="module", params=["raft", "etcd"])
def directory(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    path = tmp_path_factory.mktemp(request.param)
    try:
        result = meridian("lab", "up", "--detach", f"--engine={request.param}", cwd=path)
        assert result.returncode == 0, result
        yield path
    finally:
        meridian("lab", "down", cwd=path)


@pytest.mark.parametrize("name", built_in_files())
def test_built_in_drill_passes(directory: Path, name: str) -> None:
    arguments = ("drill", "run", name, "--target=lab", f"--report-dir={name}")
    eventually(lambda: meridian(*arguments, "--dry-run", cwd=directory).returncode == 0, 90)
    command, environment = [*MERIDIAN, *arguments, "--yes"], clean_environment({})
    result = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr + result.stdout
    report = json.loads((directory / name / "report.json").read_text())
    assert report["faults"]
    assert (report["rpo"]["lost_tags"] > 0) == (name == "restore")
    assert DIAGNOSES.get(name, "") in report["faults"][0]["diagnosis"]

"""Runs every built-in drill on both engines in the default lab, whose round trips take 80, 150 and 220 ms."""

from __future__ import annotations

import asyncio
import json
import re
import subprocess
import tempfile
from collections.abc import Collection, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from chaos.drills.spec import built_in_files
from chaos.drills.targets import LabTarget
from chaos.lab.directory import DEFAULT_LAB_DIR, LabDirectory
from chaos.lab.topology import DEFAULT_TOPOLOGY
from node.features.operations.members.status import get_cluster_status
from node.features.placement.copies.api import get_blob_safety
from node.schemas.api import ApiRequest
from tests.support.cli import MERIDIAN, clean_environment, meridian
from tests.support.waiting import eventually

pytestmark = [pytest.mark.exclusive, pytest.mark.timeout(600)]

# What another member must report about each partial failure.
DIAGNOSES = {
    "store-outage": "the store check",
    "disk-full": "the disk check",
    "hung-process": "the metadata check",
    "clock-jump": "the clock check",
    "silent-region": "did not answer in time",
}


WITNESS_DRILL = "data-center-loss"  # It needs another topology.
# The drill `restore` runs first, because its backup would include the deleted canary images of all earlier drills.
DRILLS = sorted(built_in_files().keys() - {WITNESS_DRILL}, key=lambda name: (name != "restore", name))
DISTANCE_DRILLS = ("distant-region", "distant-leader")
# On etcd, these depend on the place of etcd's own leader, which Meridian cannot move.
DELAY_OBJECTIVES = ("pull_rto_seconds", "push_rto_seconds", "error_rate")


@contextmanager
def running_lab(path: Path, option: str) -> Iterator[Path]:
    try:
        result = meridian("lab", "up", "--detach", option, cwd=path)
        assert result.returncode == 0, result
        yield path
    finally:
        meridian("lab", "down", cwd=path)


@pytest.fixture(scope="module", params=["raft", "etcd"])
def engine(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def directory(engine: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    with running_lab(tmp_path_factory.mktemp(engine), f"--engine={engine}") as path:
        yield path


def run_drill(directory: Path, name: str, *options: str, may_miss: Collection[str] = ()) -> Any:
    """Run a drill, which must meet all objectives other than `may_miss`, and return its report."""
    report_dir = Path(tempfile.mkdtemp(prefix=name, dir=directory))
    arguments = ("drill", "run", name, "--target=lab", f"--report-dir={report_dir}", *options)
    eventually(lambda: meridian(*arguments, "--dry-run", cwd=directory).returncode == 0, 90)
    command, environment = [*MERIDIAN, *arguments, "--yes"], clean_environment({})
    result = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)
    output = result.stderr + result.stdout
    assert (report_dir / "report.json").exists(), output

    report = json.loads((report_dir / "report.json").read_text())
    missed = {objective["name"] for objective in report["objectives"] if not objective["passed"]}
    assert missed.issubset(may_miss), output
    assert not report["errors"], output
    assert result.returncode == (1 if missed else 0), output
    return report


@pytest.mark.parametrize("name", DRILLS)
def test_built_in_drill_passes(directory: Path, engine: str, name: str) -> None:
    may_miss = DELAY_OBJECTIVES if engine == "etcd" and name in DISTANCE_DRILLS else ()
    report = run_drill(directory, name, may_miss=may_miss)
    assert report["faults"]
    assert (report["rpo"]["lost_tags"] > 0) == (name == "restore")
    assert DIAGNOSES.get(name, "") in report["faults"][0]["diagnosis"]


def _doctor(target: LabTarget, region: str) -> str:
    config_file, prefix = target.node_of(region)
    command = [*prefix, *MERIDIAN, "doctor", "--config", str(config_file)]
    return subprocess.run(command, env=clean_environment({}), capture_output=True, text=True, check=False).stdout


def test_either_data_center_can_be_lost_beside_a_witness(tmp_path: Path) -> None:
    topology = tmp_path / "topology.toml"
    topology.write_text(f'roles = {{ ap = "witness" }}\n{DEFAULT_TOPOLOGY.read_text()}')
    with (
        running_lab(tmp_path, f"--topology={topology}"),
        closing(LabTarget(LabDirectory(tmp_path / DEFAULT_LAB_DIR))) as target,
    ):
        for lost, survivor in (("eu", "us"), ("us", "eu")):
            # New layers are copied after those that were pushed during the last outage.
            eventually(partial(_has_copied_every_blob, target), 120, poll_seconds=1)
            run_drill(tmp_path, WITNESS_DRILL, f"--region={lost}")

            target.avoid = [lost]
            asyncio.run(target.take_down(lost, "kill", 0))
            eventually(partial(_is_leader, target, survivor))
            for output in (_doctor(target, survivor), _doctor(target, "ap")):
                assert any(
                    line.startswith("error: ") and re.search(rf"\b{lost}\b", line) for line in output.splitlines()
                )
                assert "no quorum" not in output
                assert "cluster recover" not in output
            asyncio.run(target.bring_back(lost))


def _has_copied_every_blob(target: LabTarget) -> bool:
    return not asyncio.run(target.call(get_blob_safety, ApiRequest())).single_copy_blobs


def _is_leader(target: LabTarget, region: str) -> bool:
    status = asyncio.run(target.call(get_cluster_status, ApiRequest()))
    return status.has_quorum and any(row.member == region and row.role == "leader" for row in status.members)

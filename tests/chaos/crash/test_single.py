"""Kills a standalone node under load, with and without losing unsynced data. `make soak` runs many more rounds."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from chaos.crash.single import CrashPlan, run_crash_test
from chaos.disk.control import LossyMount, fuse_unavailable_reason
from chaos.harness.node import NodeNotReady, NodeProcess
from chaos.harness.procfs import is_alive
from chaos.powercut.fsyncs import PACKAGES, find_fsyncs, run_without_fsync
from chaos.powercut.run import run_power_cuts, scenarios_covering
from tests.support.seeds import SEED

ROOT = Path(__file__).parents[3]
pytestmark = pytest.mark.timeout(300)  # Some tests take over a minute on a busy machine.
needs_fuse = pytest.mark.skipif(bool(fuse_unavailable_reason()), reason=f"FUSE: {fuse_unavailable_reason()}")


@pytest.mark.parametrize(
    "plan",
    [
        # Every round waits for more than ten writes, so that it has data to lose even on a slow machine.
        pytest.param(CrashPlan(rounds=5, seed=SEED + 1, min_writes=11, max_delay_seconds=0.8), id="kill"),
        pytest.param(
            CrashPlan(rounds=2, seed=SEED + 2, min_writes=11, max_delay_seconds=0.8, lossy=True),
            id="power",
            marks=[needs_fuse, pytest.mark.e2e],
        ),
    ],
)
async def test_acknowledged_writes_survive_crashes(tmp_path: Path, plan: CrashPlan) -> None:
    report = await run_crash_test(plan, tmp_path / "crash", print)
    assert report.violations == ()
    assert report.rounds == plan.rounds
    assert report.acknowledged > 10 * plan.rounds


async def test_crash_test_runs_in_long_work_directory(tmp_path: Path) -> None:
    report = await run_crash_test(CrashPlan(rounds=0), tmp_path / ("x" * 110), print)
    assert report.violations == ()


@needs_fuse
async def test_removing_wal_fsync_is_detected(tmp_path: Path) -> None:
    (removal,) = (each for each in find_fsyncs(ROOT) if "Wal._write:" in each.description)
    result = await run_without_fsync(removal, tmp_path / "mutant", ROOT, print)
    assert result.crash_failure.startswith("lost")
    assert result.power_cut_failure


@pytest.mark.e2e
def test_every_fsync_call_can_be_mutated() -> None:
    removals = find_fsyncs(ROOT)
    assert {each.path.partition("/")[0] for each in removals} >= {"consensus", "node"}
    for each in removals:
        assert each.replacements or (ROOT / each.path).read_text().splitlines()[each.first_line - 1].lstrip()
    assert all((ROOT / package).is_dir() for package in PACKAGES)


@pytest.mark.e2e
def test_every_fsync_call_has_a_power_cut_scenario() -> None:
    assert [str(each) for each in find_fsyncs(ROOT) if not scenarios_covering(each.path)] == []


@needs_fuse
@pytest.mark.parametrize(
    ("path", "stride"),
    [
        ("consensus/log/wal.py", 9),
        ("consensus/state/machine.py", 9),
        ("consensus/snapshots/store.py", 9),
        ("consensus/system/directories.py", 1),
        ("node/runtime/data_swap.py", 1),
        ("consensus/raft/identity.py", 3),
        ("node/registry/intents/", 1),
        ("node/storage/", 9),
        ("node/features/operations/backup/", 1),
        ("node/features/external/client/layout.py", 1),
    ],
)
def test_files_recover_from_power_cuts_between_changes(tmp_path: Path, path: str, stride: int) -> None:
    # Each case forks several times, which is much slower in a process that has collected all tests.
    command = [sys.executable, "-m", "chaos.powercut.run", path, f"--stride={stride}"]
    environment = os.environ | {"TMPDIR": str(tmp_path)}
    result = subprocess.run(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True, check=False)
    assert result.returncode == 0, result.stdout
    case_count = int(result.stdout.split()[0])
    assert case_count > 10


@needs_fuse
def test_files_of_earlier_power_cuts_do_not_accumulate(tmp_path: Path) -> None:
    with LossyMount(tmp_path / "disk") as mount:
        assert run_power_cuts(mount, scenarios=scenarios_covering("consensus/raft/identity.py"), stride=9) > 10
        assert len([*mount.directory.iterdir()]) == 1


async def test_kill_ends_every_process_of_node(tmp_path: Path) -> None:
    node = NodeProcess(tmp_path)
    node.start()
    await node.wait_ready()
    before = node.pids()
    assert len(before) >= 4  # The supervisor, the metadata server and two gateways.
    node.kill()
    assert not any(is_alive(pid) for pid in before)


async def test_wait_ready_reports_startup_failure(tmp_path: Path) -> None:
    node = NodeProcess(tmp_path, {"nonsense.key": 1})
    node.start()
    with pytest.raises(NodeNotReady, match="nonsense"):
        await node.wait_ready()

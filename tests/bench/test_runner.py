"""Tests for `python -m bench`."""

import asyncio
from pathlib import Path

import pytest

from bench import __main__ as runner
from bench.cluster import idle
from bench.harness.run import BenchmarkRun


@pytest.mark.parametrize("name", runner.BENCHMARKS)
def test_benchmark_is_listed_and_has_the_shared_options(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert runner.main([]) == 0
    assert f"\n  {name} " in capsys.readouterr().out
    with pytest.raises(SystemExit, match="0"):
        runner.main([name, "--help"])
    assert "--publish" in capsys.readouterr().out


@pytest.mark.parametrize("arguments", ["absent", "compare HEAD --only absent", "registries --only absent"])
def test_run_that_would_measure_nothing_is_refused(arguments: str, tmp_path: Path) -> None:
    assert runner.main([*arguments.split(), "--work-dir", str(tmp_path)]) == 2


def test_committed_results_change_only_on_request(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def miss_a_goal(run: BenchmarkRun) -> None:
        run.report("Speed", "slow")
        run.failures.append("too slow")

    monkeypatch.setattr(idle, "main", miss_a_goal)
    monkeypatch.setattr(runner, "PUBLISHED_DIR", tmp_path)
    arguments = ["idle", "--work-dir", str(tmp_path / "work")]
    assert runner.main(arguments) == 1
    assert list(tmp_path.rglob("*.md")) == [tmp_path / "work/idle.md"]
    runner.main([*arguments, "--publish"])
    assert "slow" in (tmp_path / "idle.md").read_text()


def test_idle_cluster_has_every_blob_and_every_process_is_measured(tmp_path: Path) -> None:
    members = asyncio.run(idle.measure(tmp_path, 25, settle_seconds=0, seconds=1))
    assert len(list(tmp_path.glob("*/data/blobs/sha256/*/*"))) == 3 * 25
    assert len(members) == 3
    for percent in members.values():
        assert percent.keys() >= {"supervisor", "gateway-0", "gateway-1", "metadata", "replicator", "maintenance"}

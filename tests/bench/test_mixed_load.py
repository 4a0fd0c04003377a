"""Tests that `bench.cluster.mixed_load` produces measurements. They do not check its performance goals."""

import asyncio
import itertools
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from bench.cluster import mixed_load
from bench.harness import cpu_usage
from bench.harness.cpu_usage import Cores, CpuUsageMeter
from chaos.harness.node import NodeProcess

BUSY_LOOP = "import time\nwhile time.process_time() < 0.5: pass"


def test_cpu_time_is_attributed_to_the_process_that_used_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    never_started, samples = NodeProcess(tmp_path), list[Cores]()
    # The interval appears to last one second, so each number of cores equals a number of CPU seconds.
    monkeypatch.setattr(cpu_usage, "clock", SimpleNamespace(monotonic=itertools.count().__next__))
    with CpuUsageMeter({"eu": never_started}, "eu").measure(samples):
        subprocess.run([sys.executable, "-c", BUSY_LOOP], check=True)
    (seconds,) = samples
    assert seconds.keys() == set(cpu_usage.CATEGORIES)
    assert seconds[cpu_usage.WRK] >= 0.45
    assert seconds[cpu_usage.PUSH_CLIENT] < 0.25
    assert seconds[cpu_usage.METADATA_SERVERS] == 0


@pytest.mark.skipif(not shutil.which("wrk"), reason="wrk is not installed")
def test_reads_are_measured_in_each_region_during_pushes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mixed_load, "TAGS", 10)
    config = mixed_load.MixedLoadConfig(rate=6.0, other_tags=True, own_core=False, loopback=True)
    with config.cluster(tmp_path) as cluster:
        results = asyncio.run(mixed_load.measure(cluster, 1.0, 1, config))
    assert {result.region for result in results} == {"eu", "us", "ap"}
    for result in results:
        assert result.push_responses
        assert not result.failed
        assert all(
            result.cpu_with_pushes[0][category] > 0
            for category in (cpu_usage.TESTED_GATEWAYS, cpu_usage.WRK, cpu_usage.METADATA_SERVERS)
        )
    assert "| with pushes |" in mixed_load.format_section(results, config).split("| cores |")[1]

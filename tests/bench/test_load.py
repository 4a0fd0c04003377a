"""Tests for the load generators and process helpers of the benchmark harness."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from bench.harness import load, servers
from bench.harness.load import BLOCK_BYTES, SyntheticBlob
from chaos.harness import oci, procfs
from chaos.harness.images import digest_of
from chaos.harness.ports import free_addresses
from tests.support.waiting import eventually


@pytest.mark.parametrize("size", [0, 1, 4096, BLOCK_BYTES, BLOCK_BYTES * 2 + 17])
def test_synthetic_blob_matches_its_size_and_digest(size: int) -> None:
    content = SyntheticBlob.create("seed", size)
    assert len(content.to_bytes()) == size
    assert digest_of(content.to_bytes()) == content.digest


def test_blobs_with_different_seeds_share_no_block() -> None:
    first, second = ({bytes(block) for block in SyntheticBlob.create(seed, 5 * BLOCK_BYTES).blocks()} for seed in "ab")
    assert len(first | second) == 10


def test_request_target_accepts_relative_and_absolute_locations() -> None:
    assert oci.target_of("/v2/a/blobs/uploads/1?state=x") == "/v2/a/blobs/uploads/1?state=x"
    assert oci.target_of("http://127.0.0.1:1/v2/a/blobs/uploads/1") == "/v2/a/blobs/uploads/1"


def test_process_memory_includes_descendants() -> None:
    command = [sys.executable, "-c", "import subprocess, sys; subprocess.run([sys.executable, '-c', 'input()'])"]
    with subprocess.Popen(command, stdin=subprocess.PIPE) as parent:
        assert parent.stdin is not None
        eventually(lambda: len(procfs.process_tree(parent.pid)) >= 2)
        assert procfs.process_tree(os.getpid())[0] == os.getpid()
        assert set(procfs.process_tree(parent.pid)) < set(procfs.process_tree(os.getpid()))
        # The two values are read at different times, and both change while the child is starting.
        eventually(lambda: procfs.memory_bytes(parent.pid) > procfs.pss_bytes(parent.pid) > 0)
        parent.stdin.close()
    assert procfs.memory_bytes(parent.pid) == 0


def test_failed_server_start_reports_the_log(tmp_path: Path) -> None:
    command = [sys.executable, "-c", "raise SystemExit('no such thing')"]
    with (
        pytest.raises(servers.ServerFailed, match="no such thing"),
        servers.running(command, tmp_path, f"http://{free_addresses(1)[0]}/"),
    ):
        pass


def test_wrk_measures_reads_and_fails_on_error_responses(tmp_path: Path) -> None:
    for name in ("nginx", "wrk"):
        try:
            servers.program(name)
        except servers.ServerMissing:
            pytest.skip(f"{name} is not installed")
    with servers.start(servers.NGINX, tmp_path) as server:
        (tmp_path / "data/file").write_bytes(bytes(100_000))
        ranges = load.random_ranges(100_000, 1000)
        result = load.get(f"http://{server.address}/file", connections=2, seconds=1, extra_script=ranges)
        assert result.bytes / result.requests == pytest.approx(1300, abs=300)
        (tmp_path / "data/empty").touch()
        alternating = load.round_robin(["/file", "/empty"])
        result = load.get(f"http://{server.address}/", connections=2, seconds=1, extra_script=alternating)
        assert result.bytes / result.requests == pytest.approx(50_000, rel=0.2)
        with pytest.raises(load.LoadFailed):
            load.get(f"http://{server.address}/missing", connections=2, seconds=1)

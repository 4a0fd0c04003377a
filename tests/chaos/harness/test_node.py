"""Tests how the harness starts a node, finds its processes and kills them."""

from __future__ import annotations

import gc
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from chaos.harness import node as harness_node
from chaos.harness.node import NodeProcess
from chaos.harness.procfs import command_line, descendants, process_tree
from tests.support.waiting import eventually

THREAD_CHURN_SCRIPT = """
import subprocess, sys, threading
child = subprocess.Popen(["sleep", "600"])
print(child.pid, flush=True)
while child.poll() is None:
    thread = threading.Thread(target=sum, args=([],))
    thread.start()
    thread.join()
"""


@pytest.mark.e2e
def test_process_tree_is_complete_while_threads_start_and_exit() -> None:
    with subprocess.Popen([sys.executable, "-c", THREAD_CHURN_SCRIPT], stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout
            child = int(process.stdout.readline())
            for _ in range(5000):
                assert process_tree(process.pid) == [process.pid, child]
        finally:
            process.kill()
            os.kill(child, signal.SIGKILL)
    assert descendants(process.pid) == []


@pytest.mark.e2e
def test_kill_racing_with_stop_and_restart_leaves_new_process_running(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ignore_sigterm = ("sh", "-c", "trap '' TERM; exec sleep 600")
    node, wait_dead = NodeProcess(tmp_path, prefix=ignore_sigterm), harness_node._wait_dead
    node.start()
    # SIGTERM is ignored only once the shell has executed `sleep`.
    eventually(lambda: command_line(node.pids()[0]).startswith(b"sleep"))
    with ThreadPoolExecutor() as pool:
        stopping = pool.submit(node.stop)

        def wait_dead_then_restart(descriptors: list[int]) -> None:
            wait_dead(descriptors)
            stopping.result()
            node.start()

        monkeypatch.setattr(harness_node, "_wait_dead", wait_dead_then_restart)
        node.kill()
        assert node.is_running
        monkeypatch.undo()
        node.kill()


async def test_node_starts_in_directory_too_long_for_socket_path(tmp_path: Path) -> None:
    node = NodeProcess(tmp_path / ("long" * 30))
    runtime_dir = node.runtime_dir
    node.start()
    try:
        await node.wait_ready()
        assert (runtime_dir / "metadata.sock").exists()
    finally:
        node.kill()
    del node
    gc.collect()
    assert not runtime_dir.exists()

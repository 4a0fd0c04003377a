"""Tests for starting, restarting and stopping child processes through the fork server."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from chaos.harness.procfs import descendants, is_alive
from node.config.schema import Config, SupervisorConfig
from node.runtime.launch import ProcessSpec
from node.supervisor.children import ChildProcess, RestartBackoff, Supervised
from node.supervisor.forkserver import LOAD_SECONDS, ForkServer, Program
from tests.support.waiting import eventually, until

SHORT_BACKOFF = SupervisorConfig(restart_backoff_min_seconds=0.05, restart_backoff_max_seconds=0.2)

WAITS_FOR_SIGNAL = "import signal\ndef main(launch):\n    launch.report_ready()\n    signal.pause()\n"
IGNORES_SIGTERM = WAITS_FOR_SIGNAL.replace(
    "launch.report", "signal.signal(signal.SIGTERM, signal.SIG_IGN); launch.report"
)
EXITS_AT_ONCE = "import sys\ndef main(launch):\n    launch.report_ready()\n    sys.exit(7)\n"


def process_spec(ready: int = -1) -> ProcessSpec:
    return ProcessSpec(name="child", config=Config(), runtime="", incarnation="0", started_ms=0, ready_descriptor=ready)


def program(ready: int) -> Program:
    return Program("child_module", process_spec(ready))


@contextmanager
def fork_server(directory: Path, source: str) -> Iterator[ForkServer]:
    """Yield a fork server that preloads a module with this source."""
    (directory / "child_module.py").write_text(source)
    path = os.pathsep.join(filter(None, (str(directory), os.environ.get("PYTHONPATH"))))
    server = ForkServer("test", ["child_module"], os.environ | {"PYTHONPATH": path})
    try:
        yield server
    finally:
        server.close()


def test_backoff_doubles_up_to_maximum_and_resets_after_healthy_run() -> None:
    backoff = RestartBackoff(SHORT_BACKOFF)
    assert [backoff.next_delay(0) for _ in range(4)] == [0.05, 0.1, 0.2, 0.2]
    assert backoff.next_delay(0.3) == 0.05
    assert backoff.next_delay(0) == 0.1


@pytest.mark.parametrize(
    ("source", "seconds", "status"),
    [(WAITS_FOR_SIGNAL, 60, -signal.SIGTERM), (IGNORES_SIGTERM, 0.5, -signal.SIGKILL)],
    ids=["exits on SIGTERM", "ignores SIGTERM"],
)
async def test_stop_sends_sigterm_and_then_sigkill(tmp_path: Path, source: str, seconds: float, status: int) -> None:
    with fork_server(tmp_path, source) as server:
        supervised = Supervised("metadata", "child", program, SHORT_BACKOFF, server)
        running = asyncio.create_task(supervised.run())
        await until(supervised.ready.is_set)
        assert supervised.child
        assert os.getpgid(supervised.child.pid) == supervised.child.pid
        assert command_line(supervised.child.pid).startswith(b"meridian: child of test")
        await supervised.stop(seconds)
        assert await supervised.child.stop(1) == status  # Stopping a child that has exited returns its status.
        assert not is_alive(supervised.child.pid)
        await running
        assert not supervised.ready.is_set()


async def test_dead_child_is_restarted_until_stopped(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with fork_server(tmp_path, EXITS_AT_ONCE) as server:
        supervised = Supervised("metadata", "child", program, SHORT_BACKOFF, server)
        running = asyncio.create_task(supervised.run())
        await until(lambda: caplog.text.count("process_died") >= 3)
        assert {record.__dict__.get("status", 7) for record in caplog.records} == {7}
        assert supervised.died.is_set()
        await supervised.stop(5)
        await running
        assert supervised.child
        assert not is_alive(supervised.child.pid)


async def test_failed_start_is_retried(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with fork_server(tmp_path, "raise SystemExit(3)") as server:
        supervised = Supervised("metadata", "child", program, SHORT_BACKOFF, server)
        running = asyncio.create_task(supervised.run())
        await until(lambda: caplog.text.count("process_start_failed") >= 2)
        (tmp_path / "child_module.py").write_text(
            WAITS_FOR_SIGNAL + "# A different size invalidates the cached bytecode."
        )
        await until(supervised.ready.is_set)
        await supervised.stop(1)
        await running


async def test_child_stopped_during_start_does_not_keep_running(tmp_path: Path) -> None:
    with fork_server(tmp_path, WAITS_FOR_SIGNAL) as server:
        supervised = Supervised("metadata", "child", program, SHORT_BACKOFF, server)
        running = asyncio.create_task(supervised.run())
        await asyncio.sleep(0)
        await supervised.stop(1)
        await running
        assert not supervised.child or not is_alive(supervised.child.pid)


async def test_shutdown_does_not_wait_for_a_slow_fork_server(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with fork_server(tmp_path, "import time\ntime.sleep(600)\n") as server:
        waiting = [Supervised("metadata", name, program, SHORT_BACKOFF, server) for name in ("one", "other")]
        running = [asyncio.create_task(supervised.run()) for supervised in waiting]
        await until(lambda: any(b"forkserver" in command_line(pid) for pid in descendants(os.getpid())))
        for supervised in waiting:
            await supervised.stop(1)
        server.close()
        await asyncio.wait_for(asyncio.gather(*running), LOAD_SECONDS * 0.75)
    assert "process_start_failed" not in caplog.text


async def test_children_survive_a_fork_server_restart(tmp_path: Path) -> None:
    with fork_server(tmp_path, WAITS_FOR_SIGNAL) as server:
        first = ChildProcess(
            await server.start(Program("child_module", process_spec(os.open(os.devnull, os.O_WRONLY))))
        )
        (server_pid,) = (pid for pid in descendants(os.getpid()) if b"forkserver of test" in command_line(pid))
        os.kill(server_pid, signal.SIGKILL)
        await until(lambda: not is_alive(server_pid))
        second = ChildProcess(
            await server.start(Program("child_module", process_spec(os.open(os.devnull, os.O_WRONLY))))
        )
        assert is_alive(first.pid)
        for child in (first, second):
            assert await child.stop(60) == -signal.SIGTERM


def command_line(pid: int) -> bytes:
    return Path(f"/proc/{pid}/cmdline").read_bytes()


def test_children_and_fork_server_die_with_the_supervisor(tmp_path: Path) -> None:
    (tmp_path / "child_module.py").write_text("import signal\ndef main(launch):\n    signal.pause()\n")
    parent = subprocess.Popen([sys.executable, "-c", PARENT, str(tmp_path)], stdout=subprocess.PIPE)
    assert parent.stdout
    with parent.stdout:
        child = int(parent.stdout.readline())
    pids = descendants(parent.pid)
    assert child in pids
    assert len(pids) == 2
    parent.kill()
    parent.wait()
    eventually(lambda: not any(map(is_alive, pids)))


PARENT = """
import asyncio, os, sys
from node.supervisor.children import ChildProcess
from node.supervisor.forkserver import ForkServer, Program
from node.config.schema import Config, SupervisorConfig
from node.runtime.launch import ProcessSpec

async def main():
    fork_server = ForkServer("test", ["child_module"], os.environ | {"PYTHONPATH": sys.argv[1]})
    spec = ProcessSpec(name="child", config=Config(), runtime="", incarnation="0", started_ms=0, ready_descriptor=-1)
    child = ChildProcess(await fork_server.start(Program("child_module", spec)))
    print(child.pid, flush=True)
    await child.exited

asyncio.run(main())
"""


def test_fork_server_is_single_threaded_after_preloading() -> None:
    """Other threads would not exist in a forked child, so the locks that they hold would never be released."""
    count = "import os, node.supervisor.supervisor as s, importlib\n"
    count += "for each in s.MODULES + s.MEMBER_MODULES + s.BUCKET_MODULES: importlib.import_module(each)\n"
    count += "from node.storage.bucket import azure, gcs, s3\n"
    count += "print(len(os.listdir('/proc/self/task')))"
    assert subprocess.check_output([sys.executable, "-c", count]) == b"1\n"

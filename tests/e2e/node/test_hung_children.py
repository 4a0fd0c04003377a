"""The supervisor replaces a real process that hangs in any way, and leaves a slow one alone. The limits are short."""

import asyncio
import logging
import os
import signal
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.procfs import command_line, descendants, is_alive
from node.config.schema import Config, SupervisorConfig
from node.runtime.launch import ProcessSpec
from node.supervisor import children, forkserver, silence
from node.supervisor.children import ChildProcess, Supervised
from node.supervisor.forkserver import ForkServer, Program
from tests.support.waiting import until

# The child runs the function that has its name. Only the first run of a child misbehaves.
CHILD = """
import asyncio, ctypes, io, os, resource, subprocess, sys, threading, time
from consensus.system import heartbeats
from node.telemetry import heartbeat

heartbeat.INTERVAL_SECONDS = 0.1
stopping = asyncio.Event()

def main(spec):
    marker = os.path.join(spec.runtime, spec.name)
    is_first_run = not os.path.exists(marker)
    open(marker, "w").close()
    if is_first_run and spec.name == "blocked_start":
        blocked_start()
    asyncio.run(serve(spec, globals()[spec.name] if is_first_run else healthy))

async def serve(spec, behave):
    heartbeat.start_heartbeat("gateway", stopping)
    await asyncio.sleep(0)
    spec.report_ready()
    await behave()

async def healthy():
    await asyncio.Event().wait()

def blocked_start():
    threading.Event().wait()

async def deadlocked_loop():
    threading.Event().wait()

async def native_code_with_the_lock():
    mutex = ctypes.create_string_buffer(64)
    for _ in range(2):
        ctypes.PyDLL(None).pthread_mutex_lock(mutex)

async def spinning_loop():
    while True:
        os.stat("/")

async def blocked_job():
    def wait_in_job():
        with heartbeats.job("Raft thread"):
            threading.Event().wait()
    await asyncio.to_thread(wait_in_job)

async def unreadable_stack():
    # This does on purpose what a running thread does by chance: faulthandler crashes while it reads that stack.
    def damage_own_frame():
        code = sys._getframe().f_code
        words = (ctypes.c_size_t * (type(code).__basicsize__ // 8)).from_address(id(code))
        words[list(words).index(id(code.co_filename))] = 1
        os.write(2, b"damaged\\n")
        threading.Event().wait()
    threading.Thread(target=damage_own_frame).start()
    await healthy()

async def endless_shutdown():
    stopping.set()
    await healthy()

async def endless_exit():
    threading.Thread(target=blocked_start).start()
    raise OSError("the disk is full")

async def long_jobs():
    def migrate():
        with heartbeats.job("apply thread"), heartbeats.long_job("schema migration"):
            time.sleep(4)
    migration = asyncio.create_task(asyncio.to_thread(migrate))
    await asyncio.sleep(0)
    with heartbeats.long_job("verification of the log"):
        time.sleep(4)
    await migration
    os.write(2, b"finished\\n")
    await healthy()

async def starved():
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    os.nice(19)
    until = time.monotonic() + 5
    rivals = [subprocess.Popen(["setpriv", "--pdeathsig=KILL", "sh", "-c", "while :; do :; done"]) for _ in range(8)]
    while time.monotonic() < until:
        pass
    for rival in rivals:
        rival.kill()
        rival.wait()
    os.write(2, b"finished\\n")
    await healthy()

async def native_abort():
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    os.write(2, b"a library gives up\\n")
    os.abort()

async def daemon_thread_in_a_stream():
    class SlowDevice(io.RawIOBase):
        def writable(self):
            return True
        def write(self, content):
            is_writing.set()
            time.sleep(600)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    is_writing = threading.Event()
    stream = io.BufferedWriter(SlowDevice(), 1)
    sys.stderr = io.TextIOWrapper(stream)
    threading.Thread(target=stream.write, args=(b"log line",), daemon=True).start()
    is_writing.wait()
"""

# By child: the reason in the log, and a function in the stacks.
HANGS = {
    "blocked_start": ("its start-up is blocked", "in blocked_start"),
    "deadlocked_loop": ("its event loop is blocked", "in deadlocked_loop"),
    "native_code_with_the_lock": ("its event loop is blocked", "in native_code_with_the_lock"),
    "spinning_loop": ("its event loop is using the CPU without making progress", "in spinning_loop"),
    "blocked_job": ("its Raft thread is blocked", "in wait_in_job"),
    "endless_shutdown": ("its event loop is blocked", "in run_forever"),
    "endless_exit": ("its event loop is blocked", "in _shutdown"),
    "healthy": ("its event loop is stopped by a signal", "in run_forever"),
}


class Children:
    """Supervised children that share a fork server, and the log of their supervisor."""

    def __init__(self, directory: Path, caplog: pytest.LogCaptureFixture, stack: AsyncExitStack) -> None:
        (directory / "child_module.py").write_text(CHILD)
        path = os.pathsep.join((str(directory), str(Path(children.__file__).parents[2])))
        self.fork_server = ForkServer("hangs", ["child_module"], os.environ | {"PYTHONPATH": path})
        stack.callback(self.fork_server.close)
        self._directory = directory
        self._caplog = caplog
        self._stack = stack

    def start(self, name: str) -> Supervised:
        def program(ready: int) -> Program:
            runtime = str(self._directory)
            spec = ProcessSpec(
                name=name, config=Config(), runtime=runtime, incarnation="0", started_ms=0, ready_descriptor=ready
            )
            return Program("child_module", spec)

        process = Supervised("maintenance", name, program, SupervisorConfig(), self.fork_server)
        running = asyncio.create_task(process.run())
        self._stack.push_async_callback(asyncio.wait_for, running, 60)
        self._stack.push_async_callback(process.stop, 5)
        return process

    def events(self, event: str, child: str | None = None) -> list[dict[str, Any]]:
        records = [vars(record) for record in self._caplog.records if record.message == event]
        return [record for record in records if child is None or record["child"] == child]

    def pids(self, child: str) -> list[int]:
        return [event["pid"] for event in self.events("process_started", child)]


@pytest.fixture
def supervising(tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> Any:
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(silence, "CHECK_SECONDS", 0.1)
    monkeypatch.setattr(silence, "HUNG_SECONDS", 1.5)
    monkeypatch.setattr(forkserver, "FORK_SECONDS", 1.5)

    @asynccontextmanager
    async def supervise() -> AsyncIterator[Children]:
        async with AsyncExitStack() as stack:
            yield Children(tmp_path, caplog, stack)

    return supervise()


def fork_server_pids() -> list[int]:
    return [pid for pid in descendants(os.getpid()) if b"forkserver of hangs" in command_line(pid)]


async def stop_once_it_beats(process: Supervised) -> int:
    await until(process.ready.is_set)
    assert process.child
    os.kill(process.child.pid, signal.SIGSTOP)
    return process.child.pid


async def test_every_kind_of_hang_is_logged_with_its_stack_and_replaced_but_long_jobs_are_not(supervising: Any) -> None:
    async with supervising as node:
        processes = {name: node.start(name) for name in (*HANGS, "long_jobs")}
        await stop_once_it_beats(processes["healthy"])

        for name, (reason, function) in HANGS.items():
            process = processes[name]
            await until(lambda: len(node.pids(name)) == 2 and process.ready.is_set())  # noqa: B023
            (event,) = node.events("process_hung", name)
            assert (event["reason"], event["pid"]) == (reason, node.pids(name)[0])
            assert function in event["stacks"]
            assert not is_alive(event["pid"])
            assert process.health.outcome(time.monotonic()).state == "warning"

        await until(lambda: any(event["stderr"] == "finished" for event in node.events("process_output", "long_jobs")))
        assert len(node.pids("long_jobs")) == 1


async def test_stack_of_the_hung_thread_is_logged_even_if_reading_another_one_crashes(supervising: Any) -> None:
    async with supervising as node:
        process = node.start("unreadable_stack")
        await until(lambda: node.events("process_output"))
        await stop_once_it_beats(process)
        await until(lambda: node.events("process_died"))

        (event,) = node.events("process_hung")
        assert "Segmentation fault" in event["stacks"] + event["stderr"]
        assert "in run_forever" in event["stacks"]
        assert not node.events("process_crashed")


async def test_silent_child_that_waits_for_the_cpu_is_not_replaced(supervising: Any) -> None:
    async with supervising as node:
        node.start("starved")
        await until(lambda: node.events("process_output") or node.events("process_hung"))
        assert not node.events("process_hung")
        assert node.events("process_output")[0]["stderr"] == "finished"


async def test_abort_leaves_its_signal_stacks_and_native_output_in_the_log(supervising: Any) -> None:
    async with supervising as node:
        node.start("native_abort")
        await until(lambda: node.events("process_crashed"))

        (event,) = node.events("process_crashed")
        assert event["signal"] == "SIGABRT"
        assert "in native_abort" in event["stacks"]
        assert event["stderr"].startswith("a library gives up\nFatal Python error: Aborted")


async def test_daemon_thread_that_is_writing_does_not_abort_the_exit(supervising: Any) -> None:
    async with supervising as node:
        node.start("daemon_thread_in_a_stream")
        await until(lambda: node.events("process_died"))
        assert node.events("process_died")[0]["status"] == 0


async def test_stopped_fork_server_is_replaced_when_idle_and_when_needed(supervising: Any) -> None:
    async with supervising as node:
        process = node.start("healthy")
        await until(process.ready.is_set)
        (first,) = fork_server_pids()
        os.kill(first, signal.SIGSTOP)
        os.kill(node.pids("healthy")[0], signal.SIGKILL)
        await until(lambda: len(node.pids("healthy")) == 2 and process.ready.is_set())

        (second,) = fork_server_pids()
        os.kill(second, signal.SIGSTOP)
        watching = asyncio.create_task(node.fork_server.watch())
        await until(lambda: fork_server_pids() not in ([], [second]))
        watching.cancel()

        assert [event["pid"] for event in node.events("process_hung", "forkserver")] == [first, second]
        assert not is_alive(first)
        assert not is_alive(second)


async def test_unkillable_children_are_replaced_up_to_a_limit(
    supervising: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    stuck: list[int] = []  # Like a process in uninterruptible sleep, these react to no signal.
    send = ChildProcess.signal
    monkeypatch.setattr(ChildProcess, "signal", lambda child, signum: child.pid in stuck or send(child, signum))
    monkeypatch.setattr(children, "KILL_SECONDS", 0.1)
    monkeypatch.setattr(children, "HUNG_STACKS_SECONDS", 0.1)

    async with supervising as node:
        process = node.start("healthy")
        try:
            for count in (1, 2):
                stuck.append(await stop_once_it_beats(process))
                await until(lambda: len(node.events("process_died")) == count)  # noqa: B023
            assert [event["pid"] for event in node.events("process_unkillable")] == stuck

            await asyncio.sleep(3 * node.events("process_died")[-1]["restart_in_seconds"])
            assert node.pids("healthy") == stuck
            assert process.health.outcome(time.monotonic()).state == "failed"
        finally:
            for pid in stuck:
                os.kill(pid, signal.SIGKILL)
        await until(process.ready.is_set)

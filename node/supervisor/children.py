"""Child processes that are restarted when they die or hang, and that never outlive the supervisor."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import mmap
import os
import resource
import signal
from collections.abc import Callable
from functools import partial
from signal import Signals

import msgspec

from consensus.system import clock, linux
from consensus.system.backoff import Backoff
from consensus.system.heartbeats import HEARTBEAT_BYTES, Heartbeat, Work, read_heartbeats
from consensus.system.ticks import seconds_to_tick
from node.config.schema import SupervisorConfig
from node.runtime.launch import FAILED, MAX_REPORT_BYTES, READY
from node.runtime.signals import HUNG_SIGNAL, OWN_STACK_SIGNAL
from node.supervisor import silence
from node.supervisor.forkserver import ForkServer, Program, describe_exit
from node.supervisor.handles import shared_memory
from node.supervisor.health import ProcessHealth
from node.supervisor.native_output import NativeOutput
from node.supervisor.silence import Silence, SilenceMeter, kernel_function, sample_process
from node.supervisor.startup import START_ATTEMPTS, StartHistory
from node.telemetry import metric_files, metrics

KILL_SECONDS = 5.0  # The time after SIGKILL at which the supervisor stops waiting for a process.
HUNG_STACKS_SECONDS = 2.0  # The time that a hung process has to write its stacks.
STOP_STACKS_SECONDS = 0.25  # The same for a process that has not stopped in time.
OWN_STACK_SECONDS = 0.1  # The time that a hung thread has to write its own stack first.
MAX_UNKILLABLE = 2  # For each supervised process. A disk that hangs would trap every further replacement too.

_CRASH_SIGNALS = (Signals.SIGABRT, Signals.SIGBUS, Signals.SIGFPE, Signals.SIGILL, Signals.SIGSEGV, Signals.SIGSYS)

log = logging.getLogger(__name__)


class ChildProcess:
    """A handle for a child of this process.

    `exited` resolves to the exit status, using the convention of `subprocess` (-9 after `kill`). It also resolves if
    a killed process is stuck in the kernel. Such a process runs none of its code again, but `is_reaped` stays false.
    """

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.is_reaped = False
        self._is_being_killed = False
        self._descriptor = linux.pidfd_open(pid)
        self._loop = asyncio.get_running_loop()
        self.exited: asyncio.Future[int] = self._loop.create_future()
        self._loop.add_reader(self._descriptor, self._reap)

    def signal(self, signum: signal.Signals) -> None:
        """Send a signal to the process, unless it has already exited."""
        if not self.exited.done():
            os.kill(self.pid, signum)  # Safe from pid reuse: the pid stays reserved until the process is reaped.

    async def stop(self, seconds: float, stop_signal: Signals = Signals.SIGTERM) -> int:
        """Send `stop_signal`, then SIGKILL after `seconds`, and return the exit status."""
        self.signal(stop_signal)
        self.signal(signal.SIGCONT)
        if not await self.wait(seconds):
            log.warning("process_killed", extra={"pid": self.pid, "after_seconds": seconds})
            await self.kill(STOP_STACKS_SECONDS)
        return self.exited.result()

    async def kill(self, stacks_seconds: float, hung_thread_id: int | None = None) -> None:
        """Give the process `stacks_seconds` to write its stacks, and send SIGKILL. `exited` is then resolved.

        `faulthandler` reads the stacks of running threads without a lock, so it can crash before it has written all.
        A hung thread therefore writes its own stack first, and the process may leave no core dump.
        """
        if self.exited.done():
            return
        self._is_being_killed = True
        with contextlib.suppress(OSError):
            resource.prlimit(self.pid, resource.RLIMIT_CORE, (0, 0))

        if hung_thread_id is not None:
            self._signal_thread(hung_thread_id, OWN_STACK_SIGNAL)
            await self.wait(OWN_STACK_SECONDS)
            self._signal_thread(hung_thread_id, HUNG_SIGNAL)
            self.signal(signal.SIGCONT)
            await self.wait(stacks_seconds)

        # Any thread can take this signal, so it also works if the hung one is stuck in the kernel.
        self.signal(HUNG_SIGNAL)
        self.signal(signal.SIGCONT)  # A stopped process handles no signal.
        await self.wait(stacks_seconds)

        self.signal(signal.SIGKILL)
        if not await self.wait(KILL_SECONDS):
            log.error("process_unkillable", extra={"pid": self.pid, "waits_in": kernel_function(self.pid, self.pid)})
            self.exited.set_result(-signal.SIGKILL)

    async def wait(self, seconds: float) -> bool:
        """Wait up to `seconds` for the exit, and return whether it has happened."""
        await asyncio.wait([self.exited], timeout=seconds)
        return self.exited.done()

    def _signal_thread(self, thread_id: int, signum: Signals) -> None:
        if not self.exited.done():
            with contextlib.suppress(OSError):  # The thread may have ended.
                linux.tgkill(self.pid, thread_id, signum)

    def _reap(self) -> None:
        self._loop.remove_reader(self._descriptor)
        os.close(self._descriptor)
        _, status = os.waitpid(self.pid, 0)
        self.is_reaped = True
        if not self.exited.done():
            exit_status = os.waitstatus_to_exitcode(status)
            was_killed = self._is_being_killed and exit_status < 0
            self.exited.set_result(-signal.SIGKILL if was_killed else exit_status)


class RestartBackoff:
    """Exponential backoff for restarts.

    The delay doubles with each consecutive failure. It is reset once a process has run for longer than the maximum
    delay.
    """

    def __init__(self, config: SupervisorConfig) -> None:
        self._max_seconds = config.restart_backoff_max_seconds
        self._backoff = Backoff(config.restart_backoff_min_seconds, self._max_seconds)

    def next_delay(self, ran_seconds: float) -> float:
        """Return the number of seconds to wait before restarting a process that ran for `ran_seconds`."""
        if ran_seconds > self._max_seconds:
            self._backoff.reset()
        return self._backoff.next_delay()


class Supervised:
    """A process that is restarted whenever it exits or hangs, until it is stopped.

    `make_program` returns the program for each start. It receives the file descriptor on which the process reports its
    progress. `on_change` is called whenever `is_started` or `ready` may have changed.
    """

    def __init__(
        self,
        kind: str,
        name: str,
        make_program: Callable[[int], Program],
        config: SupervisorConfig,
        fork_server: ForkServer,
        *,
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        self.kind = kind
        self.name = name
        self.is_started = False  # The process responds to status requests.
        self.ready = asyncio.Event()
        self.history = StartHistory(name)
        self.health = ProcessHealth(name, clock.monotonic())
        self.died = asyncio.Event()  # Set after the first exit and never cleared.
        self.child: ChildProcess | None = None
        self._make_program = make_program
        self._fork_server = fork_server
        self._on_change = on_change
        self._reason = ""  # The error with which the current run failed, if it is known.
        self._has_reported_failure = False  # Whether `_reason` comes from the process itself.
        self._unkillable: list[ChildProcess] = []
        # A job that was killed for its use of the CPU may be valid, and would then be killed after every restart.
        self._cpu_allowance = 1.0
        self._backoff = RestartBackoff(config)
        self._stopping = asyncio.Event()

    async def run(self) -> None:
        """Run and restart the process until `stop` is called."""
        while not self._stopping.is_set():
            started_at = clock.monotonic()
            status = await self._run_once()
            self.died.set()
            if self._stopping.is_set():
                return

            delay = self._backoff.next_delay(clock.monotonic() - started_at)
            extra = {"child": self.name, "status": status, "reason": self._reason, "restart_in_seconds": delay}
            log.warning("process_died", extra=extra)
            self._record_failure()
            with contextlib.suppress(ImportError):  # The children report a broken metrics library.
                metrics.RESTARTS.labels(self.kind).inc()
            await self._pause(delay)
            await self._wait_for_unkillable()

    def set_backoff(self, config: SupervisorConfig) -> None:
        """Use the restart delays in `config` from now on, starting again at the minimum."""
        self._backoff = RestartBackoff(config)

    def disable_restart(self) -> None:
        """Prevent further restarts without stopping the running process."""
        self._stopping.set()

    async def stop(self, seconds: float, stop_signal: Signals = Signals.SIGTERM) -> None:
        """Send `stop_signal`, then SIGKILL after `seconds`. The process is not restarted."""
        self.disable_restart()
        if self.child:
            status = await self.child.stop(seconds, stop_signal)
            log.info("process_stopped", extra={"child": self.name, "pid": self.child.pid, "status": status})

    async def _pause(self, seconds: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._stopping.wait()

    async def _wait_for_unkillable(self) -> None:
        """Wait until fewer than MAX_UNKILLABLE earlier runs are stuck in the kernel."""
        while not self._stopping.is_set():
            self._unkillable = [child for child in self._unkillable if not child.is_reaped]
            if len(self._unkillable) < MAX_UNKILLABLE:
                return
            await self._pause(silence.CHECK_SECONDS)

    def _record_failure(self) -> None:
        self.health.record_exit(clock.monotonic(), self._reason, is_own_report=self._has_reported_failure)
        if not self.history.was_ready:
            self.history.failures += 1
            self.history.reason = self._reason
            if self.history.failures == START_ATTEMPTS:
                log.error("process_keeps_failing", extra={"child": self.name, "reason": self._reason})

    async def _run_once(self) -> int | None:
        """Start the process and return its exit status, or None if it could not be started."""
        self._reason = ""
        self._has_reported_failure = False
        with contextlib.ExitStack() as stack:
            try:
                output = stack.enter_context(contextlib.closing(NativeOutput()))
                heartbeat_descriptor = stack.enter_context(shared_memory("heartbeats", HEARTBEAT_BYTES))
                heartbeats = stack.enter_context(mmap.mmap(heartbeat_descriptor, HEARTBEAT_BYTES))
                reader, writer = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
                stack.callback(os.close, reader)
                child = await self._start(writer, heartbeat_descriptor, output)
            except OSError as error:
                self._reason = str(error)
                if not self._stopping.is_set():
                    log.error("process_start_failed", extra={"child": self.name, "reason": str(error)})  # noqa: TRY400
                return None

            loop = asyncio.get_running_loop()
            loop.add_reader(reader, self._read_reports, reader)
            stack.callback(loop.remove_reader, reader)
            stack.callback(self._clean_up, child)
            await self._watch(child, heartbeats, output)

            status = child.exited.result()
            self._read_reports(reader)
            self._reason = self._reason or f"the process {describe_exit(status)}"
            if -status in _CRASH_SIGNALS:
                extra = {"child": self.name, "pid": child.pid, "signal": Signals(-status).name}
                log.error("process_crashed", extra=extra | output.take_all()._asdict())
            self._log_output(child, output)
            return status

    async def _start(self, report_descriptor: int, heartbeat_descriptor: int, output: NativeOutput) -> ChildProcess:
        """Fork the process, and close `report_descriptor`. Raises OSError on failure."""
        try:
            program = self._make_program(report_descriptor)
            spec = msgspec.structs.replace(
                program.spec, heartbeat_descriptor=heartbeat_descriptor, native_output_descriptor=output.writer
            )
            child = self.child = ChildProcess(await self._fork_server.start(Program(program.module, spec)))
        finally:
            os.close(report_descriptor)

        log.info("process_started", extra={"child": self.name, "pid": child.pid})
        if self._stopping.is_set():  # `stop` was called before there was a process to signal.
            child.signal(signal.SIGKILL)
        return child

    async def _watch(self, child: ChildProcess, heartbeats: mmap.mmap, output: NativeOutput) -> None:
        """Wait until the process has exited, and kill it if it hangs."""
        meter = SilenceMeter(partial(sample_process, child.pid), clock.monotonic())
        before_first_beat = [Heartbeat(0, child.pid, Work.JOB, "start-up")]
        while not await child.wait(seconds_to_tick(silence.CHECK_SECONDS)):
            self._log_output(child, output)
            if self._stopping.is_set():  # `stop` has its own time limit.
                continue

            now = clock.monotonic()
            meter.cpu_allowance = self._cpu_allowance
            longest = self.health.silence = meter.measure(now, read_heartbeats(heartbeats) or before_first_beat)
            if longest and longest.seconds >= silence.HUNG_SECONDS:
                await self._kill_hung(child, longest, output)
            elif not longest and not self.health.has_hung_recently(now):
                self._cpu_allowance = 1.0

    async def _kill_hung(self, child: ChildProcess, hang: Silence, output: NativeOutput) -> None:
        self.health.record_hang(clock.monotonic(), hang)
        self._reason = self._reason or f"the process was hung: {hang}"
        if hang.condition == silence.BUSY:
            self._cpu_allowance *= 2

        waits_in = kernel_function(child.pid, hang.heartbeat.thread_id)
        await child.kill(HUNG_STACKS_SECONDS, hang.heartbeat.thread_id)
        extra = {"child": self.name, "pid": child.pid, "reason": str(hang), "waits_in": waits_in}
        log.error("process_hung", extra=extra | output.take_all()._asdict())

    def _log_output(self, child: ChildProcess, output: NativeOutput) -> None:
        if parsed := output.take_new():
            log.warning("process_output", extra={"child": self.name, "pid": child.pid, **parsed._asdict()})

    def _clean_up(self, child: ChildProcess) -> None:
        self.is_started = False
        self.ready.clear()
        self._on_change()
        if not child.is_reaped:
            self._unkillable.append(child)
        with contextlib.suppress(ImportError):
            metric_files.child_ended(child.pid)

    def _read_reports(self, reader: int) -> None:
        try:
            content = os.read(reader, 2 * MAX_REPORT_BYTES)  # Each report is written atomically.
        except BlockingIOError:
            return
        if not content:
            asyncio.get_running_loop().remove_reader(reader)

        progress, _, reason = content.partition(FAILED)
        if reason:
            self._reason = reason.decode(errors="replace")
            self._has_reported_failure = True
        if progress:
            self.is_started = self.history.was_started = True
            if READY in progress:
                self.history.was_ready = True
                self.ready.set()
            if READY in progress or self.kind == "metadata":  # A metadata server is not ready without a quorum.
                self.health.record_up(clock.monotonic())
            self._on_change()

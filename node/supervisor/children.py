"""Child processes that are restarted when they die and that never outlive the supervisor."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
from collections.abc import Callable
from signal import Signals

from consensus.system import clock, linux
from consensus.system.backoff import Backoff
from node.config.schema import SupervisorConfig
from node.runtime.launch import FAILED, MAX_REPORT_BYTES, READY
from node.supervisor.forkserver import ForkServer, Program, describe_exit
from node.supervisor.startup import START_ATTEMPTS, StartHistory
from node.telemetry import metrics

KILL_SECONDS = 5.0

log = logging.getLogger(__name__)


class ChildProcess:
    """A handle for a child of this process.

    `exited` resolves to the exit status, using the convention of `subprocess` (-9 for SIGKILL).
    """

    def __init__(self, pid: int) -> None:
        self.pid = pid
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
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                return await asyncio.shield(self.exited)
        log.warning("process_killed", extra={"pid": self.pid, "after_seconds": seconds})
        self.signal(signal.SIGKILL)
        return await asyncio.shield(self.exited)

    def _reap(self) -> None:
        self._loop.remove_reader(self._descriptor)
        os.close(self._descriptor)
        _, status = os.waitpid(self.pid, 0)
        self.exited.set_result(os.waitstatus_to_exitcode(status))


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
    """A process that is restarted whenever it exits, until it is stopped.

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
        self.died = asyncio.Event()  # Set after the first exit and never cleared.
        self.child: ChildProcess | None = None
        self._make_program = make_program
        self._fork_server = fork_server
        self._on_change = on_change
        self._reason = ""  # The error with which the current run failed, if it is known.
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
                metrics.metrics().restarts.labels(self.kind).inc()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(delay):
                    await self._stopping.wait()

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

    def _record_failure(self) -> None:
        if not self.history.was_ready:
            self.history.failures += 1
            self.history.reason = self._reason
            if self.history.failures == START_ATTEMPTS:
                log.error("process_keeps_failing", extra={"child": self.name, "reason": self._reason})

    async def _run_once(self) -> int | None:
        """Start the process and return its exit status, or None if it could not be started."""
        reader, writer = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        loop = asyncio.get_running_loop()
        self._reason = ""
        try:
            pid = await self._fork_server.start(self._make_program(writer))
            child = self.child = ChildProcess(pid)
        except OSError as error:
            self._reason = str(error)
            if not self._stopping.is_set():
                log.error("process_start_failed", extra={"child": self.name, "reason": str(error)})  # noqa: TRY400
            os.close(reader)
            return None
        finally:
            os.close(writer)

        log.info("process_started", extra={"child": self.name, "pid": child.pid})
        if self._stopping.is_set():  # `stop` was called before there was a process to signal.
            child.signal(signal.SIGKILL)
        loop.add_reader(reader, self._read_reports, reader)
        try:
            status = await child.exited
            self._read_reports(reader)
            self._reason = self._reason or f"the process {describe_exit(status)}"
            return status
        finally:
            loop.remove_reader(reader)
            os.close(reader)
            self.is_started = False
            self.ready.clear()
            self._on_change()
            with contextlib.suppress(ImportError):
                metrics.child_ended(child.pid)

    def _read_reports(self, reader: int) -> None:
        try:
            content = os.read(reader, 2 * MAX_REPORT_BYTES)  # Each report is written atomically.
        except BlockingIOError:
            return
        if not content:
            asyncio.get_running_loop().remove_reader(reader)

        progress, _, reason = content.partition(FAILED)
        self._reason = reason.decode(errors="replace") or self._reason
        if progress:
            self.is_started = self.history.was_started = True
            if READY in progress:
                self.history.was_ready = True
                self.ready.set()
            self._on_change()

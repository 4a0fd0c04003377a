"""The fork server: a process that preloads the node's code and forks all of the node's other processes.

Importing the code takes a second of CPU time, whereas a fork takes 30 ms. This halves the node's start-up time and lets
a dead process restart immediately. All processes share the memory that holds the code, and a restarted process runs the
same version as the rest of the node even if the files on disk have been upgraded.

The fork server has no event loop, no threads and no state. It forks twice, so that the new process is orphaned and
adopted by the supervisor (PR_SET_CHILD_SUBREAPER). The new process reports its own pid, after it has arranged to be
killed when the supervisor dies (PR_SET_PDEATHSIG).
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import ctypes
import faulthandler
import gc
import importlib
import logging
import os
import signal
import socket
import subprocess
import sys
import time
import traceback
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import msgspec
from setproctitle import setproctitle

from consensus.system import clock, heartbeats
from consensus.system.heartbeats import Heartbeat, Work
from consensus.system.ticks import next_tick
from node.runtime.launch import FAILED, MAX_REPORT_BYTES, ProcessSpec, failure_report
from node.runtime.majority_time import MajorityTimeFile
from node.runtime.signals import HUNG_SIGNAL, OWN_STACK_SIGNAL
from node.supervisor import silence
from node.supervisor.silence import Silence, SilenceMeter, sample_process
from node.telemetry.logs import divert_native_output

# The limits for the silence of the fork server, as `node.supervisor.silence` counts it.
LOAD_SECONDS = 20.0  # While it imports the code.
FORK_SECONDS = 6.0  # Afterwards. The replacement of a hung process may have to wait for this long too.
CLOSE_SECONDS = 1.0

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_prctl = ctypes.CDLL(None, use_errno=True).prctl
_MAX_REQUEST_BYTES = 192 * 1024  # Maximum size of a fork request; slightly below the socket's limit for one message.
_MAX_DESCRIPTORS = 16

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Program:
    """A program to start: a module whose `main` function takes the process spec."""

    module: str
    spec: ProcessSpec


class _ForkRequest(msgspec.Struct, frozen=True):
    """A program in its wire format.

    `fields` names the fields of the spec that hold file descriptors. The descriptors are sent as ancillary data.
    """

    module: str
    spec: ProcessSpec
    fields: tuple[str, ...]


class ForkServer:
    """The supervisor's handle for the fork server, which preloads `modules`.

    The fork server starts on first use, and again if it has died or hung. Its death does not affect the processes that
    it forked.
    """

    def __init__(self, name: str, modules: Sequence[str], environment: Mapping[str, str]) -> None:
        self._name = name
        self._modules = tuple(modules)
        self._environment = dict(environment)
        self._lock = asyncio.Lock()
        self._process: subprocess.Popen[bytes] | None = None
        self._socket: socket.socket | None = None
        self._closed = False
        self._is_loaded = False  # Whether the current fork server has replied to a request.
        self._error: OSError | None = None
        if _prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) != 0:
            raise OSError(ctypes.get_errno(), "cannot make the supervisor a child subreaper (PR_SET_CHILD_SUBREAPER)")

    async def start(self, program: Program) -> int:
        """Start `program` as a child of this process, in its own process group, and return its pid.

        Raises:
            OSError: the process could not be started, or the fork server was closed in the meantime.
        """
        earlier_error = self._error
        async with self._lock:
            if self._closed:
                raise ConnectionError("cannot start a process: the fork server is closed")
            if self._error is not earlier_error:  # Queued calls share a failure, instead of each importing the code.
                raise ConnectionError(str(self._error))
            try:
                return await self._start(program)
            except BaseException as error:
                self._terminate()  # A late reply would be mistaken for the reply to the next request.
                if isinstance(error, OSError):
                    self._error = error
                raise

    async def _start(self, program: Program) -> int:
        if self._process and self._process.poll() is not None:
            self._terminate()
        if self._socket is None:
            self._open()
        assert self._socket
        assert self._process

        fields = tuple(
            name
            for name in ProcessSpec.__struct_fields__
            if name.endswith("_descriptor") and getattr(program.spec, name) >= 0
        )
        request = msgspec.json.encode(_ForkRequest(program.module, program.spec, fields))
        socket.send_fds(self._socket, [request], [getattr(program.spec, name) for name in fields])

        try:
            reply = await self._receive(self._socket, self._process.pid)
        except ConnectionResetError:  # The fork server exited before it had read the request.
            reply = b""

        if not reply:
            with contextlib.suppress(subprocess.TimeoutExpired):
                raise ConnectionError(f"the fork server {describe_exit(self._process.wait(CLOSE_SECONDS))}")
            raise ConnectionError("the fork server closed its socket")
        if reply.startswith(FAILED):
            raise ConnectionError(f"the fork server cannot load the code: {reply[1:].decode(errors='replace')}")
        self._is_loaded = True
        return int(reply)

    async def _receive(self, connection: socket.socket, pid: int) -> bytes:
        """Return the reply to a request. Raises TimeoutError if the fork server is hung."""
        limit_seconds = FORK_SECONDS if self._is_loaded else LOAD_SECONDS
        request = [Heartbeat(0, pid, Work.JOB, "fork" if self._is_loaded else "start-up")]
        meter = SilenceMeter(partial(sample_process, pid), clock.monotonic())
        receiving = asyncio.ensure_future(asyncio.get_running_loop().sock_recv(connection, MAX_REPORT_BYTES))
        try:
            while not receiving.done():
                longest = meter.measure(clock.monotonic(), request)
                if longest and longest.seconds >= limit_seconds:
                    _log_hang(pid, longest)
                    raise TimeoutError(f"the fork server was hung: {longest}")
                await asyncio.wait([receiving], timeout=silence.CHECK_SECONDS)
            return receiving.result()
        finally:
            receiving.cancel()
            await asyncio.wait([receiving])

    async def watch(self) -> None:
        """Until cancelled, replace a fork server that is stopped or frozen while it waits for a request."""
        while True:
            await next_tick(silence.CHECK_SECONDS)
            if self._process and (hang := await self._idle_hang(self._process.pid)):
                _log_hang(self._process.pid, hang)
                self._terminate()
                with contextlib.suppress(OSError):  # The next `start` tries again, and reports the error.
                    self._open()

    async def _idle_hang(self, pid: int) -> Silence | None:
        """Return the silence of an idle fork server once it is hung, or None as soon as it is able to run."""
        waiting = [Heartbeat(0, pid, Work.JOB, "main thread")]
        meter = SilenceMeter(partial(sample_process, pid), clock.monotonic())
        while self._process and self._process.pid == pid and not self._lock.locked():
            if not any(thread.state in "TtD" for thread in sample_process(pid).values()):
                break
            longest = meter.measure(clock.monotonic(), waiting)
            if longest and longest.seconds >= silence.HUNG_SECONDS:
                return longest
            await asyncio.sleep(silence.CHECK_SECONDS)
        return None

    def close(self) -> None:
        """Stop the fork server. The processes that it started keep running."""
        self._closed = True
        if self._lock.locked() and self._process:
            self._process.kill()  # This wakes the pending `start` call, which closing the socket would not do.
        else:
            self._terminate()

    def _terminate(self) -> None:
        if self._socket:
            self._socket.close()
            self._socket = None
        if self._process:
            self._process.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):  # It is stuck in the kernel, and is reaped later.
                self._process.wait(CLOSE_SECONDS)
            self._process = None
        self._is_loaded = False

    def _open(self) -> None:
        parent_socket, child_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        parent = os.getpid()
        try:
            self._process = subprocess.Popen(
                [
                    sys.executable,
                    "-P",
                    "-m",
                    "node.supervisor.forkserver",
                    self._name,
                    str(child_socket.fileno()),
                    *self._modules,
                ],
                stdin=subprocess.DEVNULL,
                pass_fds=(child_socket.fileno(),),
                env=self._environment,
                process_group=0,  # Only the supervisor should receive a Ctrl-C from the terminal.
                preexec_fn=lambda: _die_with_parent(parent),
            )
        except OSError:
            parent_socket.close()
            raise
        finally:
            child_socket.close()
        parent_socket.setblocking(False)
        self._socket = parent_socket


def _log_hang(pid: int, hang: Silence) -> None:
    extra = {"child": "forkserver", "pid": pid, "reason": str(hang), "waits_in": silence.kernel_function(pid, pid)}
    log.error("process_hung", extra=extra)


def describe_exit(status: int) -> str:
    """Describe an exit status in the convention of `subprocess`, for example as "exited with status 1"."""
    if status < 0:
        return f"was killed by signal {-status} ({signal.strsignal(-status)})"
    return f"exited with status {status}"


def _die_with_parent(parent: int) -> None:
    """Arrange for this process to get SIGKILL when `parent` dies. Exit now if it is already dead."""
    if _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0) != 0 or os.getppid() != parent:
        os._exit(1)


# The code below runs in the fork server process.


def main() -> None:
    """Run the fork server. In each forked child, run the requested program."""
    name, descriptor, *modules = sys.argv[1:]
    setproctitle(f"meridian: forkserver of {name}")
    supervisor_pid = os.getppid()
    faulthandler.enable(2)  # A crash in native code prints the Python stacks, here and in the children.
    signal.signal(HUNG_SIGNAL, signal.SIG_DFL)
    faulthandler.register(HUNG_SIGNAL, 2, chain=True)
    faulthandler.register(OWN_STACK_SIGNAL, 2, all_threads=False)

    # This handler runs last, after the threads have been joined. It skips the teardown of the interpreter, which aborts
    # the process if a daemon thread holds the lock of a stream, or returns from some native code.
    status = 1
    atexit.register(lambda: os._exit(status))
    try:
        with socket.socket(fileno=int(descriptor)) as connection:
            _preload(modules, connection)
            program = _serve_fork_requests(connection, supervisor_pid, name)
        if program is not None:
            _run_program(program)
        status = 0
    except SystemExit as error:
        status = error.code if isinstance(error.code, int) else int(error.code is not None)
        raise


def _run_program(program: Program) -> None:
    spec = program.spec
    try:
        if spec.native_output_descriptor >= 0:
            divert_native_output(spec.native_output_descriptor)
        if spec.heartbeat_descriptor >= 0:
            heartbeats.attach(spec.heartbeat_descriptor)
        if spec.config.is_member:
            clock.follow_majority(MajorityTimeFile(Path(spec.runtime)).now_ms)
        importlib.import_module(program.module).main(spec)
    except BaseException as error:
        spec.report_failure(error)
        raise


def _preload(modules: Sequence[str], connection: socket.socket) -> None:
    """Import the modules. If that fails, reply to the first request with the error and exit."""
    gc.disable()  # The imports create little garbage, and each collection would visit all of their objects again.
    try:
        for module in modules:
            importlib.import_module(module)
    except (Exception, SystemExit) as error:  # noqa: BLE001
        traceback.print_exc()
        connection.recv(_MAX_REQUEST_BYTES)  # Exiting with an unread request would reset the socket.
        connection.send(failure_report(error))
        sys.exit(1)
    # Pages stay shared while no child writes to them. A collection here would leave holes for new objects in many.
    gc.freeze()
    gc.enable()


def _serve_fork_requests(connection: socket.socket, supervisor_pid: int, name: str) -> Program | None:
    """Fork a child for each request, and return the program to run in that child.

    In the fork server itself, this returns None once the supervisor has closed the socket.
    """
    while True:
        content, received, _, _ = socket.recv_fds(connection, _MAX_REQUEST_BYTES, _MAX_DESCRIPTORS)
        if not content:
            return None
        if _double_fork(supervisor_pid):
            request = msgspec.json.decode(content, type=_ForkRequest)
            setproctitle(f"meridian: {request.spec.name} of {name}")
            connection.send(b"%d" % os.getpid())
            descriptors = dict(zip(request.fields, received, strict=True))
            return Program(request.module, msgspec.structs.replace(request.spec, **descriptors))
        for descriptor in received:
            os.close(descriptor)


def _double_fork(supervisor_pid: int) -> bool:
    """Fork twice. Return True in the new child of the supervisor, and False in the fork server."""
    intermediate_pid = os.fork()
    if intermediate_pid:
        _, status = os.waitpid(intermediate_pid, 0)
        if status:
            sys.exit("meridian: the fork server failed to fork a new process")
        return False

    intermediate_pid = os.getpid()
    try:
        if os.fork():
            os._exit(0)
    except OSError:
        os._exit(1)

    while os.getppid() == intermediate_pid:
        time.sleep(0.0005)
    _die_with_parent(supervisor_pid)
    os.setpgid(0, 0)
    return True


if __name__ == "__main__":
    main()

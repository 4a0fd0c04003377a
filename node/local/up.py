"""`meridian local up` and `down`: run the whole local cluster in the foreground, and stop it.

`up` watches the regions and prints changes in their status. It never restarts a region, and it keeps running when all
of them are down. It holds a lock on `$MERIDIAN_DATA/up.pid` while it runs, so that `down` can find it. If `up` is
killed, the regions keep running.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import select
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from types import FrameType

from consensus.system import clock
from node.client.local_cluster import POLL_SECONDS, LocalClusterError
from node.local import access
from node.local.cluster import KILL_SECONDS, LocalCluster, LocalRegion, stop, wait_ready
from node.local.members import LocalMembership, latest_membership, removed_regions

READY_SECONDS = 240.0
WATCH_SECONDS = 1.0
LOCK_WAIT_SECONDS = 2.0
Echo = Callable[[str], None]


class _Stopped(Exception):
    """`up` received a signal to stop."""


class _Signals:
    """Signal handling for `up`.

    SIGTERM, SIGINT and SIGHUP set `stopped`. These signals and the exit of a child also interrupt `wait`. The handlers
    never raise an exception in running code, so a signal cannot break a start or a stop that is in progress.
    """

    def __init__(self) -> None:
        self.stopped = False
        self._reader, self._writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._previous_wakeup_fd = signal.set_wakeup_fd(self._writer, warn_on_full_buffer=False)
        self._handlers = {signum: signal.signal(signum, self._stop) for signum in _STOP_SIGNALS}
        self._handlers[signal.SIGCHLD] = signal.signal(signal.SIGCHLD, lambda signum, frame: None)

    def _stop(self, signum: int, frame: FrameType | None) -> None:
        self.stopped = True

    def wait(self, seconds: float) -> None:
        """Block until a signal arrives or `seconds` have passed."""
        if select.select([self._reader], [], [], seconds)[0]:
            with contextlib.suppress(BlockingIOError):
                os.read(self._reader, 4096)

    def close(self) -> None:
        signal.set_wakeup_fd(self._previous_wakeup_fd)
        for signum, handler in self._handlers.items():
            signal.signal(signum, handler)
        os.close(self._reader)
        os.close(self._writer)


_STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)


def up(cluster: LocalCluster, environ: Mapping[str, str], echo: Echo) -> None:
    """Run the local cluster in the foreground until a signal or `down`, then stop every region.

    Regions that are already running are adopted, and removed ones are skipped. Once all others are ready and access
    control is set up, a line that starts with "ready" is printed.

    Raises:
        LocalClusterError: a region did not become ready. The regions that this call started are stopped first.
    """
    cluster.data.mkdir(parents=True, exist_ok=True)
    signals = _Signals()
    try:
        with _lock_pid_file(cluster.data):
            _Foreground(cluster, signals, echo).run(environ)
    finally:
        signals.close()


class _Foreground:
    def __init__(self, cluster: LocalCluster, signals: _Signals, echo: Echo) -> None:
        self._cluster = cluster
        self._signals = signals
        self._echo = echo
        self._members = LocalMembership.load_or_create(cluster)
        self._removed = removed_regions(cluster)
        self._regions = [region for region in cluster.regions if region not in self._removed]
        self._children: list[subprocess.Popen[bytes]] = []

    def run(self, environ: Mapping[str, str]) -> None:
        started: list[LocalRegion] = []
        try:
            self._start(environ, started)
            self._watch()
        except _Stopped:
            pass
        except BaseException:
            stop([region.directory for region in started])
            raise

        try:
            self._echo("stopping")  # This fails if the terminal or the reader of a pipe is gone.
        finally:
            stop(self._cluster.directories())
        self._echo("stopped")

    def _start(self, environ: Mapping[str, str], started: list[LocalRegion]) -> None:
        started_at = clock.monotonic()
        login_required = access.is_login_required(environ)
        log_starts: dict[LocalRegion, int] = {}
        for region in self._regions:
            self._check_signal()
            log_starts[region] = region.directory.log_bytes()
            child = self._members.start(region, environ)
            if child is not None:
                self._children.append(child)
                started.append(region)
            verb = "already running" if child is None else "starting"
            pid = region.directory.supervisor_pid()
            self._echo(f"region {region.name}: {verb}, pid {pid}, http://{region.address}, admin http://{region.admin}")

        for region in self._removed:
            self._echo(
                f"region {region.name}: removed from the cluster; add it with `meridian local start {region.name}`"
            )

        wait_ready(log_starts, started_at + READY_SECONDS, pause=self._pause)
        self._echo(access.set_up(self._cluster, self._regions, login_required=login_required, pause=self._pause))
        if self._cluster.etcd and (membership := latest_membership(self._cluster)):
            advice = "this existing cluster runs on the embedded Raft; move it with `meridian admin migrate`"
            self._echo(f"etcd: keys under {membership.etcd.root}" if membership.etcd else f"etcd: not used: {advice}")
        self._echo(f"console: {self._regions[0].console_url}")
        self._echo(f"ready after {clock.monotonic() - started_at:.1f} s; stop with Ctrl-C or `meridian local down`")

    def _pause(self) -> None:
        self._signals.wait(POLL_SECONDS)
        self._reap()
        self._check_signal()

    def _check_signal(self) -> None:
        if self._signals.stopped:
            raise _Stopped

    def _reap(self) -> None:
        self._children = [child for child in self._children if child.poll() is None]

    def _watch(self) -> None:
        last_pids = {region.name: region.directory.supervisor_pid() for region in self._regions}
        while not self._signals.stopped:
            self._signals.wait(WATCH_SECONDS)
            self._reap()
            for region in self._regions:
                pid = region.directory.supervisor_pid()
                if pid != last_pids[region.name]:
                    last_pids[region.name] = pid
                    advice = f"restart it with `meridian local start {region.name}`"
                    self._echo(f"region {region.name}: " + (f"running, pid {pid}" if pid else f"down; {advice}"))


@contextlib.contextmanager
def _lock_pid_file(data: Path) -> Iterator[None]:
    deadline = clock.monotonic() + LOCK_WAIT_SECONDS
    with (data / "up.pid").open("a+b") as file:
        while True:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError as error:
                if clock.monotonic() > deadline:
                    raise LocalClusterError(f"another `meridian local up` is already running in {data}") from error
                time.sleep(POLL_SECONDS)
        file.truncate(0)
        file.write(f"{os.getpid()}\n".encode())
        file.flush()
        yield
        file.truncate(0)


def foreground_pid(data: Path) -> int | None:
    """Return the pid of the `up` command that is running in this data directory, or None."""
    with contextlib.suppress(OSError, ValueError), (data / "up.pid").open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return int(file.read(16))
    return None


def down(cluster: LocalCluster) -> list[str]:
    """Stop every region in the data directory, and any foreground `up`, within 30 s.

    Returns the names of the regions that were running.

    Raises:
        LocalClusterError: a region could not be stopped.
    """
    up_pid = foreground_pid(cluster.data)
    names = [directory.name for directory in cluster.directories() if directory.supervisor_pid() is not None]
    _kill(up_pid, signal.SIGTERM)
    stop(cluster.directories())
    deadline = clock.monotonic() + KILL_SECONDS
    while (current_pid := foreground_pid(cluster.data)) is not None and current_pid == up_pid:
        if clock.monotonic() > deadline:
            _kill(current_pid, signal.SIGKILL)
            break
        time.sleep(POLL_SECONDS)
    return names


def _kill(pid: int | None, signum: signal.Signals) -> None:
    if pid is not None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signum)

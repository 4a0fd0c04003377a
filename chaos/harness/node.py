"""Runs one node as real processes on real files, so that tests can start, inspect, freeze, kill and restart it."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import select
import shutil
import signal
import subprocess
import sys
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import httpx

from chaos.harness import procfs
from chaos.harness.client import NO_TLS
from chaos.harness.policy import replace_policy_request
from chaos.harness.ports import free_addresses
from consensus.model.policy import ReplicationPolicy
from consensus.system import linux
from consensus.system.clock import monotonic
from node.config.schema import Config, NodeConfig
from node.resources.singletons import with_resets
from node.runtime.launch import API_SOCKET
from node.supervisor.handles import runtime_directory

Settings = Mapping[str, object]  # Values of meridian.toml, by "section.key".

# Small values, so that segments are created and compacted even in tests that last a few seconds.
SHORT_LOG: Settings = {"wal.segment_bytes": 65536, "wal.retain_bytes": 65536}
PRODUCTION_SETTINGS: Settings = {"node.gateways": 2}  # The production defaults on a machine with two cores.
FAULT_TEST_SETTINGS: Settings = {**PRODUCTION_SETTINGS, **SHORT_LOG, "telemetry.access_log": False}
KILL_ON_PARENT_EXIT = ("setpriv", "--pdeathsig=KILL")  # A prefix that ends a process with the thread that started it.
READY_TIMEOUT_SECONDS = 60.0
SETTINGS_PATH = "/resources/ClusterSettings/default"

_SOURCE_ROOT = Path(__file__).resolve().parents[2]
_UNINHERITED_VARIABLES = ("MERIDIAN_", "PROMETHEUS_", "COVERAGE_")  # Measuring coverage would slow the node down.
_POLL_SECONDS = 0.02
_KILL_TIMEOUT_SECONDS = 10.0
_LOG_BLOCK_BYTES = 1 << 20
_LOG_TAIL_BYTES = 6000


class NodeNotReady(Exception):
    """A node or cluster did not reach the expected state. The message usually includes the end of the node's log."""


class NodeProcess:
    """A node that runs as a tree of child processes, and keeps the same two ports across restarts.

    Args:
        directory: where the configuration and the log output are written. It must be on a real file system.
        settings: the node's configuration, apart from its directories and addresses. By default, it has no logins.
        data_dir: the data directory, by default `directory/data`. It may be on the lossy file system.
        addresses: the registry address and the admin address. By default, two free loopback ports are used.
        prefix: a wrapper command that executes its arguments, such as one that enters a namespace.
        environment: variables that override those which the node's processes would inherit.
        source_root: the source tree to run, by default this one. The fsync tests pass a copy with one fsync removed.
    """

    def __init__(
        self,
        directory: Path,
        settings: Settings = FAULT_TEST_SETTINGS,
        *,
        data_dir: Path | None = None,
        addresses: Sequence[str] = (),
        prefix: Sequence[str] = (),
        environment: Mapping[str, str] | None = None,
        source_root: Path | None = None,
    ) -> None:
        self.directory = directory.absolute()
        self.data_dir = (data_dir or directory / "data").absolute()
        self.config_file = self.directory / "meridian.toml"
        self.log_file = self.directory / "node.log"
        # This is `directory/run`, or a directory under /tmp if that path is too long for a Unix socket.
        self.runtime_dir = runtime_directory(Config(node=NodeConfig(data_dir=str(self.directory))))
        if self.runtime_dir.parent != self.directory:
            weakref.finalize(self, shutil.rmtree, self.runtime_dir, ignore_errors=True)

        self.address, self.admin_address = addresses or free_addresses(2)
        self.prefix = tuple(prefix)
        self.process: subprocess.Popen[bytes] | None = None
        self.before_start: Callable[[], None] | None = None  # Prepares the data directory of a member.
        self._source_root = source_root or _SOURCE_ROOT
        self.environment = dict(environment or {})
        self._log_start = 0
        self._settings: dict[str, object] = {
            "node.data_dir": str(self.data_dir),
            "node.runtime_dir": str(self.runtime_dir),
            "listen.address": self.address,
            "listen.admin": self.admin_address,
            "auth.mode": "none",
        }
        self.directory.mkdir(parents=True, exist_ok=True)
        self.configure(settings)

    def configure(self, changes: Settings) -> None:
        """Change keys in the configuration file. None removes a key. A running node reads the file on SIGHUP."""
        self._settings = {key: value for key, value in {**self._settings, **changes}.items() if value is not None}
        self.config_file.write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in self._settings.items()))

    def setting(self, key: str) -> Any:
        """Return the value of a key in the configuration file."""
        return self._settings[key]

    def use_source_root(self, source_root: Path | None) -> None:
        """Choose the source tree that the next `start` runs, as installing another release would. None is this one."""
        assert not self.is_running
        self._source_root = source_root or _SOURCE_ROOT

    def start(self) -> None:
        """Start the node and return immediately. Use `wait_ready` to wait until it serves requests."""
        if self.before_start:
            self.before_start()
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(_UNINHERITED_VARIABLES)}
        python_path = os.pathsep.join(filter(None, (str(self._source_root), inherited.get("PYTHONPATH"))))
        with self.log_file.open("ab") as log:
            self._log_start = log.tell()
            self.process = subprocess.Popen(
                [*self.prefix, sys.executable, "-m", "node.cli", "serve", "--config", str(self.config_file)],
                cwd=self._source_root,
                env=inherited | {"PYTHONPATH": python_path} | self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def start_and_wait(self) -> None:
        """Start the node and wait until all of its processes are serving. A member may still lack a quorum."""
        self.start()
        self.wait_for("node_serving")

    async def wait_ready(self, seconds: float = READY_TIMEOUT_SECONDS) -> None:
        """Wait until /readyz returns 200.

        Raises:
            NodeNotReady: the node exited, or was not ready within `seconds`.
        """
        assert self.process is not None
        deadline = monotonic() + seconds
        async with httpx.AsyncClient(timeout=5.0, trust_env=False, verify=NO_TLS) as client:
            while monotonic() < deadline:
                if self.process.poll() is not None:
                    raise NodeNotReady(f"the node exited with status {self.process.returncode}: {self.log_tail()}")
                try:
                    response = await client.get(f"http://{self.admin_address}/readyz")
                except httpx.TransportError:
                    response = None
                if response is not None and response.status_code == 200:
                    return
                await asyncio.sleep(_POLL_SECONDS)
        raise NodeNotReady(f"the node was not ready within {seconds} s: {self.log_tail()}")

    def kill(self) -> None:
        """Send SIGKILL to every process of the node and wait until all have exited. A stopped node is left alone."""
        process = self.process
        if process is None:
            return

        pidfds: dict[int, int] = {}
        try:
            # Stop all processes first, so that none can react to another's death or start a child before it is killed
            # itself.
            while new_pids := [pid for pid in self.pids() if pid not in pidfds]:
                for pid in new_pids:
                    descriptor = _open_pidfd(pid)
                    if descriptor is not None:
                        pidfds[pid] = descriptor
                        _signal_pidfd(descriptor, signal.SIGSTOP)
            for descriptor in pidfds.values():
                _signal_pidfd(descriptor, signal.SIGKILL)
            _wait_dead(list(pidfds.values()))
        finally:
            for descriptor in pidfds.values():
                os.close(descriptor)
        process.wait(_KILL_TIMEOUT_SECONDS)
        self._clear_process(process)

    def wipe(self) -> None:
        """Kill the node and delete its data directory, as if its disk were replaced. Its configuration is kept."""
        self.kill()
        shutil.rmtree(self.data_dir)

    def freeze(self) -> None:
        """Send SIGSTOP to every process of the node. The processes stay alive but do nothing until `thaw`."""
        frozen: set[int] = set()
        while new_pids := set(self.pids()) - frozen:  # A process that is not stopped yet may start another.
            for pid in new_pids:
                _signal_pid(pid, signal.SIGSTOP)
            frozen |= new_pids

    def thaw(self) -> None:
        """Send SIGCONT to every process of the node."""
        for pid in self.pids():
            _signal_pid(pid, signal.SIGCONT)

    def stop(self, seconds: float = 30.0) -> int:
        """Stop the node with SIGTERM, as an operator would, and return its exit status."""
        process = self.process
        assert process is not None
        process.terminate()
        status = process.wait(seconds)
        self._clear_process(process)
        return status

    def signal(self, signum: int) -> None:
        """Send a signal to the supervisor only."""
        assert self.process is not None
        self.process.send_signal(signum)

    def _clear_process(self, process: subprocess.Popen[bytes]) -> None:
        """Drop the reference to an exited process, unless another thread has already restarted the node."""
        if self.process is process:
            self.process = None

    @property
    def is_running(self) -> bool:
        """Whether the node's supervisor process is alive."""
        return self.process is not None and self.process.poll() is None

    def pids(self) -> list[int]:
        """Return the pids of the node's processes, supervisor first. The list is empty if the node is not running."""
        process = self.process
        return procfs.process_tree(process.pid) if process and process.returncode is None else []

    def pids_of(self, kind: str) -> list[int]:
        """Return the pids of the node's current processes of one kind, such as "gateway". The list may be empty."""
        return [pid for pid in self.pids() if procfs.command_line(pid).startswith(b"meridian: " + kind.encode())]

    def child_pid(self, name: str) -> int:
        """Return the pid of the most recently started child with this name, such as "gateway-0", even if it is gone."""
        return [int(event["pid"]) for event in self.events("process_started") if event["child"] == name][-1]

    def client(self) -> httpx.Client:
        """Return a new client of the registry, which the caller must close."""
        return httpx.Client(base_url=f"http://{self.address}", timeout=30, trust_env=False, verify=NO_TLS)

    def admin(self, path: str, *, timeout: float = 10.0) -> httpx.Response:
        """Send a GET request to the admin address."""
        return httpx.get(f"http://{self.admin_address}{path}", timeout=timeout, trust_env=False, verify=NO_TLS)

    @property
    def api_socket(self) -> Path:
        """The Unix socket of the management API. It works even if the node is in another network namespace."""
        return self.runtime_dir / API_SOCKET

    def api_client(self, *, timeout: float = 30.0) -> httpx.Client:
        """Return a new client of the management API, which the caller must close. Paths are relative to /api/v1."""
        transport = httpx.HTTPTransport(uds=str(self.api_socket), verify=NO_TLS)
        return httpx.Client(transport=transport, base_url="http://localhost/api/v1", timeout=timeout, trust_env=False)

    def api(self, path: str, body: object = None, *, method: str = "", timeout: float = 30.0) -> httpx.Response:
        """Send a request to the management API: by default a GET, or a POST if there is a JSON `body`."""
        with self.api_client(timeout=timeout) as client:
            return client.request(method or ("GET" if body is None else "POST"), path, json=body)

    def apply(self, *documents: Mapping[str, Any]) -> None:
        """Create or replace resources, which must succeed."""
        self._apply({"resources": documents})

    def change_settings(self, **fields: Any) -> None:
        """Replace some fields or whole sections of ClusterSettings, and keep the others. This waits for a leader."""
        deadline = monotonic() + READY_TIMEOUT_SECONDS
        while True:
            response = self.api(SETTINGS_PATH)
            if response.status_code in (200, 404):
                current = response.json().get("spec", {})
                response = self.api(SETTINGS_PATH, {"spec": with_resets(current, current | fields)}, method="PUT")
            if response.is_success:
                return
            if response.status_code != 503 or monotonic() > deadline:
                raise NodeNotReady(f"the settings were not changed: {response.status_code} {response.text}")
            time.sleep(_POLL_SECONDS)

    def set_policy(self, policy: ReplicationPolicy | Mapping[str, Any]) -> None:
        """Replace the replication policy, which must succeed."""
        self._apply(replace_policy_request(policy))

    def _apply(self, request: Mapping[str, Any]) -> None:
        response = self.api("/apply", request)
        if response.status_code != 200:
            raise NodeNotReady(f"the resources were not applied: {response.status_code} {response.text}")

    def events(self, name: str) -> list[dict[str, Any]]:
        """Return the log records of the named event since the last start, ignoring a partly written last line."""
        with self.log_file.open("rb") as log:
            log.seek(self._log_start)
            lines = [line for line in log if line.startswith(b"{") and line.endswith(b"\n") and name.encode() in line]
        return [record for record in map(json.loads, lines) if record["event"] == name]

    def wait_for(self, event: str, count: int = 1) -> dict[str, Any]:
        """Wait until `event` has been logged `count` times since the last start, and return the last of those records.

        Raises:
            NodeNotReady: that did not happen in time.
        """
        deadline = monotonic() + READY_TIMEOUT_SECONDS
        while True:
            records = self.events(event)
            if len(records) >= count:
                return records[count - 1]
            if monotonic() > deadline:
                raise NodeNotReady(f"the node logged {event} {len(records)} times, not {count}: {self.log_tail()}")
            time.sleep(_POLL_SECONDS)

    def count_events(self, name: str) -> int:
        """Return how many times the node has logged the named event, across all restarts."""
        return self._count_in_log(rf'"event": ?"{name}"'.encode())

    def errors_logged(self) -> int:
        """Return the number of log lines with the level `error` or `critical`."""
        return self._count_in_log(rb'"level": ?"(error|critical)"')

    @property
    def first_log_index(self) -> int:
        """The index of the first entry in the write-ahead log, taken from the segment file names, or 0 if none."""
        return min((int(file.stem) for file in (self.data_dir / "wal").glob("*.log")), default=0)

    def log_tail(self) -> str:
        """Return the end of the node's log output."""
        with self.log_file.open("rb") as log:
            log.seek(max(0, self.log_file.stat().st_size - _LOG_TAIL_BYTES))
            return log.read().decode(errors="replace")

    def _count_in_log(self, pattern: bytes) -> int:
        """Count the matches of `pattern` in the log output, reading in blocks because it grows by gigabytes an hour."""
        count = 0
        with self.log_file.open("rb") as log:
            while lines := log.read(_LOG_BLOCK_BYTES) + log.readline():
                count += len(re.findall(pattern, lines))
        return count


def _open_pidfd(pid: int) -> int | None:
    try:
        return linux.pidfd_open(pid)
    except ProcessLookupError:
        return None


def _signal_pidfd(descriptor: int, signum: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        linux.pidfd_send_signal(descriptor, signum)


def _signal_pid(pid: int, signum: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signum)


def _wait_dead(descriptors: list[int]) -> None:
    deadline = monotonic() + _KILL_TIMEOUT_SECONDS
    for descriptor in descriptors:
        poll = select.poll()
        poll.register(descriptor, select.POLLIN)
        if not poll.poll(max(0.0, deadline - monotonic()) * 1000):
            raise RuntimeError("a process survived SIGKILL")

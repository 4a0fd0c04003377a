"""Starts and stops the regions of a local cluster. Each is a detached `meridian serve` in its own directory.

`$MERIDIAN_DATA/<region>/` holds everything that a region's processes read: `meridian.toml` (rewritten at each start),
`meridian.log`, `meridian.pid`, `meridian.lock`, `data/` and, if there are several regions, `join-token`.

The forked process writes the pid file itself, under the lock, before it executes the supervisor, so a supervisor never
runs without a pid file. A pid is trusted only if that process was started with this directory's configuration file. A
stale pid file is therefore harmless, even if the pid has been reused.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from consensus.errors import ConsensusError, InvalidName
from consensus.model.names import Region
from consensus.state.read.view import ReadTxn, StateReader
from consensus.system import clock, sqlite
from node.client.local_cluster import (
    POLL_SECONDS,
    ClusterDirectory,
    ClusterRecord,
    LocalClusterError,
    RegionDirectory,
    find_local_cluster,
)
from node.config.addresses import split_address
from node.config.etcd import EtcdConfig
from node.config.loader import ConfigError, load
from node.runtime.alarm import read_alarm

DEFAULT_REGIONS = "eu,us,ap"
DEFAULT_BASE_PORT = "5100"
MAX_REGIONS = 32
LAST_PORT_OFFSET = 300  # Offset of the last of the four port ranges, which are 100 apart.
MAX_LOG_BYTES = 64 * 1024 * 1024
STOP_SECONDS = 18.0  # Time until SIGKILL. With the later steps, this keeps `down` within its documented 30 s.
KILL_SECONDS = 5.0
RELEASE_SECONDS = 5.0  # Time for the processes of a killed supervisor to release its ports.
PROBE_SECONDS = 2.0
QUORUM_WAIT_SECONDS = 10.0  # Long enough to reach a quorum if one is available, even on a busy machine.

_RESERVED_VARIABLES = re.compile(r"MERIDIAN_(NODE|LISTEN|CLUSTER)_.*")


@dataclass(frozen=True, slots=True)
class LocalRegion:
    """One region of the local cluster. `index` starts at 1 and determines the region's ports."""

    directory: RegionDirectory
    index: int
    base_port: int

    @property
    def name(self) -> str:
        """The name of the region."""
        return self.directory.name

    @property
    def member(self) -> str:
        """The member name of the region's node."""
        return f"{self.name}-1"

    @property
    def address(self) -> str:
        """The `host:port` of the registry."""
        return f"127.0.0.1:{self.base_port + self.index}"

    @property
    def console_url(self) -> str:
        """The URL of the web console."""
        return f"http://{self.address}/ui/"

    @property
    def admin(self) -> str:
        """The `host:port` of the admin listener, which serves `/livez`, `/readyz` and `/metrics`."""
        return f"127.0.0.1:{self.base_port + 100 + self.index}"

    @property
    def raft_address(self) -> str:
        """The `host:port` on which the metadata server accepts Raft connections from other regions."""
        return f"127.0.0.1:{self.base_port + 200 + self.index}"

    @property
    def peer_api_address(self) -> str:
        """The `host:port` of the peer API, from which other regions fetch blobs."""
        return f"127.0.0.1:{self.base_port + 300 + self.index}"

    @property
    def data(self) -> Path:
        """The node's data directory."""
        return self.directory.path / "data"

    def read_state[T](self, query: Callable[[ReadTxn], T]) -> T | None:
        """Run a query on the region's state, or return None if that is missing or unreadable."""
        try:
            with contextlib.closing(StateReader(self.data / "state")) as reader:
                return reader.read_blocking(query)
        except ConsensusError, sqlite.Error, OSError:
            return None

    def configure(self, membership: str) -> None:
        """Write the configuration file, with `membership` as its `[cluster]` section."""
        replace_file(self.directory.config_file, self._configuration() + membership)

    def require_no_alarm(self) -> None:
        """Raise LocalClusterError if the region has halted."""
        if alarm := read_alarm(self.data):
            config = f"--config {shlex.quote(str(self.directory.config_file))}"
            steps = [f"meridian local stop {self.name}"]
            if alarm.kind in ("diverged", "state_mismatch"):
                steps.append(f"meridian admin salvage {config} --export salvaged")
            if alarm.kind != "removed":
                steps.append(f"meridian admin rejoin {config}")
            steps.append(f"meridian local start {self.name}")
            raise LocalClusterError(
                f"region {self.name}: {alarm.message} To let it join again, run:\n  {' && '.join(steps)}"
            )

    def start(self, environ: Mapping[str, str], membership: str = "") -> subprocess.Popen[bytes] | None:
        """Start the supervisor as a detached process and return it, or return None if it is already running.

        `membership` is the `[cluster]` section of the configuration, or "" for a standalone node.

        Raises:
            LocalClusterError: the region is locked, is running on other ports, or its ports are in use.
            OSError: its files could not be written or the process could not be started.
        """
        self.directory.path.mkdir(parents=True, exist_ok=True)
        with self.directory.lock(clock.monotonic() + STOP_SECONDS + KILL_SECONDS):
            if self.directory.supervisor_pid() is not None:
                self._require_same_ports()
                return None

            addresses = [self.address, self.admin]
            if membership:
                addresses += [self.raft_address, self.peer_api_address]
            _wait_until_free(*addresses)

            self.configure(membership)
            if self.directory.log_bytes() > MAX_LOG_BYTES:
                self.directory.log_file.replace(self.directory.log_file.with_suffix(".log.1"))
            process = self._launch(environ)
            # Popen can return before the kernel shows the new command line, by which the supervisor is recognized.
            while self.directory.supervisor_pid() is None and process.poll() is None:
                time.sleep(POLL_SECONDS)
            return process

    def ready(self) -> bool:
        """Return whether `/readyz` responds with 200."""
        status, _ = self.probe()
        return status == http.HTTPStatus.OK

    def probe(self) -> tuple[int, dict[str, str]]:
        """Return the HTTP status and the check results of `/readyz`, or `(0, {})` if there is no response."""
        host, port = split_address(self.admin)
        connection = http.client.HTTPConnection(host, port, timeout=PROBE_SECONDS)
        try:
            connection.request("GET", "/readyz")
            response = connection.getresponse()
            return response.status, dict(json.loads(response.read()))
        except OSError, http.client.HTTPException, ValueError, TypeError:
            return 0, {}
        finally:
            connection.close()

    def _require_same_ports(self) -> None:
        with contextlib.suppress(OSError, ConfigError):
            running = load(self.directory.config_file, {}).listen
            if (running.address, running.admin) != (self.address, self.admin):
                raise LocalClusterError(
                    f"region {self.name} is already running at {running.address} instead of {self.address}: "
                    "stop it first, or restore the previous REGIONS and BASE_PORT"
                )

    def _configuration(self) -> str:
        return f"""\
# Generated by `meridian local` at each start. Manual changes will be overwritten.
[node]
region = "{self.name}"
name = "{self.member}"
data_dir = "data"

[listen]
address = "{self.address}"
admin = "{self.admin}"
raft = "{self.raft_address}"
peer_api = "{self.peer_api_address}"

[registry]
delete_tags = true
delete_manifests = true
delete_blobs = true

[auth]
mode = "rbac"

[outbound]
allowed_networks = ["127.0.0.0/8", "::1/128"]
allowed_networks_for_projects = ["127.0.0.0/8", "::1/128"]

[supervisor]
drain_seconds = 10
"""

    def _launch(self, environ: Mapping[str, str]) -> subprocess.Popen[bytes]:
        with self.directory.log_file.open("ab") as log:
            return subprocess.Popen(
                [sys.executable, "-P", "-m", "node.cli", "serve", "--config", str(self.directory.config_file)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.directory.path,
                env={name: value for name, value in environ.items() if not _RESERVED_VARIABLES.fullmatch(name)},
                start_new_session=True,
                preexec_fn=lambda: replace_file(self.directory.pid_file, f"{os.getpid()}\n"),
            )


def _wait_until_free(*addresses: str) -> None:
    deadline = clock.monotonic() + RELEASE_SECONDS
    for address in addresses:
        while not _is_free(address):
            if clock.monotonic() > deadline:
                raise LocalClusterError(f"{address} is in use by another program; choose another BASE_PORT")
            time.sleep(POLL_SECONDS)


def _is_free(address: str) -> bool:
    host, port = split_address(address)
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
            probe.listen()
        except OSError:
            return False
    return True


def replace_file(path: Path, text: str) -> None:
    """Replace the contents of a file atomically, so that readers see either the old or the new text."""
    temporary = path.with_name(path.name + ".new")
    temporary.write_text(text, "utf-8")
    temporary.replace(path)


@dataclass(frozen=True, slots=True)
class LocalCluster(ClusterDirectory):
    """The regions of the local cluster, and the directory that holds them."""

    regions: tuple[LocalRegion, ...]
    etcd: tuple[str, ...] = ()  # The endpoints in the variable ETCD.

    @classmethod
    def from_environment(cls, environ: Mapping[str, str], add: str | None = None) -> LocalCluster:
        """Build the cluster from the variables REGIONS, BASE_PORT, MERIDIAN_DATA and ETCD.

        The regions are those in `cluster.json`, followed by the new ones in REGIONS and by `add`.

        Raises:
            LocalClusterError: a variable or `add` has an invalid value, or the record is corrupt.
        """
        data = find_local_cluster(environ).data
        record = ClusterRecord.load(data)
        recorded = record.regions if record else ()
        names = _region_names(recorded, environ.get("REGIONS"), add)
        base_port = _base_port(environ.get("BASE_PORT", DEFAULT_BASE_PORT), len(names))

        regions = [LocalRegion(RegionDirectory(data / name), index, base_port) for index, name in enumerate(names, 1)]
        return cls(data, tuple(regions), _etcd_endpoints(environ.get("ETCD", "")))

    def require_etcd(self) -> None:
        """Raise LocalClusterError if ETCD is set, and none of its endpoints accepts a connection."""
        for endpoint in self.etcd:
            with contextlib.suppress(OSError, OverflowError):
                socket.create_connection(split_address(endpoint.partition("://")[2]), PROBE_SECONDS).close()
                return
        if self.etcd:
            raise LocalClusterError(f"ETCD: cannot connect to {', '.join(self.etcd)}. Start etcd first")

    def region(self, name: str) -> LocalRegion:
        """Return the region with the given name.

        Raises:
            LocalClusterError: the cluster has no such region.
        """
        for region in self.regions:
            if region.name == name:
                return region
        known = ", ".join(region.name for region in self.regions)
        raise LocalClusterError(f"unknown region {name!r}; the regions are {known}")


def _region_names(recorded: Sequence[str], variable: str | None, add: str | None) -> list[str]:
    """Return the recorded regions, followed by the new ones in the value of REGIONS and by `add`."""
    if variable is None:
        variable = ",".join(recorded) or DEFAULT_REGIONS
    listed = [name.strip() for name in variable.split(",")]
    if len(set(listed)) != len(listed):
        raise LocalClusterError("REGIONS: a region is listed more than once")

    candidates = [*recorded, *listed]
    if add is not None:
        candidates.append(add)

    try:
        names = [str(Region.parse(name)) for name in dict.fromkeys(candidates)]
    except InvalidName as error:
        source = "REGIONS" if error.text in listed else "REGION"
        raise LocalClusterError(f"{source}: {error.text!r}: {error.reason}") from error

    if len(names) > MAX_REGIONS:
        raise LocalClusterError(f"a local cluster can have at most {MAX_REGIONS} regions")
    return names


def _base_port(text: str, region_count: int) -> int:
    max_port = 65535 - LAST_PORT_OFFSET - region_count
    if not re.fullmatch(r"[0-9]{1,6}", text) or int(text) > max_port:
        raise LocalClusterError(f"BASE_PORT: expected a whole number of at most {max_port}, got {text!r}")
    return int(text)


def _etcd_endpoints(text: str) -> tuple[str, ...]:
    urls = [url.strip().rstrip("/") for url in text.split(",") if url.strip()]
    try:
        return msgspec.convert({"endpoints": urls}, EtcdConfig).endpoints
    except msgspec.ValidationError as error:
        raise LocalClusterError(f"ETCD: expected URLs of the form http://HOST:PORT, got {text!r}") from error


def stop(directories: Sequence[RegionDirectory]) -> list[str]:
    """Stop the supervisors and all of their processes, and return the names of the regions that were running.

    This sends SIGTERM and later SIGKILL, and takes at most 23 s.

    Raises:
        LocalClusterError: another command holds a region's lock, or a supervisor survives SIGKILL.
    """
    deadline = clock.monotonic() + STOP_SECONDS
    with contextlib.ExitStack() as locks:
        for directory in directories:
            locks.enter_context(directory.lock(deadline + KILL_SECONDS + 1))
        running = [directory for directory in directories if directory.supervisor_pid() is not None]
        for signum, limit in ((signal.SIGTERM, deadline), (signal.SIGKILL, deadline + KILL_SECONDS)):
            for directory in running:
                _signal(directory, signum)
            while any(directory.supervisor_pid() is not None for directory in running) and clock.monotonic() < limit:
                time.sleep(POLL_SECONDS)
    if remaining := [directory.name for directory in running if directory.supervisor_pid() is not None]:
        raise LocalClusterError(f"regions still running after SIGKILL: {', '.join(remaining)}")
    return [directory.name for directory in running]


def _signal(directory: RegionDirectory, signum: signal.Signals) -> None:
    pid = directory.supervisor_pid()
    if pid is not None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signum)


def wait_started(region: LocalRegion, deadline: float, *, log_start: int, others: Sequence[LocalRegion]) -> bool:
    """Wait until the region is ready, or until it is clear that it only lacks a quorum.

    Returns True if the region is ready, and False if it has been healthy but without a quorum for QUORUM_WAIT_SECONDS.
    There is a quorum while one of the `others` is ready. Raises the same errors as `wait_ready`.
    """
    no_quorum_since: float | None = None
    while True:
        status, checks = region.probe()
        if status == http.HTTPStatus.OK:
            return True
        local_checks = [result for name, result in checks.items() if name in {"state", "metadata"}]
        is_waiting_to_join = checks.keys() == {"cluster"}
        if not (local_checks == ["ok", "ok"] or is_waiting_to_join) or any(other.ready() for other in others):
            no_quorum_since = None
        elif no_quorum_since is None:
            no_quorum_since = clock.monotonic()
        elif clock.monotonic() - no_quorum_since > QUORUM_WAIT_SECONDS:
            return False
        _check_starting(region, deadline, log_start)
        time.sleep(POLL_SECONDS)


def wait_ready(
    log_starts: Mapping[LocalRegion, int],
    deadline: float,
    *,
    pause: Callable[[], None] = lambda: time.sleep(POLL_SECONDS),
) -> None:
    """Wait until `/readyz` succeeds in every region of `log_starts`, which has the size of each log before the start.

    The regions are checked in turn, because one that has failed can leave the others without a quorum.

    Raises:
        LocalClusterError: a start has failed, or `deadline` (on the monotonic clock) has passed. The message includes
            the logged reason, or else the end of the log.
    """
    waiting = list(log_starts)
    while waiting := [region for region in waiting if not region.ready()]:
        for region in waiting:
            _check_starting(region, deadline, log_starts[region])
        pause()


def _check_starting(region: LocalRegion, deadline: float, log_start: int) -> None:
    exited = region.directory.supervisor_pid() is None
    region.require_no_alarm()
    if failure := region.directory.start_failure(log_start):
        raise LocalClusterError(f"region {region.name}: {failure} (see {region.directory.log_file})")
    if exited or clock.monotonic() > deadline:
        reason = "exited during start-up" if exited else "did not become ready in time"
        tail = region.directory.tail(log_start).rstrip()
        raise LocalClusterError(f"region {region.name}: {reason}; end of {region.directory.log_file}:\n{tail}")

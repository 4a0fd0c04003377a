"""Runs a real etcd cluster, whose members tests can kill, pause and restart.

The program is $MERIDIAN_TEST_ETCD if that is set, and otherwise `etcd` from .venv/tools/bin or PATH. The variable's
name does not start with MERIDIAN_ETCD_, because a node would read that as a key of its `[etcd]` section.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Literal, Self

import httpx

from chaos.harness.client import NO_TLS
from chaos.harness.node import KILL_ON_PARENT_EXIT, READY_TIMEOUT_SECONDS
from chaos.harness.ports import free_addresses
from consensus.system.clock import monotonic

PROGRAM_VARIABLE = "MERIDIAN_TEST_ETCD"

Engine = Literal["raft", "etcd"]  # The engine that stores the log of a cluster.

_TOOLS = Path(sys.prefix) / "tools/bin"
_POLL_SECONDS = 0.02
_REQUEST_TIMEOUT_SECONDS = 1.0
_LOG_TAIL_BYTES = 2000


class EtcdHarnessError(Exception):
    """etcd is not installed, has no leader, or rejected a command."""


def find_program(name: str = "etcd") -> str:
    """Return the absolute path of `etcd` or `etcdctl`.

    Raises:
        EtcdHarnessError: the program is not installed.
    """
    override = os.environ.get(PROGRAM_VARIABLE) if name == "etcd" else None
    wanted = override or name
    if path := shutil.which(wanted, path=_TOOLS) or shutil.which(wanted):
        return os.path.abspath(path)
    raise EtcdHarnessError(f"{wanted} is not installed. Run `.ci/install-clients etcd`, or put it on PATH.")


class EtcdMember:
    """One etcd process, which keeps its addresses and data across restarts.

    The process is killed when the thread that started it ends, so it cannot outlive a test that crashes.
    `addresses` are the HOST:PORT for clients, for peers and for metrics. By default, free loopback ports are used.
    """

    def __init__(self, directory: Path, scheme: str, addresses: Sequence[str] = ()) -> None:
        self.name = directory.name
        self.directory = directory.absolute()
        self.address, peer_address, self.metrics_address = addresses or free_addresses(3)
        self.endpoint = f"{scheme}://{self.address}"
        self.peer_url = self.advertised_peer_url = f"http://{peer_address}"
        self.prefix: Sequence[str] = ()  # A wrapper command, such as one that enters a namespace.
        self.log_file = self.directory / "etcd.log"
        self.process: subprocess.Popen[bytes] | None = None
        self.directory.mkdir(parents=True, exist_ok=True)

    @property
    def is_running(self) -> bool:
        """Whether the process is alive. A paused process is alive."""
        return self.process is not None and self.process.poll() is None

    def start(self, flags: Sequence[str]) -> None:
        """Start the process unless it is running, and return immediately."""
        if self.is_running:
            return
        command = [*KILL_ON_PARENT_EXIT, *self.prefix, find_program(), f"--name={self.name}", "--data-dir=data"]
        command += [f"--listen-client-urls={self.endpoint}", f"--advertise-client-urls={self.endpoint}"]
        command += [f"--listen-peer-urls={self.peer_url}", f"--initial-advertise-peer-urls={self.advertised_peer_url}"]
        command += [f"--listen-metrics-urls=http://{self.metrics_address}", "--logger=zap", "--pre-vote", *flags]
        with self.log_file.open("ab") as log:
            self.process = subprocess.Popen(
                command, cwd=self.directory, env=_environment(), stdout=log, stderr=log, start_new_session=True
            )

    def signal(self, signum: int) -> None:
        """Send a signal to the process, if it is running."""
        if self.process is not None:
            self.process.send_signal(signum)

    def kill(self) -> None:
        """Send SIGKILL to the process and wait until it has exited."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def metric(self, name: str) -> float | None:
        """Return the value of a Prometheus metric without labels, or None if the member does not respond."""
        url = f"http://{self.metrics_address}/metrics"
        try:
            text = httpx.get(url, timeout=_REQUEST_TIMEOUT_SECONDS, trust_env=False, verify=NO_TLS).text
        except httpx.TransportError:
            return None
        return next((float(line.split()[1]) for line in text.splitlines() if line.startswith(f"{name} ")), None)

    def log_tail(self) -> str:
        """Return the end of the member's log output."""
        return self.log_file.read_bytes()[-_LOG_TAIL_BYTES:].decode(errors="replace")


class EtcdCluster:
    """A context manager that starts etcd on loopback and waits for a leader. Leaving the context kills the members.

    Args:
        directory: the parent of the members' directories, `etcd-0` and so on. Each has `data` and `etcd.log`.
        size: the number of members.
        flags: further flags for every member, such as `--quota-backend-bytes`. With `--cert-file`, the endpoints use
            HTTPS. Paths must be absolute.
        etcdctl_flags: flags for every call of `etcdctl`, such as `--cacert`.
    """

    def __init__(
        self, directory: Path, size: int = 3, *, flags: Sequence[str] = (), etcdctl_flags: Sequence[str] = ()
    ) -> None:
        scheme = "https" if any(flag.startswith("--cert-file") for flag in flags) else "http"
        self.members = [EtcdMember(directory / f"etcd-{index}", scheme) for index in range(size)]
        self.flags = list(flags)
        self.etcdctl_flags = list(etcdctl_flags)

    def __enter__(self) -> Self:
        try:
            for index in range(len(self.members)):
                self.start(index)
            self.leader()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Kill all members."""
        for member in self.members:
            member.kill()

    @property
    def endpoints(self) -> list[str]:
        """The client URL of each member."""
        return [member.endpoint for member in self.members]

    def start(self, index: int) -> None:
        """Start a member unless it is running, and return immediately."""
        peers = ",".join(f"{member.name}={member.advertised_peer_url}" for member in self.members)
        self.members[index].start([f"--initial-cluster={peers}", *self.flags])

    def kill(self, index: int) -> None:
        """Send SIGKILL to a member and wait until it has exited."""
        self.members[index].kill()

    def pause(self, index: int) -> None:
        """Send SIGSTOP to a member."""
        self.members[index].signal(signal.SIGSTOP)

    def resume(self, index: int) -> None:
        """Send SIGCONT to a member."""
        self.members[index].signal(signal.SIGCONT)

    def leader(self, seconds: float = READY_TIMEOUT_SECONDS) -> int:
        """Return the index of a member that reports itself as the leader.

        Raises:
            EtcdHarnessError: no member did so within `seconds`, or all members have exited.
        """
        deadline = monotonic() + seconds
        while monotonic() < deadline and any(member.is_running for member in self.members):
            for index, member in enumerate(self.members):
                if member.metric("etcd_server_is_leader"):
                    return index
            time.sleep(_POLL_SECONDS)
        tails = "".join(f"\n--- {member.name}\n{member.log_tail()}" for member in self.members)
        raise EtcdHarnessError(f"etcd has no leader:{tails}")

    def etcdctl(self, *arguments: str) -> str:
        """Run etcdctl and return its output. It connects to the running members, unless `--endpoints` is given.

        Raises:
            EtcdHarnessError: etcdctl failed.
        """
        command = [find_program("etcdctl"), *self.etcdctl_flags, *arguments]
        if not any(argument.startswith("--endpoints") for argument in arguments):
            endpoints = ",".join(member.endpoint for member in self.members if member.is_running)
            command.insert(1, f"--endpoints={endpoints}")
        result = subprocess.run(command, env=_environment(), capture_output=True, check=False, stdin=subprocess.DEVNULL)
        if result.returncode:
            raise EtcdHarnessError(f"etcdctl {' '.join(arguments)} failed: {result.stderr.decode(errors='replace')}")
        return result.stdout.decode(errors="replace")


def _environment() -> dict[str, str]:
    """Return this process's environment without the variables that etcd and etcdctl would read as flags."""
    return {name: value for name, value in os.environ.items() if not name.startswith(("ETCD_", "ETCDCTL_"))}

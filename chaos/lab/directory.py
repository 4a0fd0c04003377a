"""The directory through which the `meridian lab` commands find and control a lab.

- `lab.json` identifies the lab's process. It is written before anything else is created, and exists until the lab is
  taken down.
- `lab.sock` is the socket on which that process accepts commands.
- `lab.log` holds the output of a detached lab.
- `lab.lock` is locked while the lab runs. It also marks the directory as one that a new lab may empty.
- Each region has a subdirectory with its node's files, and those of its name server in `dns`. If the node has a
  file system of its own, that is in `volume.img` and is mounted on `volume`, to which `data` is a link.
- `REGION.etcd` has the data and the log output of a region's etcd member, if the lab runs on etcd.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec

from chaos.lab.errors import LabStateError
from chaos.lab.namespaces import remove_interfaces
from chaos.lab.orphans import stop_lab_processes
from chaos.lab.volumes import unmount_below

DEFAULT_LAB_DIR = Path(".meridian-lab")

_STOP_TIMEOUT_SECONDS = 20.0
_KILL_TIMEOUT_SECONDS = 5.0
_POLL_SECONDS = 0.05
_MAX_SOCKET_PATH_BYTES = 107  # The maximum length of a Unix socket path, in bytes.
_ALREADY_RUNNING = "a lab is already running in {}. Stop it with `meridian lab down`."
# The position of the start time in /proc/PID/stat, counted from the field after the command name.
_START_TIME_FIELD = 19


class RegionRecord(msgspec.Struct, frozen=True):
    """The HOST:PORT addresses of a region's node, and the command prefix that runs a client in the region.

    `nameserver` is the IP address that the region's clients query, or "" if the lab has no DNS. `namespace` is a path
    that can be opened for setns(2), or "" in a loopback lab. `api_socket` and `config_file` are the node's.
    """

    registry: str
    admin: str
    command_prefix: tuple[str, ...]
    nameserver: str = ""
    namespace: str = ""
    api_socket: str = ""
    config_file: str = ""


class LabRecord(msgspec.Struct, frozen=True):
    """The contents of `lab.json`.

    `pid` and `start_ticks` (the start time in clock ticks since boot) identify the lab's process. `regions` is empty
    until the WAN exists. `ready` becomes true once every node is ready. `dns_name` is the global name, or "" if the
    lab has no DNS. `engine` is "raft" or "etcd".
    """

    id: str
    pid: int
    start_ticks: int
    regions: dict[str, RegionRecord] = {}
    ready: bool = False
    dns_name: str = ""
    engine: str = "raft"

    @property
    def is_running(self) -> bool:
        """Whether the lab's process is alive."""
        return _start_ticks(self.pid) == self.start_ticks


class LabDirectory:
    """The directory of one lab, which may or may not be running."""

    def __init__(self, path: Path) -> None:
        self.path = path.absolute()
        self.log = self.path / "lab.log"
        self.socket = self.path / "lab.sock"
        self._record = self.path / "lab.json"
        self._lock = self.path / "lab.lock"

    def record(self) -> LabRecord | None:
        """Return the record of a lab that is running or was never taken down, or None if there is no record.

        Raises:
            LabStateError: the record cannot be decoded.
        """
        try:
            return msgspec.json.decode(self._record.read_bytes(), type=LabRecord)
        except FileNotFoundError:
            return None
        except msgspec.MsgspecError as error:
            raise LabStateError(f"{self._record} cannot be read: {error}") from error

    def require_running(self) -> LabRecord:
        """Return the record of the running lab.

        Raises:
            LabStateError: no lab is running in this directory.
        """
        record = self.record()
        if record is None:
            raise LabStateError(f"no lab is running in {self.path}. Start one with `meridian lab up`.")
        if not record.is_running:
            raise LabStateError(
                f"the lab in {self.path} has died. "
                "Clean up with `meridian lab down`, or start a new lab with `meridian lab up`."
            )
        return record

    def prepare(self) -> None:
        """Create the directory if it does not exist.

        Raises:
            LabStateError: a lab is running in it, it holds files that no lab created, or its path is too long.
        """
        if len(os.fsencode(self.socket)) > _MAX_SOCKET_PATH_BYTES:
            raise LabStateError(f"{self.path}: the path is too long for a Unix socket. Choose a shorter --work path.")
        self.path.mkdir(parents=True, exist_ok=True)
        if not self._lock.exists() and any(path != self.log for path in self.path.iterdir()):
            raise LabStateError(f"{self.path} is not empty and was not created by a lab. Choose an empty directory.")
        if (record := self.record()) and record.is_running:
            raise LabStateError(_ALREADY_RUNNING.format(self.path))

    @contextlib.contextmanager
    def acquire(self, lab_id: str) -> Iterator[LabRecord]:
        """Lock and empty the directory, and record this process as its owner until the context exits.

        Raises:
            LabStateError: `prepare` failed, or another process holds the lock.
        """
        self.prepare()
        with self._lock.open("ab") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise LabStateError(_ALREADY_RUNNING.format(self.path)) from None
            self.clean_up()
            self._empty()
            record = LabRecord(lab_id, os.getpid(), _start_ticks(os.getpid()))
            self.write(record)
            try:
                yield record
            finally:
                self._remove_record()

    def write(self, record: LabRecord) -> None:
        """Replace `lab.json` atomically."""
        temporary = self._record.with_suffix(".new")
        temporary.write_bytes(msgspec.json.format(msgspec.json.encode(record)) + b"\n")
        temporary.replace(self._record)

    def down(self) -> bool:
        """Stop the lab and every process that was started in it, within 32 s. Return whether there was a lab.

        Raises:
            LabStateError: the lab's process survived SIGKILL.
        """
        record = self.record()
        if record is None:
            return False

        for signum, seconds in ((signal.SIGTERM, _STOP_TIMEOUT_SECONDS), (signal.SIGKILL, _KILL_TIMEOUT_SECONDS)):
            deadline = time.monotonic() + seconds
            if record.is_running:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(record.pid, signum)
            while record.is_running and time.monotonic() < deadline:
                time.sleep(_POLL_SECONDS)

        if record.is_running:
            raise LabStateError(f"cannot stop the lab: process {record.pid} is still running after SIGKILL")
        self.clean_up()
        return True

    def clean_up(self) -> None:
        """Remove the processes, network interfaces, mounts and record that a dead lab left behind."""
        if record := self.record():
            stop_lab_processes(record.id)
            remove_interfaces(record.id)
            unmount_below(self.path)
            self._remove_record()

    def _remove_record(self) -> None:
        self.socket.unlink(missing_ok=True)
        self._record.unlink(missing_ok=True)

    def _empty(self) -> None:
        for path in self.path.iterdir():
            if path.is_dir():
                shutil.rmtree(path)
            elif path not in {self._lock, self.log}:
                path.unlink()


def _start_ticks(pid: int) -> int:
    """Return a process's start time in clock ticks since boot, or 0 if it does not exist or is a zombie."""
    try:
        state, *fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except FileNotFoundError, ProcessLookupError:
        return 0
    return 0 if state == "Z" else int(fields[_START_TIME_FIELD - 1])

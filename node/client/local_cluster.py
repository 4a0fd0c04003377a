"""The files of the local cluster, through which commands find it. `node.local` starts and stops the cluster."""

from __future__ import annotations

import contextlib
import json
import os
import time
import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import msgspec

from consensus.system import atomic_file, clock
from consensus.system.locks import flock
from consensus.system.text import read, read_secret

DEFAULT_DATA = "./.meridian"
ADMIN = "admin"
RECORD_FILE = "cluster.json"
TAIL_BYTES = 4096
START_LOG_BYTES = 1024 * 1024  # The part of the log that is searched for the reason of a failed start.
POLL_SECONDS = 0.05


class LocalClusterError(Exception):
    """An error to show to the user: one line, optionally followed by the end of a log."""


class RegionDirectory:
    """The directory of one region, and the supervisor that may be running in it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.config_file = path / "meridian.toml"
        self.log_file = path / "meridian.log"
        self.pid_file = path / "meridian.pid"

    @property
    def name(self) -> str:
        """The name of the region."""
        return self.path.name

    def url(self) -> str:
        """Return the URL of the registry as of the region's last start, or "" if that is unknown."""
        with contextlib.suppress(OSError, ValueError, KeyError):
            return f"http://{tomllib.loads(read(self.config_file))['listen']['address']}"
        return ""

    def supervisor_pid(self) -> int | None:
        """Return the pid of the supervisor that is running in this directory, or None."""
        try:
            text = self.pid_file.read_text("ascii").strip()
            arguments = Path("/proc", str(int(text)), "cmdline").read_bytes().split(b"\0")
        except OSError, ValueError:
            return None
        return int(text) if {b"serve", os.fsencode(self.config_file)} <= set(arguments) else None

    @contextlib.contextmanager
    def lock(self, deadline: float) -> Iterator[None]:
        """Hold the lock that serializes starting and stopping this region.

        Raises:
            LocalClusterError: the lock was not acquired by `deadline`, a time on the monotonic clock.
        """
        with (self.path / "meridian.lock").open("ab") as file:
            while not _try_lock(file.fileno()):
                if clock.monotonic() > deadline:
                    raise LocalClusterError(f"region {self.name}: another command is starting or stopping it")
                time.sleep(POLL_SECONDS)
            yield

    def tail(self, start: int = 0) -> str:
        """Return the end of the log, starting no earlier than byte offset `start`."""
        size = self.log_bytes()
        with contextlib.suppress(OSError), self.log_file.open("rb") as file:
            file.seek(max(start if start <= size else 0, size - TAIL_BYTES))
            return file.read(TAIL_BYTES).decode("utf-8", "replace")
        return ""

    def start_failure(self, start: int) -> str:
        """Return the logged reason why the start that began at byte offset `start` cannot succeed, or "".

        A region whose metadata server keeps failing may keep running to serve pulls, but it never becomes ready.
        """
        reason = ""
        with contextlib.suppress(OSError), self.log_file.open("rb") as file:
            file.seek(start if start <= self.log_bytes() else 0)
            for line in file.readlines(START_LOG_BYTES):
                with contextlib.suppress(ValueError):
                    match json.loads(line):
                        case {"event": "node_start_failed", "reason": str(reason)}:
                            break
                        case {"event": "process_keeps_failing", "child": "metadata", "reason": str(cause)}:
                            reason = f"the metadata server keeps failing: {cause}"
        return reason

    def log_bytes(self) -> int:
        """Return the size of the log in bytes, or 0 if there is no log."""
        try:
            return self.log_file.stat().st_size
        except OSError:
            return 0


def _try_lock(descriptor: int) -> bool:
    try:
        flock(descriptor, wait=False)
    except BlockingIOError:
        return False
    return True


class ClusterRecord(msgspec.Struct, frozen=True):  # The record of 1.0.0rc1 has a further field.
    """The content of `cluster.json`. The order of the regions determines their ports, so regions are only appended."""

    regions: tuple[str, ...]

    @classmethod
    def load(cls, data: Path) -> ClusterRecord | None:
        """Read the record in a directory, if there is one. Raises LocalClusterError if it is corrupt."""
        try:
            return msgspec.json.decode((data / RECORD_FILE).read_bytes(), type=cls)
        except FileNotFoundError:
            return None
        except msgspec.MsgspecError as error:
            raise LocalClusterError(f"{data / RECORD_FILE} is corrupt: {error}") from error


@dataclass(frozen=True, slots=True)
class ClusterDirectory:
    """The directory `$MERIDIAN_DATA`, which need not exist."""

    data: Path

    @property
    def password_file(self) -> Path:
        """The file with the password of the user `admin`."""
        return self.data / "admin-password"

    def admin_password(self) -> str:
        """Return the password of the user `admin`, or "" if its file is missing or unreadable."""
        with contextlib.suppress(OSError, ValueError):
            return read_secret(self.password_file)
        return ""

    def save_admin_password(self, password: str) -> None:
        """Replace the password file, which only its owner can read."""
        atomic_file.put(self.password_file, f"{password}\n".encode())

    def directories(self) -> list[RegionDirectory]:
        """Return the directory of every region that was ever started here, even if REGIONS no longer lists it."""
        return [RegionDirectory(file.parent) for file in sorted(self.data.glob("*/meridian.pid"))]

    def directories_by_port(self) -> list[RegionDirectory]:
        """Return the directories of the recorded regions in their order, and then those of any others.

        Raises:
            LocalClusterError: the record is corrupt.
        """
        record = ClusterRecord.load(self.data)
        names = record.regions if record else ()
        recorded = [RegionDirectory(self.data / name) for name in names]
        return recorded + [directory for directory in self.directories() if directory.name not in names]


def find_local_cluster(environ: Mapping[str, str]) -> ClusterDirectory:
    """Return the directory that the variable MERIDIAN_DATA selects."""
    return ClusterDirectory(Path(environ.get("MERIDIAN_DATA") or DEFAULT_DATA).resolve())

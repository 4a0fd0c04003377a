"""Mounts the lossy file system and controls its simulated crashes and faults."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from ctypes.util import find_library
from pathlib import Path
from types import TracebackType
from typing import Self

from chaos.disk.faults import Fault

_CLOSE_TIMEOUT_SECONDS = 15.0


def fuse_unavailable_reason() -> str:
    """Return the reason why FUSE cannot be used on this machine, or "" if it can."""
    if not os.access("/dev/fuse", os.R_OK | os.W_OK):
        return "no access to /dev/fuse"
    if not find_library("fuse3"):
        return "libfuse3 is not installed"
    return "" if shutil.which("fusermount") else "fusermount is not installed"


class LossyMount:
    """A context manager that mounts an empty lossy file system on `directory`. Its contents are lost on exit."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._process: subprocess.Popen[str] | None = None

    def __enter__(self) -> Self:
        self.directory.mkdir(parents=True, exist_ok=True)
        command = [sys.executable, "-m", "chaos.disk.fuse", str(self.directory)]
        # Use a new session, so that Ctrl+C in the terminal does not stop the file system before the nodes that use it.
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, start_new_session=True
        )
        self._read_response()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        assert self._process is not None
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.close()
        try:
            self._process.wait(_CLOSE_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        finally:
            self._process.stdout.close()

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Stop the file system for the duration of the block, so that every operation on it hangs."""
        assert self._process is not None
        self._process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._process.send_signal(signal.SIGCONT)

    def crash(self, *, survival_probability: float = 0.0, seed: int = 0) -> None:
        """Simulate a power failure and restore power, discarding unsynced data.

        Each unsynced sector or directory entry survives with `survival_probability`. All processes that use the file
        system must have exited.
        """
        self._send({"command": "crash", "survival_probability": survival_probability, "seed": seed})

    def erase(self) -> None:
        """Remove all files. All processes that use the file system must have exited."""
        self._send({"command": "erase"})
        self.crash()  # The remount clears the kernel's caches.

    def set_faults(self, faults: Iterable[Fault]) -> None:
        """Replace the set of injected faults. The faults stay active across crashes."""
        self._send({"command": "faults", "faults": [fault.to_json() for fault in faults]})

    def cut_power(self, after: int | None) -> int:
        """Allow `after` more changes to the file system, and fail every later one.

        The next `crash`, or a call with None, restores power. Returns the number of changes attempted so far.
        """
        return self._send({"command": "power", "after": after})

    def set_writeback(self, probability: float) -> None:
        """Make each later change durable immediately with the given probability, to imitate kernel writeback."""
        self._send({"command": "writeback", "probability": probability})

    def set_free_bytes(self, free_bytes: int) -> None:
        """Set the amount of free space that statfs reports."""
        self._send({"command": "free", "bytes": free_bytes})

    def _send(self, command: dict[str, object]) -> int:
        assert self._process is not None
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(command) + "\n")
        self._process.stdin.flush()
        return self._read_response()

    def _read_response(self) -> int:
        assert self._process is not None
        assert self._process.stdout is not None
        response = self._process.stdout.readline()
        if not response:
            raise RuntimeError(f"the lossy file system exited with status {self._process.wait()}")
        return int(json.loads(response).get("changes", 0))

"""Lists the descendants of a process, and measures their CPU time, memory and file descriptors, through /proc."""

from __future__ import annotations

import contextlib
import os
import threading
from itertools import chain
from pathlib import Path

TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
# An increase of up to this many descriptors is not a leak: a node starts some threads and opens some files on first
# use.
DESCRIPTOR_TOLERANCE = 16

# The positions of the user and system time in the result of `stat`. See proc_pid_stat(5).
_OWN_TICKS = slice(11, 13)
_CHILDREN_TICKS = slice(13, 15)


def process_tree(root: int) -> list[int]:
    """Return `root` and the pids of all its descendants."""
    return [root, *descendants(root)]


def descendants(pid: int) -> list[int]:
    """Return the pids of all descendants of a process, or an empty list if it is gone."""
    threads = Path(f"/proc/{pid}/task")
    while threads.exists():
        # If a thread exits during the scan, its children move to another thread, so the scan starts again.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            children = []
            for thread in threads.iterdir():
                children += (thread / "children").read_text().split()
            return list(chain.from_iterable(process_tree(int(child)) for child in children))
    return []


def is_alive(pid: int) -> bool:
    """Return whether the process is running. A zombie process does not count as running."""
    state, *_ = stat(pid) or ["X"]
    return state not in ("Z", "X")


def command_line(pid: int) -> bytes:
    """Return the command line of a process, or empty bytes if it is gone."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return b""


def stat(pid: int) -> list[str]:
    """Return the fields of /proc/<pid>/stat that follow the command name, or an empty list if the process is gone."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return []


def cpu_seconds(root: int) -> float:
    """Return the user and system CPU time of a process tree, including children that exited and were reaped."""
    ticks = 0
    for pid in process_tree(root):
        fields = stat(pid)
        ticks += sum(map(int, fields[_OWN_TICKS] + fields[_CHILDREN_TICKS]))
    return ticks / TICKS_PER_SECOND


def process_cpu_seconds(pid: int) -> float:
    """Return the user and system CPU time of one process, or 0 if it is gone."""
    return sum(map(int, stat(pid)[_OWN_TICKS])) / TICKS_PER_SECOND


def children_cpu_seconds(pid: int) -> float:
    """Return the user and system CPU time of a process's children that exited and were reaped."""
    return sum(map(int, stat(pid)[_CHILDREN_TICKS])) / TICKS_PER_SECOND


def wake_ups(pid: int) -> int:
    """Return how often the current threads of a process have gone to sleep."""
    total = 0
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(OSError):  # The thread has ended.
            status = (thread / "status").read_text()
            total += int(status.partition("\nvoluntary_ctxt_switches:")[2].split()[0])
    return total


def idle_seconds() -> float:
    """Return the time that the machine has been idle or waiting for I/O, summed over all cores."""
    return sum(map(int, Path("/proc/stat").read_text().split(maxsplit=6)[4:6])) / TICKS_PER_SECOND


def memory_bytes(root: int) -> int:
    """Return the proportional set size (PSS) of a process tree. Pages shared between its processes count once."""
    return sum(pss_bytes(pid) for pid in process_tree(root))


def pss_bytes(pid: int) -> int:
    """Return the proportional set size (PSS) of one process, or 0 if it is gone."""
    return _read_size_field(pid, "smaps_rollup", "Pss:")


def anonymous_bytes(pid: int) -> int:
    """Return the resident anonymous memory of one process, which other processes do not affect, or 0 if it is gone."""
    return _read_size_field(pid, "status", "RssAnon:")


def peak_bytes(pid: int) -> int:
    """Return the peak resident set size of one process, including shared pages, or 0 if it is gone."""
    return _read_size_field(pid, "status", "VmHWM:")


def _read_size_field(pid: int, file: str, field: str) -> int:
    try:
        lines = Path(f"/proc/{pid}/{file}").read_text().splitlines()
    except OSError:
        return 0
    return next((int(line.split()[1]) * 1024 for line in lines if line.startswith(field)), 0)


def count_descriptors(root: int) -> int:
    """Return the number of files and sockets that a process tree has open."""
    return sum(map(process_descriptors, process_tree(root)))


def process_descriptors(pid: int) -> int:
    """Return the number of files and sockets that one process has open, or 0 if it is gone."""
    try:
        return len(os.listdir(f"/proc/{pid}/fd"))
    except OSError:
        return 0


class MemorySampler:
    """A context manager that samples a process tree's memory every 100 ms. `peak_bytes` is the highest sample."""

    INTERVAL_SECONDS = 0.1

    def __init__(self, root: int) -> None:
        self.root = root
        self.peak_bytes = 0
        self.samples = 0
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._sample, daemon=True)

    def __enter__(self) -> MemorySampler:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def _sample(self) -> None:
        while not self._stop.is_set():
            self.peak_bytes = max(self.peak_bytes, memory_bytes(self.root))
            self.samples += 1
            self._stop.wait(self.INTERVAL_SECONDS)

"""Tells a hung process from a slow one.

A watched thread is silent while its heartbeat (`consensus.system.heartbeats`) stays the same. The supervisor then
samples the process in /proc, and counts only the time in which the thread could have made progress:

- While the process is stopped by a signal, or all of its threads are blocked, all time counts.
- While a thread is runnable, only CPU time counts. A process that waits for a CPU is therefore never hung, and one that
  spins is. Any thread's wait counts as an excuse, because that thread may hold the global interpreter lock.
- Time in which the thread's memory is being paged in does not count, nor does a pause of the supervisor itself.
- Outside an event loop, reading or writing is progress. In a long job, so is the use of the CPU.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from consensus.system.heartbeats import Heartbeat, Work

CHECK_SECONDS = 1.0
SILENT_SECONDS = 8.0  # After this much silence, the health check of the process fails.
HUNG_SECONDS = 15.0  # After this much silence, the process is replaced.
LONG_JOB_FACTOR = 20  # A long job may be blocked this many times longer, because one fsync can take minutes.

STOPPED = "stopped by a signal"
BUSY = "using the CPU without making progress"
IN_KERNEL = "in uninterruptible sleep, which usually means that a disk hangs"
BLOCKED = "blocked"

_TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")


@dataclass(frozen=True, slots=True)
class ThreadSample:
    """The state of a thread, as a letter of proc_pid_stat(5), and its totals since it started."""

    state: str
    cpu_seconds: float = 0.0
    major_faults: int = 0
    io_bytes: int = 0


ProcessSample = Mapping[int, ThreadSample]  # By thread id.


@dataclass(frozen=True, slots=True)
class Silence:
    """The time that counts against a thread since its last heartbeat, and the condition in which it was last seen."""

    heartbeat: Heartbeat
    seconds: float = 0.0
    condition: str = BLOCKED

    def __str__(self) -> str:
        return f"its {self.heartbeat.activity} is {self.condition}"


class SilenceMeter:
    """Measures the silence of the watched threads of one process.

    `sample` returns the current state of the threads. The CPU time of a job is divided by `cpu_allowance`.
    """

    def __init__(self, sample: Callable[[], ProcessSample], now: float) -> None:
        self.cpu_allowance = 1.0
        self._sample = sample
        self._measured_at = now
        self._threads: ProcessSample = {}
        self._silences: dict[Heartbeat, Silence] = {}

    def measure(self, now: float, heartbeats: Sequence[Heartbeat]) -> Silence | None:
        """Return the longest silence, or None if every thread has advanced. Call this every CHECK_SECONDS."""
        elapsed_seconds = min(now - self._measured_at, 2 * CHECK_SECONDS)  # The supervisor may have been paused too.
        self._measured_at = now

        silent = [self._silences[heartbeat] for heartbeat in heartbeats if heartbeat in self._silences]
        before = self._threads
        self._threads = self._sample() if silent else {}
        extended = [self._extend(silence, before, elapsed_seconds) for silence in silent]

        self._silences = {heartbeat: Silence(heartbeat) for heartbeat in heartbeats}
        self._silences.update((silence.heartbeat, silence) for silence in extended)
        return max(extended, key=lambda silence: silence.seconds, default=None)

    def _extend(self, silence: Silence, before: ProcessSample, elapsed_seconds: float) -> Silence:
        _, thread_id, work, _ = silence.heartbeat
        thread = self._threads.get(thread_id, ThreadSample("X"))
        earlier = before.get(thread_id, thread)
        if thread.state in "Tt":
            return replace(silence, seconds=silence.seconds + elapsed_seconds, condition=STOPPED)

        cpu_seconds = thread.cpu_seconds - earlier.cpu_seconds
        has_done_io = work != Work.LOOP and thread.io_bytes != earlier.io_bytes
        if has_done_io or (work == Work.LONG_JOB and cpu_seconds > 0):
            return Silence(silence.heartbeat)
        if thread.major_faults != earlier.major_faults:
            return silence

        if thread.state == "R":
            allowance = 1.0 if work == Work.LOOP else self.cpu_allowance
            seconds = min(elapsed_seconds, cpu_seconds) / allowance
            return replace(silence, seconds=silence.seconds + seconds, condition=BUSY)

        seconds = elapsed_seconds
        if any(other.state == "R" for other in self._threads.values()):
            seconds = min(seconds, _cpu_seconds_between(before, self._threads))
        if work == Work.LONG_JOB:
            seconds /= LONG_JOB_FACTOR
        condition = IN_KERNEL if thread.state == "D" else BLOCKED
        return replace(silence, seconds=silence.seconds + seconds, condition=condition)


def _cpu_seconds_between(before: ProcessSample, after: ProcessSample) -> float:
    return sum(after[thread_id].cpu_seconds - before[thread_id].cpu_seconds for thread_id in before.keys() & after)


def sample_process(pid: int) -> ProcessSample:
    """Return the state of each thread of a process. Threads that have ended are left out."""
    threads = {}
    with contextlib.suppress(OSError):
        for directory in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError):
                threads[int(directory.name)] = _sample_thread(directory)
    return threads


def _sample_thread(directory: Path) -> ThreadSample:
    _, _, after_name = (directory / "stat").read_bytes().rpartition(b")")
    fields = after_name.split()  # The first is field 3 of proc_pid_stat(5).
    cpu_ticks = int(fields[11]) + int(fields[12])

    io_bytes = 0
    with contextlib.suppress(OSError):  # Not every kernel has this file.
        io_bytes = sum(int(line.split()[1]) for line in (directory / "io").read_bytes().splitlines())
    return ThreadSample(fields[0].decode(), cpu_ticks / _TICKS_PER_SECOND, int(fields[9]), io_bytes)


def kernel_function(pid: int, thread_id: int) -> str:
    """Return the kernel function in which a thread sleeps, or "" if it is unknown."""
    try:
        name = Path(f"/proc/{pid}/task/{thread_id}/wchan").read_text("ascii")
    except OSError:
        return ""
    return "" if name == "0" else name

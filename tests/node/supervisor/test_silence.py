"""Which time counts against a silent thread."""

import math
import os
import threading
from collections.abc import Callable

import pytest

from consensus.system.heartbeats import Heartbeat, Work
from node.supervisor.silence import HUNG_SECONDS, ProcessSample, SilenceMeter, ThreadSample, sample_process

NEVER = math.inf
Behavior = Callable[[int], ProcessSample]  # From the second to the threads. Thread 1 is the silent one.

BEHAVIORS: dict[str, Behavior] = {
    "stopped": lambda _: {1: ThreadSample("T")},
    "blocked": lambda _: {1: ThreadSample("S"), 2: ThreadSample("S")},
    "in the kernel": lambda _: {1: ThreadSample("D")},
    "spinning": lambda second: {1: ThreadSample("R", second)},
    "reading": lambda second: {1: ThreadSample("R", second, io_bytes=second)},
    "behind a spinning thread": lambda second: {1: ThreadSample("S"), 2: ThreadSample("R", second)},
    "starved": lambda second: {1: ThreadSample("R", second / 1000)},
    "behind a starved thread": lambda second: {1: ThreadSample("S"), 2: ThreadSample("R", second / 1000)},
    "paging": lambda second: {1: ThreadSample("D", major_faults=second)},
}


def seconds_until_hung(behavior: Behavior, work: Work, cpu_allowance: float = 1.0) -> float:
    """Return the time at which the thread counts as hung, or NEVER if that takes more than ten minutes."""
    meter = SilenceMeter(lambda: behavior(second), 0)
    meter.cpu_allowance = cpu_allowance
    for second in range(600):
        silence = meter.measure(second, [Heartbeat(1, 1, work, "work")])
        if silence and silence.seconds >= HUNG_SECONDS:
            return second
    return NEVER


@pytest.mark.parametrize(
    ("behavior", "loop", "job", "long_job"),
    [
        ("stopped", 15, 15, 15),
        ("blocked", 15, 15, 300),
        ("in the kernel", 15, 15, 300),
        ("spinning", 15, 15, NEVER),
        ("reading", 15, NEVER, NEVER),
        ("behind a spinning thread", 15, 15, 300),
        ("starved", NEVER, NEVER, NEVER),
        ("behind a starved thread", NEVER, NEVER, NEVER),
        ("paging", NEVER, NEVER, NEVER),
    ],
)
def test_time_until_a_thread_is_hung(behavior: str, loop: float, job: float, long_job: float) -> None:
    seconds = [seconds_until_hung(BEHAVIORS[behavior], work) for work in Work]
    assert seconds == pytest.approx([loop, job, long_job], abs=2)


def test_cpu_allowance_extends_only_a_job() -> None:
    seconds = [seconds_until_hung(BEHAVIORS["spinning"], work, 4.0) for work in (Work.LOOP, Work.JOB)]
    assert seconds == pytest.approx([15, 60], abs=2)


def test_pause_of_the_supervisor_hardly_counts_and_a_heartbeat_ends_the_silence() -> None:
    meter = SilenceMeter(lambda: {1: ThreadSample("T")}, 0)
    heartbeat = Heartbeat(1, 1, Work.LOOP, "event loop")
    assert meter.measure(1, [heartbeat]) is None

    silence = meter.measure(3600, [heartbeat])
    assert silence
    assert silence.seconds == 2
    assert meter.measure(3601, [heartbeat._replace(sequence=2)]) is None


def test_sample_shows_a_running_thread_and_nothing_for_a_missing_process() -> None:
    assert sample_process(os.getpid())[threading.get_native_id()].state == "R"
    assert sample_process(2**22 + 1) == {}

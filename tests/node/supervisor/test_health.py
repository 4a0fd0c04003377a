"""The health checks of the supervised processes."""

import pytest

from consensus.system.heartbeats import Heartbeat, Work
from node.health.checks import PASSED, Outcome
from node.supervisor.health import WARNING_SECONDS, ProcessHealth, combine_gateways
from node.supervisor.silence import STOPPED, Silence

LOOP = Heartbeat(1, 1, Work.LOOP, "event loop")
CAUSE = "LogCorrupt: segment 7 is damaged"
CURE = "Run `meridian admin rejoin`."
CORRUPT = f"{CAUSE}. {CURE}"
KILLED = "the process was killed by signal 9 (Killed)"


@pytest.fixture
def health() -> ProcessHealth:
    """The health of a metadata server that has been up since time 0."""
    health = ProcessHealth("metadata", 0)
    health.record_up(0)
    return health


def test_slow_start_and_occasional_restarts_are_no_failure() -> None:
    health = ProcessHealth("metadata", 0)
    for now in range(600, 6000, 600):
        assert health.outcome(now) == PASSED
        health.record_up(now)
        health.record_exit(now + 30, KILLED, is_own_report=False)


def test_hang_is_a_failure_until_the_replacement_is_up_and_then_a_warning(health: ProcessHealth) -> None:
    health.silence = Silence(LOOP, 7, STOPPED)
    assert health.outcome(107) == PASSED
    health.silence = Silence(LOOP, 8, STOPPED)
    assert health.outcome(108).cause == "the metadata server is hung: its event loop is stopped by a signal"

    health.record_hang(115, health.silence)
    health.record_exit(116, KILLED, is_own_report=False)
    assert health.outcome(117).state == "failed"
    health.record_up(118)
    assert health.outcome(118).state == "warning"
    assert health.outcome(115 + WARNING_SECONDS) == PASSED


def test_process_that_cannot_start_fails_with_its_own_report_until_it_is_up(health: ProcessHealth) -> None:
    health.record_exit(100, KILLED, is_own_report=False)
    health.record_exit(105, CORRUPT, is_own_report=True)
    health.record_exit(106, KILLED, is_own_report=False)
    assert health.outcome(107) == PASSED
    assert health.outcome(108).cause == f"the metadata server keeps failing: {CAUSE}"
    assert health.outcome(108).cure == CURE
    health.silence = Silence(LOOP, 9, STOPPED)
    assert CAUSE in health.outcome(1000).cause

    health.silence = None
    health.record_up(1001)
    assert health.outcome(1001) == PASSED


def test_crash_loop_stays_failed_while_each_run_is_briefly_up(health: ProcessHealth) -> None:
    states = []
    for now in range(100, 200, 10):
        health.record_exit(now, "OSError: No space left on device", is_own_report=True)
        states.append(health.outcome(now).state)
        health.record_up(now + 7)
        states.append(health.outcome(now + 9.9).state)
    assert states == ["ok"] * 6 + ["failed"] * 14
    assert "No space left on device" in health.outcome(200).cause
    assert health.outcome(205) == PASSED

    health.record_exit(300, KILLED, is_own_report=False)
    assert health.outcome(301) == PASSED


def test_gateways_fail_only_together() -> None:
    hung = Outcome("failed", "gateway-1 is hung", "Wait.")
    replaced = Outcome("warning", "gateway-1 was hung", "Read the log.")
    assert combine_gateways([PASSED, PASSED]) == PASSED
    assert combine_gateways([PASSED, replaced]) == replaced
    assert combine_gateways([replaced, hung]) == Outcome(
        "warning", "1 of 2 gateways failed: gateway-1 is hung", "Wait."
    )
    assert combine_gateways([hung, hung]) == hung

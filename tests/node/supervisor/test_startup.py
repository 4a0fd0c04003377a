"""Tests for the decision whether a starting node must exit."""

from node.supervisor.startup import START_ATTEMPTS, StartHistory, can_serve, start_failure

WAITING = StartHistory("waiting")
STARTED = StartHistory("started", was_started=True)
READY = StartHistory("ready", was_started=True, was_ready=True)
RETRYING = StartHistory("retrying", failures=START_ATTEMPTS - 1, reason="first error")
BROKEN = StartHistory("broken", was_started=True, failures=START_ATTEMPTS, reason="last error")


def test_node_exits_only_when_every_gateway_has_used_its_attempts() -> None:
    assert "last error" in start_failure(READY, [BROKEN, BROKEN], has_data=True, timed_out=False)
    assert not start_failure(READY, [BROKEN, RETRYING], has_data=True, timed_out=False)
    assert not start_failure(READY, [BROKEN, READY], has_data=True, timed_out=True)
    assert can_serve(READY, [BROKEN, READY], has_data=False)


def test_metadata_server_is_needed_only_without_data() -> None:
    assert not can_serve(BROKEN, [READY], has_data=False)
    assert "last error" in start_failure(BROKEN, [READY], has_data=False, timed_out=False)
    assert can_serve(BROKEN, [READY], has_data=True)
    assert not start_failure(BROKEN, [STARTED], has_data=True, timed_out=False)


def test_timeout_names_the_late_processes_and_their_last_error() -> None:
    assert start_failure(WAITING, [READY], has_data=False, timed_out=True).startswith("waiting did not start within")
    assert start_failure(WAITING, [STARTED, RETRYING], has_data=True, timed_out=True) == (
        "started, retrying did not start within supervisor.start_timeout_seconds; "
        "retrying last failed with: first error"
    )


def test_metadata_server_that_is_catching_up_has_no_timeout() -> None:
    assert not start_failure(STARTED, [READY], has_data=False, timed_out=True)

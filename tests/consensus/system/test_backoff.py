"""The delays between retries."""

from consensus.system.backoff import Backoff, backoff_seconds, with_jitter


def test_delay_doubles_up_to_the_limit_until_it_is_reset() -> None:
    backoff = Backoff(1, 5)
    assert [backoff.next_delay() for _ in range(5)] == [1, 2, 4, 5, 5]
    backoff.reset()
    assert backoff.next_delay() == 1


def test_no_failure_needs_no_delay() -> None:
    assert backoff_seconds(0, 1, 5) == 0


def test_long_outage_does_not_overflow() -> None:
    assert backoff_seconds(10**6, 0.25, 4) == 4


def test_jitter_shortens_a_delay_by_at_most_half() -> None:
    delays = [with_jitter(10) for _ in range(100)]
    assert 5 <= min(delays) < max(delays) <= 10

"""The delays between retries."""

import pytest

from consensus.system import clock
from consensus.system.backoff import MAX_RETRY_AFTER_SECONDS, Backoff, backoff_seconds, retry_after_seconds, with_jitter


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


@pytest.mark.parametrize(
    ("value", "seconds"),
    [
        ("30", 30),
        ("0.2", 1),
        ("9" * 5000, MAX_RETRY_AFTER_SECONDS),
        ("Sun, 06 Nov 1994 08:49:37 GMT", 37),
        ("Sunday, 06-Nov-94 08:49:37 GMT", 37),
        ("Sun Nov  6 08:49:37 1994", 37),
        ("Sun, 06 Nov 1994 08:48:00 GMT", 0),
        ("Sun, 06 Nov 99999999999999999999 08:49:37 GMT", 0),
        *((invalid, 0) for invalid in ("", "-1", "nan", "soon")),
    ],
    ids=lambda value: str(value)[:32],
)
def test_retry_after_has_seconds_or_one_of_the_dates_of_rfc_9110(value: str, seconds: int) -> None:
    assert retry_after_seconds({"Retry-After": value, "Date": "Sun, 06 Nov 1994 08:49:00 GMT"}) == seconds


def test_retry_after_uses_the_own_clock_if_the_response_has_no_date(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clock, "cluster_ms", lambda: 10_500)
    assert retry_after_seconds({"Retry-After": "Thu, 01 Jan 1970 00:01:00 GMT"}) == 50

"""Which lease requests travel with the heartbeats of the log."""

from dataclasses import replace

import pytest

from consensus.leases.messages import LeaseGrant, LeaseRequest
from consensus.leases.renewals import STREAM_CHECK_SECONDS, RenewalSchedule

FIRST = LeaseRequest("us", 1, nonce=1, term=2, applied=7, wants_lease=True, releases_lease=False, round_trip=0.08)
SECOND = replace(FIRST, nonce=2)
GRANT = LeaseGrant(term=2, incarnation=1, nonce=1, lease_seconds=2.9, stable=7, commit=7)


def schedule_after(grant):
    schedule = RenewalSchedule()
    assert not schedule.should_attach(100.0, FIRST, 99.9)
    if grant:
        schedule.on_grant(100.1, grant)
    return schedule


def test_renewals_are_attached_until_the_stream_is_due_for_a_check():
    schedule = schedule_after(GRANT)
    attached = []
    for nonce in range(2, 40):
        now = 100.0 + 0.6 * (nonce - 1)
        attached.append(schedule.should_attach(now, replace(FIRST, nonce=nonce), now - 0.27))
        schedule.on_grant(now + 0.3, replace(GRANT, nonce=nonce, is_attached=attached[-1]))

    between_checks = [True] * int(STREAM_CHECK_SECONDS / 0.6)
    assert attached[: len(between_checks) + 2] == [*between_checks, False, True]
    assert attached.count(False) == 2


@pytest.mark.parametrize(
    ("grant", "request_", "heartbeat_at"),
    [
        pytest.param(None, SECOND, 100.3, id="no reply"),
        pytest.param(replace(GRANT, lease_seconds=None), SECOND, 100.3, id="denied"),
        pytest.param(replace(GRANT, is_attached=True), SECOND, 100.3, id="only the copy got a reply"),
        pytest.param(GRANT, replace(SECOND, applied=8), 100.3, id="a write waits for the report"),
        pytest.param(GRANT, replace(SECOND, term=3), 100.3, id="new term"),
        pytest.param(GRANT, replace(SECOND, wants_lease=False, releases_lease=True), 100.3, id="release"),
        pytest.param(GRANT, replace(SECOND, round_trip=0.35), 100.3, id="distant"),
        pytest.param(GRANT, SECOND, 100.0, id="the heartbeats have stopped"),
        pytest.param(GRANT, SECOND, None, id="etcd, or a leader of an earlier release"),
    ],
)
def test_other_requests_use_the_stream(grant, request_, heartbeat_at):
    assert not schedule_after(grant).should_attach(100.6, request_, heartbeat_at)


@pytest.mark.parametrize(("heartbeat_at", "due_at"), [(99.73, 100.6), (99.95, 100.52), (99.0, 100.5), (None, 100.5)])
def test_request_is_due_just_before_a_heartbeat(heartbeat_at, due_at):
    assert RenewalSchedule().next_request_at(100.0, heartbeat_at) == pytest.approx(due_at)
